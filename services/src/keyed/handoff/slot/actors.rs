//! Tracks a slot's running actors, and the keys whose actors are to be restarted.

use std::time::{Duration, Instant};

use super::{Custody, Phase, SlotState};

impl SlotState {
    pub(crate) fn is_used(&self) -> bool {
        self.is_used
    }

    /// Returns whether this host has the custody of a closed slot, and has not sent it.
    pub(crate) fn has_custody(&self) -> bool {
        matches!(self.custody, Custody::Held)
    }

    /// Unlike [`has_custody`](Self::has_custody), this is also true for an open slot, and for a handoff that was sent
    /// but not acknowledged.
    pub(super) fn is_responsible(&self) -> bool {
        self.phase == Phase::Open || matches!(self.custody, Custody::Held | Custody::Sent { .. })
    }

    /// Returns the number of keys that move with the slot.
    pub(crate) fn key_count(&self) -> usize {
        self.resumable.len() + self.refused_states.len()
    }

    pub(crate) fn clear_keys(&mut self) {
        self.resumable.clear();
        self.refused_states.clear();
    }

    /// Returns the number of those keys that this host is responsible for.
    pub(crate) fn held_keys(&self) -> usize {
        if self.is_responsible() { self.key_count() } else { 0 }
    }

    pub(crate) fn record_actor_start(&mut self) {
        self.running_actors += 1;
        self.is_used = true;
    }

    /// Records that an actor has stopped. Returns `true` if the slot was draining and this was its last
    /// actor.
    pub(crate) fn record_actor_end(&mut self, now: Instant) -> bool {
        self.running_actors -= 1;

        let is_drained = self.is_draining && self.running_actors == 0;
        if is_drained {
            self.forget_actors(now);
        }
        is_drained
    }

    /// Returns whether the slot moved away at least `time` ago, and still has actors.
    pub(crate) fn has_drained_for(&self, time: Duration, now: Instant) -> bool {
        self.is_draining && self.is_elsewhere_for(time, now)
    }

    /// Returns whether the slot has moved away, and has been ready for its release for at least `time`.
    pub(crate) fn is_releasable_for(&self, time: Duration, now: Instant) -> bool {
        !self.is_draining && self.is_elsewhere_for(time, now)
    }

    fn is_elsewhere_for(&self, time: Duration, now: Instant) -> bool {
        self.phase == Phase::Elsewhere && self.since.is_some_and(|since| since + time <= now)
    }

    /// Stops waiting for the slot's actors, so that the slot can be released without them.
    pub(crate) fn forget_actors(&mut self, now: Instant) {
        self.running_actors = 0;
        self.is_draining = false;
        self.since = Some(now);
    }
}
