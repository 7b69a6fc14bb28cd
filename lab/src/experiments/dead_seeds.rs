//! I7: a node joins through a long address list in which many nodes are down.

use std::net::SocketAddr;
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::SliceRandom;
use tokio::time::{Instant, sleep};

use super::Options;
use super::fleet::Fleet;
use super::member_events::Views;
use super::policy::Policy;
use super::recovery::WARM_UP;
use super::table::{Row, mean, sum, time};
use memberlist_tests::addr;

/// Index of the first unused address.
const FIRST_UNUSED_ADDR: usize = 40_000;

/// Timeout for the join.
const TIMEOUT: Duration = Duration::from_secs(1800);

/// How an unused address responds to a connection attempt.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Gone {
    /// No response, because the host is down.
    Silent,
    /// The host refuses the connection.
    Refused,
}

struct RunResult {
    /// The time until the node knew all members.
    known: Option<Duration>,
    /// Time until `join` returned successfully.
    over: Option<Duration>,
    wrongly: usize,
    views: Views,
    packets: f64,
    bytes: f64,
}

async fn run(n: usize, dead: usize, gone: Gone, seed: u64, policy: Policy, options: &Options) -> RunResult {
    let mut fleet = Fleet::of(n, seed, options.config(policy)).await;
    sleep(WARM_UP).await;
    let nobody = (0..dead).map(|i| addr(FIRST_UNUSED_ADDR + i));
    let mut list: Vec<SocketAddr> = (0..n).map(|i| fleet.addr(i)).chain(nobody.clone()).collect();
    list.shuffle(&mut Xoshiro256PlusPlus::seed_from_u64(seed));
    if gone == Gone::Silent {
        nobody.for_each(|addr| fleet.network.unplug(addr));
    }
    let node = fleet.builder(n).start().await.expect("node should start");
    fleet.add(n, node.clone());
    let list: Vec<_> = list.iter().map(SocketAddr::to_string).collect();
    let list: Vec<_> = list.iter().map(String::as_str).collect();
    let (before, begin) = (fleet.load(), Instant::now());
    let joins = async {
        let joined = tokio::time::timeout(TIMEOUT, node.join(&list)).await;
        joined.is_ok_and(|joined| joined.is_ok()).then(|| begin.elapsed())
    };
    let knows = async {
        while node.view().alive_count() <= n {
            if begin.elapsed() > TIMEOUT {
                return None;
            }
            sleep(Duration::from_millis(10)).await;
        }
        Some(begin.elapsed())
    };
    let (over, known) = futures_util::future::join(joins, knows).await;
    let (packets, bytes) = fleet.load().since(before, n + 1, begin.elapsed());
    let told = fleet.end().await;
    RunResult { known, over, wrongly: told.wrongly, views: told.views, packets, bytes }
}

pub(super) fn dead(options: &Options) -> Vec<Row> {
    let n = options.nodes.unwrap_or(1000);
    let all_gone = [("silent", Gone::Silent), ("refused", Gone::Refused)];
    let cases = all_gone.into_iter().flat_map(|(what, gone)| [(what, gone, n / 2), (what, gone, 1)]);
    options.rows(cases, |(what, gone, living), policy| {
        let seen = options.runs(async |seed| run(living, n - living, gone, seed, policy, options).await);
        let [views, sizes] = Views::columns(seen.iter().map(|seen| &seen.views));
        vec![
            ("dead_are", what.into()),
            ("policy", policy.name().into()),
            ("list", n.into()),
            ("dead", (n - living).into()),
            ("runs", seen.len().into()),
            ("known_s", time(&seen, 0.5, |seen| seen.known)),
            ("known_p99_s", time(&seen, 0.99, |seen| seen.known)),
            ("over_s", time(&seen, 0.5, |seen| seen.over)),
            ("over_p99_s", time(&seen, 0.99, |seen| seen.over)),
            ("failed", sum(&seen, |seen| seen.over.is_none().into())),
            ("false_dead", sum(&seen, |seen| seen.wrongly)),
            views,
            sizes,
            ("packets_node_s", mean(&seen, |seen| seen.packets)),
            ("bytes_node_s", mean(&seen, |seen| seen.bytes)),
        ]
    })
}
