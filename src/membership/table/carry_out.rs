//! Applies a decision to the table and returns the resulting actions.
//!
//! A rule computes a [`Decision`] without changing anything. Applying the decision cannot fail. It yields the
//! [`MembershipAction`]s that the node must perform: first those that the decision asks for, and then the
//! follow-ups, which arise while the table is updated.
//!
//! In a name conflict, the *holder* is the existing member, and the *claimant* is the node that wants to join
//! under its name. Flap damping counts each member's deaths and refutations, to find unstable members.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use smallvec::SmallVec;

use super::Members;
use super::change::{Change, Confirmations, Decision, RateLimited, SuspicionChange};
use super::flap_damping::DeathCause;
use super::suspicions::RunningSuspicion;
use crate::membership::{Accusation, Evidence, Member, MemberState, Name, NodeId};
use crate::wire::message::{Alive, Message};

/// An action that the node must perform after a decision has been applied to the membership table.
#[derive(Clone, Debug)]
pub enum MembershipAction {
    /// Publish an event to the application.
    Publish {
        /// The event's revision, which increases by one with each event.
        rev: u64,
        /// The event to publish.
        change: Change,
    },
    /// Broadcast an update, replacing any queued update about the same member.
    Broadcast {
        /// The member that the update is about.
        about: Name,
        /// The update to broadcast.
        message: Message,
    },
    /// Send a message to one node that has outdated state or has missed a refutation.
    Send {
        /// The destination address.
        to: SocketAddr,
        /// The instance number of the node that should receive the message.
        run: u64,
        /// The message to send.
        message: Message,
    },
    /// Worsen the local health score. This node had to refute a suspicion, which suggests that it is
    /// responding slowly.
    LowerHealth,
    /// Record in the [accusation history](crate::membership::accusation::AccusationHistory) that another node
    /// has confirmed an accusation against a member.
    RecordConfirmation(NodeId, Accusation),
    /// Start probing a member that is on probation. Such a member has come back after being declared dead,
    /// but flap damping has not readmitted it yet.
    ProbeOnProbation(Name),
    /// Check whether an existing member is still alive, because another node is trying to join under its
    /// name.
    ProbeHolder(NodeId),
    /// Increment the counter of suspicions that timed out with fewer confirmations than needed.
    CountDegradedSuspicion,
    /// Ping a node that is trying to join under the name of a suspect or recently dead member. If the node
    /// responds, the caller must call [`Members::answered`]. The node may then join if no other member uses
    /// the name.
    ProbeClaimant(Alive),
}

/// The actions from [`Members::carry_out`], grouped into one field per kind.
#[derive(Clone, Debug, Default)]
pub struct Effects {
    /// The events to publish, each with its revision.
    pub changes: SmallVec<(u64, Change), 2>,
    /// The update to broadcast. See [`MembershipAction::Broadcast`].
    pub broadcast: Option<(Name, Message)>,
    /// The message to send to one node. See [`MembershipAction::Send`].
    pub tell: Option<(SocketAddr, u64, Message)>,
    /// Whether this node refuted a suspicion. See [`MembershipAction::LowerHealth`].
    pub refuted: bool,
    /// A member and a newly confirmed accusation against it, to be recorded in the accusation history. See
    /// [`MembershipAction::RecordConfirmation`].
    pub confirmed: Option<(NodeId, Accusation)>,
    /// Whether a suspicion timed out with too few confirmations. See
    /// [`MembershipAction::CountDegradedSuspicion`].
    pub degraded: bool,
    /// The member that flap damping has just put on probation. See [`MembershipAction::ProbeOnProbation`].
    pub watched: Option<Name>,
    /// The existing member whose name another node is trying to use. See [`MembershipAction::ProbeHolder`].
    pub claimed: Option<NodeId>,
    /// The alive message of a node that is trying to join under an existing member's name. See
    /// [`MembershipAction::ProbeClaimant`].
    pub claimant: Option<Alive>,
}

