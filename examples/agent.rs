//! One node in a process of its own: a cluster to play with, on one host or several. To run one for
//! real take the program [`memberlist`](../admin/README.md).
//!
//! ```text
//! cargo run --example agent -- --name a
//! cargo run --example agent -- --name b --bind 127.0.0.1:0 --join localhost:7946
//! ```
//!
//! It prints its address, then each event as it comes and the list of members every 30 s. A line on
//! standard input is broadcast to all; the end of the input means nothing. SIGTERM or SIGINT makes
//! it leave and stop; a second one stops it at once. `--help` lists the options.

use std::process::ExitCode;
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::{Broadcast, Cluster, ClusterBuilder, Replay, Seed};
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
use printer::{Out, Printer, list};

type Error = Box<dyn std::error::Error>;

/// Time from one list of members to the next.
const LIST_EVERY: Duration = Duration::from_secs(30);

/// Pause before a join that failed is tried again.
const JOIN_PAUSE: Duration = Duration::from_secs(1);

/// The time limit for the leave message.
const LEAVE: Duration = Duration::from_secs(5);

/// The exit status that shells use for a program ended by an interrupt.
const INTERRUPTED: i32 = 130;

#[actix::main]
async fn main() -> ExitCode {
    common::logs("warn");
    let options = Options::parse();
    let builder = match options.builder() {
        Ok(builder) => builder,
        Err(error) => {
            eprintln!("{error}");
            return ExitCode::from(2);
        }
    };
    run(builder, options).await.unwrap_or_else(|error| {
        eprintln!("{error}");
        ExitCode::FAILURE
    })
}

async fn run(builder: ClusterBuilder, options: Options) -> Result<ExitCode, Error> {
    let mut signals = StopSignals::listen()?;
    let out = Out { json: options.json };
    let node = builder.start().await?;
    let (name, addr) = (node.view().local().name().to_owned(), node.view().local().addr.to_string());
    out.say(
        &format!("{name} listens on {addr}"),
        || json!({ "event": "started", "name": name, "addr": addr }),
    );

    let (gave_up, mut end) = mpsc::channel(1);
    let printer = Printer { out, gave_up, watched: options.observe.then(|| node.clone()) }.start();
    let _subscriptions = (
        node.subscribe(printer.clone().recipient(), Replay::None)?,
        node.subscribe_node(printer.clone().recipient())?,
        node.serve_bytes(printer.recipient())?,
    );

    let seeds: Vec<_> = options.join.into_iter().flat_map(|Seeds(seeds)| seeds).collect();
    let mut joined = seeds.is_empty();
    let mut joining = std::pin::pin!(join(&node, &seeds, out));
    let mut lists = interval_at(tokio::time::Instant::now() + LIST_EVERY, LIST_EVERY);
    let mut lines = if options.observe { mpsc::channel(1).1 } else { read_lines(<[u8]>::to_vec)? };
    loop {
        tokio::select! {
            () = signals.next() => break,
            _ = end.recv() => return Ok(ExitCode::FAILURE),
            () = &mut joining, if !joined => joined = true,
            _ = lists.tick() => list(&node, out),
            Some(line) = lines.recv() => if !line.is_empty() { broadcast(&node, line, out) },
        }
    }

    let leave = async {
        if !node.leave(LEAVE).await.is_ok_and(|report| report.announced) {
            out.say("the farewell reached nobody", || json!({ "event": "not_announced" }));
        }
        node.shutdown().await;
    };
    tokio::select! {
        () = leave => Ok(ExitCode::SUCCESS),
        () = signals.next() => std::process::exit(INTERRUPTED),
    }
}

/// Joins through the seeds, for as long as it takes.
async fn join(node: &Cluster, seeds: &[Seed], out: Out) {
    loop {
        let failed = match node.join_seeds(seeds.to_vec()).await {
            Ok(joined) => {
                let reached: Vec<_> = joined.reached.iter().map(|id| id.name()).collect();
                out.say(&joined.to_string(), || json!({ "event": "reached", "members": reached }));
                return;
            }
            Err(failed) => failed.to_string(),
        };
        out.say(&format!("cannot join: {failed}"), || json!({ "event": "join_failed", "why": failed }));
        sleep(JOIN_PAUSE).await;
    }
}

fn broadcast(node: &Cluster, line: Vec<u8>, out: Out) {
    if let Err(error) = node.broadcast_bytes(Broadcast::new(line)) {
        let why = error.to_string();
        out.say(&format!("cannot broadcast: {why}"), || json!({ "event": "not_broadcast", "why": why }));
    }
}
