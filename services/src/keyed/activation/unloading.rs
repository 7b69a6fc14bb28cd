//! Decides when a quiet actor is stopped to save memory.

use std::time::{Duration, Instant};

use super::Activation;

/// With more running actors than this, a host unloads the quiet actors whose states it keeps.
const MAX_LOADED: usize = 2_000;

/// How long an actor must have had no request before it is unloaded.
const QUIET_TIME: Duration = Duration::from_secs(1);

/// Whether an actor may be stopped to save memory, while the store keeps its state.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Unloading {
    Never,
    Allowed,
    Due,
}

impl Activation {
    /// Decides whether the actor is to be unloaded. Returns when to decide again, if that is before `idle_at`.
    pub(super) fn check_unloading(&self, now: Instant, idle_at: Instant) -> Instant {
        if self.unloading.load() == Unloading::Never {
            return idle_at;
        }
        let (quiet_at, is_crowded) =
            (self.last_active.load() + QUIET_TIME, self.host.running.load() > MAX_LOADED);
        self.unloading.store(if is_crowded && quiet_at <= now { Unloading::Due } else { Unloading::Allowed });
        if is_crowded {
            idle_at.min(if now < quiet_at { quiet_at } else { now + QUIET_TIME })
        } else {
            idle_at
        }
    }
}
