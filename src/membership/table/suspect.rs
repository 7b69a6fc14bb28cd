//! Rules for suspect messages, both from peers and from the local failure detector.
//!
//! A suspect message accuses a member of having failed a probe. The first message starts a suspicion, and
//! messages from further accusers confirm it, which shortens its timeout. The member refutes the suspicion by
//! announcing a higher incarnation. Otherwise, it is declared dead when the timeout expires.
//!
//! A member that is suspected too often is flapping. It is declared dead immediately, and stays listed as dead
//! during a period of [probation](super::flap_damping).

use std::sync::Arc;
use std::time::Instant;

use rand::Rng;
use smallvec::SmallVec;

use super::Members;
use super::change::{Change, Decision, RuleResult, SuspicionChange, UpdateDropReason};
use super::suspicions::RunningSuspicion;
use crate::membership::suspicion::{Bounds, Confirmation, Suspicion};
use crate::membership::table::flap_damping::{Overdue, ProbationChange};
use crate::membership::{Accusation, Evidence, Exit, Member, MemberState, Name, NodeId};
use crate::wire::message::{Alive, Dead, Message, Suspect};

impl Members {
    /// Decides how to handle a suspect message from a peer or from the local failure detector.
    ///
    /// # Errors
    /// Returns the reason if the message is dropped.
    pub fn suspect(&self, message: &Suspect, now: Instant, rng: &mut impl Rng) -> RuleResult {
        // This comes first, because `accused_record` drops messages about an older incarnation.
        if self.has_refuted(&message.id, message.incarnation) {
            return self.repeat_refutation(&message.from, now);
        }
        let record = self.accused_record(&message.id, message.incarnation)?;
        if record.id == self.local.id {
            return self.refute_and_respond(&message.from, message.incarnation, now, rng);
        }

        // A dead or flapping member receives few packets, so its failed probes are usually its own fault.
        if self.is_accuser_gone(&message.from) {
            return Err(UpdateDropReason::Accuser);
        }

        if record.state == MemberState::Dead && self.applies_to_probation(message) {
            return self.restart_probation(record, message, now);
        }
        // A member that is dead or has left cannot become suspect, but its record keeps the newer
        // incarnation.
        if record.state.is_gone() {
            return self.raise_incarnation(record, message.incarnation);
        }
        match self.suspicion_of(record, message.incarnation) {
            Some(running) => self.confirm_suspicion(record, running, message),
            None => self.start_suspicion(record, message, now, rng),
        }
    }

    /// Starts a suspicion of the member in `record`, or declares the member dead if it is flapping.
    fn start_suspicion(
        &self,
        record: &Member,
        message: &Suspect,
        now: Instant,
        rng: &mut impl Rng,
    ) -> RuleResult {
        let accusation = Accusation::by(&message.from, message.evidence, now);
        let cluster_size = self.members.present();
        let bounds = Bounds::new(&self.config, cluster_size);

        // Flap damping requires conclusive evidence, and a cluster that is large enough for confirmations.
        // `bounds.needed` is the number of confirmations, and is zero in a smaller cluster.
        let can_damp = message.evidence.is_full() && bounds.needed > 0;
        if can_damp && self.flaps.is_flapping(&record.id, cluster_size, now) {
            let dead_message = self.own_dead_message(record, accusation, message.incarnation);
            let decision = self.dead(&dead_message, now, rng)?;
            return Ok(Decision { flapping: true, ..decision });
        }

        // Report an ordinary suspicion for now. An unreachable host is reported in a separate event, once
        // enough members have confirmed it.
        let member = Arc::new(record.with_state(MemberState::Suspect, message.incarnation, now));
        let why = Accusation { evidence: message.evidence.without_dial(), ..accusation.clone() };
        let change = Change::Suspected { member: member.clone(), why };

        let is_alone_with_suspect = cluster_size == 2;
        let suspicion = Suspicion::new(bounds, message.from.clone(), message.evidence, now)
            .with_frozen_limit(self.config.frozen_limit())
            .with_alone(is_alone_with_suspect);
        let running = Box::new(RunningSuspicion::new(suspicion, accusation));

        // If this node does not broadcast its own suspicion, it notifies the suspect directly, so that the
        // suspect can refute.
        let is_own_suspicion = message.from == *self.local.id.shared_name();
        let must_notify = is_own_suspicion && !self.should_broadcast(message.evidence);
        let send = must_notify.then(|| (record.addr, record.id.run(), Message::Suspect(message.clone())));

        Ok(Decision {
            put: Some(member),
            suspicion: SuspicionChange::Start(running),
            changes: SmallVec::from([change]),
            broadcast: self.suspicion_broadcast(record, message),
            send,
            ..Decision::default()
        })
    }

