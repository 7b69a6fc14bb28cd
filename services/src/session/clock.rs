//! Keeps a replica whose clock has just been set from taking valid sessions for expired ones. Such a replica becomes
//! unsynced only at its next exchange with a peer. All times are microseconds since 1970.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use actix_memberlist::internal::LocalCopy;
use actix_memberlist::shared_values::MissingReason;
use tokio::time::Instant;

use super::error::SessionError;
use super::options::{MAX_CLOCK_SKEW, microseconds};

pub(super) struct Clock {
    opened: Instant,
    /// The time of `opened` on the last wall clock with which a peer has agreed.
    agreed_opening_time: AtomicU64,
}

impl Clock {
    pub(super) fn new(now: u64) -> Self {
        Self { opened: Instant::now(), agreed_opening_time: AtomicU64::new(now) }
    }

    /// Returns whether the wall clock was set by over an hour since a peer has agreed with it.
    pub(super) fn was_set(&self, now: u64) -> bool {
        self.opening_time(now).abs_diff(self.agreed_opening_time.load(Relaxed)) > MAX_CLOCK_SKEW
    }

    fn opening_time(&self, now: u64) -> u64 {
        now.saturating_sub(microseconds(self.opened.elapsed()))
    }

    /// Fails if the reachable peers disagree with the wall clock.
    pub(super) async fn compare(
        &self,
        local_copy: &LocalCopy,
        timeout: Duration,
    ) -> Result<(), SessionError> {
        if local_copy.holders() == 0 {
            return Ok(());
        }

        let opening_time = self.opening_time(local_copy.now());
        // Only a peer with a similar clock confirms a refresh.
        let report = Box::pin(local_copy.refresh(timeout)).await;
        if !report.confirmed.is_empty() {
            self.agreed_opening_time.store(opening_time, Relaxed);
        } else if report.missing.iter().any(|(_, reason)| *reason != MissingReason::Timeout) {
            return Err(SessionError::Unsynced);
        }
        Ok(())
    }
}
