//! Benchmarks of how heavy loads affect a node: the longest stall of its thread, and the growth of the cost.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use actix_memberlist::internal::spawn;
use actix_memberlist::{Cluster, Until};
use cpu_time::{ProcessTime, ThreadTime};
use serde_json::json;
use tokio::time::sleep;

use crate::{Error, Options, TIMEOUT, millis, print, round};

mod bulk;
mod loads;

pub(crate) const WORKLOADS: [&str; 2] = ["stalls", "bulk"];

/// The loads, each with its full size in subscribers, rooms or map entries.
const CASES: [(&str, usize); 5] = [
    ("burst", 50_000),
    ("crash", 100_000),
    ("rooms", 100_000),
    ("map_join", 1_000_000),
    ("map_expiry", 1_000_000),
];

const MAX_STALL: Duration = Duration::from_millis(50);

pub(crate) async fn run(options: &Options) -> Result<bool, Error> {
    if options.workload == "bulk" {
        return bulk::run(options).await;
    }
    let selects_one = CASES.iter().any(|(case, _)| *case == options.case);
    let mut all_ok = true;
    for (case, size) in CASES.into_iter().filter(|(case, _)| !selects_one || *case == options.case) {
        let (mut costs, mut stall, mut suspicions) = ([Vec::new(), Vec::new()], Duration::ZERO, 0);
        for _ in 0..options.rounds {
            // The timers that find stalls cost CPU time, so the costs come from runs without them.
            costs[0].push(measure(options, case, size / 10, false).await?.cost);
            costs[1].push(measure(options, case, size, false).await?.cost);
            let watched = measure(options, case, size, true).await?;
            (stall, suspicions) = (stall.max(watched.stall), suspicions + watched.suspicions);
        }
        let [tenth, full] = costs.map(|mut costs| {
            costs.sort_unstable();
            costs[costs.len() / 2]
        });
        let results = json!({
            "longest_stall_cpu_ms": millis(stall), "suspicions": suspicions, "cpu_ms": millis(full),
            "cpu_ms_of_a_tenth": millis(tenth), "ratio": round(full.div_duration_f64(tenth)),
        });
        let head = json!({ "workload": "stalls", "case": case, "size": size });
        all_ok &= print(head, (stall <= MAX_STALL && suspicions == 0, results));
    }
    Ok(all_ok)
}

struct Measured {
    /// The CPU time of the whole process.
    cost: Duration,
    stall: Duration,
    /// The number of times that a node suspected a running node.
    suspicions: u64,
}

async fn measure(options: &Options, case: &str, size: usize, finds_stalls: bool) -> Result<Measured, Error> {
    let mut bench = Bench::start(options, finds_stalls).await?;
    let cost = match case {
        "burst" => loads::burst(&bench, size).await?,
        "crash" => loads::crash(&bench, size).await?,
        "rooms" => loads::rooms(&bench, size).await?,
        "map_join" => loads::map_join(&mut bench, options, size).await?,
        _ => loads::map_expiry(&bench, size).await?,
    };
    // A stall at the very end is recorded only by the next timer.
    sleep(Duration::from_millis(300)).await;
    let running = || bench.nodes.iter().filter(|node| node.is_running());
    let crashed = (bench.nodes.len() - running().count()) as u64;
    let suspicions = running().map(|node| node.metrics().suspect_messages.saturating_sub(crashed)).sum();
    let stall = Duration::from_micros(bench.longest_stall.as_ref().map_or(0, |stall| stall.load(Relaxed)));
    for node in &bench.nodes {
        node.shutdown().await;
    }
    // Let the nodes free their memory before the next run.
    sleep(Duration::from_millis(500)).await;
    Ok(Measured { cost, stall, suspicions })
}

/// A cluster of three nodes, each on its own thread.
struct Bench {
    nodes: Vec<Cluster>,
    /// The maximum CPU time that any node's thread has used without running a due timer, in microseconds.
    longest_stall: Option<Arc<AtomicU64>>,
}

impl Bench {
    async fn start(options: &Options, finds_stalls: bool) -> Result<Self, Error> {
        let mut bench = Self { nodes: Vec::new(), longest_stall: finds_stalls.then(Arc::default) };
        for _ in 0..3 {
            bench.add_node(options).await?;
        }
        for node in &bench.nodes {
            assert!(node.ready(Until::Members(3), TIMEOUT).await?.is_met());
        }
        Ok(bench)
    }

    async fn add_node(&mut self, options: &Options) -> Result<Cluster, Error> {
        let builder = Cluster::builder(format!("node-{}", self.nodes.len())).config(options.config.clone());
        let seed = self.nodes.first().map(|node| node.view().local().addr.to_string());
        let builder = options
            .access
            .apply_credentials(builder)
            .bind_addr("127.0.0.1:0")
            .seeds(seed.unwrap_or_default());
        let node = builder.start().await?;
        if let Some(longest) = self.longest_stall.clone() {
            spawn(&node, async move {
                loop {
                    let before = ThreadTime::now().as_duration();
                    sleep(Duration::from_millis(1)).await;
                    longest.fetch_max((ThreadTime::now().as_duration() - before).as_micros() as u64, Relaxed);
                }
            })?;
        }
        self.nodes.push(node.clone());
        Ok(node)
    }
}

/// Returns the CPU time that the process uses until `load` completes.
async fn cost_of(load: impl AsyncFnOnce() -> Result<(), Error>) -> Result<Duration, Error> {
    let began = ProcessTime::now();
    load().await?;
    Ok(began.elapsed())
}

async fn until(what: &str, is_done: impl Fn() -> bool) -> Result<(), Error> {
    let deadline = Instant::now() + TIMEOUT;
    while !is_done() {
        if Instant::now() > deadline {
            return Err(format!("timed out waiting for {what}").into());
        }
        sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}
