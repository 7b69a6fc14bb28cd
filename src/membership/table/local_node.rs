//! Rules for the local node: refuting, updating tags and address, leaving and rejoining.
//!
//! Only the node itself increments its incarnation, which is the version number of its record. It refutes a
//! false message about itself by broadcasting an alive message with a higher incarnation.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use rand::Rng;
use smallvec::SmallVec;

use super::Members;
use super::change::{Change, Decision, RateLimited, RuleResult, UpdateDropReason};
use crate::membership::{Accusation, Evidence, Member, MemberState, Name, NodeId, Phase, Tags, canonical};
use crate::wire::message::{Alive, Dead, Message};

impl Members {
    /// Handles an alive message that carries the local node's name.
    pub(super) fn alive_with_local_name(
        &self,
        alive: &Alive,
        now: Instant,
        rng: &mut impl Rng,
    ) -> RuleResult {
        if self.leaving {
            return Err(UpdateDropReason::Leaving);
        }
        let local = &self.local;

        // Another instance at another address is a name conflict. Report it instead of refuting it, because
        // two live nodes with the same name would keep raising their incarnations forever.
        let addr = canonical(alive.addr);
        let may_be_other_instance = alive.id.run() != local.id.run() || !self.config.wire.has_instances();
        if may_be_other_instance && addr != local.addr {
            return self.report_conflict(local, addr, now);
        }

        let is_outdated = alive.incarnation < local.incarnation;
        let is_echo = alive.incarnation == local.incarnation && alive.id == local.id && alive.matches(local);
        if is_outdated || is_echo {
            return Err(UpdateDropReason::Stale);
        }

        // Peers could prefer this message to the local record, for example if it predates a restart.
        self.refute(alive.incarnation, rng)
    }

    /// Refutes a message about the local node by announcing an incarnation higher than `accused_incarnation`.
    fn refute(&self, accused_incarnation: u32, rng: &mut impl Rng) -> RuleResult {
        let highest_incarnation = accused_incarnation.max(self.local.incarnation);
        if highest_incarnation - self.local.incarnation > self.config.max_incarnation_step {
            return Err(UpdateDropReason::IncarnationStep);
        }

        let local = Arc::new(self.local_record_after(highest_incarnation, rng));
        Ok(Decision { refuted: true, ..self.announce(local) })
    }

    /// Refutes a suspect or dead message about the local node, and also sends the refutation directly to the
    /// accuser.
    ///
    /// After a partition, this node still considers the members on the other side dead. Gossip alone would
    /// therefore not reach an accuser on that side.
    pub(super) fn refute_and_respond(
        &self,
        accuser_name: &Name,
        accused_incarnation: u32,
        now: Instant,
        rng: &mut impl Rng,
    ) -> RuleResult {
        let mut decision = self.refute(accused_incarnation, rng)?;
        if let Some(accuser) = self.accuser_to_respond_to(accuser_name, now)
            && let Some((_, refutation)) = &decision.broadcast
        {
            decision.send = Some((accuser.addr, accuser.id.run(), refutation.clone()));
            decision.rate_limited = Some(RateLimited::Answer(accuser.id.shared_name().clone()));
        }
        Ok(decision)
    }

    /// Returns `true` if `id` has the local node's name, but another instance number.
    pub(super) fn is_former_local_instance(&self, id: &NodeId) -> bool {
        id.name() == self.local.name() && id.run() != self.local.id.run()
    }

    /// Returns `true` if the local node has already refuted an accusation against `id` at `incarnation`. That
    /// is the case if `id` is the local node and its current incarnation is higher.
    pub(super) fn has_refuted(&self, id: &NodeId, incarnation: u32) -> bool {
        *id == self.local.id && incarnation < self.local.incarnation && !self.leaving
    }

    /// Resends this node's last refutation to an accuser that missed it. Otherwise, the accuser's suspicion
    /// would time out, and the accuser would declare this node dead.
    pub(super) fn repeat_refutation(&self, accuser_name: &Name, now: Instant) -> RuleResult {
        let accuser = self.accuser_to_respond_to(accuser_name, now).ok_or(UpdateDropReason::Stale)?;
        let refutation = Message::Alive(Alive::of(&self.local));
        let mut decision = Decision::send_to(accuser.addr, accuser.id.run(), refutation);
        decision.rate_limited = Some(RateLimited::Answer(accuser.id.shared_name().clone()));
        Ok(decision)
    }

    /// Returns the record of the accuser `name`, if it is a known peer and the rate limit allows a response.
    fn accuser_to_respond_to(&self, name: &Name, now: Instant) -> Option<&Arc<Member>> {
        let accuser = self.members.get(name)?;
        let may_respond = accuser.id != self.local.id && self.responses.allows(name, now);
        may_respond.then_some(accuser)
    }

    /// Rebroadcasts this node's alive message. Called when a peer reports a previous instance of this node as
    /// dead, because that peer may not know the current instance yet. Above the rate limit, the report is
    /// dropped like any other message about a different instance.
    pub(super) fn repeat_alive(&self, now: Instant) -> RuleResult {
        let name = self.local.id.shared_name();
        if !self.responses.allows(name, now) {
            return Err(UpdateDropReason::OtherRun);
        }
        let rate_limited = Some(RateLimited::Answer(name.clone()));
        Ok(Decision { rate_limited, ..self.announce(self.local.clone()) })
    }

