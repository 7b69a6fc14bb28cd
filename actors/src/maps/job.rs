//! The timing of a map's background work. In each [`Turn`], the Replicator actor starts the work that is due.
//! A [`Job`] is work that is retried with backoff until it succeeds, one attempt at a time.

use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

use memberlist_protocol::internal::Backoff;

use crate::runtime::now;

const MIN_BACKOFF: Duration = Duration::from_millis(100);

/// One scheduling pass over a map.
pub(super) struct Turn {
    pub(super) now: Instant,
    /// The earliest time for which another turn has been requested.
    pub(super) next: Option<Instant>,
}

impl Turn {
    pub(super) fn begin() -> Self {
        Self { now: now(), next: None }
    }

    /// Requests another turn at `time`, if that time is in the future.
    pub(super) fn wake_at(&mut self, time: Instant) {
        if time > self.now {
            let earliest = self.next.map_or(time, |next| next.min(time));
            self.next = Some(earliest);
        }
    }

    /// Returns true if `time` has come. Otherwise requests another turn at `time`, and returns false.
    pub(super) fn is_due_or_wake_at(&mut self, time: Instant) -> bool {
        self.wake_at(time);
        time <= self.now
    }
}

/// The retry state of one background operation. Every attempt is assumed to have failed unless it reports
/// success, so a task that panics is also retried.
#[derive(Default)]
pub(super) struct Job {
    /// Refers to the [`Attempt`] that is running, if any.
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
        if self.is_running() {
            return None;
        }
        if let Some(not_before) = self.not_before
            && !turn.is_due_or_wake_at(not_before)
        {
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
        self.backoff = None;
        self.not_before = None;
    }
}
