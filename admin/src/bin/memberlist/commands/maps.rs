//! The `maps` command.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use actix_memberlist_admin::internal::MAX_MAP_FILE;
use clap::{Args, Subcommand};
use hyper::Method;
use hyper::body::Bytes;
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::data::{items, keep_named, rows};
use super::escaped;
use crate::client::Client;
use crate::output::{Failure, names, print, print_json, print_object, size, table, text};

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

/// The answer about one or all entries. A `Value` would round large numbers.
#[derive(Deserialize)]
struct Contents<'a> {
    #[serde(borrow, default)]
    entries: BTreeMap<String, &'a RawValue>,
    value: Option<&'a RawValue>,
}

pub(super) async fn run(node: &Client, Maps { name, action }: Maps, json: bool) -> Result<(), Failure> {
    let (name, action) = match (name, action) {
        (Some(name), Some(action)) => (name, action),
        (None, Some(action)) => {
            return Err(Failure::usage(format!("name the map first: `{}`", action.usage())));
        }
        (name, None) => return list(node, name, json).await,
    };
    let path = format!("/v1/maps/{}", escaped(&name));
    let answer = match action {
        Action::Get { key } => {
            let value = |contents: Contents<'_>| contents.value.map_or_else(|| "null".to_owned(), value_text);
            return show(node, &format!("{path}?key={}", escaped(&key)), json, value).await;
        }
        Action::Export => {
            return print_json(&node.text(Method::GET, &format!("{path}/export"), Bytes::new()).await?);
        }
        Action::Set { key, value } => {
            node.post(&format!("{path}/set"), &json!({ "key": key, "value": value })).await?
        }
        Action::Delete { key } => node.post(&format!("{path}/delete"), &json!({ "key": key })).await?,
        Action::Import { file, replace, dry_run } => {
            let bytes =
                read(&file).map_err(|error| Failure::usage(format!("{}: {error}", file.display())))?;
            // A node of version 0.1.4 refuses this parameter, so it never mistakes a dry run for an import.
            let dry_run = if dry_run { "&dry_run=true" } else { "" };
            node.ask(Method::POST, &format!("{path}/import?replace={replace}{dry_run}"), bytes.into()).await?
        }
    };
    print_object(&answer, json, change)
}

async fn list(node: &Client, name: Option<String>, json: bool) -> Result<(), Failure> {
    let mut answer = node.get("/v1/maps").await?;
    if let Some(name) = name {
        keep_named(&mut answer, "maps", &name)?;
        if answer["maps"][0]["name"] == name && answer["maps"][0]["exposed"] == true {
            return show(node, &format!("/v1/maps/{}", escaped(&name)), json, entries).await;
        }
    }
    print_object(&answer, json, |answer| {
        let header = ["NAME", "ENTRIES", "SIZE", "LIMIT", "FULL", "COPIES", "CONTENTS", ""];
        rows((answer, "maps"), header, "no shared maps", |map| {
            [
                text(&map["name"]),
                map["entries"].to_string(),
                size(&map["bytes"]),
                size(&map["budget"]),
                format!("{} %", map["percent_full"]),
                items(map, "holders").count().to_string(),
                if map["exposed"] == true { "exposed" } else { "private" }.to_owned(),
                names(&map["problems"]),
            ]
        })
    })
}

async fn show(
    node: &Client,
    path: &str,
    json: bool,
    to_text: fn(Contents<'_>) -> String,
) -> Result<(), Failure> {
    let answer = node.text(Method::GET, path, Bytes::new()).await?;
    let contents =
        serde_json::from_str(&answer).map_err(|_| Failure::NoNode("the response is not a map".into()))?;
    if json { print_json(&answer) } else { print(&to_text(contents)) }
}

fn entries(Contents { entries, .. }: Contents<'_>) -> String {
    let mut rows = vec![vec!["KEY".to_owned(), "VALUE".to_owned()]];
    rows.extend(entries.into_iter().map(|(key, value)| vec![text(&json!(key)), value_text(value)]));
    if rows.len() > 1 { table(&rows) } else { "the map is empty".to_owned() }
}

/// Formats a value as `set` reads it: a string without quotes, and any other value as JSON.
fn value_text(value: &RawValue) -> String {
    text(&serde_json::from_str::<String>(value.get()).unwrap_or_else(|_| value.get().to_owned()).into())
}

fn read(file: &Path) -> io::Result<Vec<u8>> {
    let source: Box<dyn Read> =
        if file == Path::new("-") { Box::new(io::stdin()) } else { Box::new(File::open(file)?) };
    let mut bytes = Vec::new();
    if source.take(MAX_MAP_FILE as u64 + 1).read_to_end(&mut bytes)? > MAX_MAP_FILE {
        return Err(io::Error::other(format!("the file is larger than {} MiB", MAX_MAP_FILE >> 20)));
    }
    Ok(bytes)
}

fn keys(count: u64) -> Option<String> {
    match count {
        0 => None,
        1 => Some("1 key".to_owned()),
        count => Some(format!("{count} keys")),
    }
}

fn change(answer: &Value) -> String {
    let count = |field: &str| answer[field].as_u64().unwrap_or_default();
    let is_dry_run = answer["dry_run"] == true;
    let [deleted, kept] = if is_dry_run { ["delete", "would keep"] } else { ["deleted", "kept"] };

    let mut done = Vec::new();
    done.extend(keys(count("written").saturating_sub(count("unchanged"))).map(|keys| format!("set {keys}")));
    done.extend(keys(count("removed")).map(|keys| format!("{deleted} {keys}")));
    let copies: Value = [&answer["node"]].into_iter().chain(items(answer, "confirmed")).cloned().collect();
    let outcome = match (&*done.join(" and "), is_dry_run) {
        ("", true) => "nothing would change".to_owned(),
        ("", false) => "nothing changed".to_owned(),
        (done, true) => format!("would {done}"),
        (done, false) => format!("{done} on {}", names(&copies)),
    };

    let mut lines = vec![outcome];
    lines.extend(keys(count("unchanged")).map(|keys| format!("{keys} already had the value in the file")));
    if items(answer, "pending").next().is_some() {
        lines.push(format!("unreachable or not synced, and updated later: {}", names(&answer["pending"])));
    }
    lines.extend(
        keys(count("kept"))
            .map(|keys| format!("{kept} {keys} that the file lacks; --replace deletes such keys")),
    );
    lines.join("\n")
}
