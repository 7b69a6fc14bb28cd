//! Runs a whole cluster in one process: the nodes join, spread an update, detect a crash, and observe a
//! graceful leave.
//!
//! ```text
//! cargo run --example cluster -- --nodes 5 --profile local
//! ```
//!
//! With `--key`, all packets are encrypted (generate a key with `openssl rand -hex 32`). With `--key` or
//! `--label`, an extra node without them tries to join and must be refused.
//!
//! All nodes run in one actix system and communicate over loopback. The output shows when the first node and
//! the last node observed each change, in milliseconds since the start of the step. With `--json`, every
//! event is printed as one JSON object per line, followed by a summary. The exit code is 0 only if every
//! change was observed before its timeout.

#![allow(clippy::disallowed_methods, reason = "this example does not need supervised tasks")]

#[path = "cluster/observations.rs"]
mod observations;
#[path = "cluster/options.rs"]
mod options;
#[path = "cluster/output.rs"]
mod output;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use actix::prelude::*;
use actix_memberlist::Subscription;
use actix_memberlist::prelude::*;
use memberlist_protocol::membership::suspicion::Bounds;
use serde_json::json;

use observations::{Observations, Times};
use options::Options;
use output::{Output, Step, millis};

type Error = Box<dyn std::error::Error>;

/// In clusters up to this size, each node has its own thread and its own output lines.
const SMALL_CLUSTER: usize = 16;

/// Timeout for the leave message.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

