//! Passes a request's deadline to the library's own handlers. These handlers check the deadline immediately
//! before they process the request.
//!
//! A timer normally cancels expired requests. After a process pause, however, the handler may run before that
//! timer fires.
//!
//! The deadline is passed in a thread-local, because `Recipient::send` has no deadline parameter. This works
//! because `send` builds the message envelope on the calling thread.

use std::cell::Cell;
use std::time::Instant;

use super::window::is_late;
use crate::runtime::now;

thread_local! {
    static SENDING: Cell<Option<Deadline>> = const { Cell::new(None) };
}

/// A request's deadline. The handler must not start processing the request after this time.
#[derive(Clone, Copy)]
pub(crate) struct Deadline(Instant);

impl Deadline {
    /// Takes the deadline out of the thread-local storage. The deadline belongs to the request that the
    /// current thread is sending to an actor's mailbox. Returns `None` if no deadline is stored.
    pub(crate) fn take() -> Option<Self> {
        SENDING.take()
    }

    pub(crate) fn has_passed(self) -> bool {
        is_late(self.0, now())
    }
}

/// Makes a deadline available to [`Deadline::take`] until the returned guard is dropped.
#[inline]
pub(super) fn announce(until: Instant) -> DeadlineGuard {
    SENDING.set(Some(Deadline(until)));
    DeadlineGuard
}

/// A guard that clears the thread-local deadline when dropped, so that the deadline is not applied to a later
/// message.
pub(super) struct DeadlineGuard;

impl Drop for DeadlineGuard {
    #[inline]
    fn drop(&mut self) {
        SENDING.set(None);
    }
}
