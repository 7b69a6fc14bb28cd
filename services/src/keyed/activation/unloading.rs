//! Decides when a keyed actor without requests is stopped.
//!
//! An actor is stopped after its idle timeout. A host with many actors also *unloads* actors earlier, if their states
//! are kept: it stops them to save memory, and the next request restores them. This module only marks an actor for
//! unloading. The [pump](super::pump) then stops the actor, unless the actor has work of its own.

use std::time::{Duration, Instant};

use super::Activation;
use crate::keyed::key::StopReason;

/// With more running actors than this, a host unloads the quiet actors whose states it keeps.
const MAX_LOADED: usize = 2_000;

/// How long an actor must have had no request before it is unloaded.
const QUIET_TIME: Duration = Duration::from_secs(1);

/// Whether an actor may be stopped to save memory, while the store keeps its state.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Unloading {
    Never,
    /// Allowed once the handlers and their tasks have ended.
    Postponed,
    Allowed,
    /// The pump is to unload the actor in its next poll.
    Due,
}

impl Activation {
    /// Decides whether the actor is to be unloaded. Returns when to decide again, if that is before `idle_at`.
    pub(super) fn check_unloading(&self, now: Instant, idle_at: Instant) -> Instant {
        if matches!(self.unloading.load(), Unloading::Never | Unloading::Postponed) {
            return idle_at;
        }

        let is_host_crowded = self.host.running_actors.load() > MAX_LOADED;
        if !is_host_crowded {
            self.unloading.store(Unloading::Allowed);
            return idle_at;
        }

        let quiet_at = self.last_active.load() + QUIET_TIME;
        if now < quiet_at {
            self.unloading.store(Unloading::Allowed);
            idle_at.min(quiet_at)
        } else {
            self.unloading.store(Unloading::Due);
            idle_at.min(now + QUIET_TIME)
        }
    }

    /// Lets the next check consider an actor again that was too busy to be unloaded.
    pub(super) fn resume_unloading(&self) {
        if self.unloading.load() == Unloading::Postponed {
            self.unloading.store(Unloading::Allowed);
            self.wake();
        }
    }

    /// Stops an actor that has passed its idle timeout. If `keep_for` gives its state a longer lifetime, leaves the
    /// decision to the pump. Returns when to check again.
    pub(super) fn check_idle(&self, now: Instant) -> Instant {
        let expiry = self.state_expiry();
        if self.host.limits.keep_for.is_some() && now < expiry {
            self.is_idle.store(true);
            // The state may expire earlier, because its lifetime gets shorter when the host with the longest one leaves.
            let check_interval = self.host.limits.idle.max(QUIET_TIME);
            return expiry.min(now + check_interval);
        }

        self.stop(StopReason::Idle);
        self.stop_deadline.load().unwrap_or(now)
    }

    pub(super) fn state_expiry(&self) -> Instant {
        self.last_active.load() + self.host.state_lifetime()
    }
}
