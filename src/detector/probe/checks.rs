//! Liveness checks: unscheduled probes that follow a name conflict.
//!
//! Another instance (the claimant) may claim the name of a member (the holder) at a different address. The
//! member has then probably restarted at that address, and its dead message is late or lost. The member's
//! next regular probe may be minutes away, so the detector checks it out of turn:
//!
//! ```text
//!                                           ┌─ ack ────────────────────► alive
//!   claimed ── probe interval ──► ping ─────┤
//!              (a dead message              └─► dial ──┬─ ack ─────────► alive
//!              may be in flight)                       │  refused, or
//!                                                      └─ no ack ──────► suspect
//! ```
//!
//! To dial a node is to ping it over a new TCP connection.
//!
//! The claimant's alive message may be stale, because a node that missed the claimant's death may have
//! forwarded it. The detector therefore pings the claimant too. It sends one ping when the existing member
//! becomes suspect. It sends another when the name is free, before the claimant may join. The claimant is not
//! pinged any earlier, because an unknown sender could then make members ping arbitrary addresses.

use std::sync::Arc;
use std::time::Instant;

use rand::Rng;

use super::{Action, Actions, Detector, Expected, Finding};
use crate::gossip::Piggyback;
use crate::membership::{Evidence, Member, MemberState, NodeId, View};
use crate::wire::message::{Alive, Message, Ping};

#[derive(Debug)]
struct LivenessCheck {
    target: CheckTarget,
    /// The next step, which runs at `due`.
    step: CheckStep,
    due: Instant,
}

#[derive(Debug)]
enum CheckTarget {
    /// The existing member whose name another node is trying to use.
    Holder(NodeId),
    /// The node that is trying to join under an existing member's name.
    Claimant(Arc<Member>),
}

/// The step that a liveness check performs when its timer expires. The steps after the ping carry the ping's
/// sequence number and the record of the pinged node.
#[derive(Clone, Debug)]
enum CheckStep {
    Ping,
    Dial(u32, Arc<Member>),
    /// Stop waiting for a response.
    End(u32, Arc<Member>),
}

impl LivenessCheck {
    fn target_id(&self) -> &NodeId {
        match &self.target {
            CheckTarget::Holder(id) => id,
            CheckTarget::Claimant(member) => &member.id,
        }
    }

    /// Returns the sequence number of the check's ping, once the ping has been sent.
    fn seq(&self) -> Option<u32> {
        match self.step {
            CheckStep::Ping => None,
            CheckStep::Dial(seq, _) | CheckStep::End(seq, _) => Some(seq),
        }
    }

    /// Ends a check whose target has responded. A claimant is reported as running. A holder simply keeps its
    /// name.
    fn succeed(self) -> Option<Action> {
        let CheckTarget::Claimant(claimant) = self.target else { return None };
        let alive = Box::new(Alive::of(&claimant));
        Some(Action::Found { alive })
    }

    /// Ends a check whose target has not responded. A holder becomes suspect. A claimant is ignored.
    fn fail(self, evidence: Evidence) -> Option<Action> {
        // The accusation applies to the incarnation that was pinged, which is stored in the step.
        let (CheckStep::Dial(_, pinged) | CheckStep::End(_, pinged)) = self.step else { return None };
        let CheckTarget::Holder(id) = self.target else { return None };
        Some(Action::Accuse { id, incarnation: pinged.incarnation, evidence })
    }
}

/// The liveness checks in progress. Each node instance has at most one check.
#[derive(Debug, Default)]
pub(super) struct LivenessChecks(Vec<LivenessCheck>);

impl LivenessChecks {
    pub(super) fn due(&self) -> Option<Instant> {
        let Self(checks) = self;
        checks.iter().map(|check| check.due).min()
    }

    /// Returns the target of the liveness check whose ping has this sequence number.
    pub(super) fn target(&self, seq: u32) -> Option<&NodeId> {
        let Self(checks) = self;
        let check = checks.iter().find(|check| check.seq() == Some(seq))?;
        Some(check.target_id())
    }

    /// Adds a check of `target`, unless one is already in progress.
    fn begin(&mut self, target: CheckTarget, due: Instant) {
        let Self(checks) = self;
        let check = LivenessCheck { target, step: CheckStep::Ping, due };
        if checks.iter().all(|other| other.target_id() != check.target_id()) {
            checks.push(check);
        }
    }

    /// Removes and returns a liveness check whose next step is due.
    fn pop_due(&mut self, now: Instant) -> Option<LivenessCheck> {
        let Self(checks) = self;
        let index = checks.iter().position(|check| check.due <= now)?;
        Some(checks.swap_remove(index))
    }

