//! Decides which requests a moving actor still begins. Those are called late.
//!
//! A request in progress may wait for a later one, as a long poll waits for a post. If the actor began no further
//! request, its key would be closed until the first one has timed out.

use std::time::Instant;

use super::Activation;
use super::context::OwnStop;
use crate::keyed::clock::Reading;

impl Activation {
    /// Returns whether the actor is moving, and begins a request with this deadline nevertheless.
    pub(crate) fn begins_late(&self, deadline: Instant, is_nested: bool, now: Reading) -> bool {
        if !self.is_moving() {
            return false;
        }

        // The keyed actor for which this one waits may need a response first, whatever the deadline.
        let has_earlier_requests = self.unanswered.load() > self.unanswered_late.load() as usize;
        if is_nested && has_earlier_requests && self.nested_requests.load() > 0 {
            return true;
        }

        // A late request keeps the key open only until its own deadline, so steady traffic cannot prolong the move.
        let is_busy = has_earlier_requests || Some(deadline) <= self.late_deadline.load();
        let end = now.lease + deadline.saturating_duration_since(now.monotonic);
        let ends_before_leave = self.permit.expected_leave_deadline.load().is_none_or(|leave| end <= leave);
        let ends_in_time = Some(end) <= self.stop_by.load() && ends_before_leave;
        let is_current = self.is_open.load() && !self.may_be_outdated.load();
        is_busy && ends_in_time && is_current && self.own_stop.load() == OwnStop::Plain
    }
}
