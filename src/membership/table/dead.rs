//! Rules for dead messages, which declare a member dead, announce a graceful leave, or carry an operator's
//! force-leave.
//!
//! A dead message names its sender (`from`), the member's first accuser (`by`), and the peers that confirmed
//! the accusation (`confirmed_by`). Its `evidence` is normally that of the first accuser. The exception is a
//! refused connection, which stands for all accusers.

use std::sync::Arc;
use std::time::Instant;

use rand::Rng;
use smallvec::SmallVec;

use super::Members;
use super::change::{
    Change, Confirmations, Decision, ForceLeaveError, RuleResult, SuspicionChange, UpdateDropReason,
};
use super::suspicions::RunningSuspicion;
use crate::membership::suspicion::Confirmation;
use crate::membership::{Accusation, Evidence, Member, MemberState, Name, NodeId};
use crate::wire::message::{Dead, Message, Suspect};

impl Members {
    /// Decides how to handle a dead, leave or force-leave message.
    ///
    /// At the same incarnation, `Left` takes precedence over `Dead` regardless of arrival order, so that all
    /// nodes converge on the same state.
    ///
    /// # Errors
    /// Returns the reason if the message is dropped.
    pub fn dead(&self, message: &Dead, now: Instant, rng: &mut impl Rng) -> RuleResult {
        // These three cases come first, because `accused_record` drops messages about another instance or an
        // older incarnation.
        if self.is_former_local_instance(&message.id) && !self.leaving {
            return self.repeat_alive(now);
        }
        if self.has_refuted(&message.id, message.incarnation) {
            return self.repeat_refutation(&message.from, now);
        }
        if let Some(decision) = self.leave_of_restored_member(message, now) {
            return Ok(decision);
        }

        let record = self.accused_record(&message.id, message.incarnation)?;
        if record.id == self.local.id {
            let refutation = self.refute_and_respond(&message.from, message.incarnation, now, rng)?;
            return Ok(Decision { death_refuted: true, ..refutation });
        }

        let new_state = if message.is_left() { MemberState::Left } else { MemberState::Dead };
        let keeps_state = record.state == new_state || record.state == MemberState::Left;
        if keeps_state {
            return self.raise_incarnation(record, message.incarnation);
        }

        // With `own_verdicts`, a member is declared dead only by this node's own suspicion timeout.
        let is_from_peer = message.from != *self.local.id.shared_name();
        if self.config.own_verdicts && new_state == MemberState::Dead && is_from_peer {
            return self.dead_as_suspicions(record, message, now, rng);
        }
        Ok(self.accept_dead(record, message, new_state, now))
    }

    /// Changes the member in `record` to `new_state`, which is `Dead` or `Left`.
    fn accept_dead(&self, record: &Member, message: &Dead, new_state: MemberState, now: Instant) -> Decision {
        let member = Arc::new(record.with_state(new_state, message.incarnation, now));
        let change = if new_state == MemberState::Left {
            Change::Left { member: member.clone(), why: accusation_in(message, now) }
        } else {
            // Prefer this node's own record of the accusation, if it suspected the member too.
            let why = match self.suspicion_of(record, message.incarnation) {
                Some(running) => running.accusation(),
                None => accusation_in(message, now),
            };
            Change::Dead { member: member.clone(), why }
        };

        // An accuser that received no nacks may itself be cut off, so its report is passed on only if other
        // members have confirmed it.
        let should_broadcast = self.should_broadcast(message.evidence) || !message.confirmed_by.is_empty();
        Decision {
            put: Some(member),
            suspicion: SuspicionChange::End,
            tombstone: Some((record.id.clone(), message.incarnation)),
            changes: SmallVec::from([change]),
            broadcast: should_broadcast.then(|| dead_broadcast(record, message)),
            ..Decision::default()
        }
    }

    /// Handles a peer's dead message about a member that is alive or suspect in this table. The dead message
    /// lists the member's accusers. It is treated like a separate suspect message from each of them.
    ///
    /// The member is not declared dead immediately, because it may have had no time to refute. For example, a
    /// node that recovers from an outage sends its suspect and dead messages together.
    fn dead_as_suspicions(
        &self,
        record: &Member,
        message: &Dead,
        now: Instant,
        rng: &mut impl Rng,
    ) -> RuleResult {
        match self.suspicion_of(record, message.incarnation) {
            Some(running) => self.confirm_suspicion_from_dead(record, running, message),
            None => self.start_suspicion_from_dead(record, message, now, rng),
        }
    }

    /// Starts a suspicion in the name of the first accuser in `message`, confirmed by the other accusers.
    fn start_suspicion_from_dead(
        &self,
        record: &Member,
        message: &Dead,
        now: Instant,
        rng: &mut impl Rng,
    ) -> RuleResult {
        let mut accusers = self.credible_accusers(message);
        let from = accusers.next().ok_or(UpdateDropReason::Accuser)?.clone();
        // The evidence belongs to `message.by`, which may have been skipped as not credible.
        let has_conclusive_evidence = from == message.by && message.evidence.is_full();
        let evidence = if has_conclusive_evidence { message.evidence } else { common_evidence(message) };

        let suspect = Suspect { id: message.id.clone(), incarnation: message.incarnation, from, evidence };
        let mut decision = self.suspect(&suspect, now, rng)?;

        // `suspect` starts no suspicion of a flapping member, which it declares dead instead.
        if let SuspicionChange::Start(running) = &mut decision.suspicion {
            for accuser in accusers {
                running.suspicion.confirm(accuser.clone(), common_evidence(message), now);
            }
            // Forward the original message, which lists all accusers.
            decision.broadcast = Some(dead_broadcast(record, message));
        }
        Ok(decision)
    }

