//! `unplug`: measures how quickly a cluster detects a disconnected host. Requires Linux and root:
//!
//! ```text
//! cargo run --release -p memberlist-slow-tests --bin unplug -- --hosts 60 --unplug 10
//! ```
//!
//! Each host is a network namespace that runs an agent (see `tests/netns`). After the cluster has formed,
//! hosts are unplugged one at a time. An unplugged host is unresponsive, and packets to it are dropped
//! without an error. After each host, the program waits until all peers have detected the failure, plus up to
//! one second.
//!
//! The program prints one JSON line per host. Times are in seconds from the start of unplugging, which takes
//! about 0.05 s:
//!
//! - `unreachable`: until the first peer reports the host as unreachable. Older agents and Serf never report
//!   this.
//! - `first_dead`, `last_dead`: until the first and the last peer declare the host dead.
//!
//! A final line contains the medians, the maximums, and the number of members that were wrongly reported as
//! unreachable or dead while plugged in. Progress is printed to standard error.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::ExitCode;
use std::thread::available_parallelism;
use std::time::{Duration, Instant};

use memberlist_full_tests::process::Process;
use memberlist_full_tests::programs;
use memberlist_slow_tests::host_cluster::{Cluster, SeenAs, agent, name, serf};
use memberlist_slow_tests::netns::Network;
use memberlist_tests::secs;
use rand::rngs::{SysRng, Xoshiro256PlusPlus};
use rand::{RngExt, SeedableRng};
use serde_json::json;

const USAGE: &str = "unplug [OPTION]...
  --hosts N     number of hosts, at most 250 [60]
  --unplug N    number of hosts to unplug [10]
  --loss N      each host loses N % of what it sends [0]
  --busy        other processes keep all cores busy
  --agent PATH  use this build of the `agent` example
  --serf        use Serf's agent with its default LAN settings";

/// Timeout for all agents to start and form a cluster.
const STARTUP_TIMEOUT: Duration = secs(300);

/// The delay that lets the agents recover from CPU contention during startup.
const SETTLE_TIME: Duration = secs(10);

/// Timeout for all peers to detect an unplugged host.
const DETECTION_TIMEOUT: Duration = secs(300);

/// The JSON keys of the times measured for each host.
const TIMES: [&str; 3] = ["unreachable", "first_dead", "last_dead"];

struct Options {
    hosts: usize,
    unplug: usize,
    loss: usize,
    busy: bool,
    agent: Option<PathBuf>,
    serf: bool,
}

fn options(mut words: impl Iterator<Item = String>) -> Option<Options> {
    let mut options = Options { hosts: 60, unplug: 10, loss: 0, busy: false, agent: None, serf: false };
    while let Some(word) = words.next() {
        match &*word {
            "--hosts" => options.hosts = words.next()?.parse().ok()?,
            "--unplug" => options.unplug = words.next()?.parse().ok()?,
            "--loss" => options.loss = words.next()?.parse().ok()?,
            "--busy" => options.busy = true,
            "--agent" => options.agent = Some(words.next()?.into()),
            "--serf" => options.serf = true,
            _ => return None,
        }
    }
    // At least one host must remain to detect the last failure.
    (options.unplug < options.hosts).then_some(options)
}

/// Builds the hosts, starts their agents, and waits until the cluster has formed.
fn meet(options: &Options) -> Cluster {
    let ours = || options.agent.clone().unwrap_or_else(programs::agent);
    let program = (!options.serf).then(ours);
    let network = Network::build("unplug", options.hosts);
    network.run("neighbours");
    if options.loss > 0 {
        (1..=options.hosts).for_each(|host| network.run(&format!("lossy {host} {}", options.loss)));
    }
    let mut cluster = Cluster::run(network, |network, host| match &program {
        Some(program) => agent(network, host, program, ""),
        None => serf(network, host),
    });
    cluster.wait("the cluster has formed", STARTUP_TIMEOUT, Cluster::agree);
    cluster
}

/// Starts one more busy loop than there are cores. The loops run on a host, so removing the network always
/// kills them.
fn busy(network: &Network) -> Vec<Process> {
    let cores = available_parallelism().map_or(1, usize::from);
    let spin = |_| Process::start(network.exec(1, "sh").args(["-c", "while :; do :; done"]));
    (0..=cores).map(spin).collect()
}

/// Unplugs the highest-numbered remaining host and waits until all peers declare it dead.
fn unplug(cluster: &mut Cluster, host: usize) -> [Option<f64>; TIMES.len()] {
    let (from, start) = (cluster.now(), Instant::now());
    cluster.unplug(host);
    cluster.wait("all peers declare the host dead", DETECTION_TIMEOUT, |cluster| {
        cluster.hold(1..host, host, SeenAs::Dead)
    });
    let name = name(host);
    let after = |kind| {
        let mut times = cluster.times(from, kind);
        times.retain(|(at, member)| *at >= start && *member == name);
        times.sort();
        times.iter().map(|(at, _)| (*at - start).as_millis() as f64 / 1000.0).collect::<Vec<_>>()
    };
    let (unreachable, dead) = (after("unreachable"), after("dead"));
    [unreachable.first().copied(), dead.first().copied(), dead.last().copied()]
}

fn median(sorted: &[f64]) -> Option<f64> {
    let middle = sorted.len() / 2;
    let upper = sorted.get(middle)?;
    let median = if sorted.len() % 2 == 1 { *upper } else { f64::midpoint(sorted[middle - 1], *upper) };
    Some((1000.0 * median).round() / 1000.0)
}

fn main() -> ExitCode {
    let Some(options) = options(std::env::args().skip(1)) else {
        eprintln!("{USAGE}");
        return ExitCode::from(2);
    };
    let mut rng = Xoshiro256PlusPlus::try_from_rng(&mut SysRng).expect("the system RNG should be available");
    let mut cluster = meet(&options);
    let _busy = options.busy.then(|| busy(&cluster.network));
    let from = cluster.watch(SETTLE_TIME);

    let (mut gone, mut measured) = (BTreeMap::new(), Vec::new());
    for host in (1..=options.hosts).rev().take(options.unplug) {
        cluster.watch(Duration::from_secs_f64(rng.random_range(0.0..1.0)));
        gone.insert(name(host), Instant::now());
        let times = unplug(&mut cluster, host);
        let mut line = json!({ "host": name(host) });
        TIMES.iter().zip(times).for_each(|(what, time)| line[what] = json!(time));
        println!("{line}");
        measured.push(times);
    }

    let wrongly = |kind| {
        let mut said = cluster.times(from, kind);
        said.retain(|(at, member)| gone.get(*member).is_none_or(|gone| at < gone));
        said.into_iter().map(|(_, member)| member).collect::<BTreeSet<_>>().len()
    };
    let mut all = json!({ "false_unreachable": wrongly("unreachable"), "false_dead": wrongly("dead") });
    for (i, what) in TIMES.iter().enumerate() {
        let mut times: Vec<_> = measured.iter().filter_map(|times| times[i]).collect();
        times.sort_by(f64::total_cmp);
        all["median"][what] = json!(median(&times));
        all["slowest"][what] = json!(times.last());
    }
    println!("{all}");
    ExitCode::SUCCESS
}
