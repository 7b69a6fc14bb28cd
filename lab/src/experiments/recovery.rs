//! Injects a temporary fault into some members. Measures what the healthy members observe, and how quickly
//! the cluster converges afterwards.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::Options;
use super::fleet::Fleet;
use super::load::Rates;
use super::member_events::{Said, Views};
use super::table::{Row, sum, time};

/// The time between the start of a cluster and a fault.
pub(super) const WARM_UP: Duration = Duration::from_secs(15);

/// Timeout for convergence after a fault.
const TIMEOUT: Duration = Duration::from_secs(300);

/// How long events are still counted after convergence.
const SETTLE_TIME: Duration = Duration::from_secs(10);

/// A fault that affects some members of a cluster.
pub(super) struct PartialFailure<'a> {
    pub(super) what: &'a str,
    pub(super) nodes: usize,
    /// Number of faulty members. The seed determines which members are chosen.
    pub(super) faulty: usize,
    pub(super) lasts: Duration,
    /// Whether nodes have live seeds. Without seeds, nodes know only the members that they have met.
    pub(super) has_seeds: bool,
}

#[derive(Default)]
struct RunResult {
    /// Number of times a healthy member declared a healthy member dead.
    wrongly: usize,
    /// Number of times a healthy member suspected a healthy member.
    false_suspected: usize,
    /// Time until each faulty member was first declared dead by a healthy member.
    found: Vec<Duration>,
    /// Time until each faulty member was dead or had left in all healthy members' views at the same time.
    removed: Vec<Duration>,
    /// Number of rejoins of faulty members that healthy members observed during the fault.
    returns: usize,
    /// Number of faulty members that a healthy member still lists when the fault ends.
    still_in: usize,
    /// The views that healthy members have seen.
    views: Views,
    /// The time from the end of the fault until all agreed.
    agreed: Option<Duration>,
    /// The traffic of each node during the fault.
    rates: Rates,
}

impl PartialFailure<'_> {
    /// Measures the failure under each policy. `set` receives the faulty members and the elapsed time, and
    /// injects the fault. It returns the elapsed time at which to call it again.
    pub(super) fn rows(
        &self,
        options: &Options,
        set: impl AsyncFn(&mut Fleet, &BTreeSet<usize>, Duration) -> Duration + Sync,
    ) -> Vec<Row> {
        let row = |policy| {
            let seen = options.runs(async |seed| {
                let config = options.config(policy);
                let mut fleet = if self.has_seeds {
                    Fleet::of(self.nodes, seed, config).await
                } else {
                    Fleet::without_seeds(self.nodes, seed, config).await
                };
                let faulty = fleet.some(self.faulty, seed);
                let seen = self.run(&mut fleet, &faulty, &set).await;
                fleet.end().await;
                seen
            });
            let mut row = vec![
                ("what", self.what.into()),
                ("policy", policy.name().into()),
                ("nodes", self.nodes.into()),
                ("faulty", self.faulty.into()),
            ];
            row.extend(columns(&seen));
            row
        };
        options.policies().map(row).collect()
    }

    async fn run(
        &self,
        fleet: &mut Fleet,
        faulty: &BTreeSet<usize>,
        set: impl AsyncFn(&mut Fleet, &BTreeSet<usize>, Duration) -> Duration,
    ) -> RunResult {
        sleep(WARM_UP).await;
        drop(fleet.heard());
        let begin = Instant::now();
        let mut seen = RunResult::default();
        seen.rates.tick(&fleet.nodes);
        let mut next = Duration::ZERO;
        while begin.elapsed() < self.lasts {
            if begin.elapsed() >= next {
                next = set(fleet, faulty, begin.elapsed()).await;
            }
            sleep(Duration::from_secs(1)).await;
            fleet.note(faulty, &mut seen.views);
            seen.rates.tick(&fleet.nodes);
        }
        let healthy: Vec<_> = fleet.running().filter(|(i, _)| !faulty.contains(i)).collect();
        let is_in = |of: &&usize| healthy.iter().any(|(_, node)| fleet.counts(node, **of));
        seen.still_in = faulty.iter().filter(is_in).count();
        let end = Instant::now();
        fleet.network.heal();
        for &i in faulty {
            fleet.around(i, None, None);
            fleet.network.fail_sends(fleet.addr(i), None);
            fleet.network.resume(fleet.addr(i));
        }
        while seen.agreed.is_none() && end.elapsed() < TIMEOUT {
            let second = Instant::now();
            while !fleet.agrees() && second.elapsed() < Duration::from_secs(1) {
                sleep(Duration::from_millis(100)).await;
            }
            seen.agreed = fleet.agrees().then(|| end.elapsed());
            fleet.note(faulty, &mut seen.views);
        }
        sleep(SETTLE_TIME).await;
        seen.count(fleet, faulty, begin, end);
        seen
    }
}

