//! Numbers and counts the messages for the application's handlers, and refuses them while the node leaves.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};

use memberlist_protocol::membership::NodeId;

use super::Core;
use crate::metrics::DropReason;

#[derive(Default)]
pub(crate) struct Intake {
    /// The number of messages that have arrived, which is also the arrival number of the latest message.
    arrived: AtomicU64,
    /// The number of messages that have been handled, refused or dropped.
    finished: AtomicU64,
    /// The number of leaves in progress that refuse messages.
    refusals: AtomicUsize,
    has_left: AtomicBool,
}

impl Core {
    /// Accepts a message and returns its arrival number, which starts at 1. The caller must report the end of the
    /// message with [`Intake::finish`]. Returns `None` if the message is refused because the node is leaving.
    #[inline]
    pub(crate) fn accept_message(&self, from: Option<&NodeId>) -> Option<u64> {
        // Count the message before the check, so that a concurrent leave either refuses it or waits for it.
        let arrival = self.intake.arrived.fetch_add(1, SeqCst) + 1;

        // Accepted work may need the node's other handlers, so the node never refuses its own messages.
        if self.intake.is_refusing() && from != Some(&self.view.borrow().local().id) {
            self.intake.finish(1);
            self.counters.drop(DropReason::HandlerLeaving);
            return None;
        }
        Some(arrival)
    }
}

impl Intake {
    pub(crate) fn finish(&self, count: usize) {
        if count > 0 {
            self.finished.fetch_add(count as u64, SeqCst);
        }
    }

    pub(crate) fn latest_arrival(&self) -> u64 {
        self.arrived.load(SeqCst)
    }

    /// Returns the number of accepted messages that are queued or being handled.
    pub(crate) fn unfinished(&self) -> u64 {
        // In this order, concurrent messages can only make the result too high.
        let finished = self.finished.load(SeqCst);
        self.latest_arrival() - finished
    }

    fn is_refusing(&self) -> bool {
        self.refusals.load(SeqCst) > 0 || self.has_left.load(SeqCst)
    }

    /// Refuses the messages of peers until the guard is dropped, so that a cancelled leave has no lasting effect.
    pub(crate) fn refuse(&self) -> RefusalGuard<'_> {
        self.refusals.fetch_add(1, SeqCst);
        RefusalGuard(self)
    }

    /// Ends the refusal of a completed leave.
    pub(crate) fn open(&self) {
        self.has_left.store(false, SeqCst);
    }
}

pub(crate) struct RefusalGuard<'a>(&'a Intake);

impl RefusalGuard<'_> {
    /// Continues the refusal until [`Intake::open`] is called.
    pub(crate) fn keep(self) {
        self.0.has_left.store(true, SeqCst);
    }
}

impl Drop for RefusalGuard<'_> {
    fn drop(&mut self) {
        self.0.refusals.fetch_sub(1, SeqCst);
    }
}
