//! The `maps` command, which lists the shared maps, and reads and changes those that the application exposes.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use actix_memberlist_admin::internal::MAX_MAP_FILE;
use clap::{Args, Subcommand};
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::data::{format_listing, retain_named};
use super::percent_encode;
use crate::client::Client;
use crate::output::{
    Failure, format_names, format_size, format_table, header_row, items, print, print_json, print_object,
    sanitize_line, text,
};

// The usage lines that clap generates lack the map's name.
const GET_USAGE: &str = "memberlist maps <NAME> get <KEY>";
const SET_USAGE: &str = "memberlist maps <NAME> set <KEY> <VALUE>";
const DELETE_USAGE: &str = "memberlist maps <NAME> delete <KEY>";
const EXPORT_USAGE: &str = "memberlist maps <NAME> export";
const IMPORT_USAGE: &str = "memberlist maps <NAME> import [OPTIONS] <FILE>";

#[derive(Args)]
#[command(override_usage = "memberlist maps [OPTIONS] [NAME [COMMAND]]")]
pub(crate) struct Maps {
    /// Show the entries of this map, or only its size if the application does not expose it
    name: Option<String>,
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Subcommand)]
enum Action {
    /// Print the value of a key
    #[command(override_usage = GET_USAGE)]
    Get {
        /// The key: a string, or JSON for other types
        #[arg(allow_negative_numbers = true)]
        key: String,
    },
    /// Set a key on all replicas
    #[command(override_usage = SET_USAGE)]
    Set {
        /// The key: a string, or JSON for other types
        #[arg(allow_negative_numbers = true)]
        key: String,
        /// The value: a string, or JSON for other types
        #[arg(allow_negative_numbers = true)]
        value: String,
    },
    /// Delete a key on all replicas
    #[command(override_usage = DELETE_USAGE)]
    Delete {
        /// The key: a string, or JSON for other types
        #[arg(allow_negative_numbers = true)]
        key: String,
    },
    /// Print all entries as a JSON object, which `import` restores
    #[command(override_usage = EXPORT_USAGE)]
    Export,
    /// Set the entries of an exported file on all replicas; an invalid file changes nothing
    #[command(override_usage = IMPORT_USAGE)]
    Import {
        /// Path of the file, or - for standard input
        file: PathBuf,
        /// Also delete the keys that the file lacks
        #[arg(long)]
        replace: bool,
        /// Check the file and count the changes, but change nothing
        #[arg(long)]
        dry_run: bool,
    },
}

impl Action {
    fn usage(&self) -> &'static str {
        match self {
            Self::Get { .. } => GET_USAGE,
            Self::Set { .. } => SET_USAGE,
            Self::Delete { .. } => DELETE_USAGE,
            Self::Export => EXPORT_USAGE,
            Self::Import { .. } => IMPORT_USAGE,
        }
    }
}

/// The response about one or all entries. The values stay unparsed, because a `Value` would round large numbers.
#[derive(Deserialize)]
struct Contents<'a> {
    #[serde(borrow, default)]
    entries: BTreeMap<String, &'a RawValue>,
    value: Option<&'a RawValue>,
}

pub(super) async fn run(node: &Client, Maps { name, action }: Maps, is_json: bool) -> Result<(), Failure> {
    let Some(action) = action else { return list(node, name.as_deref(), is_json).await };
    let Some(name) = name else {
        return Err(Failure::usage(format!("name the map first: `{}`", action.usage())));
    };

    let map_path = path_of_map(&name);
    match action {
        Action::Get { key } => {
            let path = format!("{map_path}?key={}", percent_encode(&key));
            print_contents(node, &path, is_json, describe_value).await
        }
        Action::Set { key, value } => {
            let request = json!({ "key": key, "value": value });
            let response = node.post(&format!("{map_path}/set"), &request).await?;
            print_object(&response, is_json, describe_change)
        }
        Action::Delete { key } => {
            let request = json!({ "key": key });
            let response = node.post(&format!("{map_path}/delete"), &request).await?;
            print_object(&response, is_json, describe_change)
        }
        Action::Export => {
            let exported = node.get_text(&format!("{map_path}/export")).await?;
            print_json(&exported)
        }
        Action::Import { file, replace, dry_run } => {
            let bytes =
                read_import(&file).map_err(|error| Failure::usage(format!("{}: {error}", file.display())))?;
            let path = format!("{map_path}/import?replace={replace}&dry_run={dry_run}");
            let response = node.post_bytes(&path, bytes.into()).await?;
            print_object(&response, is_json, describe_change)
        }
    }
}

fn path_of_map(name: &str) -> String {
    format!("/v1/maps/{}", percent_encode(name))
}

