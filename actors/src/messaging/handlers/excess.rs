//! The memory limit for the messages that were in flight when their senders were asked to pause.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// Number of bytes in a handler's queue at which peers are asked to pause sending. The handler's mailbox has
/// a separate limit of the same size. A single message may exceed either limit.
pub(super) const PAUSE_BYTES: usize = 4 << 20;

/// The limit for one queue, as a multiple of `total_queue_bytes`. Every sender can have its largest message in flight.
const FACTOR_FOR_ONE_QUEUE: usize = 4;

/// The limit for all queues. It is higher, so that a stuck handler leaves room for the other handlers.
const FACTOR_FOR_ALL_QUEUES: usize = 6;

/// Tracks the excess bytes in all of a node's handler queues, and limits their total. A queue's excess is the
/// number of bytes that it holds beyond [`PAUSE_BYTES`].
pub(super) struct ExcessBytes {
    /// The excess of all queues together.
    used: AtomicUsize,
    /// The value of the setting of this name.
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
            // If the queue has shrunk, both the difference and the addition wrap around, which subtracts.
            let change = excess_of(after).wrapping_sub(excess_of(before));
            self.used.fetch_add(change, Relaxed);
        }
    }

    /// Returns whether a queue that holds `queued_bytes` may grow by `len` bytes.
    pub(super) fn has_room(&self, queued_bytes: usize, len: usize) -> bool {
        let queue_excess = excess_of(queued_bytes + len);
        let total_excess = self.used.load(Relaxed) + queue_excess - excess_of(queued_bytes);

        let max_queue_excess = self.total_queue_bytes.saturating_mul(FACTOR_FOR_ONE_QUEUE);
        let max_total_excess = self.total_queue_bytes.saturating_mul(FACTOR_FOR_ALL_QUEUES);
        queue_excess <= max_queue_excess && total_excess <= max_total_excess
    }
}

#[inline]
fn excess_of(queued_bytes: usize) -> usize {
    queued_bytes.saturating_sub(PAUSE_BYTES)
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
