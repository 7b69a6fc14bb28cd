//! Measures crash detection time as in SWIM (DSN 2002, section 5), and update dissemination time as in
//! ScaleCube's measurements.

use std::collections::BTreeMap;
use std::time::Duration;

use actix_memberlist::Config;
use actix_memberlist::network::memory::Link;
use memberlist_protocol::membership::suspicion::Bounds;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep};

use super::Options;
use super::fleet::Fleet;
use super::member_events::{Said, Views};
use super::policy::Policy;
use super::recovery::WARM_UP;
use super::table::{Row, mean, sum, time};
use memberlist_tests::paused;

/// Timeout for all members to detect a crash.
const TIMEOUT: Duration = Duration::from_secs(180);

/// How a member crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// The host goes down too, so packets get no response.
    Silent,
    /// Only the process dies, so the host refuses packets and connections.
    Killed,
}

/// The results of one crash.
#[derive(Default)]
struct RunResult {
    /// Time until the first suspicion. `dead` and `all` are the times until the first and the last member
    /// declared the victim dead.
    suspected: Option<Duration>,
    dead: Option<Duration>,
    all: Option<Duration>,
    /// Number of times a running member was declared dead.
    wrongly: usize,
    views: Views,
    packets: f64,
    bytes: f64,
}

/// Cluster size from which a cluster is reused for several consecutive crashes, because startup takes longer
/// than a crash.
const REUSE_THRESHOLD: usize = 256;

/// Number of crashes in a reused cluster.
const VICTIMS: u64 = 10;

/// Crashes `victims` of `n` nodes, one at a time.
fn crash(n: usize, config: Config, end: End, loss: f64, seed: u64, victims: u64) -> Vec<RunResult> {
    paused(async move {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let longest = Bounds::new(&config, n).max;
        let mut fleet = Fleet::of(n, seed, config).await;
        fleet.network.set_default(Link::lossy(loss));
        let mut seen = Vec::new();
        for victim in fleet.some(victims as usize, seed) {
            let (before, running) = (fleet.load(), fleet.running().count());
            sleep(WARM_UP).await;
            let (packets, bytes) = fleet.load().since(before, running, WARM_UP);
            sleep(Duration::from_millis(rng.random_range(0..1000))).await;
            seen.push(RunResult { packets, bytes, ..gone(&mut fleet, victim, end).await });
        }
        if loss > 0.0 {
            // Wait for pending false suspicions to expire, in case their refutations were lost.
            sleep(longest).await;
            seen.last_mut().expect("at least one node should have crashed").wrongly += fleet.false_alarms().0;
        }
        if let Some(last) = seen.last_mut() {
            last.views = fleet.end().await.views;
        }
        seen
    })
}

/// Crashes one node and waits until all peers have detected the crash.
async fn gone(fleet: &mut Fleet, victim: usize, end: End) -> RunResult {
    let mut heard = fleet.heard();
    let begin = Instant::now();
    match end {
        End::Silent => fleet.crash(victim).await,
        End::Killed => fleet.kill(victim).await,
    }
    while fleet.running().any(|(_, node)| fleet.counts(node, victim)) && begin.elapsed() < TIMEOUT {
        sleep(Duration::from_millis(100)).await;
    }
    heard.extend(fleet.heard());
    let of = |said| {
        heard.iter().filter(move |heard| heard.of == victim && heard.said == said && heard.at >= begin)
    };
    let first = |said| of(said).map(|heard| heard.at - begin).min();
    let mut known = BTreeMap::new();
    for heard in of(Said::Dead) {
        known.entry(heard.by).or_insert(heard.at - begin);
    }
    let all =
        fleet.running().map(|(i, _)| known.get(&i).copied()).max_by_key(|at| at.unwrap_or(Duration::MAX));
    let wrongly = heard.iter().filter(|heard| heard.said == Said::Dead && heard.runs).count();
    RunResult {
        suspected: first(Said::Suspected),
        dead: first(Said::Dead),
        all: all.flatten(),
        wrongly,
        ..RunResult::default()
    }
}

