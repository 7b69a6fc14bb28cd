//! Decides when a keyed actor without requests is stopped.
//!
//! An actor is stopped after its idle timeout. If its state lives longer than that, this module only marks the actor.
//! The [pump](super::pump) then stops the actor, unless the actor has work of its own.

use std::time::{Duration, Instant};

use super::Activation;
use crate::keyed::key::StopReason;

const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl Activation {
    /// Stops or marks an actor that has passed its idle timeout. Returns when to check again.
    pub(super) fn check_idle(&self, now: Instant) -> Instant {
        let run_end = self.last_active.load() + self.host.max_run_time();
        if now < run_end {
            self.is_idle.store(true);
            // The state may expire earlier, because its lifetime gets shorter when the host with the longest one leaves.
            let check_interval = self.host.limits.idle.max(MIN_CHECK_INTERVAL);
            return run_end.min(now + check_interval);
        }

        self.stop(StopReason::Idle);
        self.stop_deadline.load().unwrap_or(now)
    }

    pub(super) fn state_expiry(&self) -> Instant {
        self.last_active.load() + self.host.state_lifetime()
    }
}
