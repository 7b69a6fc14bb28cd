//! Passes the deadline of a request to the library's own handlers, which check it immediately before the call.
//!
//! A timer cancels expired requests, but after a pause of the process the handler may run before that timer.
//! `Recipient::send` has no parameter for a deadline. It does pack the envelope on the calling thread, so the deadline
//! travels in a thread-local.

use std::cell::Cell;
use std::time::Instant;

use super::window::is_late;
use crate::runtime::now;

thread_local! {
    static SENDING: Cell<Option<Deadline>> = const { Cell::new(None) };
}

/// The time after which a request must not start.
#[derive(Clone, Copy)]
pub(crate) struct Deadline(Instant);

impl Deadline {
    /// Takes the deadline of the request that this thread is putting into a mailbox, if there is one.
    pub(crate) fn take() -> Option<Self> {
        SENDING.take()
    }

    pub(crate) fn has_passed(self) -> bool {
        is_late(self.0, now())
    }
}

/// Offers a deadline to [`Deadline::take`] until the result is dropped.
pub(super) fn announce(until: Option<Instant>) -> Announcement {
    SENDING.set(until.map(Deadline));
    Announcement
}

/// Withdraws a deadline that an actor's envelope has not taken, so that no other message gets it.
pub(super) struct Announcement;

impl Drop for Announcement {
    fn drop(&mut self) {
        SENDING.set(None);
    }
}
