//! Applies a decision to the table and returns the resulting actions.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use smallvec::SmallVec;

use super::Members;
use super::change::{Change, Decision, RateLimited, SuspicionChange};
use crate::membership::suspicion::Suspicion;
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
    pub changes: SmallVec<[(u64, Change); 2]>,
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
    pub fn carry_out(&mut self, decision: Decision, now: Instant) -> Vec<MembershipAction> {
        let digest = self.members.digest();
        let mut follow_ups = Vec::new();
        if decision.refuted {
            self.flaps.refuted_locally(now);
        }
        if decision.death_refuted {
            self.suspicions.renew(now);
        }
        match decision.rate_limited {
            Some(RateLimited::Conflict(name)) => self.conflict_reports.note(name, now),
            Some(RateLimited::Answer(name)) => self.answers.note(name, now),
            None => {}
        }
        if let Some((claim, within)) = decision.claim {
            self.keep_claim(*claim, within, now, &mut follow_ups);
        }
        if let Some(name) = decision.evict {
            self.forget(&name, now);
        }
        if let Some((id, incarnation)) = decision.tombstone {
            self.tombstones.bury(id, incarnation, now);
        }
        if let Some((name, death)) = decision.unconfirmed {
            self.unconfirmed_deaths.begin(name, death, now + self.config.suspicion_base());
        }
        if let Some(change) = decision.flap {
            follow_ups.extend(self.flaps.step(change, now).map(MembershipAction::ProbeOnProbation));
            self.version += 1;
        }
        let about = decision.put.as_ref().map(|member| member.id.shared_name());
        let suspect = match &decision.suspicion {
            SuspicionChange::Start(_) => about.cloned(),
            SuspicionChange::Confirm(name, _) => Some(name.clone()),
            SuspicionChange::Keep | SuspicionChange::End => None,
        };
        self.change_suspicion(decision.suspicion, about, &decision.changes, now, &mut follow_ups);
        if let Some(member) = decision.put {
            self.put(member, now, &mut follow_ups);
        }
        let unreachable = suspect.and_then(|name| {
            let member = self.members.get(&name)?.clone();
            Some(Change::Suspected { member, why: self.suspicions.became_unreachable(&name)? })
        });
        if let Some(Change::Dead { member, why }) = decision.changes.first()
            && why.evidence != Evidence::Replaced
        {
            self.flaps.died(&member.id, decision.flapping, now);
        }
        if self.members.digest() != digest {
            self.settled = now + self.config.settling_time(self.members.present());
        }
        self.leaving = decision.leaving.unwrap_or(self.leaving);

        // Most decisions are joins with one event and one broadcast, and joins arrive in bursts.
        let mut actions = Vec::with_capacity(decision.changes.len() + 1);
        for change in decision.changes.into_iter().chain(unreachable) {
            self.rev += 1;
            actions.push(MembershipAction::Publish { rev: self.rev, change });
        }
        actions.extend(
            decision.broadcast.map(|(about, message)| MembershipAction::Broadcast { about, message }),
        );
        actions.extend(decision.send.map(|(to, run, message)| MembershipAction::Send { to, run, message }));
        actions.extend(decision.refuted.then_some(MembershipAction::LowerHealth));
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
                    effects.broadcast.get_or_insert((about, message));
                }
                MembershipAction::Send { to, run, message } => effects.tell = Some((to, run, message)),
                MembershipAction::LowerHealth => effects.refuted = true,
                MembershipAction::RecordConfirmation(id, accusation) => {
                    effects.confirmed = Some((id, accusation))
                }
                MembershipAction::ProbeOnProbation(name) => effects.watched = Some(name),
                MembershipAction::ProbeHolder(id) => effects.claimed = Some(id),
                MembershipAction::CountDegradedSuspicion => effects.degraded = true,
                MembershipAction::ProbeClaimant(alive) => effects.claimant = Some(alive),
            }
        }
        effects
    }

    /// Starts, confirms or ends the suspicion of the member named `about`.
    fn change_suspicion(
        &mut self,
        suspicion: SuspicionChange,
        about: Option<&Name>,
        changes: &[Change],
        now: Instant,
        follow_ups: &mut Vec<MembershipAction>,
    ) {
        match (suspicion, about) {
            (SuspicionChange::Start(mut started), Some(name)) => {
                if self.suspicions.end(name).is_some_and(|before| before.suspicion.is_witnessed())
                    && let Some(member) = self.members.get(name)
                {
                    self.flaps.refuted(&member.id, now);
                }
                if self.name_conflicts.has_live_claimant(name, now) {
                    started.suspicion.claim(now);
                }
                self.probe_claimant(name, now, follow_ups);
                self.suspicions.start(name, *started, now);
            }
            (SuspicionChange::Confirm(name, by), _) => {
                self.suspicions.change(&name, now, |suspicion| {
                    for (from, evidence) in by {
                        suspicion.confirm(from, evidence, now);
                    }
                });
                if let (Some(member), Some(running)) = (self.members.get(&name), self.suspicions.get(&name)) {
                    let (id, accusation) = (member.id.clone(), running.accusation());
                    follow_ups.push(MembershipAction::RecordConfirmation(id, accusation));
                }
            }
            (SuspicionChange::End, Some(name)) => {
                let ended = self.suspicions.end(name);
                let ended_with = |counts: fn(&Suspicion) -> bool| {
                    ended.as_ref().is_some_and(|ended| counts(&ended.suspicion))
                };
                for change in changes {
                    match change {
                        Change::Dead { .. } if ended_with(Suspicion::is_degraded) => {
                            follow_ups.push(MembershipAction::CountDegradedSuspicion);
                        }
                        Change::Refuted(member) => {
                            // The refutation may be a stale message from an instance that is gone, and no
                            // other node will suspect that instance.
                            if self.name_conflicts.is_claimed(name, now) {
                                follow_ups.push(MembershipAction::ProbeHolder(member.id.clone()));
                            }
                            if ended_with(Suspicion::is_witnessed) {
                                self.flaps.refuted(&member.id, now);
                            }
                        }
                        _ => {}
                    }
                }
            }
            _ => {}
        }
    }

    /// Remembers that another node wants to join under an existing member's name, and requests a liveness
    /// check of the existing member.
    fn keep_claim(
        &mut self,
        claim: Alive,
        within: Duration,
        now: Instant,
        follow_ups: &mut Vec<MembershipAction>,
    ) {
        let name = claim.id.shared_name().clone();
        if self.name_conflicts.note(claim, within, now) {
            let holder = self.members.get(&name).map(|member| member.id.clone());
            follow_ups.extend(holder.map(MembershipAction::ProbeHolder));
        }
        if self.suspicions.get(&name).is_some() {
            self.probe_claimant(&name, now, follow_ups);
        }
    }

    fn probe_claimant(&self, name: &Name, now: Instant, follow_ups: &mut Vec<MembershipAction>) {
        let claimant = self.name_conflicts.unverified_claimant(name, now).cloned();
        follow_ups.extend(claimant.map(MembershipAction::ProbeClaimant));
    }

    /// Inserts a record, replacing any record with the same name.
    fn put(&mut self, member: Arc<Member>, now: Instant, follow_ups: &mut Vec<MembershipAction>) {
        let name = member.id.shared_name().clone();
        // A restored member that stays dead keeps the time of its removal.
        let is_restored = member.state == MemberState::Dead && self.restored.contains(&name);
        if !is_restored {
            self.reaping.cancel(&name);
            self.forget_restored(&name);
        }
        // The local node is never reaped, even after it has left.
        if name == *self.local.id.shared_name() {
            self.local = member.clone();
        } else if let Some(at) = self.reap_at(&member).filter(|_| !is_restored) {
            follow_ups.extend(self.name_conflicts.take(&name, now).map(MembershipAction::ProbeClaimant));
            self.reaping.set(name.clone(), at);
        }
        self.repeat_missed_leaves(&member, follow_ups);
        self.flaps.settle(&member);
        if let Some(old) = self.members.put(member.clone()).filter(|_| member.id != self.local.id) {
            self.flaps.report(&old, &member, self.members.present(), now);
        }
        self.schedule_replacement_scan(&member, now);
        self.oldest.changed(&name, Some(&member), &self.members);
        self.version += 1;
    }

    /// Removes a record and leaves a tombstone.
    fn forget(&mut self, name: &Name, now: Instant) {
        let Some(old) = self.members.remove(name) else { return };
        self.suspicions.end(name);
        self.oldest.changed(name, None, &self.members);
        self.flaps.forget(name);
        self.reaping.cancel(name);
        // A restored record may be wrong, so it must not leave a tombstone that blocks the member.
        if !self.restored.contains(name) {
            self.tombstones.bury(old.id.clone(), old.incarnation, now);
        }
        self.forget_restored(name);
        self.version += 1;
    }
}
