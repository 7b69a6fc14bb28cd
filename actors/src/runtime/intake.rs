//! Counts the messages that arrive for the application's handlers, and refuses new messages while the node leaves.
//!
//! A leave waits until every accepted message is finished. The handlers of those messages may need the node's other
//! handlers, so a leaving node still accepts the messages that it sends to itself. A request of that kind is called a
//! *nested request*.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};

use memberlist_protocol::membership::{NodeId, Phase};
use tokio::sync::Notify;

use super::Core;
use crate::metrics::DropReason;

/// The message counts of one node, and whether the node accepts new messages.
#[derive(Default)]
pub(crate) struct Intake {
    /// The number of messages that have arrived, which is also the arrival number of the latest message.
    arrived: AtomicU64,
    /// The number of messages that have been handled, refused or dropped.
    finished: AtomicU64,
    /// The number of accepted messages that were lost with their handlers.
    lost: AtomicU64,
    /// The number of leaves in progress that refuse messages.
    active_leaves: AtomicUsize,
    /// The number of leaves that wait for the application's handlers of `BeforeLeave`, which count as accepted work.
    handoffs: AtomicUsize,
    has_started: AtomicBool,
    has_left: AtomicBool,
    /// Counts the nested requests by its reference count: each [`NestedRequest`] holds a clone.
    nested_token: Arc<()>,
    has_handlers: AtomicBool,
    /// Notified when a default handler has been added, and when the startup has ended.
    pub(crate) handlers_changed: Arc<Notify>,
}

/// Marks a request that a leaving node has sent to itself, for as long as that request is unfinished.
pub(crate) struct NestedRequest {
    _token: Arc<()>,
}

/// The record of an accepted message.
#[derive(Default)]
pub(crate) struct Accepted {
    /// The position of the message in the order of arrival, starting at 1.
    pub(crate) arrival: u64,
    /// Set if the message is a nested request.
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
            return self.accept_only_own_message(arrival, from, is_request);
        }
        Some(Accepted { arrival, nested: None })
    }

    /// Decides whether a node that is leaving, or has left, accepts a message. A refused message has already been
    /// counted as arrived, so it is counted as finished here.
    #[cold]
    fn accept_only_own_message(
        &self,
        arrival: u64,
        from: Option<&NodeId>,
        is_request: bool,
    ) -> Option<Accepted> {
        let intake = &self.intake;
        let is_from_this_node = from == Some(&self.view.borrow().local().id);
        if is_from_this_node {
            let is_nested_request = is_request && intake.is_leaving();
            if !is_nested_request {
                return Some(Accepted { arrival, nested: None });
            }
            if let Some(nested) = intake.begin_nested_request() {
                return Some(Accepted { arrival, nested: Some(nested) });
            }
        }

        intake.finish(1);
        self.counters.count_drop(DropReason::HandlerLeaving);
        None
    }
}

impl Intake {
    /// Returns `None` if all accepted work consists of nested requests. Further requests are then refused, because a
    /// steady local caller would otherwise prolong the leave.
    fn begin_nested_request(&self) -> Option<NestedRequest> {
        let request = NestedRequest { _token: self.nested_token.clone() };

        // Both counts include the new request. The reference that `Intake` itself holds is not a request.
        let unfinished_count = self.unfinished();
        let nested_count = Arc::strong_count(&self.nested_token) as u64 - 1;
        (unfinished_count > nested_count || self.handoffs.load(SeqCst) > 0).then_some(request)
    }

    /// Returns the phase that the node should publish.
    pub(crate) fn phase(&self) -> Phase {
        if self.is_leaving() {
            Phase::Leaving
        } else if self.has_started() {
            Phase::Serving
        } else {
            Phase::Starting
        }
    }

    pub(crate) fn has_started(&self) -> bool {
        self.has_started.load(SeqCst)
    }

    pub(crate) fn note_started(&self) {
        self.has_started.store(true, SeqCst);
        self.handlers_changed.notify_waiters();
    }

    pub(crate) fn note_handler(&self) {
        self.has_handlers.store(true, SeqCst);
    }

    /// Returns whether the application has ever registered a handler for messages.
    pub(crate) fn has_handlers(&self) -> bool {
        self.has_handlers.load(SeqCst)
    }

    /// Records that `count` messages have been handled, refused or dropped.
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
        self.active_leaves.load(SeqCst) > 0
    }

    /// Refuses the messages of peers until the guard is dropped, so that a cancelled leave has no lasting effect.
    pub(crate) fn refuse(&self) -> CountGuard<'_> {
        CountGuard::new(&self.active_leaves)
    }

    /// Accepts nested requests until the guard is dropped.
    pub(crate) fn begin_handoff(&self) -> CountGuard<'_> {
        CountGuard::new(&self.handoffs)
    }

    /// Sets whether the node has left, which lasts from its leave message until its next join. The messages of peers
    /// are refused during that time.
    pub(crate) fn set_left(&self, has_left: bool) {
        self.has_left.store(has_left, SeqCst);
    }
}

/// Adds one to a count for as long as it exists.
pub(crate) struct CountGuard<'a> {
    count: &'a AtomicUsize,
}

impl<'a> CountGuard<'a> {
    fn new(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, SeqCst);
        Self { count }
    }
}

impl Drop for CountGuard<'_> {
    fn drop(&mut self) {
        self.count.fetch_sub(1, SeqCst);
    }
}
