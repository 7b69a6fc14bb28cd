//! Numbers and counts the messages for the application's handlers, and refuses them while the node leaves.

use std::sync::Arc;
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
    /// The number of accepted messages that were lost with their handlers.
    lost: AtomicU64,
    /// The number of leaves in progress that refuse messages.
    refusals: AtomicUsize,
    has_left: AtomicBool,
    /// Each [`NestedRequest`] holds a clone.
    nested: Arc<()>,
    has_handlers: AtomicBool,
}

/// Marks a request that a leaving node has sent to itself, for as long as that request is unfinished.
pub(crate) struct NestedRequest {
    _counted: Arc<()>,
}

#[derive(Default)]
pub(crate) struct Accepted {
    /// The arrival numbers start at 1.
    pub(crate) arrival: u64,
    pub(crate) nested: Option<NestedRequest>,
}

impl Core {
    /// Accepts a message, whose end the caller must report with [`Intake::finish`]. Returns `None` if the message is
    /// refused because the node is leaving.
    #[inline]
    pub(crate) fn accept_message(&self, from: Option<&NodeId>, is_request: bool) -> Option<Accepted> {
        // Count the message before the check, so that a concurrent leave either refuses it or waits for it.
        let arrival = self.intake.arrived.fetch_add(1, SeqCst) + 1;
        if self.intake.is_leaving() || self.intake.has_left.load(SeqCst) {
            return self.accept_own_message(arrival, from, is_request);
        }
        Some(Accepted { arrival, nested: None })
    }

    /// Accepted work may need the node's other handlers, so a leaving node accepts its own messages. It refuses its own
    /// requests once only such requests remain, because a steady local caller would otherwise prolong the leave.
    #[cold]
    fn accept_own_message(&self, arrival: u64, from: Option<&NodeId>, is_request: bool) -> Option<Accepted> {
        let intake = &self.intake;
        if from == Some(&self.view.borrow().local().id) {
            if !is_request || !intake.is_leaving() {
                return Some(Accepted { arrival, nested: None });
            }

            // Both numbers include the new request.
            let nested = NestedRequest { _counted: intake.nested.clone() };
            let unfinished = intake.unfinished();
            let nested_count = Arc::strong_count(&intake.nested) as u64 - 1;
            if unfinished > nested_count {
                return Some(Accepted { arrival, nested: Some(nested) });
            }
        }

        intake.finish(1);
        self.counters.drop(DropReason::HandlerLeaving);
        None
    }
}

impl Intake {
    pub(crate) fn note_handler(&self) {
        self.has_handlers.store(true, SeqCst);
    }

    /// Returns whether the application has ever registered a handler for messages.
    pub(crate) fn has_handlers(&self) -> bool {
        self.has_handlers.load(SeqCst)
    }

    pub(crate) fn finish(&self, count: usize) {
        if count > 0 {
            self.finished.fetch_add(count as u64, SeqCst);
        }
    }

    pub(crate) fn note_lost(&self, count: usize) {
        self.lost.fetch_add(count as u64, SeqCst);
    }

    pub(crate) fn lost(&self) -> u64 {
        self.lost.load(SeqCst)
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

    #[inline]
    fn is_leaving(&self) -> bool {
        self.refusals.load(SeqCst) > 0
    }

    /// Refuses the messages of peers until the guard is dropped, so that a cancelled leave has no lasting effect.
    pub(crate) fn refuse(&self) -> RefusalGuard<'_> {
        self.refusals.fetch_add(1, SeqCst);
        RefusalGuard(self)
    }

    /// Refuses the messages of peers from the leave message until the next join.
    pub(crate) fn set_left(&self, has_left: bool) {
        self.has_left.store(has_left, SeqCst);
    }
}

pub(crate) struct RefusalGuard<'a>(&'a Intake);

impl Drop for RefusalGuard<'_> {
    fn drop(&mut self) {
        self.0.refusals.fetch_sub(1, SeqCst);
    }
}
