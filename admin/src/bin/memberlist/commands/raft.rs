//! The command `raft`: the voters of a group, and changes of their list.

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::escaped;
use crate::client::Client;
use crate::output::{Failure, say, shown, table, text};

#[derive(Args)]
pub(crate) struct Raft {
    /// The name of the group, which is that of its state machine
    #[arg(long, global = true, value_name = "NAME", default_value = actix_memberlist_raft::REGISTER)]
    group: String,
    #[command(subcommand)]
    change: Option<Change>,
}

#[derive(Subcommand)]
enum Change {
    /// Make a node a voter in place of another
    Replace {
        /// The name of the voter that goes. It need not run
        old: String,
        /// The name of a node that runs a spare voter
        new: String,
    },
    /// Make one more node a voter
    Add {
        /// The name of a node that runs a spare voter
        name: String,
    },
    /// Take its vote from a node
    Remove {
        /// The voter's name
        name: String,
    },
}

pub(super) async fn run(node: &Client, Raft { group, change }: Raft, json: bool) -> Result<(), Failure> {
    let (remove, add) = match change {
        None => {
            let answer = node.get(&format!("/v1/raft?group={}", escaped(&group))).await?;
            say(&answer, json, status)?;
            return match answer["leader"].is_null() {
                true => Err(Failure::refused("there is no leader: nothing is read or written")),
                false => Ok(()),
            };
        }
        Some(Change::Replace { old, new }) => (Some(old), Some(new)),
        Some(Change::Add { name }) => (None, Some(name)),
        Some(Change::Remove { name }) => (Some(name), None),
    };
    let answer =
        node.post("/v1/raft/voters", &json!({ "group": group, "remove": remove, "add": add })).await?;
    let added = add.iter().map(|name| format!("{} is a voter", shown(name)));
    let removed =
        remove.iter().filter(|_| remove != add).map(|name| format!("{} is no voter any more", shown(name)));
    say(&answer, json, |_| added.chain(removed).collect::<Vec<_>>().join(", "))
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
    match answer["leader"].is_null() {
        true => table(&rows),
        false => format!("{}\n{} leads in term {}", table(&rows), text(&answer["leader"]), answer["term"]),
    }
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
              "problem": "it does not answer" },
        ] });
        assert_eq!(
            status(&answer),
            "NAME  ID    ROLE    TERM  LOG         APPLIED  LAG\n\
             n1    00ff  leader  4     100..250@4  249      0\n\
             n2    0a0b  silent  -     -           -        17   it does not answer\n\
             n1 leads in term 4"
        );
    }
}
