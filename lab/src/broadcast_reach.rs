//! How many members receive a broadcast, how soon, and for how many packets, for each way in which
//! broadcasts travel.

use std::collections::BTreeSet;
use std::time::Duration;

use actix_memberlist::Config;
use actix_memberlist::network::memory::Link;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep};

use crate::experiments::{Arrivals, Fleet, broadcast};
use memberlist_tests::{ms, secs};

/// Bytes of a broadcast.
const LEN: usize = 100;

/// The time between two broadcasts, in which one has spread before the next begins.
const APART: Duration = ms(1500);

/// The time after the last broadcast.
const REST: Duration = secs(10);

/// The way in which broadcasts travel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    /// Relayed at once, from member to member.
    Relays,
    /// In rounds of gossip, as in programs that use memberlist's queue. One member of the first
    /// release is enough for that.
    Gossip,
}

impl Way {
    /// All of them.
    pub const ALL: [Self; 2] = [Self::Relays, Self::Gossip];
}

/// What goes wrong in the cluster.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Trouble {
    /// Nothing but the loss of packets.
    None,
    /// One in a hundred members crashes with each tenth broadcast, from just before it on.
    Crashes,
    /// The halves of the cluster were apart for 30 s, and meet again when the first of ten broadcasts begins, which follow each
    /// other within a second.
    Partition,
}

/// The results of some broadcasts.
#[derive(Debug, Default)]
pub struct Reach {
    /// The number of pairs of a broadcast and a member that ran all the time.
    pub expected: usize,
    /// The number of pairs in which the member did not receive the broadcast.
    pub missed: usize,
    /// The number of pairs in which the member received it more than once.
    pub twice: usize,
    /// The time until the member received it, of all other pairs, in order.
    pub times: Vec<Duration>,
    /// Payloads received for each pair.
    pub payloads: f64,
    /// Packets sent for each pair, without those that the cluster sends in that time anyway.
    pub packets: f64,
}

impl Reach {
    /// The quantile `share` of the times.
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

/// Starts `nodes` nodes, and sends `broadcasts` from random ones, with the share `loss` of all
/// packets lost.
pub async fn reach(
    way: Way,
    nodes: usize,
    loss: f64,
    trouble: Trouble,
    broadcasts: usize,
    seed: u64,
) -> Reach {
    let mut fleet = Fleet::of(nodes, seed, Config::lan()).await;
    if way == Way::Gossip {
        let (at, seeds) = (fleet.addr(nodes), [fleet.addr(0).to_string()]);
        let old = fleet.builder(nodes).bind(at).seeds(seeds).of_version_1().start().await;
        fleet.add(nodes, old.expect("it starts"));
        assert!(fleet.settle(secs(60)).await.is_some(), "it joins");
    }
    let arrivals = Arrivals::default();
    (0..nodes).for_each(|i| arrivals.listen(i, fleet.node(i)));
    while fleet.running().any(|(_, node)| node.metrics().broadcasts_queued > 0) {
        sleep(secs(1)).await;
    }
    fleet.network.set_default(Link { loss, ..Link::default() });
    let mut run = Run { fleet, arrivals, rng: Xoshiro256PlusPlus::seed_from_u64(seed), sent: Vec::new() };
    let (before, _) = run.traffic();
    sleep(REST).await;
    let ((start, payloads), begin) = (run.traffic(), Instant::now());
    for number in 0..broadcasts {
        match trouble {
            Trouble::Crashes if number % 10 == 0 => run.crash(nodes / 100).await,
            Trouble::Partition if number % 10 == 0 => run.part(nodes).await,
            _ => {}
        }
        run.broadcast();
        sleep(if trouble == Trouble::Partition { ms(100) } else { APART }).await;
    }
    sleep(REST).await;
    let ((end, all_payloads), time) = (run.traffic(), begin.elapsed());
    let idle = (start - before) as f64 * time.as_secs_f64() / REST.as_secs_f64();
    let mut reach = run.end(nodes).await;
    reach.payloads = (all_payloads.saturating_sub(payloads)) as f64 / reach.expected as f64;
    reach.packets = (end.saturating_sub(start) as f64 - idle) / reach.expected as f64;
    reach
}

impl Run {
    /// The packets that running nodes have sent, and the payloads that they have received.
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

    /// Keeps the halves apart for a while.
    async fn part(&mut self, nodes: usize) {
        sleep(REST).await;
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
