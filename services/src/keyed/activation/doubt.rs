//! Keeps an actor from running while another host may have taken over its key.
//!
//! After a process pause or a partition, the key's next actor may have cancelled this actor's timers. This actor is
//! therefore not polled until its slot is open again. If it must stop instead, it stops without running its futures.

use std::time::Instant;

use super::Activation;

impl Activation {
    /// Returns whether the actor must not be polled now. The host wakes the actor when that changes.
    pub(super) fn awaits_ownership(&self, now: Instant) -> bool {
        let is_sure = self.permit.may_begin_request(now);
        let Some(stop_by) = self.stop_by.load() else { return !is_sure || !self.is_open.load() };
        if is_sure {
            return false;
        }

        // Its peers may be the ones that have failed, so the requests in progress get the time that is left.
        if self.unanswered.load() > 0 && now < stop_by {
            return true;
        }
        self.may_be_outdated.store(true);
        false
    }

    /// Records that the host has regained contact with its peers, and is about to confirm its slots.
    pub(crate) fn record_return(&self, may_have_failed_over: bool) {
        if !self.is_stopping() {
            self.is_open.store(false);
        }
        if may_have_failed_over {
            self.may_be_outdated.store(true);
        }
    }

    /// Lets the actor continue, because its slot is open and it has the key's latest state.
    pub(crate) fn confirm_ownership(&self) {
        self.may_be_outdated.store(false);
        self.is_open.store(true);
        self.wake();
    }
}
