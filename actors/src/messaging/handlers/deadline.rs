//! Decides whether a request is late, and passes its deadline to the library's own handlers. These handlers check the
//! deadline immediately before they process the request.
//!
//! A timer normally cancels expired requests. After a process pause, however, the handler may run before that
//! timer fires.
//!
//! The deadline is passed in a thread-local, because `Recipient::send` has no deadline parameter. This works
//! because `send` builds the message envelope on the calling thread.

use std::cell::Cell;
use std::time::{Duration, Instant};

use crate::runtime::now;

/// The resolution of the timer. A request is cancelled this long before its deadline, so that the
/// cancellation is never late.
pub(super) const TIMER_RESOLUTION: Duration = Duration::from_millis(1);

/// Returns whether it is too late to start a request with this deadline.
pub(super) fn is_late(deadline: Instant, now: Instant) -> bool {
    deadline <= last_late_deadline(now)
}

/// Returns the latest deadline for which a request must not start any more.
pub(super) fn last_late_deadline(now: Instant) -> Instant {
    now + TIMER_RESOLUTION
}

thread_local! {
    /// The deadline of the request that this thread is sending to a mailbox.
    static CURRENT_DEADLINE: Cell<Option<Deadline>> = const { Cell::new(None) };
}

/// A request's deadline. The handler must not start processing the request after this time.
#[derive(Clone, Copy)]
pub(crate) struct Deadline(Instant);

impl Deadline {
    /// Takes the deadline out of the thread-local storage. The deadline belongs to the request that the
    /// current thread is sending to an actor's mailbox. Returns `None` if no deadline is stored.
    pub(crate) fn take() -> Option<Self> {
        CURRENT_DEADLINE.take()
    }

    pub(crate) fn has_passed(self) -> bool {
        let Self(deadline) = self;
        is_late(deadline, now())
    }
}

/// Makes a deadline available to [`Deadline::take`] until the returned guard is dropped.
#[inline]
pub(super) fn announce(deadline: Instant) -> DeadlineGuard {
    CURRENT_DEADLINE.set(Some(Deadline(deadline)));
    DeadlineGuard
}

/// A guard that clears the thread-local deadline when dropped, so that the deadline is not applied to a later
/// message.
pub(super) struct DeadlineGuard;

impl Drop for DeadlineGuard {
    #[inline]
    fn drop(&mut self) {
        CURRENT_DEADLINE.set(None);
    }
}
