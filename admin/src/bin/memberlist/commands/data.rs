//! The commands `sessions`, `actors` and `topics`, and the output that they share with `maps` and `jobs`.

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::percent_encode;
use crate::client::Client;
use crate::output::{
    Failure, entries, format_names, format_table, header_row, items, print_object, sanitize_line, text,
};

/// Formats the items in the array `response[field]` as a table, with `to_row` for each item. If there are no items,
/// the text `if_empty` replaces the table.
pub(super) fn format_listing<const N: usize>(
    response: &Value,
    field: &str,
    header: [&str; N],
    to_row: fn(&Value) -> [String; N],
    if_empty: &str,
) -> String {
    let listed = items(&response[field]);
    if listed.is_empty() {
        return mention_omitted_members(if_empty.to_owned(), response);
    }

    let mut rows = vec![header_row(&header)];
    rows.extend(listed.iter().map(|item| to_row(item).to_vec()));
    mention_omitted_members(format_table(&rows), response)
}

/// Adds a line to `output` about the members whose data the response lacks. The contacted node collects that data
/// from its peers.
pub(super) fn mention_omitted_members(mut output: String, response: &Value) -> String {
    let missing = &response["missing"];
    if !items(missing).is_empty() {
        output += &format!("\nnot included, because they did not answer: {}", format_names(missing));
    }
    let unasked_count = response["unasked"].as_u64().unwrap_or_default();
    if unasked_count > 0 {
        output += &format!("\nnot included, because the cluster is too large: {unasked_count} members");
    }
    output
}

/// Removes all items from the array `response[field]` except the item called `name`. Fails if it does not exist.
pub(super) fn retain_named(response: &mut Value, field: &str, name: &str) -> Result<(), Failure> {
    let all_items = items(&response[field]);
    let matching: Vec<_> = all_items.iter().filter(|item| item["name"] == name).cloned().collect();
    if !matching.is_empty() {
        response[field] = matching.into();
        return Ok(());
    }

    // `maps list` and the like list everything, unless an item has that name.
    if name == "list" {
        return Ok(());
    }

    let known_names: Vec<_> = all_items.iter().map(|item| text(&item["name"])).collect();
    let mut known = known_names.join(", ");
    if known.is_empty() {
        known = "none".to_owned();
    }
    let why = format!("{name:?} is not among the {field} (known: {known})");
    Err(Failure::refused(mention_omitted_members(why, response)))
}

/// Formats an object of counts by member, such as `web-1 3, web-2 4`.
fn format_member_counts(counts: &Value) -> String {
    let counts: Vec<_> =
        entries(counts).map(|(member, count)| format!("{} {count}", sanitize_line(member))).collect();
    counts.join(", ")
}

#[derive(Subcommand)]
pub(crate) enum Sessions {
    #[command(hide = true)]
    List,
    /// End all sessions that have this value, on all replicas
    End {
        /// A field of the session and its value, such as user=ann. A field that starts with / is a JSON pointer
        #[arg(value_name = "FIELD=VALUE", value_parser = parse_filter, required_unless_present = "all")]
        filter: Option<(String, String)>,
        /// End every session instead, so that all users must log in again
        #[arg(long, conflicts_with = "filter")]
        all: bool,
    },
}

fn parse_filter(text: &str) -> Result<(String, String), &'static str> {
    match text.split_once('=') {
        Some((field, value)) if !field.is_empty() && !value.is_empty() => {
            Ok((field.to_owned(), value.to_owned()))
        }
        _ => Err("expected FIELD=VALUE, such as user=ann"),
    }
}

pub(super) async fn sessions(node: &Client, action: Option<Sessions>, is_json: bool) -> Result<(), Failure> {
    match action {
        None | Some(Sessions::List) => list_session_stores(node, is_json).await,
        // clap has ensured that `--all` is given if the filter is not.
        Some(Sessions::End { filter, .. }) => end_sessions(node, filter, is_json).await,
    }
}

async fn list_session_stores(node: &Client, is_json: bool) -> Result<(), Failure> {
    let response = node.get("/v1/sessions").await?;
    print_object(&response, is_json, |response| {
        let header = ["STORE", "SESSIONS", "FULL", "EVICTED"];
        format_listing(response, "stores", header, session_store_row, "no session store")
    })
}

fn session_store_row(store: &Value) -> [String; 4] {
    [
        text(&store["name"]),
        store["sessions"].to_string(),
        format!("{} %", store["percent_full"]),
        store["evicted"].to_string(),
    ]
}

