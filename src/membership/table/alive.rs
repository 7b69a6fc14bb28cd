//! Rules for handling alive messages. A node sends an alive message to join or rejoin, to refute a suspicion,
//! or to change its address. The message may also claim a name that is already in use.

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
use crate::membership::table::flap_damping;
use crate::membership::{Accusation, Evidence, Member, MemberState, NodeId, canonical};
use crate::wire::message::{Alive, Message};

impl Members {
    /// Decides how to handle an alive message.
    ///
    /// # Errors
    /// Returns the reason if the message is dropped.
    pub fn alive(&self, m: &Alive, now: Instant, rng: &mut impl Rng) -> RuleResult {
        let m = self.with_valid_address(m)?;
        let addr = canonical(m.addr);
        if m.id.name() == self.local.name() {
            return self.alive_local(&m, now, rng);
        }
        self.check_peer(&m)?;
        let tombstoned = self.tombstones.covers(&m.id, m.incarnation);
        let is_restored = self.restored.contains(m.id.name());
        let Some(record) = self.members.get(m.id.name()).filter(|_| !is_restored) else {
            return if tombstoned {
                self.answer_tombstoned(&m, now)
            } else {
                self.add_member(m.into_owned(), now)
            };
        };
        let same_run = record.id.run() == m.id.run();
        // If the wire format has no instance numbers, a new address is the only sign of a restart.
        let restarted = record.addr != addr && !self.config.wire.has_instances();
        if record.addr != addr && !self.may_move(record, &m, now) {
            // The message predates the member's change of address.
            let outdated = same_run && self.config.wire.has_instances() && m.incarnation < record.incarnation;
            return if outdated {
                Err(UpdateDropReason::Stale)
            } else {
                self.claim_name(record, m.into_owned(), now)
            };
        }
        if !same_run && tombstoned {
            return self.answer_tombstoned(&m, now);
        }
        let higher = m.incarnation > record.incarnation;
        if higher && m.incarnation - record.incarnation > self.config.max_incarnation_step {
            return Err(UpdateDropReason::IncarnationStep);
        }
        if !higher && !restarted && (same_run || record.state.is_present()) {
            return self.answer_outdated(record, &m, now);
        }
        // Flap damping applies only to the same instance at the same address, because a restart or move may
        // have fixed the problem.
        let stays = same_run && record.addr == addr;
        if record.state == MemberState::Dead && stays && self.needs_probation(&m.id, now) {
            return self.hold_on_probation(m.into_owned());
        }
        Ok(self.accept_alive(record, m.into_owned(), now))
    }

