//! Periodic checks during a run: bounds, suspicions, false positives and convergence.

use std::time::Duration;

use actix_memberlist::{Cluster, Member, MemberState, View};
use memberlist_protocol::membership::suspicion::Bounds;
use tokio::time::Instant;

use super::{FALSE_ALARM, Sim};
use crate::simulator::invariants::{Broken, MAX_EVENT_DELAY, broken, ensure, is_foreign};

/// How long a node may consider a peer dead if neither has had a fault. This is enough to refute suspicions
/// from other nodes. `FALSE_ALARM` applies instead without `own_verdicts`, because nodes then accept an
/// accusation immediately, even if they missed the last refutation, and the accused can refute only after
/// learning of it.
const FAULT_FREE_FALSE_ALARM: Duration = Duration::from_secs(10);

/// Extra time allowed beyond the suspicion timeout, because an actor may panic in the meantime.
const SLACK: Duration = Duration::from_secs(10);

impl Sim {
    /// Checks the invariants that must hold at all times.
    pub(super) fn check(&mut self, step: u64) -> Result<(), Broken> {
        let aloud = self.aloud();
        let Self { hosts, observations, network_faults, .. } = self;
        for (i, host) in hosts.iter_mut().enumerate() {
            host.listen(observations, aloud)?;
            if network_faults.is_stopped(i) {
                host.told.mark_paused();
            } else if let Some(node) = &host.cluster {
                // A full comparison every 30 steps finds changes without an event.
                host.told.compare(&node.view(), (step + i as u64).is_multiple_of(30))?;
            }
            if let Some(other) = &host.foreign_node
                && let Some(member) = other.view().all().find(|member| !is_foreign(member.name()))
            {
                return broken!(Strangers, "{} joined the foreign cluster", member.id);
            }
        }
        observations.settle(MAX_EVENT_DELAY)?;
        self.bounds(step)?;
        if step.is_multiple_of(5) {
            self.suspicions()?;
            self.false_alarms()?;
        }
        Ok(())
    }

    /// Checks each node's metrics every two seconds.
    fn bounds(&self, step: u64) -> Result<(), Broken> {
        let config = &self.config;
        for (i, host) in self.hosts.iter().enumerate() {
            let Some(node) = host.cluster.as_ref().filter(|_| (step + i as u64).is_multiple_of(20)) else {
                continue;
            };
            let metrics = node.metrics();
            let inboxes = metrics.inboxes.iter().map(|(actor, inbox)| (*actor, inbox.waiting));
            let most = (config.control_queue_depth + config.handoff_queue_depth) as u64;
            let users = metrics.broadcasts_queued - metrics.news_queued;
            let bounds = [
                ("bytes queued on links", metrics.links_queued_bytes, config.total_queue_bytes as u64),
                ("queued updates", metrics.news_queued, config.max_broadcasts as u64),
                ("broadcasts", users, config.max_user_broadcasts as u64),
                // The only additional member is the temporary node used in runs without seeds.
                (
                    "members",
                    metrics.members.values().sum(),
                    self.hosts.len() as u64 + u64::from(!self.plan.setup.seeded),
                ),
                ("links", metrics.links, config.max_links as u64),
                ("streams", metrics.streams_open, 2 * config.max_streams as u64),
                ("health score", metrics.health_score, u64::from(config.awareness_max_multiplier)),
                ("accusers", metrics.accusers.len() as u64, 32),
            ];
            let all = inboxes.map(|(actor, waiting)| (actor, waiting, most)).chain(bounds);
            for (what, n, most) in all {
                ensure!(n <= most, Bounds, "{what}: {n} at n{i:03}, at most {most}");
            }
            let (view, now) = (node.view(), Instant::now().into_std());
            let kept_for = config.dead_retention.max(config.left_retention) + SLACK;
            let forgotten = |m: &Member| {
                m.state.is_gone()
                    && !self.network_faults.is_stopped(i)
                    && m.id != view.local().id
                    && now.saturating_duration_since(m.since) > kept_for
            };
            if let Some(old) = view.all().find(|member| forgotten(member)) {
                return broken!(Bounds, "n{i:03} did not reap {} in time", old.id);
            }
            let restarts: u64 = metrics.restarts.values().sum();
            let struck: u64 = host.strikes.hits().values().sum();
            ensure!(
                restarts <= struck,
                Panics,
                "n{i:03} had {restarts} actor restarts for {struck} injected panics"
            );
        }
        Ok(())
    }

