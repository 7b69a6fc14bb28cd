//! The memory limits for the queues of all links together, which prevent slow peers from exhausting the
//! node's memory.

use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicUsize};

use tokio::sync::Notify;

use super::shares::{Usage, WhenFull};
use crate::context::actor_messages::Reservation;

/// The memory that a queued message needs beside its payload. It counts where no limit of messages applies.
pub(crate) const ENTRY_BYTES: usize = 160;

/// The budgets of a node. They are separate, so that no kind of sender can use up the memory of another.
#[derive(Debug)]
pub(crate) struct Budgets {
    pub(crate) queues: QueueBudget,
    overflow: QueueBudget,
    /// Only counts, because its messages have no limit.
    unlimited_overflow: QueueBudget,
    large_broadcasts: QueueBudget,
}

impl Budgets {
    pub(super) fn new(total_queue_bytes: usize) -> Self {
        let limited = || QueueBudget::new(total_queue_bytes);
        let unlimited_overflow = QueueBudget::new(usize::MAX);
        Self { queues: limited(), overflow: limited(), unlimited_overflow, large_broadcasts: limited() }
    }

    pub(super) fn overflow(&self, when_full: WhenFull) -> &QueueBudget {
        if when_full == WhenFull::AlwaysOverflow { &self.unlimited_overflow } else { &self.overflow }
    }

    pub(crate) fn overflow_bytes(&self) -> usize {
        self.overflow.used() + self.unlimited_overflow.used()
    }

    /// Reserves the memory of a large broadcast, unless the limit is reached.
    pub(crate) fn reserve_broadcast(self: &Arc<Self>, bytes: usize) -> Option<Reservation> {
        let budget = &self.large_broadcasts;
        let used = budget.used();
        let usage = Usage { total: used, of_kind: used, of_handler: used };
        budget
            .try_reserve(bytes, usage, WhenFull::Fail)
            .then(|| Box::new(BroadcastBytes { budgets: self.clone(), bytes }) as Reservation)
    }
}

/// The reservation of a large broadcast, which lasts until it is dropped.
struct BroadcastBytes {
    budgets: Arc<Budgets>,
    bytes: usize,
}

impl Drop for BroadcastBytes {
    fn drop(&mut self) {
        self.budgets.large_broadcasts.release(self.bytes);
    }
}

/// Tracks the total number of bytes queued in all of a node's links, and enforces a limit on that total.
#[derive(Debug)]
pub(crate) struct QueueBudget {
    used: AtomicUsize,
    max: usize,
    /// Whether a reservation has failed since capacity was last released.
    has_waiters: AtomicBool,
    /// Notified when capacity may be available again.
    pub(crate) capacity_freed: Notify,
}

impl QueueBudget {
    pub(crate) fn new(max: usize) -> Self {
        Self { used: 0.into(), max, has_waiters: false.into(), capacity_freed: Notify::new() }
    }

    pub(crate) fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    /// Reserves `bytes`, and returns whether that succeeded. Near the limit, that depends on `link_usage`: the bytes
    /// that the message's handler and KIND already have in their link's queue.
    pub(super) fn try_reserve(&self, bytes: usize, link_usage: Usage, when_full: WhenFull) -> bool {
        let add_if_it_fits = |total: usize| {
            let usage = Usage { total, ..link_usage };
            let fits = bytes == 0 || when_full.fits(self.max, usage, bytes);
            fits.then_some(total + bytes)
        };
        if self.used.try_update(SeqCst, SeqCst, add_if_it_fits).is_ok() {
            return true;
        }

        // Set the flag and try again. If capacity is released after the flag is set, the waiters are
        // notified. If it was released earlier, the retry sees it.
        self.has_waiters.store(true, SeqCst);
        self.used.try_update(SeqCst, SeqCst, add_if_it_fits).is_ok()
    }

    /// Reserves `bytes` if so little is used that any sender would get them. Returns whether it has done so.
    #[inline]
    pub(super) fn try_reserve_if_ample(&self, bytes: usize) -> bool {
        let add_if_ample = |total: usize| {
            let new_total = total + bytes;
            let is_ample = new_total <= WhenFull::Wait.common_part(self.max);
            is_ample.then_some(new_total)
        };
        self.used.try_update(SeqCst, SeqCst, add_if_ample).is_ok()
    }

    /// Releases `bytes`, and wakes the senders that are waiting for capacity.
    pub(crate) fn release(&self, bytes: usize) {
        self.used.fetch_sub(bytes, SeqCst);
        if bytes == 0 || !self.has_waiters.load(SeqCst) {
            return;
        }

        // Another thread may have cleared the flag since the load.
        let had_waiters = self.has_waiters.swap(false, SeqCst);
        if had_waiters {
            self.capacity_freed.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reserves bytes for the only handler that has any.
    fn reserve(budget: &QueueBudget, bytes: usize) -> bool {
        let total = budget.used();
        budget.try_reserve(bytes, Usage { total, of_kind: total, of_handler: total }, WhenFull::Fail)
    }

    #[test]
    fn queue_budget_is_bounded_and_lets_a_single_large_message_in() {
        let budget = QueueBudget::new(100);
        assert!(reserve(&budget, 60) && !reserve(&budget, 41) && reserve(&budget, 40));
        budget.release(60);
        budget.release(40);
        assert_eq!(budget.used(), 0);
        assert!(reserve(&budget, 1000) && !reserve(&budget, 1));
    }

    #[tokio::test]
    async fn releasing_capacity_wakes_a_waiting_sender() {
        let budget = QueueBudget::new(100);
        let mut capacity_freed = std::pin::pin!(budget.capacity_freed.notified());
        assert!(reserve(&budget, 100));
        capacity_freed.as_mut().enable();
        assert!(!reserve(&budget, 1));
        budget.release(100);
        capacity_freed.await;
    }
}