impl Members {
    /// Applies a decision to the table, and returns the actions to perform, in order.
    pub fn carry_out(&mut self, mut decision: Decision, now: Instant) -> Vec<MembershipAction> {
        let old_digest = self.members.digest();
        let mut follow_ups = Vec::new();
        self.apply_bookkeeping(&mut decision, now, &mut follow_ups);
        self.apply_member_change(&mut decision, now, &mut follow_ups);

        // After a change, digests are not compared with peers until the change has had time to spread.
        if self.members.digest() != old_digest {
            self.settled = now + self.config.settling_time(self.members.present());
        }
        if let Some(is_leaving) = decision.leaving {
            self.leaving = is_leaving;
        }

        // Most decisions are joins with one event and one broadcast, and joins arrive in bursts.
        let mut actions = Vec::with_capacity(decision.changes.len() + 1);
        for change in decision.changes {
            self.rev += 1;
            actions.push(MembershipAction::Publish { rev: self.rev, change });
        }
        if let Some((about, message)) = decision.broadcast {
            actions.push(MembershipAction::Broadcast { about, message });
        }
        if let Some((to, run, message)) = decision.send {
            actions.push(MembershipAction::Send { to, run, message });
        }
        if decision.refuted {
            actions.push(MembershipAction::LowerHealth);
        }
        actions.extend(follow_ups);
        actions
    }

    /// Applies a decision like [`Members::carry_out`], but returns the actions grouped by kind.
    pub fn apply(&mut self, decision: Decision, now: Instant) -> Effects {
        let mut effects = Effects::default();
        for action in self.carry_out(decision, now) {
            match action {
                MembershipAction::Publish { rev, change } => effects.changes.push((rev, change)),
                MembershipAction::Broadcast { about, message } => {
                    // `Effects` holds one broadcast. Keep the decision's own, which precedes any follow-ups.
                    effects.broadcast.get_or_insert((about, message));
                }
                MembershipAction::Send { to, run, message } => effects.tell = Some((to, run, message)),
                MembershipAction::LowerHealth => effects.refuted = true,
                MembershipAction::RecordConfirmation(id, accusation) => {
                    effects.confirmed = Some((id, accusation));
                }
                MembershipAction::ProbeOnProbation(name) => effects.watched = Some(name),
                MembershipAction::ProbeHolder(id) => effects.claimed = Some(id),
                MembershipAction::CountDegradedSuspicion => effects.degraded = true,
                MembershipAction::ProbeClaimant(alive) => effects.claimant = Some(alive),
            }
        }
        effects
    }

    /// Applies the parts of a decision that precede the change to a member's record and suspicion.
    ///
    /// This step and the next move the fields that they consume out of `decision`. They leave the events and
    /// the messages, which [`Members::carry_out`] turns into actions.
    fn apply_bookkeeping(
        &mut self,
        decision: &mut Decision,
        now: Instant,
        follow_ups: &mut Vec<MembershipAction>,
    ) {
        if decision.refuted {
            self.flaps.note_own_refutation(now);
        }
        // Peers could not reach this node, so its own suspicions may be unfounded. Restart their timeouts.
        if decision.death_refuted {
            self.suspicions.renew(now);
        }

        match decision.rate_limited.take() {
            Some(RateLimited::Conflict(name)) => self.conflict_reports.note(name, now),
            Some(RateLimited::Answer(name)) => self.responses.note(name, now),
            None => {}
        }
        if let Some((claim, lifetime)) = decision.claim.take() {
            self.keep_claim(*claim, lifetime, now, follow_ups);
        }

        if let Some(name) = &decision.evict {
            self.remove_record(name, now);
        }
        if let Some((id, incarnation)) = decision.tombstone.take() {
            self.tombstones.bury(id, incarnation, now);
        }

        if let Some((name, death)) = decision.unconfirmed.take() {
            let due = now + self.config.suspicion_base();
            self.unconfirmed_deaths.begin(name, death, due);
        }
        if let Some(change) = decision.flap.take() {
            if let Some(newly_on_probation) = self.flaps.apply(change, now) {
                follow_ups.push(MembershipAction::ProbeOnProbation(newly_on_probation));
            }
            self.version += 1;
        }
    }