impl RunResult {
    /// Counts the events observed by healthy members.
    fn count(&mut self, fleet: &Fleet, faulty: &BTreeSet<usize>, begin: Instant, end: Instant) {
        let healthy = fleet.running().filter(|(i, _)| !faulty.contains(i)).count();
        let (mut found, mut removed) = (BTreeSet::new(), BTreeSet::new());
        let mut without: BTreeMap<usize, BTreeSet<usize>> = BTreeMap::new();
        for heard in fleet.heard().iter().filter(|heard| !faulty.contains(&heard.by)) {
            let during = heard.at <= end;
            match (heard.said, faulty.contains(&heard.of)) {
                (Said::Dead, false) => self.wrongly += 1,
                (Said::Suspected, false) => self.false_suspected += 1,
                (Said::Dead | Said::Left, true) if during => {
                    if found.insert(heard.of) {
                        self.found.push(heard.at - begin);
                    }
                    let without = without.entry(heard.of).or_default();
                    without.insert(heard.by);
                    if without.len() == healthy && removed.insert(heard.of) {
                        self.removed.push(heard.at - begin);
                    }
                }
                (Said::Joined, true) if during => {
                    self.returns += 1;
                    without.entry(heard.of).or_default().remove(&heard.by);
                }
                _ => {}
            }
        }
    }
}

fn columns(seen: &[RunResult]) -> Row {
    let rates = Rates::of_all(seen.iter().map(|seen| &seen.rates));
    let ([packets, sent, received], [sent_99, received_99]) = (rates.mean(), rates.quantile(0.99));
    let [sent_most, received_most] = rates.quantile(1.0);
    let [views, sizes] = Views::columns(seen.iter().map(|seen| &seen.views));
    vec![
        ("runs", seen.len().into()),
        ("false_dead", sum(seen, |seen| seen.wrongly)),
        ("false_suspected", sum(seen, |seen| seen.false_suspected)),
        ("found", sum(seen, |seen| seen.found.len())),
        ("found_s", time(seen, 0.5, |seen| seen.found.clone())),
        ("found_p99_s", time(seen, 0.99, |seen| seen.found.clone())),
        ("all_know_s", time(seen, 0.5, |seen| seen.removed.clone())),
        ("all_know_p99_s", time(seen, 0.99, |seen| seen.removed.clone())),
        ("returns", sum(seen, |seen| seen.returns)),
        ("in_at_the_end", sum(seen, |seen| seen.still_in)),
        views,
        sizes,
        ("agreed_s", time(seen, 0.5, |seen| seen.agreed)),
        ("agreed_p99_s", time(seen, 0.99, |seen| seen.agreed)),
        ("never_agreed", sum(seen, |seen| seen.agreed.is_none().into())),
        ("packets_node_s", packets.into()),
        ("bytes_node_s", sent.into()),
        ("bytes_p99", sent_99.into()),
        ("bytes_max", sent_most.into()),
        ("received_node_s", received.into()),
        ("received_p99", received_99.into()),
        ("received_max", received_most.into()),
    ]
}
