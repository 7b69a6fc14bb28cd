//! Checks for the final, fault-free phase of a run. A member's state may change only if it crashes, leaves or
//! joins.

use std::time::Duration;

use actix_memberlist::{Cluster, MemberState};
use rand::RngExt;
use tokio::time::Instant;

use super::{Host, Sim};
use crate::simulator::invariants::{Broken, broken, ensure};

/// Time allowed after convergence for in-flight updates to arrive and for local health to recover.
pub const SETTLED: Duration = Duration::from_secs(20);

/// Time allowed for application broadcasts to drain, in addition to the time that the backlog requires.
const DRAINED: Duration = Duration::from_secs(60);

/// Time limit for a refutation to reach 90 % of the nodes. The suspicion and the refutation each need a
/// gossip round or two.
const REFUTATION_MOST_TIMEOUT: Duration = Duration::from_secs(5);

/// Time limit for a refutation to reach all nodes. Gossip misses about one node in a few thousand, which
/// catches up through its next ping of the suspect or through push/pull.
const REFUTATION_ALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Time limit for all nodes of a fault-free cluster to learn of a crash, leave or rejoin.
pub const DETECTION: Duration = Duration::from_secs(60);

/// Time limit for a crash or leave to reach 90 % of the nodes by gossip, counted from the first detection.
const SPREAD: Duration = Duration::from_secs(5);

impl Sim {
    /// Checks that no membership updates are queued and that application broadcasts drain in time.
    async fn drained(&mut self, step: &mut u64) -> Result<(), Broken> {
        let waiting = |this: &Self| {
            let nodes = this.hosts.iter().filter_map(|host| host.cluster.as_ref());
            let all = nodes.map(|node| {
                let metrics = node.metrics();
                (metrics.broadcasts_queued, metrics.news_queued, node.view().local().id.clone())
            });
            all.max().expect("at least one node should be running")
        };
        let (all, news, node) = waiting(self);
        ensure!(news == 0, Bounds, "{node} has {news} queued updates in an idle cluster");
        if all == 0 {
            return Ok(());
        }
        // Each packet carries at least one broadcast, and each broadcast is sent up to the retransmit limit.
        // Double the count for broadcasts that this node has not received yet.
        let limit = self.config.retransmit_limit(self.hosts.len());
        let rounds = 2 * all * u64::from(limit) / (self.config.gossip_nodes as u64).max(1);
        let most = DRAINED + self.config.gossip_interval * u32::try_from(rounds).unwrap_or(u32::MAX);
        let begun = Instant::now();
        while begun.elapsed() < most {
            self.watch(step, Duration::from_secs(1), |_| Ok(false)).await?;
            if waiting(self).0 == 0 {
                return Ok(());
            }
        }
        let (left, _, node) = waiting(self);
        broken!(Bounds, "{node} had {all} broadcasts, and has {left} of them {most:?} later")
    }

    /// Checks that harmless forged packets change nothing. Also checks that a falsely suspected member is
    /// never declared dead and that its refutation reaches all nodes.
    async fn refuted(&mut self, step: &mut u64) -> Result<(), Broken> {
        let before: Vec<_> = self.hosts.iter().map(|host| host.told.quiet("")).collect();
        for i in 0..self.hosts.len() {
            self.forge(i, 5);
        }
        self.watch(step, Duration::from_secs(2), |_| Ok(false)).await?;
        if let Some(i) = (0..before.len()).find(|i| self.hosts[*i].told.quiet("") != before[*i]) {
            return broken!(Calm, "forged packets changed the view of n{i:03}");
        }
        // In an encrypted cluster, only members can send suspicions.
        if self.key.is_some() {
            return Ok(());
        }
        let [one, by] = [(); 2].map(|()| self.rng.random_range(0..self.hosts.len()));
        let to = (one + 1 + self.rng.random_range(0..self.hosts.len() - 1)) % self.hosts.len();
        let of = |this: &Self, i: usize| {
            this.hosts[i]
                .cluster
                .as_ref()
                .map(|node| node.view().local().clone())
                .expect("all nodes should be running")
        };
        let (about, by) = (of(self, one), of(self, by));
        let packet = self.forger.accusation(&about, &by);
        let _ = self.network.forge(&packet, by.addr, self.hosts[to].at);
        // Counts the nodes that have received the refutation.
        let heard = |this: &Self| {
            let name = about.name();
            let nodes = this.hosts.iter().filter_map(|host| host.cluster.as_ref());
            let heard = nodes.filter_map(|node| node.view().get(name).cloned()).filter(|member| {
                member.state == MemberState::Alive && member.incarnation > about.incarnation
            });
            heard.count()
        };
        for (within, of_ten) in [(REFUTATION_MOST_TIMEOUT, 9), (REFUTATION_ALL_TIMEOUT, 10)] {
            let wanted = self.hosts.len() * of_ten / 10;
            let enough = self
                .watch(step, within, |this| {
                    let mut states = this.hosts.iter().map(|host| host.told.holds(about.name()));
                    let is_dead = states.any(|state| state == Some(MemberState::Dead));
                    ensure!(!is_dead, Refutations, "{} was declared dead after a false suspicion", about.id);
                    Ok(heard(this) >= wanted)
                })
                .await?;
            let have = heard(self);
            ensure!(enough, Refutations, "the refutation of {} reached {have} of {wanted} nodes", about.id);
        }
        // Concurrent refutations by other members may also have missed a node.
        let agrees = self.watch(step, REFUTATION_ALL_TIMEOUT, |this| Ok(this.agree())).await?;
        ensure!(agrees, Calm, "{}", self.disagreements());
        Ok(())
    }

