//! Rules for the local node: refuting, updating tags and address, leaving and rejoining.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use rand::Rng;
use smallvec::SmallVec;

use super::Members;
use super::change::{Change, Decision, RateLimited, RuleResult, UpdateDropReason};
use crate::membership::{Accusation, Evidence, Member, MemberState, Name, NodeId, Tags, canonical};
use crate::wire::message::{Alive, Dead, Message};

impl Members {
    pub(super) fn alive_local(&self, m: &Alive, now: Instant, rng: &mut impl Rng) -> RuleResult {
        let local = &self.local;
        if self.leaving {
            return Err(UpdateDropReason::Leaving);
        }
        let addr = canonical(m.addr);
        // Two live nodes with the same name would keep raising their incarnations forever.
        let other_instance = m.id.run() != local.id.run() || !self.config.wire.has_instances();
        if other_instance && addr != local.addr {
            return self.report_conflict(local, addr, now);
        }
        // The message is an echo of this node's own update.
        if m.incarnation < local.incarnation
            || (m.incarnation == local.incarnation && m.id == local.id && m.matches(local))
        {
            return Err(UpdateDropReason::Stale);
        }
        self.refute(m.incarnation, rng)
    }

    /// Refutes a suspect or dead message about the local node by announcing an incarnation higher than
    /// `accused`. If the incarnation would overflow, the node becomes a new instance with incarnation 1.
    fn refute(&self, accused: u32, rng: &mut impl Rng) -> RuleResult {
        let above = accused.max(self.local.incarnation);
        if above - self.local.incarnation > self.config.max_incarnation_step {
            return Err(UpdateDropReason::IncarnationStep);
        }
        let local = Arc::new(self.next_incarnation(above, rng));
        Ok(Decision { refuted: true, ..self.announce(local) })
    }

    /// Refutes a suspect or dead message about the local node, and also sends the refutation directly to the
    /// accuser.
    ///
    /// After a partition, this node still considers the members on the other side dead. Gossip alone would
    /// therefore not reach an accuser on that side.
    pub(super) fn refute_to(
        &self,
        accuser: &Name,
        accused: u32,
        now: Instant,
        rng: &mut impl Rng,
    ) -> RuleResult {
        let mut decision = self.refute(accused, rng)?;
        if let (Some((_, refutation)), Ok(Decision { send: Some((to, run, _)), rate_limited, .. })) =
            (&decision.broadcast, self.repeat_refutation(accuser, now))
        {
            (decision.send, decision.rate_limited) = (Some((to, run, refutation.clone())), rate_limited);
        }
        Ok(decision)
    }

    /// Returns `true` if the local node has already refuted an accusation against `id` at `incarnation`. That
    /// is the case if `id` is the local node and its current incarnation is higher.
    pub(super) fn has_refuted(&self, id: &NodeId, incarnation: u32) -> bool {
        *id == self.local.id && incarnation < self.local.incarnation && !self.leaving
    }

    /// Resends this node's last refutation to an accuser that missed it. Otherwise, the accuser's suspicion
    /// would time out, and the accuser would declare this node dead.
    pub(super) fn repeat_refutation(&self, accuser: &Name, now: Instant) -> RuleResult {
        let accuser =
            self.members.get(accuser).filter(|m| m.id != self.local.id).ok_or(UpdateDropReason::Stale)?;
        let name = accuser.id.shared_name().clone();
        if !self.answers.allows(&name, now) {
            return Err(UpdateDropReason::Stale);
        }
        let send = Some((accuser.addr, accuser.id.run(), Message::Alive(Alive::of(&self.local))));
        Ok(Decision { send, rate_limited: Some(RateLimited::Answer(name)), ..Decision::default() })
    }

    /// Rebroadcasts this node's alive message. Called when a peer reports a previous instance of this node as
    /// dead, because that peer may not know the current instance yet.
    pub(super) fn repeat_alive(&self, now: Instant) -> RuleResult {
        let name = self.local.id.shared_name();
        if !self.answers.allows(name, now) {
            return Err(UpdateDropReason::OtherRun);
        }
        let rate_limited = Some(RateLimited::Answer(name.clone()));
        Ok(Decision { rate_limited, ..self.announce(self.local.clone()) })
    }

