//! Carrying out a decision: the table changes, and a list of actions says what else has to be done.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use smallvec::SmallVec;

use super::Members;
use super::change::{Change, Decision, RateLimited, SuspicionChange};
use crate::membership::suspicion::Suspicion;
use crate::membership::{Accusation, Evidence, Member, Name, NodeId};
use crate::wire::message::{Alive, Message};

/// An action outside of the table that follows from a decision.
#[derive(Clone, Debug)]
pub enum MembershipAction {
    /// Publish an event to the application.
    Publish {
        /// The number of the event: one more than that of the one before.
        rev: u64,
        /// The event.
        change: Change,
    },
    /// Broadcast an update, in place of older ones about the same member.
    Broadcast {
        /// The member.
        about: Name,
        /// The update.
        message: Message,
    },
    /// Send a message to one node that has an outdated state or has missed a refutation.
    Send {
        /// Its address.
        to: SocketAddr,
        /// The receiver's instance.
        run: u64,
        /// The message that it has missed.
        message: Message,
    },
    /// Lower the local health, because this node has refuted an accusation and may be slow to answer.
    LowerHealth,
    /// Note in the [history](crate::membership::accusation::AccusationHistory) that another node
    /// has confirmed an accusation.
    RecordConfirmation(NodeId, Accusation),
    /// Probe a dead member that sends messages again and is on probation from now on.
    ProbeOnProbation(Name),
    /// Probe a member out of turn, because another instance claims its name.
    ProbeHolder(NodeId),
    /// Count a suspicion that ran out with fewer confirmations than it needs to be short.
    CountDegradedSuspicion,
    /// Probe an instance that claims the name of a member that is suspect or has just died. If it
    /// answers, call [`Members::answered`], and if the name is free, let it join.
    ProbeClaimant(Alive),
}

/// The actions that follow from a decision, as from [`Members::carry_out`], in a field for each kind.
#[derive(Clone, Debug, Default)]
pub struct Effects {
    /// Events, each with its number.
    pub changes: SmallVec<[(u64, Change); 2]>,
    /// [`MembershipAction::Broadcast`].
    pub broadcast: Option<(Name, Message)>,
    /// [`MembershipAction::Send`].
    pub tell: Option<(SocketAddr, u64, Message)>,
    /// [`MembershipAction::LowerHealth`].
    pub refuted: bool,
    /// [`MembershipAction::RecordConfirmation`].
    pub confirmed: Option<(NodeId, Accusation)>,
    /// [`MembershipAction::CountDegradedSuspicion`].
    pub degraded: bool,
    /// [`MembershipAction::ProbeOnProbation`].
    pub watched: Option<Name>,
    /// [`MembershipAction::ProbeHolder`].
    pub claimed: Option<NodeId>,
    /// [`MembershipAction::ProbeClaimant`].
    pub claimant: Option<Alive>,
}

impl Members {
    /// Carries out a decision, and returns the actions that follow, in order. It cannot fail.
    pub fn carry_out(&mut self, decision: Decision, now: Instant) -> Vec<MembershipAction> {
        let digest = self.members.digest();
        let mut follow_ups = Vec::new();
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

        // Most decisions are about newcomers, with one event and one update, and many come at once.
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

    /// [`Members::carry_out`] with the actions sorted by kind.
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

    /// Starts, confirms or ends the suspicion of the member that the decision is `about`.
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
                            // An old message of an instance that is gone refutes as well, and no
                            // other node will accuse that instance.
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

    /// Keeps a claim to the name of a present member, and has that member probed.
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

    /// Inserts a record, which replaces the one of the same name.
    fn put(&mut self, member: Arc<Member>, now: Instant, follow_ups: &mut Vec<MembershipAction>) {
        let name = member.id.shared_name().clone();
        self.reaping.cancel(&name);
        // This node itself is never forgotten, not even after it has left.
        if name == *self.local.id.shared_name() {
            self.local = member.clone();
        } else if let Some(at) = self.reap_at(&member) {
            follow_ups.extend(self.name_conflicts.take(&name, now).map(MembershipAction::ProbeClaimant));
            self.reaping.set(name.clone(), at);
        }
        self.repeat_missed_leaves(&member, follow_ups);
        self.flaps.settle(&member);
        self.members.put(member.clone());
        self.oldest.changed(&name, Some(&member), &self.members);
        self.version += 1;
    }

    /// Removes a record, and leaves a tombstone.
    fn forget(&mut self, name: &Name, now: Instant) {
        let Some(old) = self.members.remove(name) else { return };
        self.suspicions.end(name);
        self.oldest.changed(name, None, &self.members);
        self.flaps.forget(name);
        self.reaping.cancel(name);
        self.tombstones.bury(old.id.clone(), old.incarnation, now);
        self.version += 1;
    }
}
