//! The memory limit for the queues of all links together, which prevents slow peers from exhausting the
//! node's memory.

use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicUsize};

use tokio::sync::Notify;

use super::shares::{Usage, WhenFull};

/// Tracks the total number of bytes queued in all of a node's links, and enforces a limit on that total.
#[derive(Debug)]
pub(crate) struct QueueBudget {
    used: AtomicUsize,
    max: usize,
    /// Whether a reservation has failed since capacity was last released.
    has_waiters: AtomicBool,
    /// Notified when capacity may be available again.
    pub(crate) room: Notify,
}

impl QueueBudget {
    pub(crate) fn new(max: usize) -> Self {
        Self { used: 0.into(), max, has_waiters: false.into(), room: Notify::new() }
    }

    pub(crate) fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    /// Reserves `bytes`, and returns whether that succeeded. `of_link` is the usage of the message's link.
    pub(super) fn take(&self, bytes: usize, of_link: Usage, when_full: WhenFull) -> bool {
        let more = |total: usize| {
            let fits = bytes == 0 || when_full.fits(self.max, Usage { total, ..of_link }, bytes);
            fits.then_some(total + bytes)
        };
        if self.used.fetch_update(SeqCst, SeqCst, more).is_ok() {
            return true;
        }
        // Set the flag and try again. If capacity is released after the flag is set, the waiters are
        // notified. If it was released earlier, the retry sees it.
        self.has_waiters.store(true, SeqCst);
        self.used.fetch_update(SeqCst, SeqCst, more).is_ok()
    }

    /// Reserves `bytes` if so little is used that any sender would get them. Returns whether it has done so.
    #[inline]
    pub(super) fn take_if_ample(&self, bytes: usize) -> bool {
        let more =
            |total: usize| Some(total + bytes).filter(|total| *total <= WhenFull::Wait.common_part(self.max));
        self.used.fetch_update(SeqCst, SeqCst, more).is_ok()
    }

    /// Releases `bytes`, and wakes the senders that are waiting for capacity.
    pub(crate) fn release(&self, bytes: usize) {
        self.used.fetch_sub(bytes, SeqCst);
        if bytes > 0 && self.has_waiters.load(SeqCst) && self.has_waiters.swap(false, SeqCst) {
            self.room.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reserves bytes for the only handler that has any.
    fn take(budget: &QueueBudget, bytes: usize) -> bool {
        let total = budget.used();
        budget.take(bytes, Usage { total, of_kind: total, of_handler: total }, WhenFull::Fail)
    }

    #[test]
    fn queue_budget_is_bounded_and_lets_a_single_large_message_in() {
        let budget = QueueBudget::new(100);
        assert!(take(&budget, 60) && !take(&budget, 41) && take(&budget, 40));
        budget.release(60);
        budget.release(40);
        assert_eq!(budget.used(), 0);
        assert!(take(&budget, 1000) && !take(&budget, 1));
    }

    #[tokio::test]
    async fn releasing_capacity_wakes_a_waiting_sender() {
        let budget = QueueBudget::new(100);
        let mut room = std::pin::pin!(budget.room.notified());
        assert!(take(&budget, 100));
        room.as_mut().enable();
        assert!(!take(&budget, 1));
        budget.release(100);
        room.await;
    }
}
