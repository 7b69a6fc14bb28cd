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

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    io::Write,
    process::ExitCode,
    time::{Duration, Instant},
};

use actix::prelude::*;
use actix_memberlist::Subscription;
use actix_memberlist::prelude::*;
use lexopt::prelude::*;
use memberlist_protocol::membership::suspicion::Bounds;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use common::access::Access;

type Error = Box<dyn std::error::Error>;

/// In clusters up to this size, each node has its own thread and its own output lines.
const SMALL_CLUSTER: usize = 16;

/// Timeout for the leave message.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

const USAGE: &str = "cluster [--nodes N (default 5)] [--profile local|lan|wan (default local)] \
                     [--key KEY] [--label NAME] [--rejoin-file PATH] [--keyring-file PATH] [--json]";

struct Options {
    nodes: usize,
    profile: String,
    config: Config,
    access: Access,
    json: bool,
}

fn options() -> Result<Options, lexopt::Error> {
    let mut options = Options {
        nodes: 5,
        profile: "local".into(),
        config: Config::local(),
        access: Access::default(),
        json: false,
    };
    let mut args = lexopt::Parser::from_env();
    while let Some(arg) = args.next()? {
        match arg {
            Long("nodes") => options.nodes = args.value()?.parse()?,
            Long("profile") => {
                options.profile = args.value()?.parse()?;
                options.config = common::profile(&options.profile)?;
            }
            Long("key") => options.access.set_key(args.value()?)?,
            Long("label") => options.access.label = args.value()?.parse()?,
            Long("rejoin-file") => options.access.rejoin_file = Some(args.value()?.parse()?),
            Long("keyring-file") => options.access.keyring_file = Some(args.value()?.parse()?),
            Long("json") => options.json = true,
            Long("help") | Short('h') => {
                println!("{USAGE}");
                std::process::exit(0);
            }
            other => return Err(other.unexpected()),
        }
    }
    if options.nodes < 3 {
        return Err(
            format!("--nodes must be at least 3 to show a crash and a leave, got {}", options.nodes).into()
        );
    }
    Ok(options)
}

#[actix::main]
async fn main() -> ExitCode {
    common::logs("error");
    let options = common::or_usage(options(), USAGE);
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
    let (config, last) = (&options.config, options.nodes - 1);
    // An update that gossip misses arrives with the next push/pull.
    let spread_timeout = config.join_timeout + 2 * config.push_pull_pace(options.nodes);
    let mut scenario = Scenario::start(options).await?;

    scenario.begin("join", format!("{} join through n0", range(1, last)), spread_timeout);
    let everybody = scenario.names.clone();
    scenario.join();
    let joined = scenario.until("joined", &everybody).await;

    if options.access.key.is_some() || !options.access.label.is_empty() {
        scenario.begin("stranger", "a node without key and label tries to join".into(), config.join_timeout);
        scenario.check_outsider_is_refused(options).await?;
    }

    scenario.begin("update", "n1 changes its metadata".into(), spread_timeout);
    scenario.nodes[1].set_meta("second edition".into()).await?;
    scenario.until("updated", &[name(1)]).await;

    let victim = last;
    scenario.begin("crash", format!("n{victim} crashes without notifying its peers"), crash_timeout(options));
    scenario.running.remove(&victim);
    scenario.nodes[victim].shutdown().await;
    let crash = scenario.until("dead", &[name(victim)]).await;
    scenario.print_suspicions(victim);

    let leaver = last - 1;
    scenario.begin("leave", format!("n{leaver} leaves and stops"), spread_timeout);
    scenario.running.remove(&leaver);
    scenario.nodes[leaver].leave(LEAVE_TIMEOUT).await?;
    scenario.nodes[leaver].shutdown().await;
    let left = scenario.until("left", &[name(leaver)]).await;

    Ok(scenario.close(joined, crash, left).await)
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

/// Prints a line to standard output, and exits if standard output is closed.
fn print(line: impl Display) {
    if writeln!(std::io::stdout(), "{line}").is_err() {
        std::process::exit(1);
    }
}

fn range(first: usize, last: usize) -> String {
    if last - first == 1 { format!("n{first} and n{last}") } else { format!("n{first} to n{last}") }
}

/// Forwards one node's events with their arrival times.
struct Observer {
    node: usize,
    seen: mpsc::UnboundedSender<Seen>,
}

struct Seen {
    node: usize,
    at: Instant,
    event: MemberEvent,
}

impl Actor for Observer {
    type Context = Context<Self>;
}

impl Handler<MemberEvent> for Observer {
    type Result = ();
    fn handle(&mut self, event: MemberEvent, _: &mut Context<Self>) {
        let _ = self.seen.send(Seen { node: self.node, at: Instant::now(), event });
    }
}

/// A change to one member that several nodes observe.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Change {
    kind: &'static str,
    member: String,
    /// The node that raised a suspicion. Suspicions from different nodes are separate changes.
    by: String,
}

