//! I9: members of a large cluster leave with a five-second timeout. Measures how quickly their peers find
//! out.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use actix_memberlist::Config;
use tokio::time::{Instant, sleep};

use super::Options;
use super::fleet::Fleet;
use super::member_events::{Said, Views};
use super::recovery::WARM_UP;
use super::table::{Row, mean, sum, time};

/// Timeout for a leave.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long events are recorded after the leaves.
const DURATION: Duration = Duration::from_secs(60);

#[derive(Default)]
struct RunResult {
    /// Duration of each `leave` call that announced the leave.
    announced: Vec<Duration>,
    /// Number of `leave` calls that failed to announce the leave.
    late: usize,
    /// Time until 50 %, 99 % and 100 % of the remaining members knew of each leave.
    known: [Vec<Duration>; 3],
    /// Number of departed members that some peer declared dead.
    as_dead: usize,
    /// How often a member that stayed was declared dead.
    wrongly: usize,
    views: Views,
    packets: f64,
    bytes: f64,
}

async fn run(n: usize, leaving: usize, seed: u64, config: Config) -> RunResult {
    let mut fleet = Fleet::of(n, seed, config).await;
    sleep(WARM_UP).await;
    drop(fleet.heard());
    let (who, before) = (fleet.some(leaving, seed), fleet.load());
    let (begin, mut seen) = (Instant::now(), RunResult::default());
    let nodes: Vec<_> = who.iter().filter_map(|i| fleet.nodes[*i].clone()).collect();
    let leaves = nodes.iter().map(|node| async {
        let report = node.leave(LEAVE_TIMEOUT).await;
        let time = begin.elapsed();
        node.shutdown().await;
        report.is_ok_and(|report| report.announced).then_some(time)
    });
    for announced in futures_util::future::join_all(leaves).await {
        match announced {
            Some(time) => seen.announced.push(time),
            None => seen.late += 1,
        }
    }
    for i in &who {
        fleet.kill(*i).await;
    }
    sleep(DURATION).await;
    (seen.packets, seen.bytes) = fleet.load().since(before, n, begin.elapsed());
    let staying = n - who.len();
    let mut known: BTreeMap<usize, BTreeMap<usize, Instant>> = BTreeMap::new();
    let mut as_dead = BTreeSet::new();
    for heard in fleet.heard().iter().filter(|heard| !who.contains(&heard.by)) {
        match (heard.said, who.contains(&heard.of)) {
            (Said::Left, true) => {
                known.entry(heard.of).or_default().entry(heard.by).or_insert(heard.at);
            }
            (Said::Dead, true) => {
                as_dead.insert(heard.of);
            }
            (Said::Dead, false) => seen.wrongly += 1,
            _ => {}
        }
    }
    seen.as_dead = as_dead.len();
    for by in known.values() {
        let mut times: Vec<_> = by.values().map(|at| *at - begin).collect();
        times.sort_unstable();
        for (share, to) in [(0.5, 0), (0.99, 1), (1.0, 2)] {
            let needed = (staying as f64 * share).ceil() as usize;
            seen.known[to].extend(times.get(needed.max(1) - 1));
        }
    }
    seen.views = fleet.end().await.views;
    seen
}

pub(super) fn at_scale(options: &Options) -> Vec<Row> {
    let n = options.nodes.unwrap_or(3600);
    options.rows([1, (n / 100).max(2)], |leaving, policy| {
        let seen = options.runs(async |seed| run(n, leaving, seed, options.config(policy)).await);
        let [views, sizes] = Views::columns(seen.iter().map(|seen| &seen.views));
        vec![
            ("policy", policy.name().into()),
            ("nodes", n.into()),
            ("leaving", leaving.into()),
            ("runs", seen.len().into()),
            ("announced", sum(&seen, |seen| seen.announced.len())),
            ("announced_s", time(&seen, 0.5, |seen| seen.announced.clone())),
            ("announced_p99_s", time(&seen, 0.99, |seen| seen.announced.clone())),
            ("too_late", sum(&seen, |seen| seen.late)),
            ("half_know_s", time(&seen, 0.5, |seen| seen.known[0].clone())),
            ("99_%_know_s", time(&seen, 0.5, |seen| seen.known[1].clone())),
            ("all_know_s", time(&seen, 0.5, |seen| seen.known[2].clone())),
            ("all_know_p99_s", time(&seen, 0.99, |seen| seen.known[2].clone())),
            ("all_know", sum(&seen, |seen| seen.known[2].len())),
            ("held_for_dead", sum(&seen, |seen| seen.as_dead)),
            ("false_dead", sum(&seen, |seen| seen.wrongly)),
            views,
            sizes,
            ("packets_node_s", mean(&seen, |seen| seen.packets)),
            ("bytes_node_s", mean(&seen, |seen| seen.bytes)),
        ]
    })
}