    /// Validates the versions and address in a message, and returns the message with its address normalized.
    fn with_valid_address<'a>(&self, m: &'a Alive) -> Result<Cow<'a, Alive>, UpdateDropReason> {
        if !m.versions.is_sound() {
            return Err(UpdateDropReason::Versions);
        }
        let mut m = Cow::Borrowed(m);
        if m.addr.port() == 0 && self.config.wire.has_default_port() {
            m.to_mut().addr.set_port(self.local.addr.port());
        }
        let addr = canonical(m.addr);
        check_addr(addr, self.local.addr).map_err(|_| UpdateDropReason::Address)?;
        if m.addr != addr && !self.config.wire.keeps_address_form() {
            m.to_mut().addr = addr;
        }
        if addr != self.local.addr && !self.config.allows(addr.ip()) {
            return Err(UpdateDropReason::NotAllowed);
        }
        Ok(m)
    }

    fn check_peer(&self, m: &Alive) -> Result<(), UpdateDropReason> {
        if !m.versions.can_talk_to(self.local.versions) {
            return Err(UpdateDropReason::Incompatible);
        }
        // Incarnations start at 1. A record with incarnation 0 would stay in the table without ever being
        // alive.
        if m.incarnation == 0 {
            return Err(UpdateDropReason::Stale);
        }
        Ok(())
    }

    /// Inserts a previously unknown member from a peer's push/pull state. This is a fast path that has the
    /// same effect as handling the alive message `m` in the usual way.
    ///
    /// Returns the revision of the resulting join event and the new member record. Returns `None` if the fast
    /// path does not apply, in which case the caller must pass the message to [`Members::alive`].
    pub fn learn(&mut self, m: &Alive, now: Instant) -> Option<(u64, Arc<Member>)> {
        let m = self.with_valid_address(m).ok()?;
        let is_new = m.id.name() != self.local.name()
            && self.check_peer(&m).is_ok()
            && m.incarnation <= MAX_FIRST_INCARNATION
            && self.members.len() < self.config.max_members
            && self.members.get(m.id.name()).is_none()
            && !self.tombstones.covers(&m.id, m.incarnation);
        if !is_new {
            return None;
        }
        let member = Arc::new(m.into_owned().into_member(now));
        self.members.put(member.clone());
        self.schedule_replacement_scan(&member, now);
        self.oldest.changed(member.name(), Some(&member), &self.members);
        self.settled = now + self.config.settling_time(self.members.present());
        self.version += 1;
        self.rev += 1;
        Some((self.rev, member))
    }

    /// Returns `true` if the alive message `m` is allowed to change the address stored in `record`.
    fn may_move(&self, record: &Member, m: &Alive, now: Instant) -> bool {
        let same_run = record.id.run() == m.id.run();
        // The same instance announces a new address with a higher incarnation.
        let moves = same_run && self.config.wire.has_instances() && m.incarnation > record.incarnation;
        match record.state {
            MemberState::Alive | MemberState::Suspect => moves,
            MemberState::Left => true,
            MemberState::Dead => {
                let reclaim = self.config.dead_node_reclaim_time;
                let gone_for = now.saturating_duration_since(record.since);
                !same_run || moves || !reclaim.is_zero() && gone_for > reclaim
            }
        }
    }

    /// Returns `true` if flap damping should delay a dead member's return. Flap damping is disabled if the
    /// cluster has too few members to confirm a suspicion.
    fn needs_probation(&self, id: &NodeId, now: Instant) -> bool {
        let present = self.members.present();
        Bounds::new(&self.config, present).needed > 0 && self.flaps.is_relapse(id, present, now)
    }

    /// Handles an alive message from a member on probation. Probation means that flap damping is delaying the
    /// member's return to the cluster. The message is broadcast immediately, but is applied to the table only
    /// when the probation ends.
    pub(super) fn hold_on_probation(&self, m: Alive) -> RuleResult {
        if self.flaps.last_alive(&m.id).is_some_and(|last| last.incarnation >= m.incarnation) {
            return Err(UpdateDropReason::Stale);
        }
        let broadcast = Some((m.id.shared_name().clone(), Message::Alive(m.clone())));
        let flap = Some(flap_damping::ProbationChange::Alive(Box::new(m)));
        Ok(Decision { flap, broadcast, ..Decision::default() })
    }

    fn add_member(&self, m: Alive, now: Instant) -> RuleResult {
        // A higher incarnation could leave the member unable to refute.
        if m.incarnation > MAX_FIRST_INCARNATION {
            return Err(UpdateDropReason::IncarnationStep);
        }
        let evict = if self.members.len() < self.config.max_members {
            None
        } else {
            Some(self.reaping.first().ok_or(UpdateDropReason::TableFull)?.clone())
        };
        let broadcast = Some((m.id.shared_name().clone(), Message::Alive(m.clone())));
        let member = Arc::new(m.into_member(now));
        let mut changes = SmallVec::new();
        if let Some(old) = evict.as_ref().and_then(|name| self.members.get(name)) {
            changes.push(Change::Reaped(old.id.clone()));
        }
        changes.push(Change::Joined(member.clone()));
        Ok(Decision { put: Some(member), evict, broadcast, changes, ..Decision::default() })
    }

    pub(super) fn accept_alive(&self, record: &Arc<Member>, m: Alive, now: Instant) -> Decision {
        let mut decision = Decision {
            broadcast: Some((m.id.shared_name().clone(), Message::Alive(m.clone()))),
            suspicion: SuspicionChange::End,
            ..Decision::default()
        };
        let same_content = m.matches(record);
        let mut member = m.into_member(now);
        if record.state == MemberState::Alive && record.id == member.id {
            member.since = record.since;
        }
        let member = Arc::new(member);
        if record.id != member.id {
            decision.tombstone = Some((record.id.clone(), record.incarnation));
        }
        match record.state {
            MemberState::Dead | MemberState::Left => decision.changes.push(Change::Joined(member.clone())),
            _ if record.id != member.id => {
                let why = Accusation::by(member.id.shared_name(), Evidence::Replaced, now);
                let gone = Arc::new(record.turned(MemberState::Dead, record.incarnation, now));
                decision.changes.push(Change::Dead { member: gone, why });
                decision.changes.push(Change::Joined(member.clone()));
            }
            state => {
                if state == MemberState::Suspect {
                    decision.changes.push(Change::Refuted(member.clone()));
                }
                if !same_content {
                    decision.changes.push(Change::Updated { member: member.clone(), before: record.clone() });
                }
            }
        }
        decision.put = Some(member);
        decision
    }

    /// Handles an alive message that is no newer than the member's record.
    ///
    /// This node replies with the record's state, so that the member can refute it. The reply is sent only if
    /// both conditions hold:
    ///
    /// - The record is not in the alive state, or it describes a different instance.
    /// - The address in the message matches the address in the record.
    fn answer_outdated(&self, record: &Arc<Member>, m: &Alive, now: Instant) -> RuleResult {
        let outdated = record.id != m.id || record.state != MemberState::Alive;
        let name = record.id.shared_name().clone();
        if !outdated || record.addr != canonical(m.addr) || !self.answers.allows(&name, now) {
            return Err(UpdateDropReason::Stale);
        }
        let reminded = self.suspicions.get(&name).and_then(|running| running.reminded);
        let message = match record.state {
            MemberState::Alive => Message::Alive(Alive::of(record)),
            // The suspicion concerns the previous instance. Send that instance's alive message instead, so
            // that the new instance overrides it with a higher incarnation.
            MemberState::Suspect if record.id != m.id => Message::Alive(Alive::of(record)),
            // This message is the reply to the reminder, and shows that the suspect has not refuted.
            MemberState::Suspect if reminded == Some(Reminder::Question) => {
                return Err(UpdateDropReason::Stale);
            }
            MemberState::Suspect => Message::Suspect(self.suspicion_message(record)),
            MemberState::Dead | MemberState::Left => {
                Message::Dead(self.death_notice(&record.id, record.incarnation))
            }
        };
        let rate_limited = Some(RateLimited::Answer(name));
        Ok(Decision { send: Some((record.addr, m.id.run(), message)), rate_limited, ..Decision::default() })
    }

    /// Handles an alive message from a node instance that has a tombstone. Such an instance was replaced or
    /// removed from the table.
    ///
    /// The instance may still be running. For example, a partition may have outlasted its record. This node
    /// therefore replies with a dead message, which prompts the instance to rejoin with a higher incarnation.
    /// No reply is sent if an alive or suspect member uses the name.
    fn answer_tombstoned(&self, m: &Alive, now: Instant) -> RuleResult {
        let name = m.id.shared_name();
        let taken = self.members.get(name).is_some_and(|record| record.state.is_present());
        if taken || !self.answers.allows(name, now) {
            return Err(UpdateDropReason::Tombstone);
        }
        let ended = self.tombstones.last(&m.id).unwrap_or(m.incarnation);
        let death = self.death_notice(&m.id, ended);
        let send = Some((canonical(m.addr), m.id.run(), Message::Dead(death)));
        let rate_limited = Some(RateLimited::Answer(name.clone()));
        Ok(Decision { send, rate_limited, ..Decision::default() })
    }

    /// Handles an alive message that uses the name of an alive or suspect member but has a different address.
    ///
    /// The conflict is reported. The existing member may have died without this node's knowledge, so a
    /// message from another instance is also remembered. The message is not remembered if that instance has a
    /// tombstone.
    pub(super) fn claim_name(&self, holder: &Arc<Member>, m: Alive, now: Instant) -> RuleResult {
        let mut decision = self.report_conflict(holder, canonical(m.addr), now)?;
        if m.id != holder.id && !self.tombstones.covers(&m.id, m.incarnation) {
            let within = Bounds::new(&self.config, self.members.present()).max;
            decision.claim = Some((Box::new(m), within));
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
        let changes = SmallVec::from_iter([Change::Conflict { kept: holder.clone(), other }]);
        let rate_limited = Some(RateLimited::Conflict(name.clone()));
        Ok(Decision { changes, rate_limited, ..Decision::default() })
    }
}
