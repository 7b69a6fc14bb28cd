//! Measures the coverage, latency and packet cost of broadcasts.

use std::collections::BTreeSet;
use std::time::Duration;

use actix_memberlist::Config;
use actix_memberlist::network::memory::Link;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep};

use crate::experiments::{Arrivals, Fleet, broadcast};
use memberlist_tests::{ms, secs};

/// Size of a broadcast, in bytes.
const LEN: usize = 100;

/// Interval between broadcasts, long enough for each to spread before the next.
const BROADCAST_INTERVAL: Duration = ms(1500);

/// Time to wait after the last broadcast.
const SETTLE_TIME: Duration = secs(10);

/// The fault injected during the measurement.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Trouble {
    /// No fault other than packet loss.
    None,
    /// 1 % of the members crash just before every tenth broadcast.
    Crashes,
    /// The cluster is split in half for 30 s. The partition heals as a burst of ten broadcasts within one
    /// second begins.
    Partition,
}

/// Delivery statistics for a series of broadcasts.
#[derive(Debug, Default)]
pub struct Reach {
    /// Number of expected deliveries: one per broadcast and member that ran throughout.
    pub expected: usize,
    /// Number of expected deliveries that did not happen.
    pub missed: usize,
    /// Number of expected deliveries that happened more than once.
    pub twice: usize,
    /// Latency of each successful delivery, sorted.
    pub times: Vec<Duration>,
    /// Payloads received per expected delivery.
    pub payloads: f64,
    /// Packets sent per expected delivery, excluding the cluster's idle traffic.
    pub packets: f64,
}

impl Reach {
    /// Returns the `share` quantile of the delivery latency.
    pub fn within(&self, share: f64) -> Duration {
        let at = (self.times.len() as f64 * share) as usize;
        self.times.get(at.min(self.times.len().saturating_sub(1))).copied().unwrap_or_default()
    }
}

struct Run {
    fleet: Fleet,
    arrivals: Arrivals,
    rng: Xoshiro256PlusPlus,
    sent: Vec<(usize, Instant)>,
}

/// Starts `nodes` nodes and sends `broadcasts` broadcasts from random nodes. `loss` is the fraction of
/// packets dropped.
pub async fn reach(nodes: usize, loss: f64, trouble: Trouble, broadcasts: usize, seed: u64) -> Reach {
    let fleet = Fleet::of(nodes, seed, Config::lan()).await;
    let arrivals = Arrivals::default();
    (0..nodes).for_each(|i| arrivals.listen(i, fleet.node(i)));
    while fleet.running().any(|(_, node)| node.metrics().broadcasts_queued > 0) {
        sleep(secs(1)).await;
    }
    fleet.network.set_default(Link { loss, ..Link::default() });
    let mut run = Run { fleet, arrivals, rng: Xoshiro256PlusPlus::seed_from_u64(seed), sent: Vec::new() };
    let (before, _) = run.traffic();
    sleep(SETTLE_TIME).await;
    let ((start, payloads), begin) = (run.traffic(), Instant::now());
    for number in 0..broadcasts {
        match trouble {
            Trouble::Crashes if number % 10 == 0 => run.crash(nodes / 100).await,
            Trouble::Partition if number % 10 == 0 => run.part(nodes).await,
            _ => {}
        }
        run.broadcast();
        sleep(if trouble == Trouble::Partition { ms(100) } else { BROADCAST_INTERVAL }).await;
    }
    sleep(SETTLE_TIME).await;
    let ((end, all_payloads), time) = (run.traffic(), begin.elapsed());
    let idle = (start - before) as f64 * time.as_secs_f64() / SETTLE_TIME.as_secs_f64();
    let mut reach = run.end(nodes).await;
    reach.payloads = (all_payloads.saturating_sub(payloads)) as f64 / reach.expected as f64;
    reach.packets = (end.saturating_sub(start) as f64 - idle) / reach.expected as f64;
    reach
}

impl Run {
    /// Returns the total packets sent and payloads received by running nodes.
    fn traffic(&self) -> (u64, u64) {
        let metrics = self.fleet.running().map(|(_, node)| node.metrics());
        metrics.fold((0, 0), |(sent, got), m| (sent + m.packets_sent, got + m.messages_received["user"]))
    }

    fn one(&mut self) -> usize {
        let running: Vec<_> = self.fleet.running().map(|(i, _)| i).collect();
        running[self.rng.random_range(0..running.len())]
    }

    fn broadcast(&mut self) {
        let by = self.one();
        broadcast(self.fleet.node(by), self.sent.len() as u64, LEN);
        self.sent.push((by, Instant::now()));
    }

    async fn crash(&mut self, count: usize) {
        for _ in 0..count {
            let i = self.one();
            self.fleet.crash(i).await;
        }
    }

    /// Splits the cluster in half for 30 s.
    async fn part(&mut self, nodes: usize) {
        sleep(SETTLE_TIME).await;
        let all: Vec<_> = (0..nodes).map(|i| self.fleet.addr(i)).collect();
        self.fleet.network.partition(&all[..nodes / 2], &all[nodes / 2..]);
        sleep(secs(30)).await;
        self.fleet.network.heal();
    }

    async fn end(self, nodes: usize) -> Reach {
        let (mut reach, arrivals) = (Reach::default(), self.arrivals.0.take());
        let there: BTreeSet<_> = self.fleet.running().map(|(i, _)| i).filter(|i| *i < nodes).collect();
        for (number, (by, at)) in self.sent.iter().enumerate() {
            for i in there.iter().filter(|i| *i != by) {
                reach.expected += 1;
                match arrivals.get(&(number as u64, *i)) {
                    Some(times) => {
                        reach.times.push(times[0] - *at);
                        reach.twice += usize::from(times.len() > 1);
                    }
                    None => reach.missed += 1,
                }
            }
        }
        reach.times.sort_unstable();
        self.fleet.end().await;
        reach
    }
}