struct Observations {
    nodes: BTreeSet<usize>,
    first: Instant,
    last: Instant,
}

/// The time from the start of a step until the first node, and until all nodes, observed a change.
#[derive(Clone, Copy, Default)]
struct Times {
    first: Option<Duration>,
    all: Option<Duration>,
}

struct Step {
    name: &'static str,
    what: String,
    start: Instant,
    limit: Duration,
    times: Times,
}

/// The nodes and the events observed so far.
struct Scenario {
    nodes: Vec<Cluster>,
    names: Vec<String>,
    running: BTreeSet<usize>,
    seen: mpsc::UnboundedReceiver<Seen>,
    changes: BTreeMap<Change, Observations>,
    steps: Vec<Step>,
    json: bool,
    _subscriptions: Vec<Subscription>,
}

impl Scenario {
    /// Starts the nodes, each with a subscriber to its events.
    async fn start(options: &Options) -> Result<Self, Error> {
        let n = options.nodes;
        // Each node needs two sockets, its thread's file descriptors, and occasionally both ends of a stream.
        let files = 12 * n as u64 + 100;
        if rlimit::increase_nofile_limit(files).is_ok_and(|limit| limit < files) {
            eprintln!("the open file limit is below {files}; raise it (ulimit -Hn)");
        }
        let cores = std::thread::available_parallelism().map_or(1, Into::into);
        let shared: Vec<Arbiter> =
            (0..if n > SMALL_CLUSTER { cores } else { 0 }).map(|_| Arbiter::new()).collect();
        let (sender, seen) = mpsc::unbounded_channel();
        let (mut nodes, mut subscriptions) = (Vec::new(), Vec::new());
        for i in 0..n {
            let mut builder =
                Cluster::builder(name(i)).config(options.config.clone()).bind_addr("127.0.0.1:0");
            builder = options.access.remember(options.access.grant(builder), &format!(".{}", name(i)));
            if n > SMALL_CLUSTER {
                builder = builder.arbiter(shared[i % cores].handle());
            }
            let node = builder.start().await?;
            let observer = Observer { node: i, seen: sender.clone() }.start();
            subscriptions.push(node.subscribe(observer.recipient(), Replay::None)?);
            nodes.push(node);
        }
        let threads = if n > SMALL_CLUSTER { cores } else { n };
        let scenario = Self {
            nodes,
            names: (0..n).map(name).collect(),
            running: (0..n).collect(),
            seen,
            changes: BTreeMap::new(),
            steps: Vec::new(),
            json: options.json,
            _subscriptions: subscriptions,
        };
        scenario
            .text(format_args!("{n} nodes on loopback, on {threads} threads, profile {}", options.profile));
        scenario.object(json!({ "event": "started", "nodes": n, "profile": options.profile }));
        Ok(scenario)
    }

    /// Prints a line of text, unless the output is JSON.
    fn text(&self, line: impl Display) {
        if !self.json {
            print(line);
        }
    }

    /// Prints a JSON line if the output is JSON.
    fn object(&self, object: Value) {
        if self.json {
            print(object);
        }
    }

