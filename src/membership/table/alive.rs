//! Rules for handling alive messages. A node sends an alive message to join or rejoin, to refute a suspicion,
//! or to change its address. The message may also claim a name that is already in use.
//!
//! The rules compare the message with the table's record of the same name, on two numbers:
//!
//! - The instance number (the "run") changes when a node restarts. HashiCorp's wire format has none.
//! - The incarnation increases with each update from one instance.
//!
//! An instance that has died, was replaced or was removed has a *tombstone*, which remembers its last
//! incarnation so that a stale message cannot revive it.

use std::borrow::Cow;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use rand::Rng;
use smallvec::SmallVec;

use super::Members;
use super::change::{Change, Decision, RateLimited, RuleResult, SuspicionChange, UpdateDropReason};
use super::suspicions::Reminder;
use crate::membership::member::{MAX_FIRST_INCARNATION, check_addr};
use crate::membership::suspicion::Bounds;
use crate::membership::table::flap_damping::ProbationChange;
use crate::membership::{Accusation, Evidence, Member, MemberState, Name, NodeId, canonical};
use crate::wire::message::{Alive, Message};

impl Members {
    /// Decides how to handle an alive message.
    ///
    /// # Errors
    /// Returns the reason if the message is dropped.
    pub fn alive(&self, alive: &Alive, now: Instant, rng: &mut impl Rng) -> RuleResult {
        let alive = self.validate(alive)?;
        if alive.id.name() == self.local.name() {
            return self.alive_with_local_name(&alive, now, rng);
        }
        self.check_peer(&alive)?;

        // A record that was restored from before this node's restart may be wrong, so it counts as no record.
        let is_restored = self.restored.contains(alive.id.name());
        let is_tombstoned = self.tombstones.covers(&alive.id, alive.incarnation);
        match self.members.get(alive.id.name()) {
            Some(record) if !is_restored => self.update_member(record, alive, is_tombstoned, now),
            _ if is_tombstoned => self.respond_to_tombstoned(&alive, now),
            _ => self.add_member(alive.into_owned(), now),
        }
    }

    /// Handles an alive message about a peer whose name has a record in the table.
    fn update_member(
        &self,
        record: &Arc<Member>,
        alive: Cow<'_, Alive>,
        is_tombstoned: bool,
        now: Instant,
    ) -> RuleResult {
        let has_instances = self.config.wire.has_instances();
        let is_same_instance = record.id.run() == alive.id.run();
        let is_same_address = record.addr == canonical(alive.addr);

        // The message has a different address, but is not a valid move. Either it is older than the member's
        // last move, or another node wants the name.
        if !is_same_address && !self.may_move(record, &alive, now) {
            let predates_move = is_same_instance && has_instances && alive.incarnation < record.incarnation;
            if predates_move {
                return Err(UpdateDropReason::Stale);
            }
            return self.claim_name(record, alive.into_owned(), now);
        }

        // A tombstone matters only for another instance. For the same instance, the record shows below
        // whether the message is outdated.
        if !is_same_instance && is_tombstoned {
            return self.respond_to_tombstoned(&alive, now);
        }

        let incarnation_step = alive.incarnation.saturating_sub(record.incarnation);
        if incarnation_step > self.config.max_incarnation_step {
            return Err(UpdateDropReason::IncarnationStep);
        }

        let has_higher_incarnation = alive.incarnation > record.incarnation;
        // If the wire format has no instance numbers, a new address is the only sign of a restart.
        let has_restarted_elsewhere = !is_same_address && !has_instances;
        let replaces_gone_instance = !is_same_instance && record.state.is_gone();
        let is_newer = has_higher_incarnation || has_restarted_elsewhere || replaces_gone_instance;
        if !is_newer {
            return self.respond_to_outdated(record, &alive, now);
        }

        // Flap damping applies only to the same instance at the same address, because a restart or move may
        // have fixed the problem.
        let returns_unchanged = record.state == MemberState::Dead && is_same_instance && is_same_address;
        if returns_unchanged && self.needs_probation(&alive.id, now) {
            return self.hold_on_probation(alive.into_owned());
        }
        Ok(self.accept_alive(record, alive.into_owned(), now))
    }

