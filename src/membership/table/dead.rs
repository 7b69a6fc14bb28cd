//! Rules for dead messages, which declare a member dead, announce a graceful leave, or carry an operator's
//! force-leave.

use std::sync::Arc;
use std::time::Instant;

use rand::Rng;
use smallvec::SmallVec;

use super::Members;
use super::change::{Change, Decision, ForceLeaveError, RuleResult, SuspicionChange, UpdateDropReason};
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
    pub fn dead(&self, m: &Dead, now: Instant, rng: &mut impl Rng) -> RuleResult {
        if m.id.name() == self.local.name() && m.id.run() != self.local.id.run() && !self.leaving {
            return self.repeat_alive(now);
        }
        if self.has_refuted(&m.id, m.incarnation) {
            return self.repeat_refutation(&m.from, now);
        }
        if let Some(left) = self.restored_left(m, now) {
            return Ok(left);
        }
        let record = self.accused_record(&m.id, m.incarnation)?;
        if record.id == self.local.id {
            let answer = self.refute_to(&m.from, m.incarnation, now, rng)?;
            return Ok(Decision { death_refuted: true, ..answer });
        }
        let state = if m.is_left() { MemberState::Left } else { MemberState::Dead };
        if record.state == MemberState::Left || record.state == state {
            return self.raise_incarnation(record, m.incarnation);
        }
        if self.config.own_verdicts && state == MemberState::Dead && m.from != *self.local.id.shared_name() {
            return self.dead_as_suspicions(record, m, now, rng);
        }
        let name = record.id.shared_name();
        let member = Arc::new(record.turned(state, m.incarnation, now));
        let reported = || Accusation {
            by: m.by.clone(),
            confirmed_by: m.confirmed_by.clone(),
            evidence: m.evidence,
            at: now,
        };
        // Broadcast a death only if the accuser appears to receive packets or other members have confirmed
        // it.
        let shared = self.is_shared(m.evidence) || !m.confirmed_by.is_empty();
        let change = if state == MemberState::Left {
            Change::Left { member: member.clone(), why: reported() }
        } else {
            let why = self
                .suspicion_of(record, m.incarnation)
                .map(RunningSuspicion::accusation)
                .unwrap_or_else(reported);
            Change::Dead { member: member.clone(), why }
        };
        Ok(Decision {
            put: Some(member),
            suspicion: SuspicionChange::End,
            tombstone: Some((record.id.clone(), m.incarnation)),
            changes: SmallVec::from_iter([change]),
            broadcast: shared.then(|| (name.clone(), Message::Dead(m.clone()))),
            ..Decision::default()
        })
    }

    /// Handles a peer's dead message about a member that is alive or suspect in this table. The dead message
    /// lists the member's accusers. It is treated like a separate suspect message from each of them.
    ///
    /// The member is not declared dead immediately, because it may have had no time to refute. For example, a
    /// node that recovers from an outage sends its suspect and dead messages together.
    fn dead_as_suspicions(
        &self,
        record: &Arc<Member>,
        m: &Dead,
        now: Instant,
        rng: &mut impl Rng,
    ) -> RuleResult {
        // A dead message cites `Refused` only if enough of its accusers had their connections refused. See
        // `expire`.
        let of_others = if m.evidence == Evidence::Refused { m.evidence } else { Evidence::Hearsay };
        let broadcast = Some((record.id.shared_name().clone(), Message::Dead(m.clone())));
        let mut accusers =
            std::iter::once(&m.by).chain(&m.confirmed_by).filter(|by| !self.is_accuser_gone(by));
        let Some(running) = self.suspicion_of(record, m.incarnation) else {
            let from = accusers.next().ok_or(UpdateDropReason::Accuser)?.clone();
            let evidence = if from == m.by && m.evidence.is_full() { m.evidence } else { of_others };
            let first = Suspect { id: m.id.clone(), incarnation: m.incarnation, from, evidence };
            let mut decision = self.suspect(&first, now, rng)?;
            if let SuspicionChange::Start(running) = &mut decision.suspicion {
                for by in accusers {
                    running.suspicion.confirm(by.clone(), of_others, now);
                }
                // Forward the original message, which lists all accusers.
                decision.broadcast = broadcast;
            }
            return Ok(decision);
        };
        let evidence_of =
            |by: &Name| if m.evidence.is_silence() && *by == m.by { m.evidence } else { of_others };
        let new = accusers.map(|by| (by.clone(), evidence_of(by)));
        let new: SmallVec<_> = new
            .filter(|(by, evidence)| running.suspicion.weigh(by, *evidence) == Confirmation::New)
            .collect();
        if new.is_empty() {
            return Err(UpdateDropReason::Stale);
        }
        let suspicion = SuspicionChange::Confirm(record.id.shared_name().clone(), new);
        Ok(Decision { suspicion, broadcast, ..Decision::default() })
    }

    /// Builds the message with which the local node declares a member dead.
    pub(super) fn own_dead_message(&self, record: &Member, accusation: Accusation, incarnation: u32) -> Dead {
        let Accusation { by, mut confirmed_by, evidence, .. } = accusation;
        confirmed_by.truncate(Dead::MAX_CONFIRMATIONS);
        let (id, from) = (record.id.clone(), self.local.id.shared_name().clone());
        Dead { id, incarnation, from, by, confirmed_by, evidence }
    }

    /// Raises a member's incarnation without changing its state.
    ///
    /// A stale alive message may carry an incarnation between the old and the new value. If the record kept
    /// the old value, that message could revive the member.
    pub(super) fn raise_incarnation(&self, record: &Arc<Member>, incarnation: u32) -> RuleResult {
        if incarnation <= record.incarnation {
            return Err(UpdateDropReason::Stale);
        }
        let put = Some(Arc::new(record.turned(record.state, incarnation, record.since)));
        let tombstone = record.state.is_gone().then(|| (record.id.clone(), incarnation));
        Ok(Decision { put, tombstone, ..Decision::default() })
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
        let mut decision = self.force_leave_unmet(record);
        if record.state == MemberState::Dead {
            let member = Arc::new(record.turned(MemberState::Left, record.incarnation, now));
            let why = Accusation::by(self.local.id.shared_name(), Evidence::ForceLeave, now);
            decision.changes.push(Change::Left { member: member.clone(), why });
            decision.put = Some(member);
        }
        Ok(decision)
    }

    /// Returns a decision that broadcasts a force-leave message for `member` without changing the local
    /// table. Use this for a dead member that other nodes know about but this node does not.
    pub fn force_leave_unmet(&self, member: &Member) -> Decision {
        let (local, id) = (self.local.id.shared_name(), &member.id);
        let left = Dead::by(local, id, member.incarnation, Evidence::ForceLeave);
        let broadcast = Some((member.id.shared_name().clone(), Message::Dead(left)));
        Decision { broadcast, ..Decision::default() }
    }

    /// Builds the message that tells a member that this node considers it dead or left, so that the member
    /// can refute.
    pub(super) fn death_notice(&self, id: &NodeId, incarnation: u32) -> Dead {
        Dead::by(self.local.id.shared_name(), id, incarnation, Evidence::Hearsay)
    }
}
