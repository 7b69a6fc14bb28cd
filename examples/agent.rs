//! Runs one node per process, for experimenting with a cluster on one or more hosts. In production, use the
//! [`memberlist`](../admin/README.md) CLI instead.
//!
//! ```text
//! cargo run --example agent -- --name a
//! cargo run --example agent -- --name b --bind 127.0.0.1:0 --join localhost:7946
//! ```
//!
//! The agent prints its address, every event, and the member list every 30 s. Each line on standard input is
//! broadcast to all members, except that `/tag NAME=VALUE` sets a tag. End of input is ignored. SIGTERM or
//! SIGINT makes the agent leave gracefully, and another signal at least a second later stops it immediately.
//! `--help` lists the options.

use std::process::ExitCode;
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::prelude::*;
use clap::Parser;
use serde_json::json;
use tokio::sync::mpsc;
use tokio::time::{interval_at, sleep};

#[path = "agent/options.rs"]
mod options;
#[path = "agent/printer.rs"]
mod printer;

use common::signals::StopSignals;
use common::terminal::read_lines;
use options::{Options, Seeds};
use printer::{Output, Printer, list};

type Error = Box<dyn std::error::Error>;

/// Interval between two printouts of the member list.
const LIST_INTERVAL: Duration = Duration::from_secs(30);

/// Delay before a failed join is retried.
const JOIN_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Timeout for the leave message.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

/// The exit status for invalid options.
const USAGE_ERROR: u8 = 2;

/// The conventional exit status of a process terminated by SIGINT.
const INTERRUPTED: i32 = 130;

#[actix::main]
async fn main() -> ExitCode {
    common::logs("warn");
    let options = Options::parse();
    let builder = match options.builder() {
        Ok(builder) => builder,
        Err(error) => {
            eprintln!("{error}");
            return ExitCode::from(USAGE_ERROR);
        }
    };

    run(builder, options).await.unwrap_or_else(|error| {
        eprintln!("{error}");
        ExitCode::FAILURE
    })
}

async fn run(builder: ClusterBuilder, options: Options) -> Result<ExitCode, Error> {
    let mut signals = StopSignals::listen()?;
    let out = Output { json: options.json };
    let node = builder.start().await?;
    let name = node.view().local().name().to_owned();
    let addr = node.view().local().addr.to_string();
    out.emit(
        &format!("{name} listens on {addr}"),
        || json!({ "event": "started", "name": name, "addr": addr }),
    );

    // A node gives up when its actors keep panicking. The printer receives that event, and passes it on.
    let (gave_up, mut has_given_up) = mpsc::channel(1);
    let printer = Printer { out, gave_up, watched: options.observe.then(|| node.clone()) }.start();
    let _subscriptions = (
        node.subscribe(printer.clone().recipient(), Replay::None)?,
        node.subscribe_node(printer.clone().recipient())?,
        node.serve_bytes(printer.recipient())?,
    );

    let seeds: Vec<_> = options.join.into_iter().flat_map(|Seeds(seeds)| seeds).collect();
    let mut has_joined = seeds.is_empty();
    let mut joining = std::pin::pin!(join(&node, &seeds, out));
    let mut list_timer = interval_at(tokio::time::Instant::now() + LIST_INTERVAL, LIST_INTERVAL);
    let mut lines = if options.observe { no_lines() } else { read_lines(<[u8]>::to_vec)? };
    loop {
        tokio::select! {
            () = signals.next() => break,
            _ = has_given_up.recv() => return Ok(ExitCode::FAILURE),
            () = &mut joining, if !has_joined => has_joined = true,
            _ = list_timer.tick() => list(&node, out),
            Some(line) = lines.recv() => handle_line(&node, line, out).await,
        }
    }

    tokio::select! {
        () = leave_and_shut_down(&node, out) => Ok(ExitCode::SUCCESS),
        () = signals.repeated() => std::process::exit(INTERRUPTED),
    }
}

async fn leave_and_shut_down(node: &Cluster, out: Output) {
    let result = node.leave(LEAVE_TIMEOUT).await;
    if !result.is_ok_and(|report| report.announced) {
        out.emit("the leave message reached no peer", || json!({ "event": "not_announced" }));
    }
    node.shutdown().await;
}

/// Returns a channel that is already closed.
fn no_lines() -> mpsc::Receiver<Vec<u8>> {
    let (_, lines) = mpsc::channel(1);
    lines
}

/// Joins through the seeds, retrying until the join succeeds. `ClusterBuilder::seeds` retries too, but this
/// example prints the result of each attempt.
async fn join(node: &Cluster, seeds: &[Seed], out: Output) {
    let seeds: Vec<_> = seeds.iter().map(Seed::to_string).collect();
    let seeds: Vec<_> = seeds.iter().map(String::as_str).collect();

    loop {
        let why = match node.join(&seeds).await {
            Ok(joined) => {
                let reached: Vec<_> = joined.reached.iter().map(|id| id.name()).collect();
                out.emit(&joined.to_string(), || json!({ "event": "reached", "members": reached }));
                return;
            }
            Err(error) => error.to_string(),
        };
        out.emit(&format!("cannot join: {why}"), || json!({ "event": "join_failed", "why": why }));
        sleep(JOIN_RETRY_DELAY).await;
    }
}

async fn handle_line(node: &Cluster, line: Vec<u8>, out: Output) {
    if let Some(tag) = line.strip_prefix(b"/tag ") {
        if let Err(error) = set_tag(node, tag).await {
            let why = error.to_string();
            out.emit(&format!("cannot set the tag: {why}"), || json!({ "event": "not_tagged", "why": why }));
        }
    } else if !line.is_empty() {
        broadcast(node, line, out);
    }
}

/// Sets one tag, given as `NAME=VALUE`, and keeps the other tags.
async fn set_tag(node: &Cluster, tag: &[u8]) -> Result<(), Error> {
    let (name, value) = common::tag(str::from_utf8(tag)?.trim())?;
    Ok(node.set_tag(name, value).await?)
}

fn broadcast(node: &Cluster, line: Vec<u8>, out: Output) {
    if let Err(error) = node.broadcast_bytes(Broadcast::new(line)) {
        let why = error.to_string();
        out.emit(&format!("cannot broadcast: {why}"), || json!({ "event": "not_broadcast", "why": why }));
    }
}
