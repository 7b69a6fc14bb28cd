//! Restarts of nodes that have lost their last incarnation: all nodes within a minute (I1), or a quarter
//! simultaneously.

use std::collections::BTreeSet;
use std::time::Duration;

use actix_memberlist::{Config, MemberState};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep, sleep_until};

use super::Options;
use super::fleet::Fleet;
use super::load::Rates;
use super::member_events::Views;
use super::policy::Policy;
use super::recovery::WARM_UP;
use super::table::{Row, sum, time};

/// The time within which all nodes are restarted.
const RESTART_WINDOW: Duration = Duration::from_secs(60);

/// Downtime of each process.
const DOWNTIME: Duration = Duration::from_secs(2);

/// Timeout for convergence after the last start.
const TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Default)]
struct RunResult {
    /// Number of times a running instance was declared dead.
    wrongly: usize,
    false_suspected: usize,
    views: Views,
    /// The time from the last start until all agreed.
    agreed: Option<Duration>,
    rates: Rates,
}

async fn run(n: usize, seed: u64, config: Config) -> RunResult {
    let mut fleet = Fleet::of(n, seed, config).await;
    sleep(WARM_UP).await;
    drop(fleet.heard());
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    let mut plan = Vec::new();
    for i in 0..n {
        let end = Duration::from_millis(rng.random_range(0..RESTART_WINDOW.as_millis() as u64));
        plan.extend([(end, i, false), (end + DOWNTIME, i, true)]);
    }
    plan.sort_unstable();
    let (begin, mut plan) = (Instant::now(), plan.into_iter().peekable());
    let mut seen = RunResult::default();
    seen.rates.tick(&fleet.nodes);
    let mut last = begin;
    for second in 1.. {
        let until = begin + Duration::from_secs(second);
        while let Some((at, i, starts)) = plan.next_if(|(at, ..)| begin + *at < until) {
            sleep_until(begin + at).await;
            if starts {
                fleet.start(i).await
            } else {
                fleet.kill(i).await
            }
            last = Instant::now();
        }
        while Instant::now() < until && seen.agreed.is_none() {
            sleep(Duration::from_millis(100)).await;
            seen.agreed = (plan.peek().is_none() && fleet.agrees()).then(|| last.elapsed());
        }
        fleet.note(&BTreeSet::new(), &mut seen.views);
        seen.rates.tick(&fleet.nodes);
        if seen.agreed.is_some() || plan.peek().is_none() && last.elapsed() > TIMEOUT {
            break;
        }
    }
    (seen.wrongly, seen.false_suspected) = fleet.false_alarms();
    fleet.end().await;
    seen
}

pub(super) fn mass(options: &Options) -> Vec<Row> {
    let n = options.nodes.unwrap_or(4500);
    let row = |policy: Policy| {
        let seen = options.runs(async |seed| run(n, seed, options.config(policy)).await);
        let rates = Rates::of_all(seen.iter().map(|seen| &seen.rates));
        let ([packets, sent, _], [most, _]) = (rates.mean(), rates.quantile(1.0));
        let [views, sizes] = Views::columns(seen.iter().map(|seen| &seen.views));
        vec![
            ("policy", policy.name().into()),
            ("nodes", n.into()),
            ("runs", seen.len().into()),
            ("false_dead", sum(&seen, |seen| seen.wrongly)),
            ("false_suspected", sum(&seen, |seen| seen.false_suspected)),
            views,
            sizes,
            ("agreed_s", time(&seen, 0.5, |seen| seen.agreed)),
            ("agreed_p99_s", time(&seen, 0.99, |seen| seen.agreed)),
            ("never_agreed", sum(&seen, |seen| seen.agreed.is_none().into())),
            ("packets_node_s", packets.into()),
            ("bytes_node_s", sent.into()),
            ("bytes_max", most.into()),
        ]
    };
    options.policies().map(row).collect()
}

/// The results of a run in which a quarter of the nodes restart simultaneously.
#[derive(Default)]
struct AtOnce {
    /// Time until each surviving node knew all new instances, in ascending order.
    right: Vec<Option<Duration>>,
    wrongly: usize,
    /// Maximum number of dead members in any surviving node's view. `queued` is the longest gossip queue at
    /// the moment a view became correct.
    held_for_dead: usize,
    queued: u64,
    views: Views,
    rates: Rates,
}

async fn run_at_once(n: usize, seed: u64, config: Config) -> AtOnce {
    let mut fleet = Fleet::of(n, seed, config).await;
    while fleet.running().any(|(_, node)| node.metrics().news_queued > 0) {
        sleep(Duration::from_secs(1)).await;
    }
    drop(fleet.heard());
    let (restarted, begin, mut seen) = (fleet.some(n / 4, seed), Instant::now(), AtOnce::default());
    seen.rates.tick(&fleet.nodes);
    for &i in &restarted {
        fleet.kill(i).await;
        fleet.start(i).await;
    }
    let new: Vec<_> = restarted.iter().map(|i| fleet.node(*i).view().local().id.clone()).collect();
    let mut wrong: Vec<_> = (0..n).filter(|i| !restarted.contains(i)).map(|i| fleet.node(i)).collect();
    for quarter in 1.. {
        sleep(Duration::from_millis(250)).await;
        wrong.retain(|node| {
            let view = node.view();
            seen.held_for_dead = seen.held_for_dead.max(view.count(MemberState::Dead));
            let is_right = new.iter().all(|id| view.get(id.name()).is_some_and(|member| member.id == *id));
            if is_right {
                seen.queued = seen.queued.max(node.metrics().news_queued);
                seen.right.push(Some(begin.elapsed()));
            }
            !is_right
        });
        if quarter % 4 == 0 {
            fleet.note(&BTreeSet::new(), &mut seen.views);
            seen.rates.tick(&fleet.nodes);
            if wrong.is_empty() || begin.elapsed() > TIMEOUT {
                break;
            }
        }
    }
    seen.right.extend(wrong.iter().map(|_| None));
    seen.wrongly = fleet.false_alarms().0;
    fleet.end().await;
    seen
}

pub(super) fn at_once(options: &Options) -> Vec<Row> {
    let n = options.nodes.unwrap_or(2000);
    let row = |policy: Policy| {
        let seen = options.runs(async |seed| run_at_once(n, seed, options.config(policy)).await);
        let [packets, sent, _] = Rates::of_all(seen.iter().map(|seen| &seen.rates)).mean();
        let [views, sizes] = Views::columns(seen.iter().map(|seen| &seen.views));
        vec![
            ("policy", policy.name().into()),
            ("nodes", n.into()),
            ("runs", seen.len().into()),
            ("false_dead", sum(&seen, |seen| seen.wrongly)),
            ("held_for_dead", seen.iter().map(|seen| seen.held_for_dead).max().into()),
            ("queued", seen.iter().map(|seen| seen.queued).max().into()),
            views,
            sizes,
            ("half_know_s", time(&seen, 0.5, |seen| seen.right[seen.right.len() / 2])),
            ("all_know_s", time(&seen, 0.5, |seen| seen.right.last().copied().flatten())),
            ("packets_node_s", packets.into()),
            ("bytes_node_s", sent.into()),
        ]
    };
    options.policies().map(row).collect()
}