/// Lists all maps, or the map called `name`. If that map is exposed, prints its entries instead.
async fn list(node: &Client, name: Option<&str>, is_json: bool) -> Result<(), Failure> {
    let mut response = node.get("/v1/maps").await?;
    if let Some(name) = name {
        retain_named(&mut response, "maps", name)?;
        // The word `list` selects all maps, so the first map may have another name.
        let map = &response["maps"][0];
        if map["name"] == name && map["exposed"] == true {
            return print_contents(node, &path_of_map(name), is_json, describe_entries).await;
        }
    }

    print_object(&response, is_json, |response| {
        let header = ["NAME", "ENTRIES", "SIZE", "LIMIT", "FULL", "COPIES", "CONTENTS", ""];
        format_listing(response, "maps", header, map_row, "no shared maps")
    })
}

fn map_row(map: &Value) -> [String; 8] {
    let visibility = if map["exposed"] == true { "exposed" } else { "private" };
    [
        text(&map["name"]),
        map["entries"].to_string(),
        format_size(&map["bytes"]),
        format_size(&map["budget"]),
        format!("{} %", map["percent_full"]),
        items(&map["holders"]).len().to_string(),
        visibility.to_owned(),
        format_names(&map["problems"]),
    ]
}

async fn print_contents(
    node: &Client,
    path: &str,
    is_json: bool,
    to_text: fn(Contents<'_>) -> String,
) -> Result<(), Failure> {
    let response = node.get_text(path).await?;
    let contents =
        serde_json::from_str(&response).map_err(|_| Failure::NoNode("the response is not a map".into()))?;
    if is_json { print_json(&response) } else { print(&to_text(contents)) }
}

fn describe_value(contents: Contents<'_>) -> String {
    match contents.value {
        Some(value) => format_value(value),
        None => "null".to_owned(),
    }
}

fn describe_entries(contents: Contents<'_>) -> String {
    if contents.entries.is_empty() {
        return "the map is empty".to_owned();
    }

    let mut rows = vec![header_row(&["KEY", "VALUE"])];
    for (key, value) in contents.entries {
        rows.push(vec![sanitize_line(&key), format_value(value)]);
    }
    format_table(&rows)
}

/// Formats a value as `set` reads it: a string without quotes, and any other value as JSON.
fn format_value(value: &RawValue) -> String {
    let json = value.get();
    match serde_json::from_str::<String>(json) {
        Ok(string) => sanitize_line(&string),
        Err(_) => sanitize_line(json),
    }
}

/// Reads a file to import, or standard input if the path is `-`. The file may be in UTF-8 or UTF-16.
fn read_import(path: &Path) -> io::Result<Vec<u8>> {
    let source: Box<dyn Read> =
        if path == Path::new("-") { Box::new(io::stdin()) } else { Box::new(File::open(path)?) };

    // One byte more than the limit reveals a file that is too large.
    let mut bytes = Vec::new();
    source.take(MAX_MAP_FILE as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > MAX_MAP_FILE {
        return Err(io::Error::other(format!("the file is larger than {} MiB", MAX_MAP_FILE >> 20)));
    }
    Ok(bytes)
}

/// Describes the response to `set`, `delete` or `import`.
fn describe_change(response: &Value) -> String {
    let mut lines = vec![describe_outcome(response)];

    let unchanged_count = count(response, "unchanged");
    if unchanged_count > 0 {
        lines.push(format!("{} already had the value in the file", format_key_count(unchanged_count)));
    }
    if !items(&response["pending"]).is_empty() {
        let pending = format_names(&response["pending"]);
        lines.push(format!("unreachable or not synced, and updated later: {pending}"));
    }

    let kept_count = count(response, "kept");
    if kept_count > 0 {
        let verb = if response["dry_run"] == true { "would keep" } else { "kept" };
        let keys = format_key_count(kept_count);
        lines.push(format!("{verb} {keys} that the file lacks; --replace deletes such keys"));
    }
    lines.join("\n")
}

/// Describes how many keys were set and deleted, and on which replicas.
fn describe_outcome(response: &Value) -> String {
    let is_dry_run = response["dry_run"] == true;
    let set_count = count(response, "written").saturating_sub(count(response, "unchanged"));
    let deleted_count = count(response, "removed");

    let mut changes = Vec::new();
    if set_count > 0 {
        changes.push(format!("set {}", format_key_count(set_count)));
    }
    if deleted_count > 0 {
        let verb = if is_dry_run { "delete" } else { "deleted" };
        changes.push(format!("{verb} {}", format_key_count(deleted_count)));
    }
    if changes.is_empty() {
        let outcome = if is_dry_run { "nothing would change" } else { "nothing changed" };
        return outcome.to_owned();
    }

    let changes = changes.join(" and ");
    if is_dry_run {
        return format!("would {changes}");
    }
    let mut replicas = vec![text(&response["node"])];
    replicas.extend(items(&response["confirmed"]).iter().map(text));
    format!("{changes} on {}", replicas.join(", "))
}

fn count(response: &Value, field: &str) -> u64 {
    response[field].as_u64().unwrap_or_default()
}

fn format_key_count(count: u64) -> String {
    if count == 1 { "1 key".to_owned() } else { format!("{count} keys") }
}