    /// Puts back a check that [`Self::pop_due`] has removed, with its next step.
    fn reschedule(&mut self, target: CheckTarget, step: CheckStep, due: Instant) {
        let Self(checks) = self;
        checks.push(LivenessCheck { target, step, due });
    }

    /// Removes and returns the liveness check whose ping has this sequence number.
    fn remove(&mut self, seq: u32) -> Option<LivenessCheck> {
        let Self(checks) = self;
        let index = checks.iter().position(|check| check.seq() == Some(seq))?;
        Some(checks.swap_remove(index))
    }
}

impl Detector {
    /// Schedules a liveness check of the member `id`. The check starts after one probe interval. Called when
    /// another node tries to join under that member's name. Does nothing if probing is disabled.
    pub fn claimed(&mut self, id: NodeId, now: Instant) {
        if !self.config.probe_interval.is_zero() {
            self.checks.begin(CheckTarget::Holder(id), now + self.config.probe_interval);
        }
    }

    /// Schedules an immediate liveness check of a node that is trying to join under an existing member's
    /// name.
    pub fn claimant(&mut self, member: Arc<Member>, now: Instant) {
        self.checks.begin(CheckTarget::Claimant(member), now);
    }

    /// Runs the steps of the liveness checks that are due.
    pub(super) fn checks_on_time(
        &mut self,
        view: &View,
        now: Instant,
        rng: &mut impl Rng,
        actions: &mut Actions,
    ) {
        while let Some(check) = self.checks.pop_due(now) {
            match check.step {
                CheckStep::Ping => self.send_check_ping(check.target, view, now, rng, actions),
                CheckStep::Dial(seq, pinged) => {
                    // Even without a dial, the UDP ping may be acknowledged until the deadline.
                    let deadline = now + self.config.suspicion_base();
                    if self.is_pinged_over_streams(&pinged) {
                        actions.push(Action::stream_ping(seq, &pinged, deadline));
                    }
                    self.checks.reschedule(check.target, CheckStep::End(seq, pinged), deadline);
                }
                CheckStep::End(seq, _) => {
                    self.expected.remove(&seq);
                    if let Some(action) = self.on_check_timeout(check, now) {
                        actions.push(action);
                    }
                }
            }
        }
    }

    /// Pings the target of a liveness check and schedules the dial. Drops the check if it is obsolete.
    fn send_check_ping(
        &mut self,
        target: CheckTarget,
        view: &View,
        now: Instant,
        rng: &mut impl Rng,
        actions: &mut Actions,
    ) {
        // A node that has left sends no pings.
        if view.local().state == MemberState::Left {
            return;
        }
        let member = match &target {
            CheckTarget::Claimant(claimant) => claimant.clone(),
            CheckTarget::Holder(id) => match view.get(id.name()) {
                Some(holder) if holder.id == *id && holder.state == MemberState::Alive => holder.clone(),
                // The holder is already suspect or gone, or has been replaced.
                _ => return,
            },
        };

        let seq = self.register_ping(Expected::Check, rng);
        let ping = Ping { seq, target: member.id.clone(), from: view.local().id.clone() };
        actions.push(Action::send(&member, Message::Ping(ping), Piggyback::No));

        let dial_at = now + self.dial_delay();
        self.checks.reschedule(target, CheckStep::Dial(seq, member), dial_at);
    }

    /// Fails a check that has received no response by its deadline.
    fn on_check_timeout(&self, check: LivenessCheck, now: Instant) -> Option<Action> {
        // If this node was stalled, the ack may still be unread.
        if self.was_stalled(check.due, now) {
            return None;
        }

        let healthy = self.health.score() == 0;
        let evidence = Evidence::NoAnswer { direct: true, helpers: 0, nacks: 0, healthy };
        check.fail(evidence)
    }

    /// Handles the response to a liveness check, which is either a UDP ack or the outcome of a stream ping.
    pub(super) fn on_check_response(&mut self, seq: u32, finding: Finding) -> Option<Action> {
        match finding {
            Finding::Alive => self.remove_check(seq)?.succeed(),
            Finding::Refused => self.remove_check(seq)?.fail(Evidence::Refused),
            // The UDP ping may still be acknowledged.
            Finding::UnconfirmableExit | Finding::Unreachable | Finding::Inconclusive => None,
        }
    }

    /// Stops waiting for the ping `seq`, and returns its check.
    fn remove_check(&mut self, seq: u32) -> Option<LivenessCheck> {
        self.expected.remove(&seq);
        self.checks.remove(seq)
    }
}
