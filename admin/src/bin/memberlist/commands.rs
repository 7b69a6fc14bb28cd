//! The commands that query or change a running node.

use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use hyper::Method;
use hyper::body::Bytes;
use serde_json::{Value, json};

use self::keys::{Keys, keys, print_rollout};
use self::members::{agreement, members, state_of, tags, why};
use self::streams::{events, monitor};
use crate::client::{Client, Target};
use crate::output::{Failure, names, print, print_object, sanitize, short_duration, table, text};
use crate::settings::tag;

mod data;
mod doctor;
mod jobs;
mod keys;
mod leave;
mod maps;
mod members;
mod raft;
mod rate_limits;
mod status;
mod streams;
mod top;

pub(crate) use keys::keygen;

#[derive(Subcommand)]
pub(crate) enum NodeCommand {
    /// List the members with their versions, and show whether all nodes have the same view
    Members {
        /// Show only members in this state
        #[arg(long, ignore_case = true, value_parser = ["alive", "suspect", "unreachable", "dead", "left"])]
        state: Option<String>,
        /// Show only members with this tag
        #[arg(long, value_name = "NAME=VALUE", value_parser = tag)]
        tag: Vec<(String, String)>,
        /// Ask all peers for their views, versions and TLS modes, even in a large cluster
        #[arg(long)]
        compare: bool,
        /// Keep running and print each change
        #[arg(long)]
        watch: bool,
        #[command(flatten)]
        _list: List,
    },
    /// Print a one-line health summary; exits with status 1 if there is a problem
    Status,
    /// Wait until the cluster reaches a given state, for example during a rolling upgrade. Also waits for
    /// the agent to start
    Wait {
        /// Wait until exactly this many members are alive
        #[arg(long, value_name = "NUMBER", required_unless_present = "agree")]
        members: Option<usize>,
        /// Wait until all nodes have the same view
        #[arg(long)]
        agree: bool,
        /// Fail after this duration
        #[arg(long, value_name = "TIME", default_value = "60s", value_parser = humantime::parse_duration)]
        timeout: Duration,
    },
    /// Explain why a member was suspected or declared dead
    Why {
        /// Name of the member
        name: String,
    },
    /// Show the node's address, state, keys and tags
    Info,
    /// Stream membership events
    Events {
        /// Reconnect when the node restarts
        #[arg(long)]
        follow: bool,
    },
    /// Print the node's recent log lines, then stream new lines
    Monitor {
        /// Most verbose level to show. Does not affect the node's own log output
        #[arg(long, value_name = "LEVEL", default_value = "info", ignore_case = true,
            value_parser = ["error", "warn", "info", "debug", "trace"])]
        log_level: String,
        /// Reconnect when the node restarts
        #[arg(long)]
        follow: bool,
    },
    /// Diagnose problems on all nodes of the cluster
    Doctor,
    /// Print the node's metrics
    Metrics,
    /// Measure the round-trip time to a member
    Rtt {
        /// Name of the member
        name: String,
        /// Measure from this member instead of from the contacted node
        #[arg(long, value_name = "NAME")]
        from: Option<String>,
    },
    /// Show a live table of members with round-trip times, packet loss and flapping
    Top,
    /// Print diagnostics for a bug report as JSON. Secret keys are not included
    Debug,
    /// Join a cluster through the given seeds
    Join {
        /// Addresses or host names of the seeds
        #[arg(required = true)]
        seeds: Vec<String>,
    },
    /// Make the node ready although its seeds are unreachable or refuse it; this may found a second cluster
    Bootstrap,
    /// Leave the cluster gracefully; an agent exits, and an application runs its graceful shutdown
    Leave,
    /// Mark a dead member as permanently gone
    ForceLeave {
        /// Name of the member
        name: String,
    },
    /// Change the node's tags
    #[command(subcommand)]
    Tags(Tags),
    /// Mark the node as drained: it remains a member, but is not ready, and its keyed actors, singletons and jobs move away
    Drain {
        /// Remove the drain mark
        #[arg(long)]
        off: bool,
    },
    /// List and change the cluster's encryption keys
    #[command(subcommand)]
    Keys(Keys),
    /// Change the cluster label on all nodes
    Label {
        /// The new label
        label: String,
        /// Change the label even if some nodes have no rejoin file. Update their label before they restart
        #[arg(long)]
        force: bool,
    },
    /// Show or change the voters of a Raft group; exits with status 1 if there is no leader
    Raft(raft::Raft),
    /// List the shared maps with their sizes, or show, change, back up and restore an exposed map
    Maps(maps::Maps),
    /// List the scheduled jobs with their last ten runs, or run, pause and resume a job
    Jobs(jobs::Jobs),
    /// Count the sessions, or end those of one user or of all users
    Sessions {
        #[command(subcommand)]
        action: Option<data::Sessions>,
    },
    /// List the rate limiters, show what a key has left, or reset a key
    RateLimits(rate_limits::RateLimits),
    /// Count the keyed actors, show which replica has a key, or delete a key's state
    Actors(data::Actors),
    /// List the busiest topics, and the replicas that miss messages
    Topics(List),
}

