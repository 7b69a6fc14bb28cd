//! The memory limit for the messages that were in flight when their senders were asked to pause.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use super::queue::PAUSE_BYTES;

/// Tracks the excess bytes in all of a node's handler queues, and limits their total. A queue's excess is the
/// number of bytes that it holds beyond [`PAUSE_BYTES`].
pub(super) struct ExcessBytes {
    used: AtomicUsize,
    max: usize,
}

impl ExcessBytes {
    pub(super) fn new(max: usize) -> Self {
        Self { used: AtomicUsize::new(0), max }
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
        let excess = (bytes + more).saturating_sub(PAUSE_BYTES) - bytes.saturating_sub(PAUSE_BYTES);
        self.used.load(Relaxed) + excess <= self.max
    }
}