    fn next_incarnation(&self, incarnation: u32, rng: &mut impl Rng) -> Member {
        let mut local = Member::clone(&self.local);
        match incarnation.checked_add(1) {
            Some(next) => local.incarnation = next,
            None => {
                local.id = self.config.wire.identify(local.id.shared_name().clone(), rng);
                local.incarnation = 1;
            }
        }
        local
    }

    /// Returns a decision that rebroadcasts the local node's alive message. The decision is empty if the node
    /// has left.
    pub fn announced(&self) -> Decision {
        if self.leaving { Decision::default() } else { self.announce(self.local.clone()) }
    }

    fn announce(&self, local: Arc<Member>) -> Decision {
        let broadcast = Some((local.id.shared_name().clone(), Message::Alive(Alive::of(&local))));
        Decision { broadcast, put: Some(local), ..Decision::default() }
    }

    /// Returns a decision that updates the local node's tags and metadata.
    ///
    /// # Errors
    /// Returns [`UpdateDropReason::Leaving`] if the node has left.
    pub fn update(&self, tags: Option<Tags>, meta: Option<Bytes>, rng: &mut impl Rng) -> RuleResult {
        if self.leaving {
            return Err(UpdateDropReason::Leaving);
        }
        let (tags, meta) = self.config.wire.own_words(tags, meta);
        let mut local = self.next_incarnation(self.local.incarnation, rng);
        local.tags = tags.map_or(local.tags, Into::into);
        local.meta = meta.map_or(local.meta, Into::into);
        Ok(self.updated(local))
    }

    /// Returns a decision that changes the local node's IP address and keeps its port.
    ///
    /// # Errors
    /// Returns [`UpdateDropReason::Leaving`] if the node has left.
    pub fn relocate(&self, ip: IpAddr, rng: &mut impl Rng) -> RuleResult {
        if self.leaving {
            return Err(UpdateDropReason::Leaving);
        }
        let mut local = self.next_incarnation(self.local.incarnation, rng);
        local.addr = canonical(SocketAddr::new(ip, local.addr.port()));
        Ok(self.updated(local))
    }

    fn updated(&self, local: Member) -> Decision {
        let local = Arc::new(local);
        let change = Change::Updated { member: local.clone(), before: self.local.clone() };
        Decision { changes: SmallVec::from_iter([change]), ..self.announce(local) }
    }

    /// Returns a decision that makes the local node leave the cluster gracefully.
    ///
    /// # Errors
    /// Returns [`UpdateDropReason::Leaving`] if the node has already left.
    pub fn leave(&self, now: Instant) -> RuleResult {
        if self.leaving {
            return Err(UpdateDropReason::Leaving);
        }
        let local = Arc::new(self.local.turned(MemberState::Left, self.local.incarnation, now));
        Ok(Decision {
            broadcast: Some((local.id.shared_name().clone(), Message::Dead(Dead::farewell(&local)))),
            changes: SmallVec::from_iter([Change::Left {
                why: Accusation::by(local.id.shared_name(), Evidence::Announced, now),
                member: local.clone(),
            }]),
            put: Some(local),
            leaving: Some(true),
            ..Decision::default()
        })
    }

    /// Returns a decision that makes the local node rejoin after leaving, with the same tags and metadata.
    ///
    /// The node becomes a new instance, so that messages about the old instance do not affect it. Its
    /// incarnation also increases, so that it replaces the old instance on peers that missed the leave
    /// message.
    ///
    /// # Errors
    /// Returns [`UpdateDropReason::Stale`] if the node has not left.
    pub fn rejoin(&self, now: Instant, rng: &mut impl Rng) -> RuleResult {
        if !self.leaving {
            return Err(UpdateDropReason::Stale);
        }
        let mut local = self.next_incarnation(self.local.incarnation, rng);
        local.id = self.config.wire.identify(local.id.shared_name().clone(), rng);
        (local.state, local.since) = (MemberState::Alive, now);
        // A rejoining node gets a new start time, which makes it the youngest member.
        if let (begin, started @ 1..) = self.start {
            let passed = now.saturating_duration_since(begin).as_secs();
            local = local.with_start(started.saturating_add(u32::try_from(passed).unwrap_or(u32::MAX)));
        }
        let local = Arc::new(local);
        let changes = SmallVec::from_iter([Change::Joined(local.clone())]);
        Ok(Decision { changes, leaving: Some(false), ..self.announce(local) })
    }
}
