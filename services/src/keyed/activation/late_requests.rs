//! Decides which requests an actor still begins while it is stopping because its key moves to another host. Such
//! requests are called late.
//!
//! A request in progress may wait for a later one, as a long poll waits for a post. If the actor began no further
//! request, its key would be closed until the first one has timed out.

use std::time::Instant;

use super::Activation;
use super::context::SelfStop;
use crate::keyed::clock::Reading;

impl Activation {
    /// Returns whether the actor is moving, and its host is still permitted to run it.
    #[inline]
    pub(super) fn may_begin_late_requests(&self, now: Instant) -> bool {
        self.is_moving() && self.permit.may_begin_request(now)
    }

    /// Returns whether the actor is moving, and begins a request with this deadline nevertheless. `is_nested` is
    /// whether the request comes from another keyed actor.
    pub(crate) fn begins_late_request(&self, deadline: Instant, is_nested: bool, now: Reading) -> bool {
        if !self.is_moving() {
            return false;
        }

        // Whether any request that began before the move is still in progress.
        let has_earlier_requests = self.unanswered_requests.load() > self.late_requests.load() as usize;

        // If this actor waits for another keyed actor, that actor may need a response first, whatever the deadline.
        let may_deadlock = is_nested && has_earlier_requests && self.nested_requests.load() > 0;
        if may_deadlock {
            return true;
        }

        // A late request keeps the key open only until its own deadline, so steady traffic cannot prolong the move.
        let is_busy_anyway = has_earlier_requests
            || self.late_requests_deadline.load().is_some_and(|latest| deadline <= latest);
        let is_current_owner = self.is_slot_open.load() && !self.may_be_outdated.load();
        let has_stopped_itself = self.self_stop.load() != SelfStop::Plain;
        is_busy_anyway && self.ends_in_time(deadline, now) && is_current_owner && !has_stopped_itself
    }

    /// Returns whether a request times out before the actor must have stopped.
    fn ends_in_time(&self, deadline: Instant, now: Reading) -> bool {
        // The request's deadline is on the monotonic clock, but the actor's deadlines are on the lease clock.
        let end = now.lease + deadline.saturating_duration_since(now.monotonic);
        let ends_before_leave = self.permit.expected_leave_deadline.load().is_none_or(|leave| end <= leave);
        let ends_before_stop = self.stop_deadline.load().is_some_and(|stop| end <= stop);
        ends_before_leave && ends_before_stop
    }
}
