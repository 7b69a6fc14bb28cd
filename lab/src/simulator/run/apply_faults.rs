//! Starts and ends faults at the affected nodes.

use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use actix_memberlist::Broadcast;
use actix_memberlist::network::memory::Stats;
use actix_memberlist::store::MemoryStore;
use actix_memberlist::testing::Strikes;
use bytes::Bytes;
use rand::RngExt;
use tokio::time::{Instant, sleep};

use memberlist_tests::addr;

use super::{SEEDS, Sim, spawn};
use crate::simulator::invariants::Broken;
use crate::simulator::schedule::{Event, Fault};

impl Sim {
    /// Returns whether node `i` is the last join address that has not left. Nodes without seeds do not
    /// reconnect to departed members, so if all join targets left and returned, they would find only each
    /// other.
    fn is_last_join_target(&self, i: usize) -> bool {
        !self.plan.setup.seeded && i < SEEDS && (0..SEEDS).all(|other| other == i || self.hosts[other].left)
    }

    /// Moves a crashed node to a new address on every second restart, as in a cloud. Seeds keep their
    /// addresses so that peers can find them.
    pub(super) fn may_move(&mut self, i: usize) {
        let host = &mut self.hosts[i];
        if i >= SEEDS && host.starts % 2 == 1 {
            host.at = addr(i + 1000 * host.starts as usize);
            self.network_faults.moves(i);
            self.set_network_faults();
        }
    }

    /// Applies the currently active faults to the network.
    pub(super) fn set_network_faults(&mut self) {
        let places: Vec<_> = self.hosts.iter().map(|host| host.at).collect();
        self.network_faults.set(&self.network, &places, &self.plan.events, self.begun.elapsed());
    }

    /// Starts a fault. Returns whether it affected a node.
    pub(super) async fn begins(&mut self, event: &Event) -> Result<bool, Broken> {
        let mut affected = !event.fault.ends_nodes() && !matches!(event.fault, Fault::Clock(_));
        for &i in &event.who {
            let runs = self.hosts[i].cluster.is_some() && !self.hosts[i].left;
            if !event.fault.is_harmless() {
                self.hosts[i].active_faults += 1;
            }
            match event.fault {
                Fault::Crash { silent, .. } => {
                    self.kill(i, silent).await?;
                    affected |= runs;
                }
                Fault::Usurped => {
                    self.kill(i, false).await?;
                    if self.hosts[i].foreign_node.is_none() {
                        self.network.plug_in(self.hosts[i].at);
                        let seed = self.plan.seed ^ 0x075e;
                        let other = self.builder(i, &format!("other{i:03}"), seed).label("bank");
                        // The foreign node's seed addresses belong to the cluster under test.
                        self.hosts[i].foreign_node = other.seeds(Self::seeds()).start().await.ok();
                        affected |= self.hosts[i].foreign_node.is_some();
                    }
                }
                Fault::Clock(by) => {
                    self.hosts[i].store.turn(by);
                    affected |= runs;
                }
                Fault::Panics => self.arm(i),
                Fault::LeaveApart(_) if i != event.who[0] => {}
                Fault::Leave | Fault::LeaveApart(_) => {
                    if let Some(node) = self.hosts[i].cluster.clone().filter(|_| !self.is_last_join_target(i))
                    {
                        self.hosts[i].left = true;
                        affected |= runs;
                        // Race a final update against the leave message.
                        let leave = async move {
                            drop(node.set_meta("leaving".into()).await);
                            drop(node.leave(Duration::from_secs(2)).await);
                        };
                        spawn(leave);
                    }
                }
                _ => {}
            }
        }
        Ok(affected)
    }