fn row(n: usize, policy: Policy, end: End, loss: f64, options: &Options) -> Row {
    let victims = if n < REUSE_THRESHOLD { 1 } else { VICTIMS.min(options.repeats) };
    let seeds = options.seeds().take(options.repeats.div_ceil(victims) as usize);
    let seen = options.each(seeds, |seed| crash(n, options.config(policy), end, loss, seed, victims));
    let seen: Vec<_> = seen.into_iter().flatten().collect();
    let [views, sizes] = Views::columns(seen.iter().map(|seen| &seen.views));
    vec![
        ("policy", policy.name().into()),
        ("end", if end == End::Silent { "host" } else { "process" }.into()),
        ("nodes", n.into()),
        ("loss_%", (loss * 100.0).into()),
        ("runs", seen.len().into()),
        ("suspected_s", time(&seen, 0.5, |seen| seen.suspected)),
        ("suspected_p99_s", time(&seen, 0.99, |seen| seen.suspected)),
        ("dead_s", time(&seen, 0.5, |seen| seen.dead)),
        ("dead_p99_s", time(&seen, 0.99, |seen| seen.dead)),
        ("all_know_s", time(&seen, 0.5, |seen| seen.all)),
        ("all_know_p99_s", time(&seen, 0.99, |seen| seen.all)),
        ("missed", sum(&seen, |seen| seen.all.is_none().into())),
        ("false_dead", sum(&seen, |seen| seen.wrongly)),
        views,
        sizes,
        ("packets_node_s", mean(&seen, |seen| seen.packets)),
        ("bytes_node_s", mean(&seen, |seen| seen.bytes)),
    ]
}

/// Crashes one of N nodes, with or without its host, at several loss rates.
pub(super) fn swim(options: &Options) -> Vec<Row> {
    let losses = options.loss.map_or(vec![0.0, 0.1, 0.3], |loss| vec![loss]);
    let mut ends: Vec<_> = losses.iter().map(|loss| (End::Silent, *loss)).collect();
    ends.extend(losses.contains(&0.0).then_some((End::Killed, 0.0)));
    let sizes = options.nodes.map_or(vec![8, 16, 28, 56, 128, 256, 1000], |n| vec![n]);
    let cases = sizes.into_iter().flat_map(|n| ends.iter().map(move |&(end, loss)| (n, end, loss)));
    options.rows(cases, |(n, end, loss), policy| row(n, policy, end, loss, options))
}

/// Measures how long a metadata update takes to reach all N nodes, at 1 % loss and 2 ms latency.
pub(super) fn scalecube(options: &Options) -> Vec<Row> {
    let sizes = options.nodes.map_or(vec![5, 10, 20, 30, 50, 100, 150, 200], |n| vec![n]);
    options.rows(sizes, |n, policy| spread(n, policy, options))
}

fn spread(n: usize, policy: Policy, options: &Options) -> Row {
    let seen = options.runs(async |seed| {
        let fleet = Fleet::of(n, seed, options.config(policy)).await;
        let latency = Duration::from_millis(1)..Duration::from_millis(3);
        fleet.network.set_default(Link { latency, ..Link::lossy(0.01) });
        sleep(Duration::from_secs(15)).await;
        drop(fleet.heard());
        let (before, begin) = (fleet.load(), Instant::now());
        fleet.node(n / 2).set_meta("changed".into()).await.expect("metadata should be accepted");
        let mut times = Vec::new();
        while times.len() < n - 1 && begin.elapsed() < Duration::from_secs(60) {
            sleep(Duration::from_millis(100)).await;
            let mut heard = fleet.heard();
            heard.retain(|heard| heard.of == n / 2 && heard.by != n / 2 && heard.said == Said::Updated);
            times.extend(heard.iter().map(|heard| heard.at - begin));
        }
        times.sort_unstable();
        let load = fleet.load().since(before, n, begin.elapsed());
        let most = (n - 1) * 99 / 100;
        let times = [n / 2, most.min(n - 2), n - 2].map(|at| times.get(at).copied());
        (times, load, fleet.end().await)
    });
    let [views, sizes] = Views::columns(seen.iter().map(|(.., told)| &told.views));
    vec![
        ("policy", policy.name().into()),
        ("nodes", n.into()),
        ("runs", seen.len().into()),
        ("half_know_s", time(&seen, 0.5, |(times, ..)| times[0])),
        ("99_%_know_s", time(&seen, 0.5, |(times, ..)| times[1])),
        ("all_know_s", time(&seen, 0.5, |(times, ..)| times[2])),
        ("all_know_p99_s", time(&seen, 0.99, |(times, ..)| times[2])),
        ("false_dead", sum(&seen, |(.., told)| told.wrongly)),
        views,
        sizes,
        ("packets_node_s", mean(&seen, |(_, (packets, _), _)| *packets)),
        ("bytes_node_s", mean(&seen, |(_, (_, bytes), _)| *bytes)),
    ]
}
