//! The bound on all messages that wait for peers: one slow peer must not take the memory of the node.

use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicUsize};

use tokio::sync::Notify;

/// The number of bytes that wait in all links of a node, and its limit.
#[derive(Debug)]
pub(crate) struct QueueBudget {
    used: AtomicUsize,
    max: usize,
    /// Whether a sender has found no room since room was last given back.
    short: AtomicBool,
    /// Notified when there may be room again.
    pub(crate) room: Notify,
}

impl QueueBudget {
    pub(crate) fn new(max: usize) -> Self {
        Self { used: 0.into(), max, short: false.into(), room: Notify::new() }
    }

    pub(crate) fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    /// Takes room for so many bytes. A message that is larger than all of it finds room when
    /// nothing else waits.
    pub(crate) fn take(&self, bytes: usize) -> bool {
        let more = |used: usize| {
            let sum = used.saturating_add(bytes);
            (used == 0 || sum <= self.max).then_some(sum)
        };
        if self.used.fetch_update(SeqCst, SeqCst, more).is_ok() {
            return true;
        }
        // Room that is given back from here on is notified; what was given back just before is seen
        // now.
        self.short.store(true, SeqCst);
        self.used.fetch_update(SeqCst, SeqCst, more).is_ok()
    }

    /// Gives room back, and wakes the senders that wait for some.
    pub(crate) fn give_back(&self, bytes: usize) {
        self.used.fetch_sub(bytes, SeqCst);
        if bytes > 0 && self.short.load(SeqCst) && self.short.swap(false, SeqCst) {
            self.room.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queue_budget_is_bounded_and_lets_a_single_large_message_in() {
        let budget = QueueBudget::new(100);
        assert!(budget.take(60) && !budget.take(41) && budget.take(40));
        budget.give_back(60);
        budget.give_back(40);
        assert_eq!(budget.used(), 0);
        assert!(budget.take(1000) && !budget.take(1));
    }

    #[tokio::test]
    async fn queue_budget_wakes_a_waiting_sender_when_room_is_given_back() {
        let budget = QueueBudget::new(100);
        let mut room = std::pin::pin!(budget.room.notified());
        assert!(budget.take(100));
        room.as_mut().enable();
        assert!(!budget.take(1));
        budget.give_back(100);
        room.await;
    }
}