#[actix::main]
async fn main() -> ExitCode {
    common::logs("error");
    let options = common::or_usage(Options::parse(), options::USAGE);
    match run_scenario(&options).await {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the scenario, and returns whether every step finished in time.
async fn run_scenario(options: &Options) -> Result<bool, Error> {
    let config = &options.config;
    let last = options.nodes - 1;
    // An update that gossip misses arrives with the next push/pull, which is a periodic exchange of the full state.
    let spread_timeout = config.join_timeout + 2 * config.push_pull_pace(options.nodes);
    let mut scenario = Scenario::start(options).await?;

    scenario.begin("join", format!("{} join through n0", name_range(1, last)), spread_timeout);
    let all_names: Vec<_> = (0..options.nodes).map(name).collect();
    scenario.join();
    let join_times = scenario.wait_for("joined", &all_names).await;

    if options.access.key.is_some() || !options.access.label.is_empty() {
        scenario.begin("stranger", "a node without key and label tries to join".into(), config.join_timeout);
        scenario.check_outsider_is_refused(config).await?;
    }

    scenario.begin("update", "n1 changes its metadata".into(), spread_timeout);
    scenario.nodes[1].set_meta("second edition".into()).await?;
    scenario.wait_for("updated", &[name(1)]).await;

    let victim = last;
    scenario.begin("crash", format!("n{victim} crashes without notifying its peers"), crash_timeout(options));
    scenario.observations.ignore(victim);
    scenario.nodes[victim].shutdown().await;
    let crash_times = scenario.wait_for("dead", &[name(victim)]).await;
    scenario.print_accusations(victim);

    let leaver = last - 1;
    scenario.begin("leave", format!("n{leaver} leaves and stops"), spread_timeout);
    scenario.observations.ignore(leaver);
    scenario.nodes[leaver].leave(LEAVE_TIMEOUT).await?;
    scenario.nodes[leaver].shutdown().await;
    let leave_times = scenario.wait_for("left", &[name(leaver)]).await;

    Ok(scenario.finish(join_times, crash_times, leave_times).await)
}

/// Returns the timeout for all nodes to detect a crash. Each survivor probes every member at least once in
/// `2N - 1` intervals, and the probe takes one more interval. The maximum suspicion timeout and a few gossip
/// rounds follow.
fn crash_timeout(Options { nodes, config, .. }: &Options) -> Duration {
    let rounds = u32::try_from(2 * nodes).unwrap_or(u32::MAX);
    config.probe_interval * rounds + Bounds::new(config, *nodes).max + 4 * config.gossip_interval
}

fn name(node: usize) -> String {
    format!("n{node}")
}

fn name_range(first: usize, last: usize) -> String {
    if last - first == 1 { format!("n{first} and n{last}") } else { format!("n{first} to n{last}") }
}

/// The nodes, and the steps that they have gone through.
struct Scenario {
    nodes: Vec<Cluster>,
    observations: Observations,
    steps: Vec<Step>,
    output: Output,
    _subscriptions: Vec<Subscription>,
}

impl Scenario {
    /// Starts the nodes, each with a subscriber to its events.
    async fn start(options: &Options) -> Result<Self, Error> {
        let count = options.nodes;
        raise_open_file_limit(count);

        // The nodes of a large cluster share one thread for each core.
        let is_large = count > SMALL_CLUSTER;
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let shared_threads = if is_large { (0..cores).map(|_| Arbiter::new()).collect() } else { Vec::new() };

        let output = Output { is_json: options.json };
        let observations = Observations::new(count, output);
        let mut nodes = Vec::new();
        let mut subscriptions = Vec::new();
        for index in 0..count {
            let mut builder = options.builder(&name(index));
            if is_large {
                builder = builder.arbiter(shared_threads[index % cores].handle());
            }
            let node = builder.start().await?;
            subscriptions.push(node.subscribe(observations.subscriber(index), Replay::None)?);
            nodes.push(node);
        }

        let threads = if is_large { cores } else { count };
        output.text(format_args!(
            "{count} nodes on loopback, on {threads} threads, profile {}",
            options.profile
        ));
        output.json(json!({ "event": "started", "nodes": count, "profile": options.profile }));
        Ok(Self { nodes, observations, steps: Vec::new(), output, _subscriptions: subscriptions })
    }

    /// Announces a new step, which must finish within `limit`, and starts its clock.
    fn begin(&mut self, name: &'static str, description: String, limit: Duration) {
        self.output.text(format_args!("\n{}. {description}", self.steps.len() + 1));
        self.output
            .json(json!({ "event": "step", "step": name, "what": description, "limit_ms": millis(limit) }));

        self.observations.begin_step();
        self.steps.push(Step { name, description, limit, times: Times::default() });
    }

    fn current_step(&mut self) -> &mut Step {
        let last = self.steps.len() - 1;
        &mut self.steps[last]
    }

    /// Prints events until every running node has observed a `kind` event for each of `members`, or the step
    /// times out. Stores the times in the current step, and returns them.
    async fn wait_for(&mut self, kind: &'static str, members: &[String]) -> Times {
        let limit = self.current_step().limit;
        let times = self.observations.wait_for(kind, members, limit).await;
        self.current_step().times = times;
        times
    }

    fn seed(&self) -> String {
        self.nodes[0].view().local().addr.to_string()
    }

    /// Joins all nodes concurrently through the first node. The nodes start without `ClusterBuilder::seeds`, so
    /// that the join can be timed as a step of its own.
    fn join(&self) {
        for node in &self.nodes[1..] {
            let node = node.clone();
            let seed = self.seed();
            actix::spawn(async move {
                if let Err(error) = node.join(&[&seed]).await {
                    eprintln!("{} did not join: {error}", node.view().local().name());
                }
            });
        }
    }

    /// Checks that a node without the key and label is refused, and that the membership does not change. Otherwise,
    /// the step gets no times, and so counts as failed.
    async fn check_outsider_is_refused(&mut self, config: &Config) -> Result<(), Error> {
        let revision_before = self.nodes[0].view().rev();
        let outsider =
            Cluster::builder("stranger").config(config.clone()).bind_addr("127.0.0.1:0").start().await?;
        let result = outsider.join(&[&self.seed()]).await;
        let elapsed = self.observations.time_in_step(Instant::now());
        outsider.shutdown().await;

        let is_unknown = self.nodes.iter().all(|node| node.view().get("stranger").is_none());
        let is_unchanged = self.nodes[0].view().rev() == revision_before;
        match result {
            Err(JoinError::Refused(why)) if is_unknown && is_unchanged => {
                self.output.timed(elapsed, format_args!("n0 refuses the node: {why}"));
                self.output.json(json!({ "event": "refused", "why": why.to_string() }));
                self.current_step().times = Times { first: Some(elapsed), all: Some(elapsed) };
            }
            other => self.output.timed(elapsed, format_args!("the node was not refused: {other:?}")),
        }
        Ok(())
    }

    /// Prints why and when each survivor declared the member dead, according to the survivor's own records.
    fn print_accusations(&self, victim: usize) {
        let victim = name(victim);
        let mut deaths = Vec::new();
        for node in self.observations.running_nodes() {
            let last_accusation = self.nodes[node].why(&victim).and_then(|mut why| why.accusations.pop());
            if let Some((accusation, AccusationOutcome::Dead(time))) = last_accusation {
                deaths.push(output::Death {
                    node,
                    accused_after: self.observations.time_in_step(accusation.at),
                    dead_after: self.observations.time_in_step(time),
                    accusation,
                });
            }
        }

        deaths.sort_by_key(|death| (death.dead_after, death.node));
        self.output.table_of_deaths(&victim, &deaths);
    }

    /// Prints the final tables and stops all nodes. Returns whether every step finished in time.
    async fn finish(self, join: Times, crash: Times, leave: Times) -> bool {
        self.output.table_of_steps(&self.steps);
        self.output.table_of_nodes(&self.nodes);
        for node in &self.nodes {
            node.shutdown().await;
        }

        let is_ok = self.steps.iter().all(|step| step.times.all.is_some());
        self.output.text(if is_ok { "\nAll steps finished in time." } else { "\nSome steps timed out." });
        self.output.json(json!({
            "event": "summary",
            "nodes": self.nodes.len(),
            "joined_ms": join.all.map(millis),
            "crash_first_ms": crash.first.map(millis),
            "crash_all_ms": crash.all.map(millis),
            "leave_all_ms": leave.all.map(millis),
            "ok": is_ok,
        }));
        is_ok
    }
}

fn raise_open_file_limit(nodes: usize) {
    // Each node needs two sockets, its thread's file descriptors, and occasionally both ends of a stream.
    let files = 12 * nodes as u64 + 100;
    if rlimit::increase_nofile_limit(files).is_ok_and(|limit| limit < files) {
        eprintln!("the open file limit is below {files}; raise it (ulimit -Hn)");
    }
}
