//! Tracks a slot's running actors and saved actor states.
//!
//! The host with custody reports the states that it drops as lost.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::{Custody, Phase, STATE_RETENTION, SlotState};
use crate::keyed::reporting::loss::Loss;
use crate::keyed::saved_state::{HandedState, MAX_SLOT_STATES, MIN_EXPIRY_INTERVAL};

/// The maximum number of scans for idle states within one idle timeout.
const MAX_SCANS_PER_TIMEOUT: u32 = 256;

impl SlotState {
    pub(crate) fn is_used(&self) -> bool {
        self.is_used
    }

    /// Returns whether this host is responsible for the states of a closed slot, and has not sent them.
    pub(crate) fn has_custody(&self) -> bool {
        matches!(self.custody, Custody::Held)
    }

    /// Returns whether this host must report the loss of the slot's states. Unlike [`has_custody`](Self::has_custody),
    /// this is also true for an open slot, and for states that were sent but not acknowledged.
    pub(super) fn is_responsible(&self) -> bool {
        self.phase == Phase::Open || matches!(self.custody, Custody::Held | Custody::Sent { .. })
    }

    /// Returns the number of saved states that this host is responsible for. States inside running actors are
    /// excluded.
    pub(crate) fn held_states(&self) -> usize {
        if self.is_responsible() { self.states.len() } else { 0 }
    }

    pub(crate) fn state_bytes(&self) -> usize {
        self.state_bytes
    }

    pub(crate) fn states(&self) -> &BTreeMap<Arc<str>, HandedState> {
        &self.states
    }

    /// Records that the actor for `key` has started. Returns the actor state that was handed off for that
    /// key, if any.
    pub(crate) fn record_actor_start(&mut self, key: &str) -> Option<HandedState> {
        self.running_actors += 1;
        self.is_used = true;

        let state = self.states.remove(key)?;
        self.state_bytes -= state.size(key);
        Some(state)
    }

    /// Records that an actor has stopped. Returns `true` if the slot was draining and this was its last
    /// actor.
    pub(crate) fn record_actor_end(&mut self) -> bool {
        self.running_actors -= 1;

        let is_drained = self.is_draining && self.running_actors == 0;
        if is_drained {
            self.is_draining = false;
        }
        is_drained
    }

    /// Returns whether the slot moved away at least `time` ago, and still has actors.
    pub(crate) fn has_drained_for(&self, time: Duration, now: Instant) -> bool {
        self.phase == Phase::Elsewhere
            && self.is_draining
            && self.since.is_some_and(|since| since + time <= now)
    }

    /// Stops waiting for the slot's actors, so that the slot can be released without them.
    pub(crate) fn forget_actors(&mut self) {
        self.running_actors = 0;
        self.is_draining = false;
    }

    pub(crate) fn take_states(&mut self) -> BTreeMap<Arc<str>, HandedState> {
        self.state_bytes = 0;
        std::mem::take(&mut self.states)
    }

    /// Restarts the expiry timer for the slot's saved states. Call this when the states have just become
    /// available.
    pub(crate) fn reset_age(&mut self, now: Instant) {
        self.since = Some(now);
    }

    /// Stores the saved state of a stopped actor, so that the next actor for `key` can restore it.
    pub(crate) fn keep_state(&mut self, key: Arc<str>, state: HandedState) {
        self.state_bytes += state.size(&key);
        if let Some(replaced) = self.states.insert(key.clone(), state) {
            self.state_bytes -= replaced.size(&key);
        }
        self.shrink_to(MAX_SLOT_STATES);
    }

    /// Drops the largest actor states until the total size is at most `max_bytes`.
    pub(crate) fn shrink_to(&mut self, max_bytes: usize) {
        if self.state_bytes <= max_bytes {
            return;
        }

        let mut sizes: Vec<_> =
            self.states.iter().map(|(key, state)| (state.size(key), key.clone())).collect();
        sizes.sort_unstable();

        while self.state_bytes > max_bytes
            && let Some((size, key)) = sizes.pop()
        {
            self.states.remove(&key);
            self.state_bytes -= size;
            if self.is_responsible() {
                self.lose(Loss::TooLarge, 1);
            }
        }
    }

    /// Returns the time before which [`expire_if_moved`](Self::expire_if_moved) and
    /// [`expire_if_idle`](Self::expire_if_idle) drop nothing, or `None` if no state can expire in this phase.
    pub(crate) fn earliest_expiry(&self) -> Option<Instant> {
        if self.state_bytes == 0 {
            return None;
        }
        match self.phase {
            Phase::Elsewhere => self.since.map(|since| since + STATE_RETENTION),
            Phase::Waiting => None,
            Phase::Open => self.next_expiry,
        }
    }

    /// Drops the actor states of a slot that has moved away, if the new owner has not fetched them within
    /// `STATE_RETENTION`.
    pub(crate) fn expire_if_moved(&mut self, now: Instant) {
        let has_moved = self.phase == Phase::Elsewhere && !self.is_draining;
        if has_moved && self.has_states_older_than(STATE_RETENTION, now) {
            self.drop_states(Loss::NoSuccessor);
        }
    }

    /// Drops the saved states of an open slot whose keys have had no request within `idle_timeout`. Returns
    /// the number of dropped states. Scans only when a scan is due, and schedules the next.
    pub(crate) fn expire_if_idle(&mut self, idle_timeout: Duration, now: Instant) -> usize {
        if self.phase != Phase::Open || self.next_expiry.is_some_and(|due| now < due) {
            return 0;
        }

        let count_before = self.states.len();
        let mut oldest_request = now;
        self.states.retain(|key, state| {
            let last_request = *state.last_request.get_or_insert(now);
            let is_idle = last_request + idle_timeout <= now;
            if is_idle {
                self.state_bytes -= state.size(key);
            } else {
                oldest_request = oldest_request.min(last_request);
            }
            !is_idle
        });

        let earliest_scan = now + MIN_EXPIRY_INTERVAL.max(idle_timeout / MAX_SCANS_PER_TIMEOUT);
        self.next_expiry = Some(earliest_scan.max(oldest_request + idle_timeout));
        count_before - self.states.len()
    }

    fn has_states_older_than(&self, age: Duration, now: Instant) -> bool {
        self.state_bytes > 0 && self.since.is_some_and(|since| now.saturating_duration_since(since) >= age)
    }

    /// Drops all saved actor states. They are reported as lost only if this host is responsible for them, not
    /// if they are copies.
    pub(crate) fn drop_states(&mut self, loss: Loss) {
        self.lose(loss, self.held_states());
        self.states.clear();
        self.state_bytes = 0;
    }

    /// Records the loss of `count` states, for the host to report.
    pub(super) fn lose(&mut self, loss: Loss, count: usize) {
        if count > 0 {
            self.losses.push((loss, count));
        }
    }
}
