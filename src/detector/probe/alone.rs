//! The second half of a probe round in a cluster of two members. Such a cluster has no helpers: peers that
//! could ping the target after the direct ping has timed out.
//!
//! The node does a helper's work itself: it repeats the ping in case a packet was lost, and reports the host
//! as unreachable if the connection attempt gets no response for as long as a helper would wait.

use std::time::Instant;

use rand::Rng;

use super::indirect::MAX_NACK_LATENESS;
use super::round::{ProbePhase, ProbeRound};
use super::{Action, Actions, Detector, Expected, ProbeKind};
use crate::gossip::Piggyback;
use crate::membership::View;
use crate::wire::message::{Message, Ping};

/// Number of times that the ping is repeated.
const REPEATS: u8 = 3;

impl Detector {
    /// Returns whether this node has no peer besides the target of `round`, and can judge it alone.
    pub(super) fn must_probe_alone(&self, round: &ProbeRound, view: &View) -> bool {
        self.config.early_verdicts
            && view.alive_count() == 2
            && view.get(round.target.name()).is_some_and(|target| target.state.is_present())
            && self.is_pinged_over_streams(&round.target)
    }

    /// Repeats the ping, or concludes that the host is unreachable once all repeats have gone unanswered. The
    /// connection attempt, which started before the first call, continues in the meantime.
    pub(super) fn probe_alone(
        &mut self,
        round: &mut ProbeRound,
        kind: ProbeKind,
        view: &View,
        now: Instant,
        rng: &mut impl Rng,
        actions: &mut Actions,
    ) {
        let repeats = match round.phase {
            ProbePhase::Alone { due, repeats } if repeats >= REPEATS => {
                self.conclude_alone(round, due, now);
                return;
            }
            ProbePhase::Alone { repeats, .. } => repeats,
            ProbePhase::Direct { .. } | ProbePhase::Indirect { .. } => 0,
        };

        // A separate sequence number keeps these acks out of the round-trip times.
        let seq = round.repeat_seq.unwrap_or_else(|| self.register_ping(Expected::Repeat(kind), rng));
        round.repeat_seq = Some(seq);

        let ping = Ping { seq, target: round.target.id.clone(), from: view.local().id.clone() };
        actions.push(Action::send(&round.target, Message::Ping(ping), Piggyback::No));
        round.phase = ProbePhase::Alone { due: now + self.dial_delay(), repeats: repeats + 1 };
    }

    /// Stops repeating the ping, and ends the round early if the host is unreachable. `due` is the time for
    /// which this step was scheduled.
    fn conclude_alone(&self, round: &mut ProbeRound, due: Instant, now: Instant) {
        // This phase has no further step, so the round only waits for its deadline.
        round.phase = ProbePhase::Indirect { retry_at: None };
        // If this node was stalled, the connection may have been established in the meantime.
        round.has_waited_alone = now <= due + MAX_NACK_LATENESS;

        let is_unreachable = self.unreachable_evidence(round).is_some();
        if is_unreachable && !self.member_stats.may_be_slow(&round.target.id) {
            round.deadline = now;
        }
    }
}