    /// Prints a line of text with a timestamp.
    fn print_timed(&self, at: Duration, text: &str) {
        self.text(format_args!("{:>9.1} ms  {text}", ms(at)));
    }

    /// Prints a table row. The middle rows of a long table are omitted.
    fn row(&self, place: usize, rows: usize, text: impl Display) {
        match rows.checked_sub(SMALL_CLUSTER) {
            Some(more) if more > 0 && (SMALL_CLUSTER / 2..SMALL_CLUSTER / 2 + more).contains(&place) => {
                if place == SMALL_CLUSTER / 2 {
                    self.text(format_args!("   ({more} more)"));
                }
            }
            _ => self.text(text),
        }
    }

    fn begin(&mut self, name: &'static str, what: String, limit: Duration) {
        self.text(format_args!("\n{}. {what}", self.steps.len() + 1));
        self.object(json!({ "event": "step", "step": name, "what": what, "limit_ms": ms(limit) }));
        self.changes.clear();
        self.steps.push(Step { name, what, start: Instant::now(), limit, times: Times::default() });
    }

    fn step(&self) -> &Step {
        &self.steps[self.steps.len() - 1]
    }

    /// Joins all nodes concurrently through the first node. The nodes start without `ClusterBuilder::seeds`, so
    /// that the join can be timed as a step of its own.
    fn join(&self) {
        let seed = self.nodes[0].view().local().addr.to_string();
        for node in &self.nodes[1..] {
            let (node, seed) = (node.clone(), seed.clone());
            actix::spawn(async move {
                if let Err(error) = node.join(&[&seed]).await {
                    eprintln!("{} did not join: {error}", node.view().local().name());
                }
            });
        }
    }

    /// Checks that a node without the key and label is refused, and that the membership does not change.
    async fn check_outsider_is_refused(&mut self, options: &Options) -> Result<(), Error> {
        let before = self.nodes[0].view().rev();
        let stranger = Cluster::builder("stranger").config(options.config.clone());
        let stranger = stranger.bind_addr("127.0.0.1:0").start().await?;
        let seed = self.nodes[0].view().local().addr.to_string();
        let joined = stranger.join(&[&seed]).await;
        let at = self.step().start.elapsed();
        stranger.shutdown().await;
        let unknown = self.nodes.iter().all(|node| node.view().get("stranger").is_none());
        match joined {
            Err(JoinError::Refused(why)) if unknown && self.nodes[0].view().rev() == before => {
                self.print_timed(at, &format!("n0 refuses the node: {why}"));
                self.object(json!({ "event": "refused", "why": why.to_string() }));
                let times = Times { first: Some(at), all: Some(at) };
                if let Some(step) = self.steps.last_mut() {
                    step.times = times;
                }
            }
            other => self.print_timed(at, &format!("the node was not refused: {other:?}")),
        }
        Ok(())
    }

    /// Prints events until every running node has observed a `kind` event for each of `members`, or the step
    /// times out.
    async fn until(&mut self, kind: &'static str, members: &[String]) -> Times {
        let (start, limit) = (self.step().start, self.step().limit);
        while !members
            .iter()
            .all(|member| self.observation_count(kind, member) == self.expected_observers(member))
        {
            let left = (start + limit).saturating_duration_since(Instant::now());
            match actix::clock::timeout(left, self.seen.recv()).await {
                Ok(Some(seen)) => self.note(seen),
                _ => break,
            }
        }
        let wanted = |change: &Change| change.kind == kind && members.contains(&change.member);
        let seen = || self.changes.iter().filter(|(change, _)| wanted(change)).map(|(_, seen)| seen);
        let missing: usize = members
            .iter()
            .map(|member| self.expected_observers(member) - self.observation_count(kind, member))
            .sum();
        let times = Times {
            first: seen().map(|seen| seen.first - start).min(),
            all: seen().map(|seen| seen.last - start).max().filter(|_| missing == 0),
        };
        match times.all {
            Some(all) if self.is_too_numerous(kind) => self.print_timed(all, "seen by all"),
            Some(_) => {}
            None => self.print_timed(limit, &format!("timed out with {missing} observations missing")),
        }
        let step = self.steps.len() - 1;
        self.steps[step].times = times;
        times
    }

