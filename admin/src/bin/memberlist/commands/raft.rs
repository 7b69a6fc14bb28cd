//! The `raft` command, which shows and changes the voters of a group.

use actix_memberlist_raft::internal::MissingVoters;
use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::percent_encode;
use crate::client::Client;
use crate::output::{Failure, format_table, header_row, items, print_object, sanitize, text};

#[derive(Args)]
pub(crate) struct Raft {
    /// Name of the group, which is the name of its state machine
    #[arg(long, global = true, value_name = "NAME", default_value = actix_memberlist_raft::REGISTER)]
    group: String,
    #[command(subcommand)]
    change: Option<Change>,
}

#[derive(Subcommand)]
enum Change {
    #[command(hide = true)]
    List,
    /// Replace a voter with another node
    Replace {
        /// Name of the voter to remove. The voter may be down
        old: String,
        /// Name of a node that runs a spare voter
        new: String,
    },
    /// Add a voter
    Add {
        /// Name of a node that runs a spare voter
        name: String,
    },
    /// Remove a voter
    Remove {
        /// Name of the voter
        name: String,
    },
}

pub(super) async fn run(node: &Client, Raft { group, change }: Raft, is_json: bool) -> Result<(), Failure> {
    let change = match change {
        None | Some(Change::List) => return show_group(node, &group, is_json).await,
        Some(Change::Replace { old, new }) => VoterChange { remove: Some(old), add: Some(new) },
        Some(Change::Add { name }) => VoterChange { remove: None, add: Some(name) },
        Some(Change::Remove { name }) => VoterChange { remove: Some(name), add: None },
    };

    let request = json!({ "group": group, "remove": change.remove, "add": change.add });
    let response = node.post("/v1/raft/voters", &request).await?;
    print_object(&response, is_json, |_| change.describe())
}

/// The names of the voters to remove and to add.
struct VoterChange {
    remove: Option<String>,
    add: Option<String>,
}

impl VoterChange {
    fn describe(&self) -> String {
        let mut parts = Vec::new();
        if let Some(name) = &self.add {
            parts.push(format!("{} is a voter", sanitize(name)));
        }
        // A voter can be replaced by a new voter with the same name.
        if let Some(name) = &self.remove
            && self.remove != self.add
        {
            parts.push(format!("{} is no longer a voter", sanitize(name)));
        }
        parts.join(", ")
    }
}

async fn show_group(node: &Client, group: &str, is_json: bool) -> Result<(), Failure> {
    let path = format!("/v1/raft?group={}", percent_encode(group));
    let response = node.get(&path).await?;
    print_object(&response, is_json, describe_group)?;
    if response["leader"].is_null() {
        return Err(Failure::refused("the group has no leader, so reads and writes are unavailable"));
    }
    Ok(())
}

fn describe_group(group: &Value) -> String {
    let mut rows = vec![header_row(&["NAME", "ID", "ROLE", "TERM", "LOG", "APPLIED", "LAG"])];
    rows.extend(items(&group["voters"]).iter().map(voter_row));

    let mut lines = vec![format_table(&rows)];
    if !group["leader"].is_null() {
        lines.push(format!("{} is the leader in term {}", text(&group["leader"]), group["term"]));
    }
    let missing_names = items(&group["missing_voters"]).iter().map(text).collect();
    if let Some(missing) = MissingVoters::new(text(&group["name"]), missing_names) {
        lines.push(format!("warning: {missing}. {}", missing.advice()));
    }
    lines.join("\n")
}

fn voter_row(voter: &Value) -> Vec<String> {
    let log = &voter["log"];
    let log_range = if log.is_null() {
        "-".to_owned()
    } else {
        format!("{}..{}@{}", log["first"], log["last"], log["last_term"])
    };

    vec![
        format_cell(&voter["name"]),
        format_cell(&voter["id"]),
        format_cell(&voter["role"]),
        format_cell(&voter["term"]),
        log_range,
        format_cell(&log["applied"]),
        format_cell(&voter["lag"]),
        text(&voter["problem"]),
    ]
}

fn format_cell(field: &Value) -> String {
    match field {
        Value::Null => "-".to_owned(),
        Value::String(_) => text(field),
        number => number.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn voters_are_listed_with_their_logs_and_problems() {
        let response = json!({ "leader": "n1", "term": 4, "voters": [
            { "name": "n1", "id": "00ff", "role": "leader", "term": 4, "lag": 0, "problem": null,
              "log": { "first": 100, "last": 250, "last_term": 4, "applied": 249 } },
            { "name": "n2", "id": "0a0b", "role": "silent", "term": null, "lag": 17, "log": null,
              "problem": "not responding" },
        ] });
        assert_eq!(
            describe_group(&response),
            "NAME  ID    ROLE    TERM  LOG         APPLIED  LAG\n\
             n1    00ff  leader  4     100..250@4  249      0\n\
             n2    0a0b  silent  -     -           -        17   not responding\n\
             n1 is the leader in term 4"
        );
    }
}
