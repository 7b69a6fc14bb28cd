//! Rules for suspect messages, both from peers and from the local failure detector.

use std::sync::Arc;
use std::time::Instant;

use rand::Rng;
use smallvec::{SmallVec, smallvec};

use super::Members;
use super::change::{Change, Decision, RuleResult, SuspicionChange, UpdateDropReason};
use super::suspicions::RunningSuspicion;
use crate::membership::suspicion::{Bounds, Confirmation, Suspicion};
use crate::membership::table::flap_damping::{self, Overdue};
use crate::membership::{Accusation, Evidence, Exit, Member, MemberState, NodeId};
use crate::wire::message::{Alive, Dead, Message, Suspect};

impl Members {
    /// Decides how to handle a suspect message from a peer or from the local failure detector.
    ///
    /// # Errors
    /// Returns the reason if the message is dropped.
    pub fn suspect(&self, m: &Suspect, now: Instant, rng: &mut impl Rng) -> RuleResult {
        if self.has_refuted(&m.id, m.incarnation) {
            return self.repeat_refutation(&m.from, now);
        }
        let record = self.accused_record(&m.id, m.incarnation)?;
        if record.id == self.local.id {
            return self.refute_to(&m.from, m.incarnation, now, rng);
        }
        // A dead or flapping member receives few packets, so its failed probes are usually its own fault.
        if self.is_accuser_gone(&m.from) {
            return Err(UpdateDropReason::Accuser);
        }
        let name = record.id.shared_name();
        let broadcast = || {
            // On the wire, an unreachable host without helpers is a helper's report, which nobody refutes.
            let is_alone = m.evidence == Evidence::Silent { helpers: 0 };
            let evidence = if is_alone { m.evidence.without_dial() } else { m.evidence };
            self.is_shared(evidence)
                .then(|| (name.clone(), Message::Suspect(Suspect { evidence, ..m.clone() })))
        };
        match record.state {
            MemberState::Alive | MemberState::Suspect => {
                if let Some(running) = self.suspicion_of(record, m.incarnation) {
                    if running.suspicion.weigh(&m.from, m.evidence) != Confirmation::New {
                        return Err(UpdateDropReason::Stale);
                    }
                    let suspicion =
                        SuspicionChange::Confirm(name.clone(), smallvec![(m.from.clone(), m.evidence)]);
                    return Ok(Decision { suspicion, broadcast: broadcast(), ..Decision::default() });
                }
                let accusation = Accusation::by(&m.from, m.evidence, now);
                let present = self.members.present();
                let bounds = Bounds::new(&self.config, present);
                if m.evidence.is_full()
                    && bounds.needed > 0
                    && self.flaps.is_flapping(&record.id, present, now)
                {
                    let verdict = self.own_dead_message(record, accusation, m.incarnation);
                    return Ok(Decision { flapping: true, ..self.dead(&verdict, now, rng)? });
                }
                let suspicion = Suspicion::new(bounds, m.from.clone(), m.evidence, now)
                    .with_frozen_limit(self.config.frozen_limit())
                    .with_alone(present == 2);
                let member = Arc::new(record.turned(MemberState::Suspect, m.incarnation, now));
                // This suspicion is not broadcast, so send it directly to let the suspect refute.
                let unshared = m.from == *self.local.id.shared_name() && !self.is_shared(m.evidence);
                let send = unshared.then(|| (record.addr, record.id.run(), Message::Suspect(m.clone())));
                // Report an ordinary suspicion for now. The unreachable host is reported in a separate event,
                // once enough members have confirmed it.
                let evidence = m.evidence.without_dial();
                let why = Accusation { evidence, ..accusation.clone() };
                let change = Change::Suspected { member: member.clone(), why };
                let running = RunningSuspicion::new(suspicion, accusation);
                Ok(Decision {
                    put: Some(member),
                    suspicion: SuspicionChange::Start(Box::new(running)),
                    changes: SmallVec::from_iter([change]),
                    broadcast: broadcast(),
                    send,
                    ..Decision::default()
                })
            }
            MemberState::Dead => self
                .restart_probation(m, now)
                .unwrap_or_else(|| self.raise_incarnation(record, m.incarnation)),
            MemberState::Left => self.raise_incarnation(record, m.incarnation),
        }
    }

    /// Decides how to handle a failed probe by the local failure detector.
    ///
    /// # Errors
    /// Returns the reason if the result is ignored.
    pub fn accuse(
        &self,
        id: &NodeId,
        incarnation: u32,
        evidence: Evidence,
        now: Instant,
        rng: &mut impl Rng,
    ) -> RuleResult {
        if self.leaving {
            return Err(UpdateDropReason::Leaving);
        }
        let from = self.local.id.shared_name().clone();
        // A member on probation is suspected at the incarnation of its deferred alive message.
        let incarnation =
            self.flaps.last_alive(id).map_or(incarnation, |last| last.incarnation.max(incarnation));
        self.suspect(&Suspect { id: id.clone(), incarnation, from, evidence }, now, rng)
    }

