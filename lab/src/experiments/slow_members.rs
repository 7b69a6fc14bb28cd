//! The Lifeguard experiments (arXiv 1707.00788, section V). Some members block before each send and after
//! each receive, either once (threshold) or repeatedly (interval). In a third variant, members only read
//! late.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use actix_memberlist::Config;
use actix_memberlist::network::memory::MemoryNetwork;
use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::SliceRandom;
use tokio::time::{Instant, sleep};

use super::Options;
use super::fleet::Fleet;
use super::member_events::{Said, Views};
use super::policy::Policy;
use super::recovery::WARM_UP;
use super::table::{Figure, Row, mean, sum, time};
use crate::simulator::LAG;
use memberlist_tests::paused;

#[derive(Default)]
struct RunResult {
    /// Number of times a healthy member was declared dead.
    wrongly: usize,
    /// Number of those false positives that healthy members observed.
    wrongly_by_healthy: usize,
    /// Time until each slow member was first declared dead by a healthy member.
    found: Vec<Duration>,
    /// Number of times a slow member was declared dead.
    slow_dead: usize,
    /// Time until all healthy members had declared a slow member dead, for each slow member where that
    /// happened.
    known: Vec<Duration>,
    views: Views,
    packets: f64,
    bytes: f64,
    agreed: Option<Duration>,
}

/// Turns a host's slowness on or off.
type Slow = fn(&MemoryNetwork, SocketAddr, bool);

/// A slowness pattern: the fault, the number of slow members, the on and off periods, and the total duration.
#[derive(Clone, Copy)]
struct Slowness {
    set: Slow,
    slow: usize,
    stopped: Duration,
    running: Duration,
    lasts: Duration,
}

fn run(n: usize, config: Config, slowness: Slowness, seed: u64) -> RunResult {
    let Slowness { set, slow, stopped, running, lasts } = slowness;
    paused(async move {
        let fleet = Fleet::of(n, seed, config).await;
        let mut all: Vec<_> = (0..n).collect();
        all.shuffle(&mut Xoshiro256PlusPlus::seed_from_u64(seed));
        let slow: BTreeSet<_> = all[..slow].iter().copied().collect();
        sleep(WARM_UP).await;
        drop(fleet.heard());
        let (before, begin) = (fleet.load(), Instant::now());
        let each = |is_slow| slow.iter().for_each(|i| set(&fleet.network, fleet.addr(*i), is_slow));
        while begin.elapsed() < lasts {
            each(true);
            sleep(stopped).await;
            each(false);
            sleep(running).await;
        }
        let (packets, bytes) = fleet.load().since(before, n, begin.elapsed());
        // Let updates that are still in flight spread.
        sleep(Duration::from_secs(10)).await;
        let mut seen = RunResult { packets, bytes, ..RunResult::default() };
        // When each healthy member first declared each slow member dead.
        let mut found: BTreeMap<usize, BTreeMap<usize, Duration>> = BTreeMap::new();
        for heard in fleet.heard().iter().filter(|heard| heard.said == Said::Dead) {
            if slow.contains(&heard.of) {
                seen.slow_dead += 1;
                if !slow.contains(&heard.by) {
                    found.entry(heard.of).or_default().entry(heard.by).or_insert(heard.at - begin);
                }
            } else {
                seen.wrongly += 1;
                seen.wrongly_by_healthy += usize::from(!slow.contains(&heard.by));
            }
        }
        seen.found = found.values().filter_map(|by| by.values().min().copied()).collect();
        let by_all = found.values().filter(|by| by.len() == n - slow.len());
        seen.known = by_all.filter_map(|by| by.values().max().copied()).collect();
        seen.agreed = fleet.settle(Duration::from_secs(120)).await;
        seen.views = fleet.end().await.views;
        seen
    })
}

/// Returns a row for each policy and pattern. The runs of all rows share the threads, because a row may have
/// only one run.
fn rows(n: usize, all: &[Slowness], options: &Options) -> Vec<Row> {
    let lines: Vec<_> = all.iter().flat_map(|one| options.policies().map(|policy| (policy, *one))).collect();
    let runs = lines.iter().flat_map(|line| options.seeds().map(move |seed| (*line, seed)));
    let seen =
        options.each(runs, |((policy, slowness), seed)| run(n, options.config(policy), slowness, seed));
    let of_lines = seen.chunks(options.repeats.max(1) as usize);
    lines.iter().zip(of_lines).map(|((policy, slowness), seen)| row(n, *policy, slowness, seen)).collect()
}

