//! `unplug`: measures how soon the other hosts know that one is gone. Linux and root are needed:
//!
//! ```text
//! cargo run --release -p memberlist-slow-tests --bin unplug -- --hosts 60 --unplug 10
//! ```
//!
//! Each host is a network namespace with an agent (see `tests/netns`). When all have met, the hosts are
//! unplugged one after the other: their cables are pulled, so that they are silent, and nothing refuses a
//! packet in their place. Each time the program waits until all others know, and up to a second more. It
//! prints a line of JSON for each host, in seconds from its unplugging (which itself takes some 0.05 s):
//!
//! - `unreachable`: until the first other agent says so. Older agents and Serf never do
//! - `first_dead`, `last_dead`: until the first and the last of the others hold it for dead
//!
//! and one for all: the medians, the slowest, and how many members were called unreachable or dead while
//! they were plugged in. What happens meanwhile is told on standard error.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::ExitCode;
use std::thread::available_parallelism;
use std::time::{Duration, Instant};

use memberlist_full_tests::process::Process;
use memberlist_full_tests::programs;
use memberlist_slow_tests::host_cluster::{Cluster, Held, agent, name, serf};
use memberlist_slow_tests::netns::Network;
use memberlist_tests::secs;
use rand::rngs::{SysRng, Xoshiro256PlusPlus};
use rand::{RngExt, SeedableRng};
use serde_json::json;

const USAGE: &str = "unplug [OPTION]...
  --hosts N     how many there are, at most 250 [60]
  --unplug N    how many of them are unplugged [10]
  --loss N      each host loses N % of what it sends [0]
  --busy        other processes keep all cores busy
  --agent PATH  another build of the example `agent` than today's
  --serf        Serf's agent, with its own settings for a LAN";

/// Time for all agents to start and find each other.
const MEET: Duration = secs(300);

/// Time in which the agents recover from the start, when all of them wanted the same cores.
const REST: Duration = secs(10);

/// Time in which all others have to know of a host that is gone.
const KNOWN: Duration = secs(300);

/// The times that are measured for each host, by their names in JSON.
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
    // One has to be left that can know of the last.
    (options.unplug < options.hosts).then_some(options)
}

/// The hosts with their agents, which have met.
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
    cluster.wait("all have met", MEET, Cluster::agree);
    cluster
}

/// One busy loop more than there are cores. They run on a host, so that they end with it in any case.
fn busy(network: &Network) -> Vec<Process> {
    let cores = available_parallelism().map_or(1, usize::from);
    let spin = |_| Process::start(network.exec(1, "sh").args(["-c", "while :; do :; done"]));
    (0..=cores).map(spin).collect()
}

/// Unplugs the last host that is left, and waits until all others know.
fn unplug(cluster: &mut Cluster, host: usize) -> [Option<f64>; TIMES.len()] {
    let (from, start) = (cluster.now(), Instant::now());
    cluster.unplug(host);
    cluster.wait("all others know", KNOWN, |cluster| cluster.hold(1..host, host, Held::Dead));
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
    let mut rng = Xoshiro256PlusPlus::try_from_rng(&mut SysRng).expect("the system has random numbers");
    let mut cluster = meet(&options);
    let _busy = options.busy.then(|| busy(&cluster.network));
    let from = cluster.watch(REST);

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