    /// Confirms an active suspicion with those accusers in `message` that add something new.
    fn confirm_suspicion_from_dead(
        &self,
        record: &Member,
        running: &RunningSuspicion,
        message: &Dead,
    ) -> RuleResult {
        let mut confirmations = Confirmations::new();
        for accuser in self.credible_accusers(message) {
            // Keep the results of connection attempts, because they count even from a known accuser. Only the
            // first accuser is known to have found the host unreachable. `common_evidence` covers a refusal.
            let found_host_unreachable = *accuser == message.by && message.evidence.is_silence();
            let evidence = if found_host_unreachable { message.evidence } else { common_evidence(message) };
            if running.suspicion.weigh(accuser, evidence) == Confirmation::New {
                confirmations.push((accuser.clone(), evidence));
            }
        }
        if confirmations.is_empty() {
            return Err(UpdateDropReason::Stale);
        }

        Ok(Decision {
            suspicion: SuspicionChange::Confirm(record.id.shared_name().clone(), confirmations),
            broadcast: Some(dead_broadcast(record, message)),
            ..Decision::default()
        })
    }

    /// Iterates over the accusers in `message`, except those that are ignored because they are dead or have
    /// left.
    fn credible_accusers<'a>(&self, message: &'a Dead) -> impl Iterator<Item = &'a Name> {
        let accusers = std::iter::once(&message.by).chain(&message.confirmed_by);
        accusers.filter(|accuser| !self.is_accuser_gone(accuser))
    }

    /// Builds the message with which the local node declares a member dead.
    pub(super) fn own_dead_message(&self, record: &Member, accusation: Accusation, incarnation: u32) -> Dead {
        let Accusation { by, mut confirmed_by, evidence, .. } = accusation;
        confirmed_by.truncate(Dead::MAX_CONFIRMATIONS);
        let from = self.local.id.shared_name().clone();
        Dead { id: record.id.clone(), incarnation, from, by, confirmed_by, evidence }
    }

    /// Raises a member's incarnation without changing its state.
    ///
    /// A stale alive message may carry an incarnation between the old and the new value. If the record kept
    /// the old value, that message could revive the member.
    pub(super) fn raise_incarnation(&self, record: &Arc<Member>, incarnation: u32) -> RuleResult {
        if incarnation <= record.incarnation {
            return Err(UpdateDropReason::Stale);
        }

        let member = Arc::new(record.with_state(record.state, incarnation, record.since));
        let tombstone = record.state.is_gone().then(|| (record.id.clone(), incarnation));
        Ok(Decision { put: Some(member), tombstone, ..Decision::default() })
    }

    /// Marks a dead member as left, on behalf of an operator who knows that the member will not return.
    ///
    /// The change is broadcast to the cluster. If the member has already left, the message is broadcast again
    /// and the table does not change.
    ///
    /// A node that still considers the member alive, for example on the other side of a partition, marks the
    /// member as left immediately. If the member is running, it refutes the message on receipt and rejoins
    /// everywhere.
    ///
    /// # Errors
    /// Returns an error if the member is unknown or not dead, or if the local node has left.
    pub fn force_leave(&self, name: &str, now: Instant) -> Result<Decision, ForceLeaveError> {
        if self.leaving {
            return Err(ForceLeaveError::Leaving);
        }
        let record = self.members.get(name).ok_or(ForceLeaveError::Unknown)?;
        if record.state.is_present() || record.name() == self.local.name() {
            return Err(ForceLeaveError::StillAlive);
        }

        // Start with the broadcast, which a member that has already left gets too.
        let mut decision = self.force_leave_unmet(record);
        if record.state == MemberState::Dead {
            let member = Arc::new(record.with_state(MemberState::Left, record.incarnation, now));
            let why = Accusation::by(self.local.id.shared_name(), Evidence::ForceLeave, now);
            decision.changes.push(Change::Left { member: member.clone(), why });
            decision.put = Some(member);
        }
        Ok(decision)
    }

    /// Returns a decision that broadcasts a force-leave message for `member` without changing the local
    /// table. Use this for a dead member that other nodes know about but this node does not.
    pub fn force_leave_unmet(&self, member: &Member) -> Decision {
        let local_name = self.local.id.shared_name();
        let message = Dead::declared_by(local_name, &member.id, member.incarnation, Evidence::ForceLeave);
        let broadcast = Some((member.id.shared_name().clone(), Message::Dead(message)));
        Decision { broadcast, ..Decision::default() }
    }

    /// Builds the message that tells a member that this node considers it dead or left, so that the member
    /// can refute.
    pub(super) fn death_notice(&self, id: &NodeId, incarnation: u32) -> Dead {
        Dead::declared_by(self.local.id.shared_name(), id, incarnation, Evidence::Hearsay)
    }
}

/// Returns the accusation that `message` reports.
fn accusation_in(message: &Dead, now: Instant) -> Accusation {
    Accusation {
        by: message.by.clone(),
        confirmed_by: message.confirmed_by.clone(),
        evidence: message.evidence,
        at: now,
    }
}

/// Returns the evidence that can be attributed to every accuser in `message`, and not only to the first.
///
/// A dead message cites `Refused` only if enough of its accusers had their connections refused. See
/// [`Members::declare_suspect_dead`].
fn common_evidence(message: &Dead) -> Evidence {
    match message.evidence {
        Evidence::Refused => Evidence::Refused,
        _ => Evidence::Hearsay,
    }
}

/// Returns the broadcast that passes `message` on to the cluster.
fn dead_broadcast(record: &Member, message: &Dead) -> (Name, Message) {
    (record.id.shared_name().clone(), Message::Dead(message.clone()))
}