    /// Checks that each suspicion ends in time, in a refutation or a death.
    fn suspicions(&mut self) -> Result<(), Broken> {
        let (now, most) = (Instant::now(), Bounds::new(&self.config, self.hosts.len()).max + SLACK);
        for (i, host) in self.hosts.iter_mut().enumerate() {
            let Some(node) = &host.cluster else { continue };
            let incarnation = node.view().local().incarnation;
            if host.word.0 != incarnation || self.network_faults.is_stopped(i) {
                // A node restarts its suspicion timers when it is suspected itself, and a paused node cannot
                // end a suspicion.
                host.word = (incarnation, now);
            }
            if let Some((id, since)) = host.told.longest_suspicion()
                && now.saturating_duration_since(since.max(host.word.1)) > most
            {
                let by = node.view().local().id.clone();
                return broken!(Suspicions, "{by} suspects {id} for more than {most:?}");
            }
        }
        Ok(())
    }

    /// Checks that healthy nodes do not consider each other dead for long.
    fn false_alarms(&mut self) -> Result<(), Broken> {
        let now = Instant::now();
        let clear: Vec<_> =
            self.hosts.iter().map(|h| h.active_faults == 0 && h.cluster.is_some() && !h.left).collect();
        for (i, host) in self.hosts.iter().enumerate() {
            let Some(node) = host.cluster.as_ref().filter(|_| clear[i]) else { continue };
            let view = node.view();
            if view.all().all(|member| member.state != MemberState::Dead) {
                self.wrongly.retain(|(by, _), _| *by != i);
                continue;
            }
            for (of, other) in self.hosts.iter().enumerate() {
                let id = || other.cluster.as_ref().map(|node| node.view().local().id.clone());
                let dead = clear[of]
                    && view.get(&format!("n{of:03}")).is_some_and(|member| {
                        matches!(member.state, MemberState::Dead) && Some(&member.id) == id().as_ref()
                    });
                if !dead {
                    self.wrongly.remove(&(i, of));
                    continue;
                }
                let untouched = host.since.max(other.since) <= self.begun;
                let since = *self.wrongly.entry((i, of)).or_insert_with(|| {
                    self.report.alarms.0 += u64::from(untouched);
                    now
                });
                if untouched {
                    self.report.alarms.1 = self.report.alarms.1.max(now - since);
                }
                let since = since.max(host.since).max(other.since);
                let limit =
                    if untouched && self.config.own_verdicts { FAULT_FREE_FALSE_ALARM } else { FALSE_ALARM };
                let lasts = now.saturating_duration_since(since);
                ensure!(lasts <= limit, FalseAlarms, "n{i:03} considers healthy node n{of:03} dead");
            }
        }
        Ok(())
    }

    /// Returns whether every node sees all nodes as alive, with their current incarnation and metadata.
    pub(super) fn agree(&self) -> bool {
        let views: Vec<_> = self.hosts.iter().filter_map(|h| h.cluster.as_ref()).map(Cluster::view).collect();
        let agree = |view: &View, other: &View| {
            let local = other.local();
            view.get(local.name()).is_some_and(|member| {
                (&member.id, member.state, member.incarnation, &member.meta)
                    == (&local.id, MemberState::Alive, local.incarnation, &local.meta)
            })
        };
        let (one, other) = self.apart.get();
        if let (Some(one), Some(other)) = (views.get(one), views.get(other))
            && !agree(one, other)
        {
            return false;
        }
        for (i, view) in views.iter().enumerate() {
            if let Some(of) = views.iter().position(|other| !agree(view, other)) {
                self.apart.set((i, of));
                return false;
            }
        }
        views.iter().all(|view| view.alive_count() == views.len())
    }

    /// Describes the first eight pairs of nodes that disagree.
    pub(super) fn disagreements(&self) -> String {
        let mut all = Vec::new();
        for host in &self.hosts {
            let Some(node) = &host.cluster else { continue };
            let view = node.view();
            for other in self.hosts.iter().filter_map(|h| h.cluster.as_ref()) {
                let local = other.view().local().clone();
                let seen =
                    view.get(local.name()).map(|m| (m.id.run() == local.id.run(), m.state, m.incarnation));
                if seen != Some((true, MemberState::Alive, local.incarnation)) && all.len() < 8 {
                    let of = local.incarnation;
                    all.push(format!("{} sees {} ({of}) as {seen:?}", view.local().name(), local.name()));
                }
            }
        }
        all.join("; ")
    }
}
