//! The commands `sessions`, `actors` and `topics`, and the output that they share with `maps` and `jobs`.

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::escaped;
use crate::client::Client;
use crate::output::{Failure, names, print_object, table, text};

pub(super) fn items<'a>(answer: &'a Value, field: &str) -> impl Iterator<Item = &'a Value> + use<'a> {
    answer[field].as_array().into_iter().flatten()
}

/// Formats the items in `field` as a table, or returns `none` if there are no items.
pub(super) fn rows<const N: usize>(
    (answer, field): (&Value, &str),
    header: [&str; N],
    none: &str,
    row: impl Fn(&Value) -> [String; N],
) -> String {
    let mut rows = vec![header.map(str::to_owned).to_vec()];
    rows.extend(items(answer, field).map(|item| row(item).to_vec()));
    with_gaps(if rows.len() > 1 { table(&rows) } else { none.to_owned() }, answer)
}

/// Adds a line about the members that a survey does not cover.
pub(super) fn with_gaps(mut output: String, answer: &Value) -> String {
    if items(answer, "missing").next().is_some() {
        output += &format!("\nnot included, because they did not answer: {}", names(&answer["missing"]));
    }
    if let Some(count) = answer["unasked"].as_u64().filter(|count| *count > 0) {
        output += &format!("\nnot included, because the cluster is too large: {count} members");
    }
    output
}

/// Removes all items except the one called `name`. Fails if it does not exist.
pub(super) fn keep_named(answer: &mut Value, field: &str, name: &str) -> Result<(), Failure> {
    // `maps list` and the like list everything, unless an item has that name.
    if name == "list" && !items(answer, field).any(|item| item["name"] == name) {
        return Ok(());
    }

    let known: Value = items(answer, field).map(|item| item["name"].clone()).collect();
    answer[field] = items(answer, field).filter(|item| item["name"] == name).cloned().collect();
    if items(answer, field).next().is_some() {
        return Ok(());
    }
    let known = Some(names(&known)).filter(|known| !known.is_empty()).unwrap_or_else(|| "none".to_owned());
    Err(Failure::refused(with_gaps(format!("{name:?} is not among the {field} (known: {known})"), answer)))
}

/// Formats an object of counts by member, such as `web-1 3, web-2 4`.
fn by_member(counts: &Value) -> String {
    let counts = counts.as_object().into_iter().flatten();
    counts.map(|(member, count)| format!("{} {count}", text(&json!(member)))).collect::<Vec<_>>().join(", ")
}

#[derive(Subcommand)]
pub(crate) enum Sessions {
    #[command(hide = true)]
    List,
    /// End all sessions that have this value, on all replicas
    End {
        /// A field of the session and its value, such as user=ann. A field that starts with / is a JSON pointer
        #[arg(value_name = "FIELD=VALUE", value_parser = filter, required_unless_present = "all")]
        filter: Option<(String, String)>,
        /// End every session instead, so that all users must log in again
        #[arg(long, conflicts_with = "filter")]
        all: bool,
    },
}

fn filter(text: &str) -> Result<(String, String), &'static str> {
    let parts = text.split_once('=').filter(|(field, value)| !field.is_empty() && !value.is_empty());
    parts
        .map(|(field, value)| (field.to_owned(), value.to_owned()))
        .ok_or("expected FIELD=VALUE, such as user=ann")
}

pub(super) async fn sessions(node: &Client, action: Option<Sessions>, json: bool) -> Result<(), Failure> {
    let Some(Sessions::End { filter, .. }) = action else {
        return print_object(&node.get("/v1/sessions").await?, json, |answer| {
            rows((answer, "stores"), ["STORE", "SESSIONS", "FULL", "EVICTED"], "no session store", |store| {
                let [sessions, full, evicted] =
                    ["sessions", "percent_full", "evicted"].map(|key| store[key].to_string());
                [text(&store["name"]), sessions, format!("{full} %"), evicted]
            })
        });
    };

    let answer = match &filter {
        Some((field, value)) => {
            node.post("/v1/sessions/end", &json!({ "field": field, "value": value })).await?
        }
        None => node.post("/v1/sessions/end-all", &json!({})).await?,
    };
    print_object(&answer, json, |answer| match (answer["ended"].as_u64().unwrap_or_default(), &filter) {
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

pub(super) async fn actors(node: &Client, options: Actors, json: bool) -> Result<(), Failure> {
    let Actors { name, key, delete } = options;
    if let (Some(name), Some(key)) = (&name, key) {
        if delete {
            return delete_state(node, name, &key, json).await;
        }
        let answer = node.get(&format!("/v1/actors/{}?key={}", escaped(name), escaped(&key))).await?;
        return print_object(&answer, json, |answer| text(&answer["owner"]));
    }

    let mut answer = node.get("/v1/actors").await?;
    name.map_or(Ok(()), |name| keep_named(&mut answer, "actors", &name))?;
    print_object(&answer, json, |answer| {
        rows((answer, "actors"), ["NAME", "KEYS", "AT RISK", "LOST", "HOSTS"], "no keyed actors", |group| {
            let [keys, at_risk] = ["keys", "states_at_risk"].map(|key| group[key].to_string());
            [text(&group["name"]), keys, at_risk, lost(group), by_member(&group["hosts"])]
        })
    })
}

fn lost(group: &Value) -> String {
    let states = &group["lost_states"];
    let share = match group["percent_maybe_lost"].as_u64() {
        Some(percent @ 1..) => format!("up to {percent} % of the keys"),
        // A node of version 0.1.4 reports no percentage.
        None if group["lost_slots"] != 0 => format!("the keys in {} of 1,024 slots", group["lost_slots"]),
        _ => return states.to_string(),
    };
    if *states == 0 { share } else { format!("{states}, and {share}") }
}

async fn delete_state(node: &Client, name: &str, key: &str, json: bool) -> Result<(), Failure> {
    let answer = node.post(&format!("/v1/actors/{}/delete", escaped(name)), &json!({ "key": key })).await?;
    print_object(&answer, json, |answer| {
        if answer["deleted"] == true {
            format!("deleted the state of {key:?}")
        } else {
            format!("nothing changed: {key:?} has no state")
        }
    })
}

pub(super) async fn topics(node: &Client, json: bool) -> Result<(), Failure> {
    print_object(&node.get("/v1/topics").await?, json, |answer| {
        let header = ["TOPIC", "KIND", "SUBSCRIBERS", "PER SECOND", "RECEIVED", "MISSED"];
        rows((answer, "topics"), header, "no topic has subscribers", |topic| {
            let name =
                if topic["name"].is_null() { "(other topics)".to_owned() } else { text(&topic["name"]) };
            let [subscribers, rate, received] =
                ["subscribers", "per_second", "received"].map(|key| topic[key].to_string());
            let missed = Some(by_member(&topic["missed"])).filter(|missed| !missed.is_empty());
            [
                name,
                text(&topic["kind"]),
                subscribers,
                rate,
                received,
                missed.unwrap_or_else(|| "0".to_owned()),
            ]
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_slots_are_shown_as_a_share_of_the_keys() {
        for (states, slots, percent, expected) in [
            (0, 0, Some(0), "0"),
            (3, 0, None, "3"),
            (0, 105, Some(11), "up to 11 % of the keys"),
            (3, 0, Some(1), "3, and up to 1 % of the keys"),
            (0, 105, None, "the keys in 105 of 1,024 slots"),
        ] {
            let group = json!({ "lost_states": states, "lost_slots": slots, "percent_maybe_lost": percent });
            assert_eq!(lost(&group), expected);
        }
    }
}