fn row(n: usize, policy: Policy, slowness: &Slowness, seen: &[RunResult]) -> Row {
    let [views, sizes] = Views::columns(seen.iter().map(|seen| &seen.views));
    vec![
        ("policy", policy.name().into()),
        ("nodes", n.into()),
        ("slow", slowness.slow.into()),
        ("stopped_s", slowness.stopped.into()),
        ("running_s", slowness.running.into()),
        ("runs", seen.len().into()),
        ("false_dead", sum(seen, |seen| seen.wrongly)),
        ("false_dead_at_healthy", sum(seen, |seen| seen.wrongly_by_healthy)),
        ("slow_found", sum(seen, |seen| seen.found.len())),
        ("found_s", time(seen, 0.5, |seen| seen.found.clone())),
        ("found_p99_s", time(seen, 0.99, |seen| seen.found.clone())),
        ("all_know_s", time(seen, 0.5, |seen| seen.known.clone())),
        ("all_know_p99_s", time(seen, 0.99, |seen| seen.known.clone())),
        ("slow_dead", sum(seen, |seen| seen.slow_dead)),
        views,
        sizes,
        ("agreed_s", time(seen, 0.5, |seen| seen.agreed)),
        ("agreed_p99_s", time(seen, 0.99, |seen| seen.agreed)),
        ("packets_node_s", mean(seen, |seen| seen.packets)),
        ("bytes_node_s", mean(seen, |seen| seen.bytes)),
    ]
}

/// Pause durations to measure.
const STOPS: [Duration; 4] = [
    Duration::from_millis(2_048),
    Duration::from_millis(8_192),
    Duration::from_millis(16_384),
    Duration::from_millis(32_768),
];

/// A member that neither sends nor reads.
const BLOCKED: Slow = |network, at, on| if on { network.pause(at) } else { network.resume(at) };

/// A member that reads late.
const STARVED: Slow = |network, at, on| network.starve(at, on.then_some(LAG));

/// Returns the numbers of slow members to measure, up to half of `n`.
fn slow(n: usize) -> impl Iterator<Item = usize> {
    [1, 4, 8, 16, 32].into_iter().filter(move |slow| *slow <= n / 2)
}

/// Measures a single pause of varying duration.
pub(super) fn threshold(options: &Options) -> Vec<Row> {
    let n = options.nodes.unwrap_or(128);
    let of = |slow| {
        STOPS.map(|stopped| Slowness { set: BLOCKED, slow, stopped, running: Duration::ZERO, lasts: stopped })
    };
    rows(n, &slow(n).flat_map(of).collect::<Vec<_>>(), options)
}

/// Measures members that read late for 16 s of every 20 s, over two minutes.
pub(super) fn starved(options: &Options) -> Vec<Row> {
    let n = options.nodes.unwrap_or(128);
    let [stopped, running, lasts] = [16, 4, 120].map(Duration::from_secs);
    let all = slow(n).map(|slow| Slowness { set: STARVED, slow, stopped, running, lasts });
    rows(n, &all.collect::<Vec<_>>(), options)
}

/// Measures repeated pauses of varying duration and spacing, over two minutes.
pub(super) fn interval(options: &Options) -> Vec<Row> {
    let n = options.nodes.unwrap_or(128);
    let lasts = Duration::from_secs(120);
    let mut all = Vec::new();
    for slow in slow(n) {
        for stopped in STOPS {
            let running = [4, 64, 1_024, 4_096].map(Duration::from_millis);
            all.extend(running.map(|running| Slowness { set: BLOCKED, slow, stopped, running, lasts }));
        }
    }
    let rows = rows(n, &all, options);
    // Print totals for the whole grid.
    for policy in options.policies() {
        let of = |column: &str| -> u64 {
            let own =
                rows.iter().filter(|row| matches!(&row[0].1, Figure::Text(name) if name == policy.name()));
            own.flatten()
                .map(|cell| {
                    if let (name, Figure::Count(n)) = cell
                        && *name == column
                    {
                        *n
                    } else {
                        0
                    }
                })
                .sum()
        };
        eprintln!(
            "{}: {} false alarms, {} of them at healthy members",
            policy.name(),
            of("false_dead"),
            of("false_dead_at_healthy")
        );
    }
    rows
}