    /// Returns whether events of this kind are too numerous to print individually.
    fn is_too_numerous(&self, kind: &str) -> bool {
        kind == "joined" && self.nodes.len() > SMALL_CLUSTER
    }

    /// Returns how many nodes are expected to observe a member's events.
    fn expected_observers(&self, member: &str) -> usize {
        let runs = self.running.iter().any(|node| self.names[*node] == member);
        self.running.len() - usize::from(runs)
    }

    /// Returns how many nodes have observed a `kind` event for a member.
    fn observation_count(&self, kind: &'static str, member: &str) -> usize {
        let change = Change { kind, member: member.to_owned(), by: String::new() };
        self.changes.get(&change).map_or(0, |seen| seen.nodes.len())
    }

    /// Records an event from one node.
    fn note(&mut self, seen: Seen) {
        if !self.running.contains(&seen.node) {
            return;
        }
        let event = &seen.event;
        let (kind, member) = (event.kind(), event.member().map_or("", |member| member.name()).to_owned());
        let since = ms(seen.at.saturating_duration_since(self.step().start));
        self.object(json!({
            "event": kind, "ms": since, "node": name(seen.node), "member": member, "detail": event.to_string(),
        }));
        let mut by = String::new();
        let (summary, detail) = match event {
            MemberEvent::Suspected { why, .. } => {
                by = why.by.to_string();
                (format!("{by} suspects {member}"), format!(" ({})", why.evidence))
            }
            MemberEvent::Unreachable { why, .. } => (format!("{member} is unreachable"), format!(" ({why})")),
            MemberEvent::Dead { why, .. } => (format!("{member} is dead"), format!(" ({why})")),
            MemberEvent::Snapshot(view) => return self.catch_up(seen.node, seen.at, view),
            _ => (event.to_string(), String::new()),
        };
        self.record_observation(Change { kind, member, by }, &summary, &detail, seen.node, seen.at);
    }

    /// Handles a snapshot, which replaces events when a subscriber falls behind.
    fn catch_up(&mut self, node: usize, when: Instant, view: &View) {
        for member in view.all() {
            let kind = match member.state {
                MemberState::Alive | MemberState::Suspect => "joined",
                MemberState::Dead => "dead",
                MemberState::Left => "left",
            };
            let updated = (!member.meta.is_empty()).then_some("updated");
            for kind in [Some(kind), updated].into_iter().flatten() {
                let change = Change { kind, member: member.name().into(), by: String::new() };
                self.record_observation(change, &format!("{} {kind}", member.name()), "", node, when);
            }
        }
    }

    /// Records that a node observed a change. Prints a line for the first observer and for the last.
    fn record_observation(
        &mut self,
        change: Change,
        summary: &str,
        detail: &str,
        node: usize,
        when: Instant,
    ) {
        if self.names[node] == change.member {
            return;
        }
        let (expected, start) = (self.expected_observers(&change.member), self.step().start);
        let too_numerous = self.is_too_numerous(change.kind);
        let new = Observations { nodes: BTreeSet::new(), first: when, last: when };
        let seen = self.changes.entry(change).or_insert(new);
        seen.last = when;
        let (again, count) = (!seen.nodes.insert(node), seen.nodes.len());
        if again || too_numerous {
            return;
        }
        let since = when.saturating_duration_since(start);
        if count == 1 {
            self.print_timed(since, &format!("{summary}{detail}, first seen by {}", name(node)));
        }
        if count == expected && expected > 1 {
            self.print_timed(since, &format!("{summary}, seen by all {expected}"));
        }
    }

