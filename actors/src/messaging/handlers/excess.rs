//! The memory limit for the messages that were in flight when their senders were asked to pause.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// Number of bytes in a handler's queue at which peers are asked to pause sending. The handler's mailbox has
/// a separate limit of the same size. A single message may exceed either limit.
pub(super) const PAUSE_BYTES: usize = 4 << 20;

/// The limit for one queue, as a multiple of `total_queue_bytes`. Every sender can have its largest message in flight.
const FACTOR_FOR_ONE: usize = 4;

/// The limit for all queues. It is higher, so that a stuck handler leaves room for the other handlers.
const FACTOR_FOR_ALL: usize = 6;

/// Tracks the excess bytes in all of a node's handler queues, and limits their total. A queue's excess is the
/// number of bytes that it holds beyond [`PAUSE_BYTES`].
pub(super) struct ExcessBytes {
    used: AtomicUsize,
    total_queue_bytes: usize,
}

impl ExcessBytes {
    pub(super) fn new(total_queue_bytes: usize) -> Self {
        Self { used: AtomicUsize::new(0), total_queue_bytes }
    }

    /// Updates the total of excess bytes after one queue's size has changed from `before` to `after` bytes.
    #[inline]
    pub(super) fn note(&self, before: usize, after: usize) {
        if before > PAUSE_BYTES || after > PAUSE_BYTES {
            let before = before.saturating_sub(PAUSE_BYTES);
            let after = after.saturating_sub(PAUSE_BYTES);
            self.used.fetch_add(after.wrapping_sub(before), Relaxed);
        }
    }

    /// Returns whether a queue that holds `bytes` may grow by `more` bytes.
    pub(super) fn has_room(&self, bytes: usize, more: usize) -> bool {
        let of_queue = (bytes + more).saturating_sub(PAUSE_BYTES);
        let of_all = self.used.load(Relaxed) + of_queue - bytes.saturating_sub(PAUSE_BYTES);
        of_queue <= self.total_queue_bytes.saturating_mul(FACTOR_FOR_ONE)
            && of_all <= self.total_queue_bytes.saturating_mul(FACTOR_FOR_ALL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_queue_cannot_use_up_the_limit_of_all_queues() {
        let excess = ExcessBytes::new(100);
        assert_eq!([400, 401].map(|more| excess.has_room(PAUSE_BYTES, more)), [true, false]);

        excess.note(0, PAUSE_BYTES + 400);
        assert_eq!([200, 201].map(|more| excess.has_room(PAUSE_BYTES, more)), [true, false]);
    }
}