    /// Adds the sender of `message` to the accusers of an active suspicion, unless that would change nothing.
    fn confirm_suspicion(
        &self,
        record: &Member,
        running: &RunningSuspicion,
        message: &Suspect,
    ) -> RuleResult {
        if running.suspicion.weigh(&message.from, message.evidence) != Confirmation::New {
            return Err(UpdateDropReason::Stale);
        }

        let confirmations = SmallVec::from([(message.from.clone(), message.evidence)]);
        Ok(Decision {
            suspicion: SuspicionChange::Confirm(record.id.shared_name().clone(), confirmations),
            broadcast: self.suspicion_broadcast(record, message),
            ..Decision::default()
        })
    }

    /// Returns the broadcast that passes `message` on, or `None` if its evidence is too weak.
    fn suspicion_broadcast(&self, record: &Member, message: &Suspect) -> Option<(Name, Message)> {
        // A node that probed without helpers must not send `Silent { helpers: 0 }`. On the wire, that marks a
        // helper's report to the prober, which the suspect would not refute. Send an ordinary failed probe.
        let evidence = match message.evidence {
            Evidence::Silent { helpers: 0 } => message.evidence.without_dial(),
            other => other,
        };
        if !self.should_broadcast(evidence) {
            return None;
        }

        let suspect = Suspect { evidence, ..message.clone() };
        Some((record.id.shared_name().clone(), Message::Suspect(suspect)))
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

        // A member on probation is suspected at the incarnation of its deferred alive message.
        let incarnation = match self.flaps.deferred_alive(id) {
            Some(alive) => alive.incarnation.max(incarnation),
            None => incarnation,
        };
        let from = self.local.id.shared_name().clone();
        let message = Suspect { id: id.clone(), incarnation, from, evidence };
        self.suspect(&message, now, rng)
    }

    /// Records that the process of the suspected member `id` has exited. The member is then declared dead as
    /// soon as every available node has had its connection refused. A node is available if it is alive, and
    /// has not [closed its own connections](Exit::absent). Three nodes always suffice, because a dead message
    /// lists no more accusers.
    ///
    /// Does nothing unless the member is suspected at this `incarnation`.
    pub fn exited(&mut self, id: &NodeId, incarnation: u32, exit: Exit, now: Instant) {
        let Some(record) = self.members.get(id.name()) else { return };
        if record.id != *id || record.incarnation != incarnation {
            return;
        }

        let available = self.members.count(MemberState::Alive).saturating_sub(exit.absent);
        // The quorum counts this node as well as its peers.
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
        if incarnation != record.incarnation {
            return None;
        }
        self.suspicions.get(record.name())
    }

    /// Returns `true` if `message` accuses a member on probation, which has not refuted the accusation yet.
    fn applies_to_probation(&self, message: &Suspect) -> bool {
        self.flaps.deferred_alive(&message.id).is_some_and(|alive| message.incarnation >= alive.incarnation)
    }

    /// Restarts a flapping member's probation period when the member is suspected again with conclusive
    /// evidence.
    fn restart_probation(&self, record: &Member, message: &Suspect, now: Instant) -> RuleResult {
        if !message.evidence.is_full() {
            return Err(UpdateDropReason::Stale);
        }
        let name = record.id.shared_name();

        // The member must refute within a suspicion timeout, or it counts as dead again. No confirmations are
        // collected during a probation, so only a refused connection shortens the timeout.
        let bounds = Bounds::new(&self.config, self.members.present());
        let timeout = if message.evidence == Evidence::Refused { bounds.min } else { bounds.max };
        let flap = Some(ProbationChange::Accused(name.clone(), timeout));

        let should_broadcast = self.flaps.should_broadcast_suspicion(&message.id, now);
        let broadcast = should_broadcast.then(|| (name.clone(), Message::Suspect(message.clone())));
        Ok(Decision { flap, broadcast, ..Decision::default() })
    }

    /// Reminds a member on probation of a suspicion, or records that the member is dead again.
    pub(super) fn unrefuted_on_probation(&self, overdue: Overdue) -> Option<Decision> {
        match overdue {
            // A node that has left sends no reminders.
            Overdue::Remind(_) if self.leaving => Some(Decision::default()),
            Overdue::Remind(Alive { id, incarnation, addr, .. }) => {
                let run = id.run();
                let from = self.local.id.shared_name().clone();
                let reminder = Suspect { id, incarnation, from, evidence: Evidence::Hearsay };
                Some(Decision::send_to(addr, run, Message::Suspect(reminder)))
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
    pub(super) fn should_broadcast(&self, evidence: Evidence) -> bool {
        let requires_nack = self.config.weigh_accusers && self.config.early_nacks;
        !requires_nack || evidence.is_heard()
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
