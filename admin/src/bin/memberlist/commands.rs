//! The commands that query or change a running node.
//!
//! Each command sends requests to the node's admin routes. It prints the JSON response if `is_json` is set, and
//! a text for humans otherwise. The doc comments of the clap types are the text of `--help`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use self::keys::{Keys, print_rollout};
use self::members::{MemberFilter, format_tags};
use self::status::WaitCondition;
use crate::client::{Client, Target};
use crate::output::{
    Failure, format_names, format_table, print, print_object, sanitize, short_duration, text,
};
use crate::settings::parse_tag;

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
        #[arg(long, value_name = "NAME=VALUE", value_parser = parse_tag)]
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
        // Unlike in settings, the unit `M` is accepted here, and means months.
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

// Accepts and ignores the word `list`, so that `members list` is the same as `members`.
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
        #[arg(required = true, value_name = "NAME=VALUE", value_parser = parse_tag)]
        tags: Vec<(String, String)>,
    },
    /// Delete tags
    Delete {
        /// Names of the tags to delete
        #[arg(required = true)]
        names: Vec<String>,
    },
}

pub(crate) async fn run(command: NodeCommand, target: &Target, is_json: bool) -> Result<(), Failure> {
    // The timeout of `wait` includes the time until the agent has started.
    let started_at = Instant::now();
    let node = match &command {
        NodeCommand::Wait { timeout, .. } => Client::when_started(target, *timeout).await?,
        _ => Client::new(target)?,
    };

    match command {
        NodeCommand::Wait { members, agree, timeout } => {
            let condition = WaitCondition { alive_count: members, needs_agreement: agree };
            status::wait(&node, condition, started_at, timeout, is_json).await
        }
        NodeCommand::Status => status::status(&node, is_json).await,
        NodeCommand::Members { state, tag, compare, watch, .. } => {
            let filter = MemberFilter { state, tags: tag };
            list_members(&node, &filter, compare, is_json).await?;
            if watch {
                streams::watch_members(&node, &filter, is_json).await?;
            }
            Ok(())
        }
        NodeCommand::Why { name } => why(&node, &name, is_json).await,
        NodeCommand::Info => info(&node, is_json).await,
        NodeCommand::Events { follow } => streams::events(&node, follow, is_json).await,
        NodeCommand::Monitor { log_level, follow } => {
            streams::monitor(&node, &log_level, follow, is_json).await
        }
        NodeCommand::Doctor => doctor::run(&node, is_json).await,
        NodeCommand::Metrics => print(&node.get_text("/metrics").await?),
        NodeCommand::Top => top::run(&node, is_json).await,
        NodeCommand::Debug => debug(&node, is_json).await,
        NodeCommand::Rtt { name, from } => measure_rtt(&node, &name, from.as_deref(), is_json).await,
        NodeCommand::Join { seeds } => join(&node, &seeds, is_json).await,
        NodeCommand::Bootstrap => bootstrap(&node, is_json).await,
        NodeCommand::Leave => leave::leave(&node, is_json).await,
        NodeCommand::ForceLeave { name } => force_leave(&node, &name, is_json).await,
        NodeCommand::Tags(change) => change_tags(&node, change, is_json).await,
        NodeCommand::Drain { off } => set_drained(&node, !off, is_json).await,
        NodeCommand::Keys(command) => keys::run(&node, command, is_json).await,
        NodeCommand::Label { label, force } => change_label(&node, &label, force, is_json).await,
        NodeCommand::Raft(command) => raft::run(&node, command, is_json).await,
        NodeCommand::Maps(command) => maps::run(&node, command, is_json).await,
        NodeCommand::Jobs(command) => jobs::run(&node, command, is_json).await,
        NodeCommand::Sessions { action } => data::sessions(&node, action, is_json).await,
        NodeCommand::RateLimits(options) => rate_limits::run(&node, options, is_json).await,
        NodeCommand::Actors(options) => data::actors(&node, options, is_json).await,
        NodeCommand::Topics(_) => data::topics(&node, is_json).await,
    }
}

async fn list_members(
    node: &Client,
    filter: &MemberFilter,
    always_compares: bool,
    is_json: bool,
) -> Result<(), Failure> {
    // With `few`, the node compares the views only in a small cluster.
    let compare = if always_compares { "always" } else { "few" };
    let mut response = node.get(&format!("/v1/members?compare={compare}")).await?;

    if let Some(members) = response["members"].as_array_mut() {
        members.retain(|member| filter.accepts(member));
    }
    print_object(&response, is_json, members::describe_members)
}

async fn why(node: &Client, name: &str, is_json: bool) -> Result<(), Failure> {
    let path = format!("/v1/members/{}/why?compare=few", percent_encode(name));
    let response = node.get(&path).await?;
    print_object(&response, is_json, |response| members::describe_suspicions(name, response))
}

async fn info(node: &Client, is_json: bool) -> Result<(), Failure> {
    let response = node.get("/v1/info").await?;
    print_object(&response, is_json, describe_info)
}