/// Ends the sessions that have the field and the value in `filter`, or all sessions if there is no filter.
async fn end_sessions(node: &Client, filter: Option<(String, String)>, is_json: bool) -> Result<(), Failure> {
    let (path, request) = match &filter {
        Some((field, value)) => ("/v1/sessions/end", json!({ "field": field, "value": value })),
        None => ("/v1/sessions/end-all", json!({})),
    };
    let response = node.post(path, &request).await?;

    let ended_count = response["ended"].as_u64().unwrap_or_default();
    print_object(&response, is_json, |_| match (ended_count, &filter) {
        (0, Some((field, _))) => format!("no session has this value in the field {field:?}"),
        (1, _) => "ended 1 session".to_owned(),
        (count, _) => format!("ended {count} sessions"),
    })
}

#[derive(Args)]
pub(crate) struct Actors {
    /// Show only the actors with this name
    name: Option<String>,
    /// Show the replica that owns this key. Put -- before a key that starts with a hyphen
    key: Option<String>,
    /// Delete the key's kept state and its backup, and stop its actor. This cannot be undone
    #[arg(long, requires = "key")]
    delete: bool,
}

pub(super) async fn actors(node: &Client, options: Actors, is_json: bool) -> Result<(), Failure> {
    match (options.name, options.key) {
        (Some(name), Some(key)) if options.delete => delete_state(node, &name, &key, is_json).await,
        (Some(name), Some(key)) => show_owner(node, &name, &key, is_json).await,
        (name, _) => list_actors(node, name.as_deref(), is_json).await,
    }
}

async fn list_actors(node: &Client, name: Option<&str>, is_json: bool) -> Result<(), Failure> {
    let mut response = node.get("/v1/actors").await?;
    if let Some(name) = name {
        retain_named(&mut response, "actors", name)?;
    }

    print_object(&response, is_json, |response| {
        let header = ["NAME", "KEYS", "AT RISK", "LOST", "HOSTS"];
        format_listing(response, "actors", header, actor_group_row, "no keyed actors")
    })
}

/// Describes the keyed actors that share a name.
fn actor_group_row(group: &Value) -> [String; 5] {
    [
        text(&group["name"]),
        group["keys"].to_string(),
        group["states_at_risk"].to_string(),
        describe_lost_states(group),
        format_member_counts(&group["hosts"]),
    ]
}

/// Formats the number of states that are known to be lost, and the share of the keys whose states may be lost.
fn describe_lost_states(group: &Value) -> String {
    let lost_count = &group["lost_states"];
    let maybe_lost = match group["percent_maybe_lost"].as_u64() {
        Some(percent @ 1..) => format!("up to {percent} % of the keys"),
        _ => return lost_count.to_string(),
    };
    if *lost_count == 0 { maybe_lost } else { format!("{lost_count}, and {maybe_lost}") }
}

async fn show_owner(node: &Client, name: &str, key: &str, is_json: bool) -> Result<(), Failure> {
    let path = format!("/v1/actors/{}?key={}", percent_encode(name), percent_encode(key));
    let response = node.get(&path).await?;
    print_object(&response, is_json, |response| text(&response["owner"]))
}

async fn delete_state(node: &Client, name: &str, key: &str, is_json: bool) -> Result<(), Failure> {
    let path = format!("/v1/actors/{}/delete", percent_encode(name));
    let response = node.post(&path, &json!({ "key": key })).await?;
    print_object(&response, is_json, |response| {
        if response["deleted"] == true {
            format!("deleted the state of {key:?}")
        } else {
            format!("nothing changed: {key:?} has no state")
        }
    })
}

pub(super) async fn topics(node: &Client, is_json: bool) -> Result<(), Failure> {
    let response = node.get("/v1/topics").await?;
    print_object(&response, is_json, |response| {
        let header = ["TOPIC", "KIND", "SUBSCRIBERS", "PER SECOND", "RECEIVED", "MISSED"];
        format_listing(response, "topics", header, topic_row, "no topic has subscribers")
    })
}

fn topic_row(topic: &Value) -> [String; 6] {
    let name = if topic["name"].is_null() { "(other topics)".to_owned() } else { text(&topic["name"]) };
    let mut missed = format_member_counts(&topic["missed"]);
    if missed.is_empty() {
        missed = "0".to_owned();
    }

    [
        name,
        text(&topic["kind"]),
        topic["subscribers"].to_string(),
        topic["per_second"].to_string(),
        topic["received"].to_string(),
        missed,
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_slots_are_shown_as_a_share_of_the_keys() {
        for (states, percent, expected) in [
            (0, 0, "0"),
            (3, 0, "3"),
            (0, 11, "up to 11 % of the keys"),
            (3, 1, "3, and up to 1 % of the keys"),
        ] {
            let group = json!({ "lost_states": states, "percent_maybe_lost": percent });
            assert_eq!(describe_lost_states(&group), expected);
        }
    }
}