    /// Checks that a converged cluster stays stable while one node crashes or leaves and then rejoins.
    pub(super) async fn quiet(&mut self, mut step: u64) -> Result<(), Broken> {
        self.watch(&mut step, SETTLED, |_| Ok(false)).await?;
        for (i, host) in self.hosts.iter().enumerate() {
            let Some(node) = &host.cluster else { continue };
            let score = node.metrics().health_score;
            ensure!(score == 0, Health, "n{i:03} has a health score of {score}");
        }
        self.drained(&mut step).await?;
        self.refuted(&mut step).await?;
        let one = self.rng.random_range(0..self.hosts.len());
        let name = format!("n{one:03}");
        let node = self.hosts[one].cluster.clone().filter(|_| self.rng.random::<bool>());
        let before: Vec<_> = self.hosts.iter().map(|host| host.told.quiet(&name)).collect();
        let state = if node.is_some() { MemberState::Left } else { MemberState::Dead };
        match &node {
            Some(node) => {
                self.hosts[one].left = true;
                drop(node.leave(Duration::from_secs(2)).await);
            }
            None => {
                let silent = self.rng.random();
                self.kill(one, silent).await?;
            }
        }
        // No other member's state may change.
        let mut seen = vec![None; self.hosts.len()];
        let mut quiet = |this: &Self| {
            let mut changed = this.hosts.iter().zip(&before).enumerate().filter(|(i, (host, before))| {
                let fresh = std::mem::replace(&mut seen[*i], host.told.rev()) != host.told.rev();
                fresh && *i != one && host.cluster.is_some() && host.told.quiet(&name) != **before
            });
            match changed.next() {
                Some((i, _)) => broken!(Calm, "a member other than {name} changed in the view of n{i:03}"),
                None => Ok(()),
            }
        };
        // The member may already have been reaped.
        let gone = |held: Option<MemberState>| held.is_none_or(|held| held == state);
        let all_hold = |this: &Self| {
            let mut others = this.hosts.iter().enumerate().filter(|(i, _)| *i != one);
            others.all(|(_, host)| {
                let view = host.cluster.as_ref().map(Cluster::view);
                view.is_none_or(|view| gone(view.get(&name).map(|member| member.state)))
            })
        };
        let mut first = None;
        let mut spreads = |this: &Self| {
            let knows = |(i, host): &(usize, &Host)| *i != one && gone(host.told.holds(&name));
            let know = this.hosts.iter().enumerate().filter(knows).count();
            let wanted = (this.hosts.len() - 1) * 9 / 10;
            let since = if know > 0 { *first.get_or_insert_with(Instant::now) } else { Instant::now() };
            if know < wanted && since.elapsed() > SPREAD {
                let by = format_args!("{know} of {wanted}, {SPREAD:?} after the first");
                return broken!(Detection, "{name} is seen as {state} by only {by}");
            }
            Ok(())
        };
        let known = self
            .watch(&mut step, DETECTION, |this| {
                quiet(this)?;
                spreads(this)?;
                let accused = this.hosts.iter().any(|host| host.told.accuses(&name));
                ensure!(
                    state != MemberState::Left || !accused,
                    Leaves,
                    "{name} was suspected or declared dead after leaving"
                );
                Ok(all_hold(this))
            })
            .await?;
        ensure!(known, Detection, "not all nodes see {name} as {state}");
        self.watch(&mut step, Duration::from_secs(5), |this| quiet(this).map(|()| false)).await?;
        ensure!(all_hold(self), Leaves, "{name} was {state} and reappeared without rejoining");
        match node {
            Some(node) => {
                let local = node.view().local().clone();
                let seeds = Self::seeds();
                let seeds: Vec<_> = seeds.iter().map(|seed| &**seed).collect();
                let _ = node.join(&seeds).await;
                let now = node.view().local().clone();
                let is_new = now.id != local.id && now.incarnation > local.incarnation;
                ensure!(is_new, Runs, "{} rejoined as {}", local.id, now.id);
                self.hosts[one].runs.push(now.id.run());
                self.hosts[one].left = false;
            }
            None => {
                self.may_move(one);
                self.start(one).await?;
            }
        }
        let agrees = self.watch(&mut step, DETECTION, |this| Ok(this.agree())).await?;
        ensure!(agrees, Agreement, "no convergence after {name} rejoined; {}", self.disagreements());
        Ok(())
    }
}