fn describe_info(info: &Value) -> String {
    let protocol_note = if info["tcp_only"] == true {
        " (TCP only)"
    } else if info["udp_fallback"] == true {
        " (UDP is blocked; using TCP)"
    } else {
        ""
    };
    let mut keys = format_names(&info["keys"]);
    if keys.is_empty() {
        keys = "none (encryption is off)".to_owned();
    }
    let tls_mode = info["tls"].as_str().unwrap_or("unknown");

    let mut fields = vec![
        ("name", text(&info["node"])),
        ("address", text(&info["addr"]) + protocol_note),
        ("state", format!("{} for {}", text(&info["state"]), short_duration(&info["seconds"]))),
        ("joined", text(&info["join"])),
        ("members", info["members"].to_string()),
        ("health", format!("{} (0 is best)", info["health"])),
        ("label", text(&info["label"])),
        ("keys", keys),
        ("tls", sanitize(tls_mode)),
        ("tags", format_tags(&info["tags"])),
        ("version", text(&info["version"])),
    ];
    if info["probation"].is_string() {
        fields.push(("flapping", text(&info["probation"])));
    }

    let rows: Vec<_> = fields.into_iter().map(|(name, value)| vec![name.to_owned(), value]).collect();
    format_table(&rows)
}

/// Prints the diagnostics for a bug report. If a section is unavailable, such as the keys of an unencrypted
/// cluster, its error is printed instead.
async fn debug(node: &Client, is_json: bool) -> Result<(), Failure> {
    let json_sections = [
        ("info", "/v1/info"),
        ("members", "/v1/members?compare=few"),
        ("doctor", "/v1/doctor"),
        ("keys", "/v1/keys"),
        ("maps", "/v1/maps"),
        ("actors", "/v1/actors"),
    ];
    let mut report = json!({});
    for (section, path) in json_sections {
        report[section] = match node.get(path).await {
            Ok(response) => response,
            Err(failure) => json!({ "error": format!("{failure:?}") }),
        };
    }

    let text_sections = [("metrics", "/metrics"), ("log", "/v1/logs?follow=false")];
    for (section, path) in text_sections {
        let body = node.get_text(path).await.unwrap_or_else(|failure| format!("{failure:?}"));
        // Log lines arrive as server-sent events.
        report[section] = body
            .lines()
            .filter(|line| !line.is_empty() && !line.starts_with("event: "))
            .map(|line| line.strip_prefix("data: ").unwrap_or(line))
            .collect();
    }

    let output = if is_json { report.to_string() } else { format!("{report:#}") };
    print(&output)
}

async fn measure_rtt(node: &Client, name: &str, from: Option<&str>, is_json: bool) -> Result<(), Failure> {
    let mut path = format!("/v1/members/{}/rtt", percent_encode(name));
    if let Some(from) = from {
        path += &format!("?from={}", percent_encode(from));
    }
    let response = node.get(&path).await?;

    print_object(&response, is_json, describe_rtt)?;
    if response["answered"] == 0 {
        return Err(Failure::refused(format!("{name} did not respond")));
    }
    Ok(())
}

fn describe_rtt(response: &Value) -> String {
    let member = text(&response["member"]);
    let rtt = match response["rtt_ms"].as_f64() {
        Some(millis) => format!("{millis:.3} ms"),
        None => "no response".to_owned(),
    };
    format!("{member}: {rtt}, {} of {} pings answered", response["answered"], response["sent"])
}

async fn join(node: &Client, seeds: &[String], is_json: bool) -> Result<(), Failure> {
    let response = node.post("/v1/join", &json!({ "seeds": seeds })).await?;
    print_object(&response, is_json, |response| format!("joined {}", format_names(&response["reached"])))
}

async fn bootstrap(node: &Client, is_json: bool) -> Result<(), Failure> {
    let response = node.post("/v1/bootstrap", &json!({})).await?;
    print_object(&response, is_json, |response| {
        if response["joined"] == true {
            format!("the node no longer waits for its seeds; members: {}", response["members"])
        } else {
            "the node stops waiting for its seeds after its first attempt to reach them".to_owned()
        }
    })
}

async fn force_leave(node: &Client, name: &str, is_json: bool) -> Result<(), Failure> {
    let response = node.post("/v1/force-leave", &json!({ "name": name })).await?;
    print_object(&response, is_json, |_| {
        format!("{} is marked as left for the whole cluster", sanitize(name))
    })
}

async fn change_tags(node: &Client, change: Tags, is_json: bool) -> Result<(), Failure> {
    let request = match change {
        Tags::Set { tags } => json!({ "set": BTreeMap::from_iter(tags) }),
        Tags::Delete { names } => json!({ "delete": names }),
    };
    let response = node.post("/v1/tags", &request).await?;
    print_object(&response, is_json, |response| format_tags(&response["tags"]))
}

async fn set_drained(node: &Client, is_drained: bool, is_json: bool) -> Result<(), Failure> {
    let response = node.post("/v1/drain", &json!({ "on": is_drained })).await?;
    print_object(&response, is_json, describe_drain)
}

fn describe_drain(response: &Value) -> String {
    let outcome = if response["drained"] == false {
        "the node is no longer drained"
    } else if response["saved"] == false {
        "the node is drained, but only until it restarts"
    } else {
        "the node is drained"
    };
    outcome.to_owned()
}

async fn change_label(node: &Client, label: &str, is_forced: bool, is_json: bool) -> Result<(), Failure> {
    let path = format!("/v1/label?force={is_forced}");
    let response = node.post(&path, &json!({ "label": label })).await?;
    let advice_if_unchanged = "";
    print_rollout(&response, &format!("the label {label:?}"), advice_if_unchanged, is_json)
}

/// Percent-encodes a name for use in a URL.
fn percent_encode(name: &str) -> String {
    let encode_byte = |byte: u8| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'~' => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    };
    name.bytes().map(encode_byte).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escaped_name_is_one_path_segment() {
        assert_eq!(percent_encode("n1"), "n1");
        assert_eq!(percent_encode("../a b?ä"), "%2E%2E%2Fa%20b%3F%C3%A4");
    }
}
