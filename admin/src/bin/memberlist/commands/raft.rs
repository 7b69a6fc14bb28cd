//! The `raft` command, which shows and changes the voters of a group.

use actix_memberlist_raft::MissingVoters;
use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::escaped;
use crate::client::Client;
use crate::output::{Failure, print_object, sanitize, table, text};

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

pub(super) async fn run(node: &Client, Raft { group, change }: Raft, json: bool) -> Result<(), Failure> {
    let (remove, add) = match change {
        None | Some(Change::List) => {
            let answer = node.get(&format!("/v1/raft?group={}", escaped(&group))).await?;
            print_object(&answer, json, status)?;
            return match answer["leader"].is_null() {
                true => Err(Failure::refused("the group has no leader, so reads and writes are unavailable")),
                false => Ok(()),
            };
        }
        Some(Change::Replace { old, new }) => (Some(old), Some(new)),
        Some(Change::Add { name }) => (None, Some(name)),
        Some(Change::Remove { name }) => (Some(name), None),
    };
    let answer =
        node.post("/v1/raft/voters", &json!({ "group": group, "remove": remove, "add": add })).await?;
    let added = add.iter().map(|name| format!("{} is a voter", sanitize(name)));
    let removed = remove
        .iter()
        .filter(|_| remove != add)
        .map(|name| format!("{} is no longer a voter", sanitize(name)));
    print_object(&answer, json, |_| added.chain(removed).collect::<Vec<_>>().join(", "))
}

fn status(answer: &Value) -> String {
    let cell = |field: &Value| match field {
        Value::Null => "-".to_owned(),
        Value::String(_) => text(field),
        number => number.to_string(),
    };
    let mut rows = vec![["NAME", "ID", "ROLE", "TERM", "LOG", "APPLIED", "LAG"].map(str::to_owned).to_vec()];
    rows.extend(answer["voters"].as_array().into_iter().flatten().map(|voter| {
        let log = &voter["log"];
        let range = if log.is_null() {
            cell(log)
        } else {
            format!("{}..{}@{}", log["first"], log["last"], log["last_term"])
        };
        let [name, id, role, term, lag] = ["name", "id", "role", "term", "lag"].map(|key| cell(&voter[key]));
        vec![name, id, role, term, range, cell(&log["applied"]), lag, text(&voter["problem"])]
    }));
    let mut lines = vec![table(&rows)];
    if !answer["leader"].is_null() {
        lines.push(format!("{} is the leader in term {}", text(&answer["leader"]), answer["term"]));
    }
    let names = answer["missing_voters"].as_array().into_iter().flatten().map(text).collect();
    if let Some(missing) = MissingVoters::new(text(&answer["name"]), names) {
        lines.push(format!("warning: {missing}. {}", missing.advice()));
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn voters_are_listed_with_their_logs_and_problems() {
        let answer = json!({ "leader": "n1", "term": 4, "voters": [
            { "name": "n1", "id": "00ff", "role": "leader", "term": 4, "lag": 0, "problem": null,
              "log": { "first": 100, "last": 250, "last_term": 4, "applied": 249 } },
            { "name": "n2", "id": "0a0b", "role": "silent", "term": null, "lag": 17, "log": null,
              "problem": "not responding" },
        ] });
        assert_eq!(
            status(&answer),
            "NAME  ID    ROLE    TERM  LOG         APPLIED  LAG\n\
             n1    00ff  leader  4     100..250@4  249      0\n\
             n2    0a0b  silent  -     -           -        17   not responding\n\
             n1 is the leader in term 4"
        );
    }
}