    /// Updates a member's suspicion and record. Adds an event to the decision if the member's host thereby
    /// turns out to be unreachable.
    fn apply_member_change(
        &mut self,
        decision: &mut Decision,
        now: Instant,
        follow_ups: &mut Vec<MembershipAction>,
    ) {
        // The suspicion comes first, because it takes the member's name from `decision.put`.
        let accused_name = self.change_suspicion(decision, now, follow_ups);
        if let Some(member) = decision.put.take() {
            self.put_record(member, now, follow_ups);
        }

        // Flap damping counts a replacement by a new instance as a restart, and not as a death.
        if let Some(Change::Dead { member, why }) = decision.changes.first()
            && why.evidence != Evidence::Replaced
        {
            let cause = if decision.flapping { DeathCause::Flapping } else { DeathCause::Ordinary };
            self.flaps.note_death(&member.id, cause, now);
        }

        if let Some(name) = accused_name
            && let Some(member) = self.members.get(&name)
            && let Some(why) = self.suspicions.mark_if_unreachable(&name)
        {
            decision.changes.push(Change::Suspected { member: member.clone(), why });
        }
    }

    /// Starts, confirms or ends a suspicion. Returns the suspect's name if its suspicion was started or
    /// confirmed.
    fn change_suspicion(
        &mut self,
        decision: &mut Decision,
        now: Instant,
        follow_ups: &mut Vec<MembershipAction>,
    ) -> Option<Name> {
        let record_name = decision.put.as_ref().map(|member| member.id.shared_name());
        match std::mem::take(&mut decision.suspicion) {
            SuspicionChange::Keep => None,
            SuspicionChange::Start(running) => {
                let name = record_name?;
                self.add_suspicion(name, *running, now, follow_ups);
                Some(name.clone())
            }
            SuspicionChange::Confirm(name, confirmations) => {
                self.add_confirmations(&name, confirmations, now, follow_ups);
                Some(name)
            }
            SuspicionChange::End => {
                let name = record_name?;
                self.end_suspicion(name, &decision.changes, now, follow_ups);
                None
            }
        }
    }

    fn add_suspicion(
        &mut self,
        name: &Name,
        mut running: RunningSuspicion,
        now: Instant,
        follow_ups: &mut Vec<MembershipAction>,
    ) {
        // An earlier suspicion was at a lower incarnation, so the member has refuted it in the meantime.
        let earlier = self.suspicions.end(name);
        if earlier.is_some_and(|earlier| earlier.suspicion.is_witnessed())
            && let Some(member) = self.members.get(name)
        {
            self.flaps.note_refutation(&member.id, now);
        }

        // Peers that know only the claimant never confirm the suspicion. If the claimant is known to be
        // running, the suspicion therefore counts as fully confirmed. Otherwise, a ping finds out whether it
        // is running.
        if self.name_conflicts.has_live_claimant(name, now) {
            running.suspicion.claim(now);
        }
        self.probe_claimant(name, now, follow_ups);
        self.suspicions.start(name, running, now);
    }

    fn add_confirmations(
        &mut self,
        name: &Name,
        confirmations: Confirmations,
        now: Instant,
        follow_ups: &mut Vec<MembershipAction>,
    ) {
        self.suspicions.change(name, now, |suspicion| {
            for (accuser, evidence) in confirmations {
                suspicion.confirm(accuser, evidence, now);
            }
        });

        if let Some(member) = self.members.get(name)
            && let Some(running) = self.suspicions.get(name)
        {
            follow_ups.push(MembershipAction::RecordConfirmation(member.id.clone(), running.accusation()));
        }
    }

    /// Ends the suspicion of the member `name`, if there is one. `changes` show how the suspicion ended.
    fn end_suspicion(
        &mut self,
        name: &Name,
        changes: &[Change],
        now: Instant,
        follow_ups: &mut Vec<MembershipAction>,
    ) {
        let ended = self.suspicions.end(name);
        let lacked_confirmations = ended.as_ref().is_some_and(|ended| ended.suspicion.is_degraded());
        let had_conclusive_evidence = ended.as_ref().is_some_and(|ended| ended.suspicion.is_witnessed());

        for change in changes {
            match change {
                Change::Dead { .. } if lacked_confirmations => {
                    follow_ups.push(MembershipAction::CountDegradedSuspicion);
                }
                Change::Refuted(member) => {
                    // If the name is claimed, the refutation may be a stale message from a holder that is
                    // gone. No other node will suspect that holder, so check it again.
                    if self.name_conflicts.is_claimed(name, now) {
                        follow_ups.push(MembershipAction::ProbeHolder(member.id.clone()));
                    }
                    if had_conclusive_evidence {
                        self.flaps.note_refutation(&member.id, now);
                    }
                }
                _ => {}
            }
        }
    }