    /// Returns whether a fault had an effect since the counters were `before`. A fault has no effect if there
    /// was no traffic.
    pub(super) fn had_effect(&self, event: &Event, before: &Stats) -> bool {
        let now = self.network.stats();
        let more = |of: fn(&Stats) -> u64| of(&now) > of(before);
        match event.fault {
            Fault::Loss(_) | Fault::Lossy { .. } | Fault::Bursts(_) | Fault::AcceptOnly => more(|s| s.lost),
            Fault::Duplicate(_) => more(|s| s.duplicated),
            Fault::Replay(_) => more(|s| s.replayed),
            Fault::Largest(_) => more(|s| s.too_large),
            Fault::Corrupt(_) | Fault::Truncate(_) => more(|s| s.spoilt),
            Fault::Partition
            | Fault::Frozen
            | Fault::Deaf
            | Fault::Dumb
            | Fault::FlipFlop(_)
            | Fault::HalfConnected
            | Fault::LeaveApart(_)
            | Fault::Star => more(|s| s.cut),
            Fault::Resets(_) | Fault::IdleResets(_) => more(|s| s.broken),
            Fault::IcmpFirewall | Fault::ResetFirewall => more(|s| s.blocked + s.rejected),
            Fault::UdpBlocked => more(|s| s.blocked),
            Fault::Refuse => more(|s| s.refused),
            Fault::NoNetwork => more(|s| s.unsent),
            Fault::Panics => event.who.iter().any(|i| !self.hosts[*i].strikes.hits().is_empty()),
            _ => true,
        }
    }

    pub(super) async fn ends(&mut self, event: &Event) -> Result<(), Broken> {
        for &i in &event.who {
            if !event.fault.is_harmless() {
                self.hosts[i].active_faults -= 1;
                self.hosts[i].since = Instant::now();
            }
            if event.fault == Fault::Panics {
                // Cancel injected panics that have not fired.
                self.hosts[i].strikes.disarm();
            }
            if let Fault::LeaveApart(_) = event.fault
                && i != event.who[0]
            {
                continue;
            }
            if let Fault::Clock(by) = event.fault {
                let up = self.hosts[i].cluster.is_some() && !self.hosts[i].left;
                if up {
                    self.stop(i).await?;
                }
                self.hosts[i].store.turn(-by);
                if up {
                    self.start(i).await?;
                }
            }
            if let Fault::Crash { .. } | Fault::Usurped | Fault::Leave | Fault::LeaveApart(_) = event.fault {
                if let Some(foreign_node) = self.hosts[i].foreign_node.take() {
                    self.network.continue_process(self.hosts[i].at);
                    foreign_node.shutdown().await;
                }
                let down = self.plan.events.iter().any(|other| {
                    let now = self.begun.elapsed();
                    other != event
                        && other.who.contains(&i)
                        && other.at <= now
                        && now < other.end()
                        && matches!(other.fault, Fault::Crash { .. } | Fault::Usurped)
                });
                if !down && (self.hosts[i].cluster.is_none() || self.hosts[i].left) {
                    self.stop(i).await?;
                    if let Fault::Crash { file: false, .. } = event.fault {
                        self.hosts[i].store = MemoryStore::new();
                        self.hosts[i].last = None;
                    }
                    if let Fault::Crash { .. } = event.fault {
                        self.may_move(i);
                    }
                    self.start(i).await?;
                }
            }
        }
        Ok(())
    }

