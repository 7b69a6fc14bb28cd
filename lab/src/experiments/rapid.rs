//! The bootstrap and concurrent crash scenarios of Rapid (USENIX ATC 2018, section 7).

use std::collections::BTreeSet;
use std::time::Duration;

use actix_memberlist::Config;
use tokio::time::{Instant, sleep};

use super::Options;
use super::fleet::Fleet;
use super::load::Rates;
use super::member_events::Views;
use super::policy::Policy;
use super::recovery::PartialFailure;
use super::table::{Row, sum, time};

/// How long the first node is alone.
const ALONE: Duration = Duration::from_secs(10);

/// Timeout for convergence after the remaining nodes have started.
const TIMEOUT: Duration = Duration::from_secs(600);

/// The results of one bootstrap.
#[derive(Default)]
struct Start {
    /// Time until each node's view reached the full cluster size.
    full: Vec<Duration>,
    agreed: Option<Duration>,
    /// The memberships that nodes have seen, sampled once a second.
    views: Views,
    /// How often a member was declared dead.
    wrongly: usize,
    rates: Rates,
}

async fn start(n: usize, seed: u64, config: Config) -> Start {
    let mut fleet = Fleet::new(seed, config);
    fleet.seeds = vec![0];
    fleet.start(0).await;
    sleep(ALONE).await;
    let begin = Instant::now();
    for i in 1..n {
        fleet.start(i).await;
    }
    let (mut seen, mut waiting, mut second) = (Start::default(), (0..n).collect::<Vec<_>>(), 0);
    seen.rates.tick(&fleet.nodes);
    while seen.agreed.is_none() && begin.elapsed() < TIMEOUT {
        sleep(Duration::from_millis(100)).await;
        let now = begin.elapsed();
        let size = |i: usize| fleet.nodes[i].as_ref().map_or(0, |node| node.view().alive_count());
        waiting.retain(|i| {
            let full = size(*i) == n;
            seen.full.extend(full.then_some(now));
            !full
        });
        let agreed = fleet.agrees();
        seen.agreed = agreed.then_some(now);
        // The last sample may cover less than a second.
        if agreed || now.as_secs() > second {
            second = now.as_secs();
            fleet.note(&BTreeSet::new(), &mut seen.views);
            seen.rates.tick(&fleet.nodes);
        }
    }
    seen.wrongly = fleet.end().await.wrongly;
    seen
}

/// Starts one seed node, and ten seconds later all other nodes simultaneously.
pub(super) fn bootstrap(options: &Options) -> Vec<Row> {
    let n = options.nodes.unwrap_or(1000);
    let row = |policy: Policy| {
        let seen = options.runs(async |seed| start(n, seed, options.config(policy)).await);
        let rates = Rates::of_all(seen.iter().map(|seen| &seen.rates));
        let ([packets, sent, received], [most_sent, most_received]) = (rates.mean(), rates.quantile(1.0));
        let [views, sizes] = Views::columns(seen.iter().map(|seen| &seen.views));
        vec![
            ("policy", policy.name().into()),
            ("nodes", n.into()),
            ("runs", seen.len().into()),
            ("node_full_s", time(&seen, 0.5, |seen| seen.full.clone())),
            ("node_full_p99_s", time(&seen, 0.99, |seen| seen.full.clone())),
            ("agreed_s", time(&seen, 0.5, |seen| seen.agreed)),
            ("agreed_p99_s", time(&seen, 0.99, |seen| seen.agreed)),
            ("never_agreed", sum(&seen, |seen| seen.agreed.is_none().into())),
            ("false_dead", sum(&seen, |seen| seen.wrongly)),
            views,
            sizes,
            ("packets_node_s", packets.into()),
            ("bytes_node_s", sent.into()),
            ("bytes_max", most_sent.into()),
            ("received_node_s", received.into()),
            ("received_max", most_received.into()),
        ]
    };
    options.policies().map(row).collect()
}

/// Crashes 1 % of the members (at most ten) and their hosts simultaneously.
pub(super) fn crash(options: &Options) -> Vec<Row> {
    let nodes = options.nodes.unwrap_or(1000);
    let (faulty, lasts) = ((nodes / 100).clamp(1, 10), Duration::from_secs(60));
    let failure = PartialFailure { what: "crash at once", nodes, faulty, lasts, has_seeds: true };
    failure.rows(options, async |fleet, who, _| {
        for &i in who {
            fleet.crash(i).await;
        }
        Duration::MAX
    })
}