    /// Validates the versions and address in a message, and returns the message with its address normalized.
    fn validate<'a>(&self, alive: &'a Alive) -> Result<Cow<'a, Alive>, UpdateDropReason> {
        if !alive.versions.is_sound() {
            return Err(UpdateDropReason::Versions);
        }

        let mut alive = Cow::Borrowed(alive);
        // In some wire formats, port 0 stands for the port that the receiver uses.
        if alive.addr.port() == 0 && self.config.wire.has_default_port() {
            alive.to_mut().addr.set_port(self.local.addr.port());
        }
        let addr = canonical(alive.addr);
        check_addr(addr, self.local.addr).map_err(|_| UpdateDropReason::Address)?;
        // HashiCorp's format distinguishes an IPv4 address from its IPv6-mapped form, so the form must stay.
        if alive.addr != addr && !self.config.wire.keeps_address_form() {
            alive.to_mut().addr = addr;
        }

        let is_allowed = addr == self.local.addr || self.config.allows(addr.ip());
        if !is_allowed {
            return Err(UpdateDropReason::NotAllowed);
        }
        Ok(alive)
    }

    /// Performs the checks that apply only to messages about other nodes.
    fn check_peer(&self, alive: &Alive) -> Result<(), UpdateDropReason> {
        if !alive.versions.can_talk_to(self.local.versions) || self.config.wire.is_too_old(alive.versions) {
            return Err(UpdateDropReason::Incompatible);
        }
        // Incarnations start at 1. A record with incarnation 0 would stay in the table without ever being
        // alive.
        if alive.incarnation == 0 {
            return Err(UpdateDropReason::Stale);
        }
        Ok(())
    }

    /// Inserts a previously unknown member from a peer's push/pull state. This is a fast path that has the
    /// same effect as handling the message `alive` in the usual way.
    ///
    /// Returns the revision of the resulting join event and the new member record. Returns `None` if the fast
    /// path does not apply, in which case the caller must pass the message to [`Members::alive`].
    pub fn learn(&mut self, alive: &Alive, now: Instant) -> Option<(u64, Arc<Member>)> {
        let alive = self.validate(alive).ok()?;
        let is_plain_join = alive.id.name() != self.local.name()
            && self.check_peer(&alive).is_ok()
            && alive.incarnation <= MAX_FIRST_INCARNATION
            && self.members.len() < self.config.max_members
            && self.members.get(alive.id.name()).is_none()
            && !self.tombstones.covers(&alive.id, alive.incarnation);
        if !is_plain_join {
            return None;
        }

        // These are the steps of `carry_out` that apply to a new member.
        let member = Arc::new(alive.into_owned().into_member(now));
        self.members.put(member.clone());
        self.schedule_replacement_scan(&member, now);
        self.oldest.update(member.name(), Some(&member), &self.members);

        self.settled = now + self.config.settling_time(self.members.present());
        self.version += 1;
        self.rev += 1;
        Some((self.rev, member))
    }

    /// Returns `true` if the message `alive` is allowed to change the address stored in `record`.
    fn may_move(&self, record: &Member, alive: &Alive, now: Instant) -> bool {
        let is_same_instance = record.id.run() == alive.id.run();
        // The same instance announces a new address with a higher incarnation.
        let is_announced_move =
            is_same_instance && self.config.wire.has_instances() && alive.incarnation > record.incarnation;

        match record.state {
            MemberState::Alive | MemberState::Suspect => is_announced_move,
            MemberState::Left => true,
            MemberState::Dead => {
                let reclaim_time = self.config.dead_node_reclaim_time;
                let time_dead = now.saturating_duration_since(record.since);
                let is_reclaimable = !reclaim_time.is_zero() && time_dead > reclaim_time;
                !is_same_instance || is_announced_move || is_reclaimable
            }
        }
    }

    /// Returns `true` if flap damping should delay a dead member's return. Flap damping is disabled if the
    /// cluster has too few members to confirm a suspicion.
    fn needs_probation(&self, id: &NodeId, now: Instant) -> bool {
        let cluster_size = self.members.present();
        let bounds = Bounds::new(&self.config, cluster_size);
        bounds.needed > 0 && self.flaps.is_relapse(id, cluster_size, now)
    }

    /// Handles an alive message from a member on probation. Probation means that flap damping is delaying the
    /// member's return to the cluster. The message is broadcast immediately, but is applied to the table only
    /// when the probation ends.
    fn hold_on_probation(&self, alive: Alive) -> RuleResult {
        if let Some(deferred) = self.flaps.deferred_alive(&alive.id)
            && deferred.incarnation >= alive.incarnation
        {
            return Err(UpdateDropReason::Stale);
        }

        let broadcast = Some(alive_broadcast(&alive));
        let flap = Some(ProbationChange::Alive(Box::new(alive)));
        Ok(Decision { flap, broadcast, ..Decision::default() })
    }

    /// Adds an unknown member. If the table is full, the dead or left member that is next due for removal
    /// makes room.
    fn add_member(&self, alive: Alive, now: Instant) -> RuleResult {
        // A higher incarnation could leave the member unable to refute.
        if alive.incarnation > MAX_FIRST_INCARNATION {
            return Err(UpdateDropReason::IncarnationStep);
        }

        let mut changes = SmallVec::new();
        let mut evict = None;
        if self.members.len() >= self.config.max_members {
            let name = self.reaping.first().ok_or(UpdateDropReason::TableFull)?;
            if let Some(evicted) = self.members.get(name) {
                changes.push(Change::Reaped(evicted.id.clone()));
            }
            evict = Some(name.clone());
        }

        let broadcast = Some(alive_broadcast(&alive));
        let member = Arc::new(alive.into_member(now));
        changes.push(Change::Joined(member.clone()));
        Ok(Decision { put: Some(member), evict, broadcast, changes, ..Decision::default() })
    }

    /// Replaces `record` with the member that `alive` describes, and ends any suspicion of it.
    pub(super) fn accept_alive(&self, record: &Arc<Member>, alive: Alive, now: Instant) -> Decision {
        let broadcast = Some(alive_broadcast(&alive));
        let is_same_instance = record.id == alive.id;
        let has_same_content = alive.matches(record);

        let mut member = alive.into_member(now);
        // `since` is the time of the last change of state, and the state stays the same.
        if is_same_instance && record.state == MemberState::Alive {
            member.since = record.since;
        }
        let member = Arc::new(member);

        let mut decision = Decision { broadcast, suspicion: SuspicionChange::End, ..Decision::default() };
        if record.state.is_gone() {
            decision.changes.push(Change::Joined(member.clone()));
        } else if !is_same_instance {
            // The member has restarted before its death was noticed, so report that death first.
            let replaced = Arc::new(record.with_state(MemberState::Dead, record.incarnation, now));
            let why = Accusation::by(member.id.shared_name(), Evidence::Replaced, now);
            decision.changes.push(Change::Dead { member: replaced, why });
            decision.changes.push(Change::Joined(member.clone()));
        } else {
            if record.state == MemberState::Suspect {
                decision.changes.push(Change::Refuted(member.clone()));
            }
            if !has_same_content {
                decision.changes.push(Change::Updated { member: member.clone(), before: record.clone() });
            }
        }

        if !is_same_instance {
            decision.tombstone = Some((record.id.clone(), record.incarnation));
        }
        decision.put = Some(member);
        decision
    }

    /// Handles an alive message that is no newer than the member's record.
    ///
    /// This node responds with the record's state, so that the member can refute it. The response is sent only if
    /// both conditions hold:
    ///
    /// - The record is not in the alive state, or it describes a different instance.
    /// - The address in the message matches the address in the record.
    fn respond_to_outdated(&self, record: &Arc<Member>, alive: &Alive, now: Instant) -> RuleResult {
        let name = record.id.shared_name();
        let is_same_instance = record.id == alive.id;
        let is_duplicate = is_same_instance && record.state == MemberState::Alive;
        let needs_response = !is_duplicate && record.addr == canonical(alive.addr);
        if !needs_response || !self.responses.allows(name, now) {
            return Err(UpdateDropReason::Stale);
        }

        let last_reminder = self.suspicions.get(name).and_then(|running| running.reminded);
        let response = match record.state {
            MemberState::Alive => Message::Alive(Alive::of(record)),
            // The suspicion concerns the previous instance. Send that instance's alive message instead, so
            // that the new instance overrides it with a higher incarnation.
            MemberState::Suspect if !is_same_instance => Message::Alive(Alive::of(record)),
            // This node has only asked the suspect for its incarnation, and this message is the response.
            // Responding with the suspicion would turn that question into an accusation.
            MemberState::Suspect if last_reminder == Some(Reminder::Question) => {
                return Err(UpdateDropReason::Stale);
            }
            MemberState::Suspect => Message::Suspect(self.suspicion_message(record)),
            MemberState::Dead | MemberState::Left => {
                Message::Dead(self.death_notice(&record.id, record.incarnation))
            }
        };

        let mut decision = Decision::send_to(record.addr, alive.id.run(), response);
        decision.rate_limited = Some(RateLimited::Answer(name.clone()));
        Ok(decision)
    }

    /// Handles an alive message from a node instance that has a tombstone. Such an instance was replaced or
    /// removed from the table.
    ///
    /// The instance may still be running. For example, a partition may have outlasted its record. This node
    /// therefore responds with a dead message, which prompts the instance to rejoin with a higher incarnation.
    /// No response is sent if an alive or suspect member uses the name.
    fn respond_to_tombstoned(&self, alive: &Alive, now: Instant) -> RuleResult {
        let name = alive.id.shared_name();
        let is_name_taken = self.members.get(name).is_some_and(|record| record.state.is_present());
        if is_name_taken || !self.responses.allows(name, now) {
            return Err(UpdateDropReason::Tombstone);
        }

        let last_incarnation = self.tombstones.last(&alive.id).unwrap_or(alive.incarnation);
        let response = Message::Dead(self.death_notice(&alive.id, last_incarnation));
        let mut decision = Decision::send_to(canonical(alive.addr), alive.id.run(), response);
        decision.rate_limited = Some(RateLimited::Answer(name.clone()));
        Ok(decision)
    }

    /// Handles an alive message that uses the name of an alive or suspect member but has a different address.
    ///
    /// The conflict is reported. The existing member may have died without this node's knowledge, so a
    /// message from another instance is also remembered. The message is not remembered if that instance has a
    /// tombstone.
    fn claim_name(&self, holder: &Arc<Member>, alive: Alive, now: Instant) -> RuleResult {
        let mut decision = self.report_conflict(holder, canonical(alive.addr), now)?;
        if alive.id != holder.id && !self.tombstones.covers(&alive.id, alive.incarnation) {
            let max_suspicion_timeout = Bounds::new(&self.config, self.members.present()).max;
            decision.claim = Some((Box::new(alive), max_suspicion_timeout));
        }
        Ok(decision)
    }

    /// Records that a push/pull was refused because `rival` uses a member's name. Returns the event to publish,
    /// with its revision. Returns `None` if a refusal for that name was reported within the last second.
    pub fn report_refused_name(&mut self, rival: &Alive, now: Instant) -> Option<(u64, Change)> {
        let name = rival.id.shared_name();
        let kept = self.members.get(name)?.clone();
        if !self.refusal_reports.allows(name, now) {
            return None;
        }

        self.refusal_reports.note(name.clone(), now);
        self.rev += 1;
        Some((self.rev, Change::Conflict { kept, other: canonical(rival.addr) }))
    }

    /// Reports that a node at the address `other` uses the name of `holder`, subject to a rate limit.
    pub(super) fn report_conflict(
        &self,
        holder: &Arc<Member>,
        other: SocketAddr,
        now: Instant,
    ) -> RuleResult {
        let name = holder.id.shared_name();
        if !self.conflict_reports.allows(name, now) {
            return Err(UpdateDropReason::NameTaken);
        }

        let changes = SmallVec::from([Change::Conflict { kept: holder.clone(), other }]);
        let rate_limited = Some(RateLimited::Conflict(name.clone()));
        Ok(Decision { changes, rate_limited, ..Decision::default() })
    }
}

/// Returns the broadcast that passes `alive` on to the cluster.
fn alive_broadcast(alive: &Alive) -> (Name, Message) {
    (alive.id.shared_name().clone(), Message::Alive(alive.clone()))
}