    /// Remembers that another node wants to join under an existing member's name, and requests a liveness
    /// check of the existing member. If that member is already suspect, also requests a ping of the claimant.
    fn keep_claim(
        &mut self,
        claim: Alive,
        lifetime: Duration,
        now: Instant,
        follow_ups: &mut Vec<MembershipAction>,
    ) {
        let name = claim.id.shared_name().clone();
        let should_probe_holder = self.name_conflicts.note(claim, lifetime, now);
        if should_probe_holder && let Some(holder) = self.members.get(&name) {
            follow_ups.push(MembershipAction::ProbeHolder(holder.id.clone()));
        }

        let is_holder_suspect = self.suspicions.get(&name).is_some();
        if is_holder_suspect {
            self.probe_claimant(&name, now, follow_ups);
        }
    }

    /// Requests a ping of the node that wants to join under `name`, unless that node has already responded.
    fn probe_claimant(&self, name: &Name, now: Instant, follow_ups: &mut Vec<MembershipAction>) {
        if let Some(claimant) = self.name_conflicts.unverified_claimant(name, now) {
            follow_ups.push(MembershipAction::ProbeClaimant(claimant.clone()));
        }
    }

    /// Inserts a record, replacing any record with the same name, and updates all state that is derived from
    /// the records: removal timers, flap damping and the oldest member.
    fn put_record(&mut self, member: Arc<Member>, now: Instant, follow_ups: &mut Vec<MembershipAction>) {
        let name = member.id.shared_name();

        // A member that was restored from before this node's restart keeps the time of its removal while it
        // stays dead.
        let stays_restored = member.state == MemberState::Dead && self.restored.contains(name);
        if !stays_restored {
            self.reaping.cancel(name);
            self.forget_restored(name);
        }

        // The local node is never reaped, even after it has left.
        if name == self.local.id.shared_name() {
            self.local = member.clone();
        } else if !stays_restored {
            self.release_if_gone(&member, now, follow_ups);
        }

        if member.state == MemberState::Left {
            self.last_leave = self.last_leave.max(Some(member.since));
        } else {
            // This reads the old record, so it must precede the insertion.
            self.repeat_missed_leaves(&member, follow_ups);
        }
        self.flaps.cancel_obsolete_probation(&member);
        let old = self.members.put(member.clone());

        if let Some(old) = old
            && member.id != self.local.id
        {
            self.flaps.update_report(&old, &member, self.members.present(), now);
        }
        self.schedule_replacement_scan(&member, now);
        self.oldest.update(name, Some(&member), &self.members);
        self.version += 1;
    }

    /// If `member` is dead or has left, schedules its removal and offers its name to a waiting claimant.
    fn release_if_gone(&mut self, member: &Member, now: Instant, follow_ups: &mut Vec<MembershipAction>) {
        let Some(reap_at) = self.reap_at(member) else { return };
        let name = member.id.shared_name();
        if let Some(claimant) = self.name_conflicts.take(name, now) {
            follow_ups.push(MembershipAction::ProbeClaimant(claimant));
        }
        self.reaping.set(name.clone(), reap_at);
    }

    /// Removes a record and leaves a tombstone.
    fn remove_record(&mut self, name: &Name, now: Instant) {
        let Some(old) = self.members.remove(name) else { return };
        self.suspicions.end(name);
        self.oldest.update(name, None, &self.members);
        self.flaps.end_probation(name);
        self.reaping.cancel(name);

        // A restored record may be wrong, so it must not leave a tombstone that blocks the member.
        if !self.restored.contains(name) {
            self.tombstones.bury(old.id.clone(), old.incarnation, now);
        }
        self.forget_restored(name);
        self.version += 1;
    }
}