    /// Performs the per-step actions of an active fault.
    pub(super) fn goes_on(&mut self, event: &Event, step: u64) {
        let each_second = step.is_multiple_of(10);
        if let Fault::Resets(_) = event.fault
            && each_second
        {
            self.interrupt_push_pull(event);
        }
        for &i in &event.who {
            if let Fault::Forged(n) = event.fault {
                self.forge(i, n.div_ceil(10));
            }
            let host = &self.hosts[i];
            match event.fault {
                Fault::Panics if each_second => self.arm(i),
                Fault::Updates if each_second => {
                    if let Some(node) = host.cluster.clone().filter(|_| !host.left) {
                        let meta = Bytes::from(format!("{step} of {i}"));
                        spawn(async move { drop(node.set_meta(meta).await) });
                    }
                }
                Fault::Traffic(n) if each_second => {
                    let Some(node) = host.cluster.clone().filter(|_| !host.left) else { continue };
                    for _ in 0..n {
                        let bytes = vec![step as u8; self.rng.random_range(1..2000)];
                        match self.rng.random_range(0..3) {
                            0 => drop(node.broadcast_bytes(Broadcast::new(bytes))),
                            1 => node
                                .peers()
                                .iter()
                                .for_each(|peer| drop(peer.cast_bytes(bytes.clone().into()))),
                            _ => node
                                .peers()
                                .iter()
                                .for_each(|peer| drop(peer.send_bytes(bytes.clone().into()))),
                        }
                    }
                }
                Fault::Noise(n) => {
                    for _ in 0..n.div_ceil(10) {
                        let len = self.rng.random_range(0..300);
                        let mut bytes = vec![0; len];
                        self.rng.fill(&mut bytes[..]);
                        let from = SocketAddr::from(([10, 9, 9, self.rng.random()], 7946));
                        let _ = self.network.forge(&bytes, from, host.at);
                    }
                }
                _ => {}
            }
        }
    }

    /// Makes a random actor of host `i` panic at its next message of a random kind.
    fn arm(&mut self, i: usize) {
        let pairs = Strikes::pairs();
        self.hosts[i].strikes.arm(pairs[self.rng.random_range(0..pairs.len())]);
        self.observations.panicked.insert(format!("n{i:03}").into());
    }

    /// Sends `n` forged packets to host `i`.
    pub(super) fn forge(&mut self, i: usize, n: u32) {
        let mut one = || {
            let host = &self.hosts[self.rng.random_range(0..self.hosts.len())];
            host.cluster.as_ref().map(|node| node.view().local().clone())
        };
        let (Some(about), Some(by)) = (one(), one()) else { return };
        for _ in 0..n {
            let packet = self.forger.packet(&mut self.rng, &about, &by);
            let _ = self.network.forge(&packet, by.addr, self.hosts[i].at);
        }
    }

    /// Starts a push/pull between an affected node and a random peer, and resets their streams within a few
    /// milliseconds.
    fn interrupt_push_pull(&mut self, event: &Event) {
        let one = event.who[self.rng.random_range(0..event.who.len())];
        let other = self.rng.random_range(0..self.hosts.len());
        let Some(node) = self.hosts[one].cluster.clone().filter(|_| one != other && !self.hosts[one].left)
        else {
            return;
        };
        let (network, torn) = (self.network.clone(), self.torn.clone());
        let after = Duration::from_micros(self.rng.random_range(0..12_000));
        let [from, to] = [one, other].map(|i| self.hosts[i].at);
        // Whether there was a stream to reset.
        let struck = Rc::new(Cell::new(false));
        let strikes = struck.clone();
        spawn(async move {
            sleep(after).await;
            let before = network.stats().broken;
            network.reset_streams(from, to);
            strikes.set(network.stats().broken > before);
        });
        spawn(async move {
            let failed = node.join(&[&to.to_string()]).await.is_err();
            torn.set(torn.get() + u64::from(failed && struck.get()));
        });
    }

    /// Makes the partitioned nodes, except the node that left, push/pull with some peers on the other side.
    pub(super) fn meet(&mut self, event: &Event) {
        for &i in &event.who[1..] {
            let Some(node) = self.hosts[i].cluster.clone().filter(|_| !self.hosts[i].left) else { continue };
            let others: Vec<_> = (0..self.hosts.len()).filter(|other| !event.who.contains(other)).collect();
            let to: Vec<_> = (0..3)
                .map(|_| self.hosts[others[self.rng.random_range(0..others.len())]].at.to_string())
                .collect();
            spawn(async move {
                let to: Vec<_> = to.iter().map(|to| &**to).collect();
                drop(node.join(&to).await);
            });
        }
    }
}
