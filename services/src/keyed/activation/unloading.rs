//! Decides when a quiet actor is stopped.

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
    Due,
}

impl Activation {
    /// Decides whether the actor is to be unloaded. Returns when to decide again, if that is before `idle_at`.
    pub(super) fn check_unloading(&self, now: Instant, idle_at: Instant) -> Instant {
        if matches!(self.unloading.load(), Unloading::Never | Unloading::Postponed) {
            return idle_at;
        }
        let quiet_at = self.last_active.load() + QUIET_TIME;
        let is_crowded = self.host.running.load() > MAX_LOADED;
        self.unloading.store(if is_crowded && quiet_at <= now { Unloading::Due } else { Unloading::Allowed });
        if is_crowded {
            idle_at.min(if now < quiet_at { quiet_at } else { now + QUIET_TIME })
        } else {
            idle_at
        }
    }

    /// Lets the next check consider an actor again that was too busy to be unloaded.
    pub(super) fn resume_unloading(&self) {
        if self.unloading.load() == Unloading::Postponed {
            self.unloading.store(Unloading::Allowed);
            self.wake();
        }
    }

    /// Stops an actor that has passed its idle timeout, or lets the pump decide if the state lives longer. Returns when
    /// to check again.
    pub(super) fn check_idle(&self, now: Instant) -> Instant {
        let expiry = self.expiry();
        if self.host.limits.keep_for.is_some() && now < expiry {
            self.is_idle.store(true);
            // The lifetime gets shorter when the host with the longest one leaves.
            return expiry.min(now + self.host.limits.idle.max(QUIET_TIME));
        }
        self.stop(StopReason::Idle);
        self.stop_by.load().unwrap_or(now)
    }

    pub(super) fn expiry(&self) -> Instant {
        self.last_active.load() + self.host.lifetime()
    }
}
