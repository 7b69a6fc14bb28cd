//! Pauses members for a few seconds: either whole hosts, as in a virtual machine migration, or only the
//! processes. Paused members should not be declared dead.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use actix_memberlist::Config;
use actix_memberlist::network::memory::MemoryNetwork;
use tokio::time::{Instant, sleep};

use super::Options;
use super::fleet::Fleet;
use super::member_events::{Said, Views};
use super::policy::Policy;
use super::recovery::WARM_UP;
use super::table::{Row, mean, sum, time};

/// Number of members paused per cluster, one at a time.
const PAUSED_MEMBERS: usize = 10;

/// Interval between pauses, long enough for all nodes to learn that the previous member is alive.
const PAUSE_INTERVAL: Duration = Duration::from_secs(10);

/// Pauses or resumes a member.
type Set = fn(&MemoryNetwork, SocketAddr);

struct RunResult {
    /// Number of paused members. `still_dead` counts those that were declared dead.
    still: usize,
    still_dead: usize,
    /// Number of unpaused members that were declared dead. `wrongly` counts the events.
    others_dead: usize,
    wrongly: usize,
    views: Views,
    agreed: Option<Duration>,
    packets: f64,
    bytes: f64,
}

async fn run(n: usize, config: Config, [stop, resume]: [Set; 2], lasts: Duration, seed: u64) -> RunResult {
    let fleet = Fleet::of(n, seed, config).await;
    sleep(WARM_UP).await;
    drop(fleet.heard());
    let (before, begin) = (fleet.load(), Instant::now());
    let still = fleet.some(PAUSED_MEMBERS, seed);
    for i in &still {
        stop(&fleet.network, fleet.addr(*i));
        sleep(lasts).await;
        resume(&fleet.network, fleet.addr(*i));
        sleep(PAUSE_INTERVAL).await;
    }
    let (packets, bytes) = fleet.load().since(before, n, begin.elapsed());
    let mut heard = fleet.heard();
    heard.retain(|heard| heard.said == Said::Dead);
    let dead: BTreeSet<_> = heard.iter().map(|heard| heard.of).collect();
    let agreed = fleet.settle(Duration::from_secs(120)).await;
    RunResult {
        still: still.len(),
        still_dead: dead.intersection(&still).count(),
        others_dead: dead.difference(&still).count(),
        wrongly: heard.iter().filter(|heard| !still.contains(&heard.of)).count(),
        views: fleet.end().await.views,
        agreed,
        packets,
        bytes,
    }
}

/// Returns a row for each pause duration and policy.
fn rows(times: &[f64], set: [Set; 2], options: &Options) -> Vec<Row> {
    let n = options.nodes.unwrap_or(128);
    let times = times.iter().map(|seconds| Duration::from_secs_f64(*seconds));
    // Each paused member counts as a run. Clusters are reused because startup takes longer than a pause.
    let clusters = Options { repeats: options.repeats.div_ceil(PAUSED_MEMBERS as u64), ..options.clone() };
    options.rows(times, |lasts, policy: Policy| {
        let seen = clusters.runs(async |seed| run(n, options.config(policy), set, lasts, seed).await);
        let [views, sizes] = Views::columns(seen.iter().map(|seen| &seen.views));
        vec![
            ("policy", policy.name().into()),
            ("nodes", n.into()),
            ("still_s", lasts.into()),
            ("clusters", seen.len().into()),
            ("still", sum(&seen, |seen| seen.still)),
            ("still_dead", sum(&seen, |seen| seen.still_dead)),
            ("others_dead", sum(&seen, |seen| seen.others_dead)),
            ("false_dead", sum(&seen, |seen| seen.wrongly)),
            views,
            sizes,
            ("agreed_s", time(&seen, 0.5, |seen| seen.agreed)),
            ("agreed_p99_s", time(&seen, 0.99, |seen| seen.agreed)),
            ("packets_node_s", mean(&seen, |seen| seen.packets)),
            ("bytes_node_s", mean(&seen, |seen| seen.bytes)),
        ]
    })
}

pub(super) fn frozen(options: &Options) -> Vec<Row> {
    rows(&[2.0, 2.5, 3.0, 3.5, 4.0, 6.0], [MemoryNetwork::freeze, MemoryNetwork::thaw], options)
}

pub(super) fn stopped(options: &Options) -> Vec<Row> {
    rows(&[3.0, 5.0, 8.0, 12.0], [MemoryNetwork::stop, MemoryNetwork::continue_process], options)
}