    /// Records that the process of the suspected member `id` has exited. The member is then declared dead as
    /// soon as all available peers have been refused a connection. Suspects are not available, and three peers
    /// always suffice, because a dead message lists no more.
    ///
    /// Does nothing unless the member is suspected at this `incarnation`.
    pub fn exited(&mut self, id: &NodeId, incarnation: u32, exit: Exit, now: Instant) {
        if !self.members.get(id.name()).is_some_and(|m| m.id == *id && m.incarnation == incarnation) {
            return;
        }
        let available = self.members.count(MemberState::Alive).saturating_sub(exit.absent);
        let quorum = available.clamp(1, 1 + Dead::MAX_CONFIRMATIONS) as u32;
        self.suspicions.change(id.shared_name(), now, |suspicion| {
            for witness in exit.witnesses {
                suspicion.confirm(witness, Evidence::Refused, now);
            }
            suspicion.exited(quorum, now);
        });
    }

    /// Returns the record that a suspect or dead message refers to, or the reason why the message does not
    /// apply.
    pub(super) fn accused_record(
        &self,
        id: &NodeId,
        incarnation: u32,
    ) -> Result<&Arc<Member>, UpdateDropReason> {
        let record = self.members.get(id.name()).ok_or(UpdateDropReason::Unknown)?;
        if record.id != *id {
            return Err(UpdateDropReason::OtherRun);
        }
        if record.id == self.local.id && self.leaving {
            return Err(UpdateDropReason::Leaving);
        }
        if incarnation < record.incarnation {
            return Err(UpdateDropReason::Stale);
        }
        if incarnation - record.incarnation > self.config.accusation_step() {
            return Err(UpdateDropReason::IncarnationStep);
        }
        Ok(record)
    }

    /// Returns the active suspicion of the member in `record`, provided that the suspicion is at exactly the
    /// given `incarnation`.
    ///
    /// If the suspicion is at a lower incarnation, the member must have refuted it in a message that this
    /// node missed. That suspicion is not returned, so the member gets a new suspicion with a full timeout.
    pub(super) fn suspicion_of(&self, record: &Member, incarnation: u32) -> Option<&RunningSuspicion> {
        self.suspicions.get(record.name()).filter(|_| incarnation == record.incarnation)
    }

    /// Restarts a flapping member's probation period when the member is suspected again with conclusive
    /// evidence. Returns `None` if the member is not on probation. Also returns `None` if the member has
    /// already refuted this suspicion.
    fn restart_probation(&self, m: &Suspect, now: Instant) -> Option<RuleResult> {
        let last = self.flaps.last_alive(&m.id).filter(|last| m.incarnation >= last.incarnation)?;
        if !m.evidence.is_full() {
            return Some(Err(UpdateDropReason::Stale));
        }
        let name = last.id.shared_name();
        let gossiped = self.flaps.is_gossiped(&m.id, now);
        let bounds = Bounds::new(&self.config, self.members.present());
        let timeout = if m.evidence == Evidence::Refused { bounds.min } else { bounds.max };
        Some(Ok(Decision {
            broadcast: gossiped.then(|| (name.clone(), Message::Suspect(m.clone()))),
            flap: Some(flap_damping::ProbationChange::Accused(name.clone(), timeout)),
            ..Decision::default()
        }))
    }

    /// Reminds a member on probation of a suspicion, or records that the member is dead again.
    pub(super) fn unrefuted_on_probation(&self, overdue: Overdue) -> Option<Decision> {
        match overdue {
            Overdue::Remind(Alive { id, incarnation, addr, .. }) => {
                let (run, from) = (id.run(), self.local.id.shared_name().clone());
                let suspect = Suspect { id, incarnation, from, evidence: Evidence::Hearsay };
                let send = (!self.leaving).then_some((addr, run, Message::Suspect(suspect)));
                Some(Decision { send, ..Decision::default() })
            }
            // With the higher incarnation, a late copy of the alive message cannot start another probation.
            Overdue::Dead(alive) => {
                let record = self.accused_record(&alive.id, alive.incarnation).ok()?;
                self.raise_incarnation(record, alive.incarnation).ok()
            }
        }
    }

    /// Returns `true` if a suspicion with this evidence should be broadcast.
    ///
    /// A suspicion is normally withheld if the accuser received no nacks for its indirect pings. This check
    /// is skipped if `weigh_accusers` is disabled. It is also skipped if `early_nacks` is disabled, because
    /// nacks then arrive too late to be counted.
    pub(super) fn is_shared(&self, evidence: Evidence) -> bool {
        evidence.is_heard() || !(self.config.weigh_accusers && self.config.early_nacks)
    }

    /// Returns `true` if suspicions from `name` are ignored because that member is dead or has left.
    pub(super) fn is_accuser_gone(&self, name: &str) -> bool {
        self.config.weigh_accusers && self.members.get(name).is_some_and(|member| member.state.is_gone())
    }

    /// Builds the message that tells a member that it is suspected, so that it can refute the suspicion.
    pub(super) fn suspicion_message(&self, suspect: &Member) -> Suspect {
        Suspect::of(suspect, self.local.id.shared_name(), Evidence::Hearsay)
    }
}