    /// Prints why and when each survivor declared the member dead, according to the survivor's own records.
    fn print_suspicions(&self, victim: usize) {
        let start = self.step().start;
        let mut known = Vec::new();
        for node in &self.running {
            let why = self.nodes[*node].why(&name(victim));
            let Some((accusation, AccusationOutcome::Dead(when))) =
                why.and_then(|mut why| why.accusations.pop())
            else {
                continue;
            };
            known.push((when.saturating_duration_since(start), *node, accusation));
        }
        known.sort_by_key(|(when, node, _)| (*when, *node));
        self.text(format_args!("\n   {:<6} {:>11} {:>11}   why", "node", "heard", "dead"));
        for (place, (when, node, why)) in known.iter().enumerate() {
            let (heard, when) = (ms(why.at.saturating_duration_since(start)), ms(*when));
            let (node, by, evidence) = (name(*node), &*why.by, why.evidence.to_string());
            let confirmed: Vec<&str> = why.confirmed_by.iter().map(|by| &**by).collect();
            self.object(json!({
                "event": "why", "node": node, "member": name(victim), "heard_ms": heard, "dead_ms": when,
                "by": by, "confirmed_by": confirmed, "evidence": evidence,
            }));
            self.row(place, known.len(), format_args!("   {node:<6} {heard:>8.1} ms {when:>8.1} ms   {why}"));
        }
    }

    /// Prints the final tables and stops all nodes. Returns whether every step finished in time.
    async fn close(self, joined: Times, crash: Times, left: Times) -> bool {
        self.table_of_steps();
        self.table_of_nodes();
        for node in &self.nodes {
            node.shutdown().await;
        }
        let ok = self.steps.iter().all(|step| step.times.all.is_some());
        self.text(if ok { "\nAll steps finished in time." } else { "\nSome steps timed out." });
        self.object(json!({
            "event": "summary", "nodes": self.nodes.len(), "joined_ms": joined.all.map(ms),
            "crash_first_ms": crash.first.map(ms), "crash_all_ms": crash.all.map(ms),
            "leave_all_ms": left.all.map(ms), "ok": ok,
        }));
        ok
    }

    fn table_of_steps(&self) {
        let shown = |at: Option<Duration>| at.map_or("never".into(), |at| format!("{:.1} ms", ms(at)));
        self.text(format_args!(
            "\n{:<48} {:>12} {:>12} {:>12}",
            "step", "first seen", "seen by all", "limit"
        ));
        for Step { name, what, limit, times, .. } in &self.steps {
            let (first, all, within) = (shown(times.first), shown(times.all), shown(Some(*limit)));
            self.text(format_args!("{what:<48} {first:>12} {all:>12} {within:>12}"));
            self.object(json!({
                "event": "done", "step": name, "first_ms": times.first.map(ms), "all_ms": times.all.map(ms),
                "limit_ms": ms(*limit),
            }));
        }
    }

    fn table_of_nodes(&self) {
        self.text(format_args!(
            "\n{:<6} {:<21} {:<9} {:>6} {:>8} {:>8} {:>8}",
            "node", "address", "n0's view", "health", "sent", "received", "restarts"
        ));
        let view = self.nodes[0].view();
        for (place, (node, name)) in self.nodes.iter().zip(&self.names).enumerate() {
            let (addr, health, metrics) =
                (node.view().local().addr.to_string(), node.health(), node.metrics());
            let state = view.get(name).map_or("unknown".into(), |member| member.state.to_string());
            let (sent, received) = (metrics.packets_sent, metrics.packets_received);
            let restarts: u64 = metrics.restarts.values().sum();
            self.row(
                place,
                self.nodes.len(),
                format_args!(
                    "{name:<6} {addr:<21} {state:<9} {health:>6} {sent:>8} {received:>8} {restarts:>8}"
                ),
            );
            self.object(json!({
                "event": "node", "node": name, "addr": addr, "state": state, "health": health,
                "packets_sent": sent, "packets_received": received, "restarts": restarts,
            }));
        }
    }
}

/// Converts a duration to milliseconds, rounded to one decimal place.
fn ms(time: Duration) -> f64 {
    (time.as_secs_f64() * 10_000.0).round() / 10.0
}