// Accepts the word `list` after a command that lists anyway.
#[derive(Args)]
pub(crate) struct List {
    #[arg(hide = true, value_name = "COMMAND", value_parser = ["list"])]
    _list: Option<String>,
}

#[derive(Subcommand)]
pub(crate) enum Tags {
    /// Set tags, leaving other tags unchanged
    Set {
        /// Tags to set
        #[arg(required = true, value_name = "NAME=VALUE", value_parser = tag)]
        tags: Vec<(String, String)>,
    },
    /// Delete tags
    Delete {
        /// Names of the tags to delete
        #[arg(required = true)]
        names: Vec<String>,
    },
}

pub(crate) async fn run(ask: NodeCommand, target: &Target, json: bool) -> Result<(), Failure> {
    let begin = Instant::now();
    let node = match &ask {
        NodeCommand::Wait { timeout, .. } => Client::when_started(target, *timeout).await?,
        _ => Client::to(target)?,
    };
    match ask {
        NodeCommand::Wait { members, agree, timeout } => {
            status::wait(&node, json, members, agree, begin, timeout).await
        }
        NodeCommand::Status => status::status(&node, json).await,
        NodeCommand::Members { state, tag, compare, watch, .. } => {
            let compare = if compare { "always" } else { "few" };
            let mut answer = node.get(&format!("/v1/members?compare={compare}")).await?;
            let wanted = |member: &Value| {
                let is_in = |state: &String| {
                    let state = state.to_lowercase();
                    member["state"] == state.as_str() || state_of(member) == state
                };
                state.as_ref().is_none_or(is_in)
                    && tag.iter().all(|(name, value)| member["tags"][name] == value.as_str())
            };
            if let Some(members) = answer["members"].as_array_mut() {
                members.retain(&wanted);
            }
            print_object(&answer, json, members)?;
            if watch { events(&node, json, true, false, wanted).await } else { Ok(()) }
        }
        NodeCommand::Why { name } => {
            let answer = node.get(&format!("/v1/members/{}/why?compare=few", escaped(&name))).await?;
            print_object(&answer, json, |answer| why(&name, answer))
        }
        NodeCommand::Info => print_object(&node.get("/v1/info").await?, json, info),
        NodeCommand::Events { follow } => events(&node, json, false, follow, |_| true).await,
        NodeCommand::Monitor { log_level, follow } => monitor(&node, json, &log_level, follow).await,
        NodeCommand::Doctor => doctor::run(&node, json).await,
        NodeCommand::Metrics => print(&node.text(Method::GET, "/metrics", Bytes::new()).await?),
        NodeCommand::Top => top::run(&node, json).await,
        NodeCommand::Debug => debug(&node, json).await,
        NodeCommand::Rtt { name, from } => {
            let from = from.map(|from| format!("?from={}", escaped(&from))).unwrap_or_default();
            let answer = node.get(&format!("/v1/members/{}/rtt{from}", escaped(&name))).await?;
            print_object(&answer, json, rtt)?;
            if answer["answered"] == 0 {
                Err(Failure::refused(format!("{name} did not respond")))
            } else {
                Ok(())
            }
        }
        NodeCommand::Join { seeds } => {
            let answer = node.post("/v1/join", &json!({ "seeds": seeds })).await?;
            print_object(&answer, json, |answer| format!("joined {}", names(&answer["reached"])))
        }
        NodeCommand::Bootstrap => {
            let answer = node.post("/v1/bootstrap", &json!({})).await?;
            print_object(&answer, json, |answer| match answer["joined"] == true {
                true => format!("the node no longer waits for its seeds; members: {}", answer["members"]),
                false => {
                    "the node stops waiting for its seeds after its first attempt to reach them".to_owned()
                }
            })
        }
        NodeCommand::Leave => leave::leave(&node, json).await,
        NodeCommand::ForceLeave { name } => {
            let answer = node.post("/v1/force-leave", &json!({ "name": name })).await?;
            print_object(&answer, json, |_| {
                format!("{} is marked as left for the whole cluster", sanitize(&name))
            })
        }
        NodeCommand::Tags(change) => {
            let change = match change {
                Tags::Set { tags } => {
                    json!({ "set": tags.into_iter().collect::<std::collections::BTreeMap<_, _>>() })
                }
                Tags::Delete { names } => json!({ "delete": names }),
            };
            print_object(&node.post("/v1/tags", &change).await?, json, |answer| tags(&answer["tags"]))
        }
        NodeCommand::Drain { off } => {
            let answer = node.post("/v1/drain", &json!({ "on": !off })).await?;
            print_object(&answer, json, drained)
        }
        NodeCommand::Keys(command) => keys(&node, command, json).await,
        NodeCommand::Raft(command) => raft::run(&node, command, json).await,
        NodeCommand::Maps(command) => maps::run(&node, command, json).await,
        NodeCommand::Jobs(command) => jobs::run(&node, command, json).await,
        NodeCommand::Sessions { action } => data::sessions(&node, action, json).await,
        NodeCommand::RateLimits(options) => rate_limits::run(&node, options, json).await,
        NodeCommand::Actors(options) => data::actors(&node, options, json).await,
        NodeCommand::Topics(_) => data::topics(&node, json).await,
        NodeCommand::Label { label, force } => {
            let answer = node.post(&format!("/v1/label?force={force}"), &json!({ "label": label })).await?;
            print_rollout(&answer, json, &format!("the label {label:?}"), "")
        }
    }
}

