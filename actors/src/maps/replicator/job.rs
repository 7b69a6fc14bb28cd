//! Background work that is retried with backoff until it succeeds, one attempt at a time.

use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

use memberlist_protocol::internal::Backoff;

use crate::runtime::now;

const MIN_BACKOFF: Duration = Duration::from_millis(100);

/// The context of one scheduling pass. In each pass, Replicator starts the work that is due for a map. The
/// context holds the current time and the time at which the next pass is needed.
pub(super) struct Turn {
    pub(super) now: Instant,
    pub(super) next: Option<Instant>,
}

impl Turn {
    pub(super) fn begin() -> Self {
        Self { now: now(), next: None }
    }

    /// Returns true if `time` is not in the future. Otherwise requests another scheduling pass at `time`, and
    /// returns false.
    pub(super) fn has_reached(&mut self, time: Instant) -> bool {
        if time > self.now {
            self.next = Some(self.next.map_or(time, |next| next.min(time)));
        }
        time <= self.now
    }
}

/// The retry state of one background operation. Every attempt is assumed to have failed unless it reports
/// success, so a task that panics is also retried.
#[derive(Default)]
pub(super) struct Job {
    attempt: Weak<()>,
    backoff: Option<Backoff>,
    not_before: Option<Instant>,
}

/// A guard that keeps a `Job` in the running state for as long as the guard exists.
pub(super) struct Attempt(#[expect(dead_code, reason = "the job watches the reference count")] Rc<()>);

impl Job {
    pub(super) fn is_running(&self) -> bool {
        self.attempt.strong_count() > 0
    }

    /// Starts an attempt of the operation. Returns `None` if an attempt is already running or the retry
    /// backoff has not elapsed.
    pub(super) fn try_start(&mut self, turn: &mut Turn, max_backoff: Duration) -> Option<Attempt> {
        if self.is_running() || self.not_before.is_some_and(|time| !turn.has_reached(time)) {
            return None;
        }
        let backoff = self.backoff.get_or_insert(Backoff::new(MIN_BACKOFF, max_backoff));
        self.not_before = Some(turn.now + backoff.next_delay());
        let attempt = Rc::new(());
        self.attempt = Rc::downgrade(&attempt);
        Some(Attempt(attempt))
    }

    /// Resets the retry backoff, so that the operation can be retried immediately.
    pub(super) fn reset_backoff(&mut self) {
        (self.backoff, self.not_before) = (None, None);
    }
}