    /// Returns a copy of the local record with the incarnation that follows `incarnation`. If that would
    /// overflow, the node becomes a new instance with incarnation 1.
    fn local_record_after(&self, incarnation: u32, rng: &mut impl Rng) -> Member {
        let mut local = Member::clone(&self.local);
        if let Some(next_incarnation) = incarnation.checked_add(1) {
            local.incarnation = next_incarnation;
        } else {
            local.id = self.config.wire.identify(local.id.shared_name().clone(), rng);
            local.incarnation = 1;
        }
        local
    }

    /// Returns a decision that rebroadcasts the local node's alive message. The decision is empty if the node
    /// has left.
    pub fn announced(&self) -> Decision {
        if self.leaving { Decision::default() } else { self.announce(self.local.clone()) }
    }

    /// Returns a decision that stores `local` as the local record and broadcasts its alive message.
    fn announce(&self, local: Arc<Member>) -> Decision {
        let message = Message::Alive(Alive::of(&local));
        let broadcast = Some((local.id.shared_name().clone(), message));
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

        // In HashiCorp's wire format, the tags are stored in the metadata, so either one determines the other.
        let (tags, meta) = self.config.wire.own_words(tags, meta);
        let mut local = self.local_record_after(self.local.incarnation, rng);
        if let Some(tags) = tags {
            local.tags = tags.into();
        }
        if let Some(meta) = meta {
            local.meta = meta.into();
        }
        Ok(self.announce_update(local))
    }

    /// Returns a decision that changes the local node's phase.
    ///
    /// # Errors
    /// - [`UpdateDropReason::Leaving`] if the node has left.
    /// - [`UpdateDropReason::Stale`] if the node has this phase already, or its wire protocol has no phases.
    pub fn enter_phase(&self, phase: Phase, rng: &mut impl Rng) -> RuleResult {
        if self.leaving {
            return Err(UpdateDropReason::Leaving);
        }
        if self.local.phase() == phase || !self.config.wire.has_tags() {
            return Err(UpdateDropReason::Stale);
        }

        let local = self.local_record_after(self.local.incarnation, rng);
        Ok(self.announce_update(local.with_phase(phase)))
    }

    /// Returns a decision that changes the local node's IP address and keeps its port.
    ///
    /// # Errors
    /// Returns [`UpdateDropReason::Leaving`] if the node has left.
    pub fn relocate(&self, ip: IpAddr, rng: &mut impl Rng) -> RuleResult {
        if self.leaving {
            return Err(UpdateDropReason::Leaving);
        }

        let mut local = self.local_record_after(self.local.incarnation, rng);
        let addr = SocketAddr::new(ip, local.addr.port());
        local.addr = canonical(addr);
        Ok(self.announce_update(local))
    }

    /// Like [`Self::announce`], but also publishes an event about the update.
    fn announce_update(&self, local: Member) -> Decision {
        let local = Arc::new(local);
        let change = Change::Updated { member: local.clone(), before: self.local.clone() };
        Decision { changes: SmallVec::from([change]), ..self.announce(local) }
    }

    /// Returns a decision that makes the local node leave the cluster gracefully.
    ///
    /// # Errors
    /// Returns [`UpdateDropReason::Leaving`] if the node has already left.
    pub fn leave(&self, now: Instant) -> RuleResult {
        if self.leaving {
            return Err(UpdateDropReason::Leaving);
        }

        let local = Arc::new(self.local.with_state(MemberState::Left, self.local.incarnation, now));
        let name = local.id.shared_name();
        let leave_message = Message::Dead(Dead::farewell(&local));
        let why = Accusation::by(name, Evidence::Announced, now);
        Ok(Decision {
            broadcast: Some((name.clone(), leave_message)),
            changes: SmallVec::from([Change::Left { member: local.clone(), why }]),
            put: Some(local),
            leaving: Some(true),
            ..Decision::default()
        })
    }

    /// Returns a decision that makes the local node rejoin after leaving, with the same tags and metadata. The node is
    /// then serving.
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

        let mut local = self.local_record_after(self.local.incarnation, rng).with_phase(Phase::Serving);
        local.id = self.config.wire.identify(local.id.shared_name().clone(), rng);
        local.state = MemberState::Alive;
        local.since = now;
        // A rejoining node gets a new start time, which makes it the youngest member.
        if let Some(unix_time) = self.unix_time(now) {
            local = local.with_start(unix_time);
        }

        let local = Arc::new(local);
        let changes = SmallVec::from([Change::Joined(local.clone())]);
        Ok(Decision { changes, leaving: Some(false), ..self.announce(local) })
    }

    /// Converts `now` to seconds since the Unix epoch. Returns `None` if this node's start time is unknown.
    fn unix_time(&self, now: Instant) -> Option<u32> {
        let (start_instant, start_unix_time) = self.start;
        if start_unix_time == 0 {
            return None;
        }

        let uptime = now.saturating_duration_since(start_instant);
        let uptime_seconds = u32::try_from(uptime.as_secs()).unwrap_or(u32::MAX);
        Some(start_unix_time.saturating_add(uptime_seconds))
    }
}