/// Prints the diagnostics for a bug report.
async fn debug(node: &Client, json: bool) -> Result<(), Failure> {
    let mut all = json!({});
    for (name, path) in [
        ("info", "/v1/info"),
        ("members", "/v1/members?compare=few"),
        ("doctor", "/v1/doctor"),
        ("keys", "/v1/keys"),
        ("maps", "/v1/maps"),
        ("actors", "/v1/actors"),
    ] {
        // If a section is unavailable, such as the keys of an unencrypted cluster, its error is printed
        // instead.
        all[name] = node.get(path).await.unwrap_or_else(|failure| json!({ "error": format!("{failure:?}") }));
    }
    for (name, path) in [("metrics", "/metrics"), ("log", "/v1/logs?follow=false")] {
        let text = node.text(Method::GET, path, Bytes::new()).await;
        let text = text.unwrap_or_else(|failure| format!("{failure:?}"));
        // Log lines arrive as server-sent events.
        let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with("event: "));
        all[name] = lines.map(|line| line.strip_prefix("data: ").unwrap_or(line)).collect();
    }
    print(&if json { all.to_string() } else { format!("{all:#}") })
}

fn info(answer: &Value) -> String {
    let keys = names(&answer["keys"]);
    let protocols = if answer["tcp_only"] == true {
        " (TCP only)"
    } else if answer["udp_fallback"] == true {
        " (UDP is blocked; using TCP)"
    } else {
        ""
    };
    let rows = [
        ("name", text(&answer["node"])),
        ("address", text(&answer["addr"]) + protocols),
        ("state", format!("{} for {}", text(&answer["state"]), short_duration(&answer["seconds"]))),
        ("joined", text(&answer["join"])),
        ("members", answer["members"].to_string()),
        ("health", format!("{} (0 is best)", answer["health"])),
        ("label", text(&answer["label"])),
        ("keys", if keys.is_empty() { "none (encryption is off)".to_owned() } else { keys }),
        ("tls", answer["tls"].as_str().map_or_else(|| "unknown".to_owned(), sanitize)),
        ("tags", tags(&answer["tags"])),
        ("version", text(&answer["version"])),
    ];
    let probation = answer["probation"].is_string().then(|| ("flapping", text(&answer["probation"])));
    let rows = rows.into_iter().chain(probation).map(|(name, value)| vec![name.to_owned(), value]);
    table(&rows.collect::<Vec<_>>())
}

fn drained(answer: &Value) -> String {
    let outcome = if answer["drained"] == false {
        "the node is no longer drained"
    } else if answer["saved"] == false {
        "the node is drained, but only until it restarts"
    } else {
        "the node is drained"
    };
    outcome.to_owned()
}

fn rtt(answer: &Value) -> String {
    let time = answer["rtt_ms"].as_f64().map_or_else(|| "no response".to_owned(), |ms| format!("{ms:.3} ms"));
    format!(
        "{}: {time}, {} of {} pings answered",
        text(&answer["member"]),
        answer["answered"],
        answer["sent"]
    )
}

/// Percent-encodes a name for use in a URL.
fn escaped(name: &str) -> String {
    let escape = |byte: u8| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'~' => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    };
    name.bytes().map(escape).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escaped_name_is_one_path_segment() {
        assert_eq!(escaped("n1"), "n1");
        assert_eq!(escaped("../a b?ä"), "%2E%2E%2Fa%20b%3F%C3%A4");
    }
}
