//! I6 and I10: continuous churn. Measures traffic, false positives, and the delivery rate of application
//! broadcasts.

use std::collections::BTreeMap;
use std::time::Duration;

use actix_memberlist::{Cluster, Config};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep};

use super::Options;
use super::broadcasts::{Arrivals, broadcast};
use super::fleet::Fleet;
use super::load::Rates;
use super::member_events::Views;
use super::recovery::WARM_UP;
use super::table::{Row, quantile, sum, time};

/// Duration of the churn.
const DURATION: Duration = Duration::from_secs(120);

/// The time between the last broadcast and the end.
const TIME_TO_SPREAD: Duration = Duration::from_secs(30);

/// Size of a broadcast, in bytes.
const SIZE: usize = 200;

/// One in this many departing members crashes. The rest leave gracefully.
const CRASHES: usize = 4;

/// Timeout for convergence after the churn ends.
const TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Default)]
struct RunResult {
    /// Number of times a running instance was declared dead.
    wrongly: usize,
    false_suspected: usize,
    /// Longest broadcast queue at any node, sampled every second.
    queued: u64,
    /// Number of members replaced.
    changes: usize,
    agreed: Option<Duration>,
    views: Views,
    rates: Rates,
    /// Latency of each broadcast to each node that ran from the send until the end.
    late: Vec<Duration>,
    /// Number of expected deliveries that did not happen.
    missed: usize,
}

struct Churn {
    fleet: Fleet,
    rng: Xoshiro256PlusPlus,
    /// `None` if the run sends no broadcasts.
    arrivals: Option<Arrivals>,
}

impl Churn {
    fn listen(&self, i: usize) {
        if let Some(arrivals) = &self.arrivals {
            arrivals.listen(i, self.fleet.node(i));
        }
    }

    /// Returns a random running node that is not a seed.
    fn one(&mut self) -> usize {
        loop {
            let i = self.rng.random_range(3..self.fleet.nodes.len());
            if self.fleet.nodes[i].is_some() {
                return i;
            }
        }
    }

    /// Stops a random node and starts a new node.
    async fn turn(&mut self, change: usize) {
        let i = self.one();
        if change.is_multiple_of(CRASHES) {
            self.fleet.crash(i).await;
        } else {
            self.fleet.leave(i, Duration::from_secs(5));
        }
        let next = self.fleet.nodes.len();
        self.fleet.start(next).await;
        self.listen(next);
    }
}

/// `rate` is the fraction of members replaced per minute. `told` is the number of broadcasts per second.
async fn run(n: usize, seed: u64, config: Config, rate: f64, told: u64) -> RunResult {
    let fleet = Fleet::of(n, seed, config).await;
    let rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    let mut churn = Churn { fleet, rng, arrivals: (told > 0).then(Arrivals::default) };
    (0..n).for_each(|i| churn.listen(i));
    sleep(WARM_UP).await;
    drop(churn.fleet.heard());
    let (begin, mut seen) = (Instant::now(), RunResult::default());
    let mut sent: BTreeMap<u64, (Instant, usize)> = BTreeMap::new();
    seen.rates.tick(&churn.fleet.nodes);
    // Advance in steps of 100 ms, performing all actions that are due.
    for tenth in 1..=DURATION.as_millis() as u64 / 100 {
        let now = tenth as f64 / 10.0;
        while ((seen.changes + 1) as f64) < rate * n as f64 * now / 60.0 {
            seen.changes += 1;
            churn.turn(seen.changes).await;
        }
        if begin.elapsed() + TIME_TO_SPREAD < DURATION {
            while ((sent.len() + 1) as f64) < told as f64 * now {
                let (number, by) = (sent.len() as u64, churn.one());
                broadcast(churn.fleet.node(by), number, SIZE);
                // Every node that runs from this point until the end should receive the broadcast.
                sent.insert(number, (Instant::now(), churn.fleet.nodes.len()));
                churn.arrivals.iter().for_each(|arrivals| arrivals.note(number, by));
            }
        }
        tokio::time::sleep_until(begin + Duration::from_millis(100 * tenth)).await;
        if tenth.is_multiple_of(10) {
            seen.rates.tick(&churn.fleet.nodes);
            let queued = |node: &Cluster| node.metrics().broadcasts_queued;
            let most = churn.fleet.running().map(|(_, node)| queued(node)).max();
            seen.queued = seen.queued.max(most.unwrap_or_default());
        }
    }
    let arrivals = churn.arrivals.take().map(|arrivals| arrivals.0.take()).unwrap_or_default();
    for (number, (at, known)) in sent {
        for (i, _) in churn.fleet.running().filter(|(i, _)| *i < known) {
            match arrivals.get(&(number, i)) {
                Some(times) => seen.late.push(times[0].duration_since(at)),
                None => seen.missed += 1,
            }
        }
    }
    let end = Instant::now();
    seen.agreed = churn.fleet.settle(TIMEOUT).await.map(|_| end.elapsed());
    (seen.wrongly, seen.false_suspected) = churn.fleet.false_alarms();
    seen.views = churn.fleet.end().await.views;
    seen
}

/// Returns rows for each churn rate in `shares`, with `told` broadcasts per second.
fn rows(options: &Options, nodes: usize, shares: &[f64], told: u64) -> Vec<Row> {
    let n = options.nodes.unwrap_or(nodes);
    options.rows(shares, |share, policy| {
        let seen = options.runs(async |seed| run(n, seed, options.config(policy), *share, told).await);
        let rates = Rates::of_all(seen.iter().map(|seen| &seen.rates));
        let [packets, sent, _] = rates.mean();
        let [views, sizes] = Views::columns(seen.iter().map(|seen| &seen.views));
        let mut row: Row = vec![
            ("policy", policy.name().into()),
            ("nodes", n.into()),
            ("churn_%_min", (share * 100.0).into()),
            ("runs", seen.len().into()),
            ("changes", sum(&seen, |seen| seen.changes)),
            ("false_dead", sum(&seen, |seen| seen.wrongly)),
            ("false_suspected", sum(&seen, |seen| seen.false_suspected)),
            ("queued_most", seen.iter().map(|seen| seen.queued).max().unwrap_or_default().into()),
            views,
            sizes,
            ("agreed_s", time(&seen, 0.5, |seen| seen.agreed)),
            ("never_agreed", sum(&seen, |seen| seen.agreed.is_none().into())),
            ("packets_node_s", packets.into()),
            ("bytes_node_s", sent.into()),
            ("bytes_p99", rates.quantile(0.99)[0].into()),
            ("bytes_max", rates.quantile(1.0)[0].into()),
        ];
        if told > 0 {
            let mut late: Vec<_> = seen.iter().flat_map(|seen| seen.late.iter().copied()).collect();
            let missed = seen.iter().map(|seen| seen.missed).sum::<usize>();
            let all = (late.len() + missed).max(1) as f64;
            row.extend([
                ("told_s", told.into()),
                ("delivered_%", (100.0 * late.len() as f64 / all).into()),
                ("missed", missed.into()),
                ("late_s", quantile(&mut late, 0.5).into()),
                ("late_p99_s", quantile(&mut late, 0.99).into()),
                ("late_most_s", quantile(&mut late, 1.0).into()),
            ]);
        }
        row
    })
}

/// Runs I6: churn without broadcasts.
pub(super) fn come_and_go(options: &Options) -> Vec<Row> {
    rows(options, 2000, &[0.01, 0.05], 0)
}

/// Runs I10: churn with application broadcasts.
pub(super) fn broadcasts(options: &Options) -> Vec<Row> {
    rows(options, 1000, &[0.0, 0.05, 0.5], 5)
}
