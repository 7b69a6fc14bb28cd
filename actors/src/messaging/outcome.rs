//! Passes the delivery outcome of a one-way message from its link to its sender.
//!
//! A channel for each message would cost a fifth of a `send`, mostly for its allocation. So each thread reuses the
//! cells of delivered messages.

use std::cell::RefCell;
use std::pin::pin;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, fence};
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Poll, ready};

use futures_util::task::AtomicWaker;
use memberlist_protocol::internal::{SortedMap, lock};
use tokio::task::coop::consume_budget;

use crate::public_types::{Cause, NotSent};

/// The number of cells that a thread keeps. One acknowledgement can release hundreds of messages.
const MAX_SPARE_CELLS: usize = 1024;

thread_local! {
    static SPARE_CELLS: RefCell<Vec<Arc<OutcomeCell>>> = const { RefCell::new(Vec::new()) };
}

/// The first failure of one KIND whose `Sent` was dropped without reporting it.
pub(crate) type UnseenFailure = Arc<Mutex<Option<NotSent>>>;

/// The failures of one handle's `send_wait` that the application has not seen. A clone starts empty.
#[derive(Debug, Default)]
pub struct UnseenFailures(Mutex<SortedMap<&'static str, UnseenFailure>>);

impl UnseenFailures {
    pub(crate) fn of_kind(&self, kind: &'static str) -> UnseenFailure {
        lock(&self.0).entry(kind).or_default().clone()
    }
}

impl Clone for UnseenFailures {
    fn clone(&self) -> Self {
        Self::default()
    }
}

/// The state that both ends of one message's channel share. Success and failure have separate fields, because only
/// the flag can be reset for the next message.
#[derive(Debug)]
struct OutcomeCell {
    is_delivered: AtomicBool,
    /// Set when the message fails. The value is `None` if the sender was dropped without reporting a reason.
    failure: OnceLock<Option<NotSent>>,
    /// Whether the receiver has returned the failure.
    is_failure_seen: AtomicBool,
    /// Gets a failure that the receiver has not returned.
    if_unseen: Option<UnseenFailure>,
    waker: AtomicWaker,
    /// Whether the sending node has stopped. This flag also ties the cell to that node.
    stopped: Arc<AtomicBool>,
}

impl OutcomeCell {
    #[inline]
    fn new(stopped: &Arc<AtomicBool>) -> Self {
        Self {
            is_delivered: AtomicBool::new(false),
            failure: OnceLock::new(),
            is_failure_seen: AtomicBool::new(false),
            if_unseen: None,
            waker: AtomicWaker::new(),
            stopped: stopped.clone(),
        }
    }

    /// Returns the outcome, or `None` while the message is in flight.
    #[inline]
    fn read(&self) -> Option<Result<(), NotSent>> {
        if self.is_delivered.load(Acquire) {
            return Some(Ok(()));
        }
        let reported_reason = self.failure.get()?;
        let error = reported_reason.unwrap_or_else(|| lost(&self.stopped));
        Some(Err(error))
    }
}

impl Drop for OutcomeCell {
    /// The failure and the drop of the receiver can happen in any order, but this call follows both.
    fn drop(&mut self) {
        if let Some(unseen) = &self.if_unseen
            && !self.is_failure_seen.load(Relaxed)
            && let Some(Err(failure)) = self.read()
        {
            lock(unseen).get_or_insert(failure);
        }
    }
}

/// Returns the error to report when a message's response channel was dropped inside this node. The error states
/// that the delivery outcome is unknown.
pub(crate) fn lost(stopped: &AtomicBool) -> NotSent {
    let cause = if stopped.load(Relaxed) { Cause::Stopped } else { Cause::Lost };
    NotSent::Unknown(cause)
}

/// Returns both ends for the outcome of one message. `stopped` tells whether the sending node has stopped.
#[inline]
pub(crate) fn channel(
    stopped: &Arc<AtomicBool>,
    if_unseen: Option<&UnseenFailure>,
) -> (OutcomeSender, OutcomeReceiver) {
    let spare = SPARE_CELLS.try_with(|cells| cells.borrow_mut().pop()).ok().flatten();
    // Several nodes may send from this thread, and a cell serves only its own node.
    let reusable = spare.filter(|cell| Arc::ptr_eq(&cell.stopped, stopped));
    let mut cell = reusable.unwrap_or_else(|| Arc::new(OutcomeCell::new(stopped)));

    // A spare cell has no other owner, and may still refer to the handle of its previous message.
    if (if_unseen.is_some() || cell.if_unseen.is_some())
        && let Some(cell) = Arc::get_mut(&mut cell)
    {
        cell.if_unseen = if_unseen.cloned();
    }
    (OutcomeSender(Some(cell.clone())), OutcomeReceiver(Some(cell)))
}

/// Drops one end of a cell. Keeps the cell for reuse if the other end is gone and the message was delivered.
#[inline]
fn release(cell: Arc<OutcomeCell>) {
    let has_other_end = Arc::strong_count(&cell) > 1;
    if has_other_end {
        return;
    }
    // The other end's last use of the cell must precede its reuse.
    fence(Acquire);
    // The cell of a failed message cannot be reused, because its `failure` can be set only once.
    if !cell.is_delivered.load(Relaxed) {
        return;
    }

    cell.is_delivered.store(false, Relaxed);
    // The thread-local is unavailable while the thread exits.
    let _ = SPARE_CELLS.try_with(|cells| {
        let mut cells = cells.borrow_mut();
        if cells.len() < MAX_SPARE_CELLS {
            cells.push(cell);
        }
    });
}

/// The link's end of the channel. It reports the message as lost if it is dropped without an outcome.
///
/// The cell is `None` once [`send`](Self::send) has taken it.
pub(crate) struct OutcomeSender(Option<Arc<OutcomeCell>>);

impl OutcomeSender {
    #[inline]
    pub(crate) fn send(mut self, outcome: Result<(), NotSent>) {
        let Some(cell) = self.0.take() else { return };
        match outcome {
            Ok(()) => cell.is_delivered.store(true, Release),
            Err(error) => {
                let _ = cell.failure.set(Some(error));
            }
        }
        cell.waker.wake();
        release(cell);
    }

    /// Returns whether the receiver has been dropped.
    pub(crate) fn is_closed(&self) -> bool {
        self.0.as_ref().is_none_or(|cell| Arc::strong_count(cell) == 1)
    }
}

impl Drop for OutcomeSender {
    #[inline]
    fn drop(&mut self) {
        if let Some(cell) = &self.0 {
            let _ = cell.failure.set(None);
            cell.waker.wake();
        }
    }
}

/// The end of the channel on which the application waits for the outcome.
///
/// The cell is `None` only while this value is being dropped.
#[derive(Debug)]
pub(crate) struct OutcomeReceiver(Option<Arc<OutcomeCell>>);

impl OutcomeReceiver {
    /// Records that the application has learned of the failure in another way.
    pub(crate) fn mark_failure_as_seen(&self) {
        if let Some(cell) = &self.0 {
            cell.is_failure_seen.store(true, Relaxed);
        }
    }

    #[inline]
    pub(crate) fn poll(&self, cx: &mut Context<'_>) -> Poll<Result<(), NotSent>> {
        let Some(cell) = &self.0 else { return Poll::Pending };
        if let Some(outcome) = cell.read() {
            // The outcomes of a whole burst may be ready. Yield when tokio's budget for this task is used up,
            // so that a connection on this thread still gets a turn.
            ready!(pin!(consume_budget()).poll(cx));
            cell.is_failure_seen.store(outcome.is_err(), Relaxed);
            return Poll::Ready(outcome);
        }

        // Read again after registering, because the outcome may have arrived in between.
        cell.waker.register(cx.waker());
        let Some(outcome) = cell.read() else { return Poll::Pending };
        // The sender may have missed the waker, which must not stay in a spare cell.
        drop(cell.waker.take());
        cell.is_failure_seen.store(outcome.is_err(), Relaxed);
        Poll::Ready(outcome)
    }
}

impl Drop for OutcomeReceiver {
    #[inline]
    fn drop(&mut self) {
        if let Some(cell) = self.0.take() {
            release(cell);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::task::Waker;

    use super::*;

    const BUSY: NotSent = NotSent::Never(Cause::Busy);

    fn channel(stopped: &Arc<AtomicBool>) -> (OutcomeSender, OutcomeReceiver) {
        super::channel(stopped, None)
    }

    fn poll(receiver: &OutcomeReceiver) -> Poll<Result<(), NotSent>> {
        receiver.poll(&mut Context::from_waker(Waker::noop()))
    }

    fn spare_cells() -> usize {
        SPARE_CELLS.with_borrow(Vec::len)
    }

    #[test]
    fn cell_is_reused_only_after_both_ends_of_a_delivered_message_are_gone() {
        let stopped = Arc::default();
        let (sender, receiver) = channel(&stopped);
        sender.send(Ok(()));
        assert_eq!((poll(&receiver), spare_cells()), (Poll::Ready(Ok(())), 0));
        drop(receiver);
        assert_eq!(spare_cells(), 1);

        let (sender, receiver) = channel(&stopped);
        assert_eq!((poll(&receiver), spare_cells()), (Poll::Pending, 0));
        assert!(!sender.is_closed());
        drop(receiver);
        assert!(sender.is_closed());
        sender.send(Ok(()));
        assert_eq!(spare_cells(), 1);

        let (sender, receiver) = channel(&stopped);
        sender.send(Err(BUSY));
        assert_eq!(poll(&receiver), Poll::Ready(Err(BUSY)));
        drop(receiver);
        assert_eq!(spare_cells(), 0);
    }

    #[test]
    fn dropped_message_is_lost_or_stopped_according_to_its_own_node() {
        channel(&Arc::default()).0.send(Ok(()));
        assert_eq!(spare_cells(), 1);

        let stopped = Arc::default();
        let (_, receiver) = channel(&stopped);
        assert_eq!(poll(&receiver), Poll::Ready(Err(NotSent::Unknown(Cause::Lost))));
        stopped.store(true, Relaxed);
        assert_eq!(poll(&receiver), Poll::Ready(Err(NotSent::Unknown(Cause::Stopped))));
    }

    #[test]
    fn failure_is_kept_only_if_its_receiver_never_returns_it() {
        let unseen = UnseenFailure::default();
        let failed_receiver = || {
            let (sender, receiver) = super::channel(&Arc::default(), Some(&unseen));
            sender.send(Err(BUSY));
            receiver
        };

        assert!(poll(&failed_receiver()).is_ready());
        let receiver = failed_receiver();
        assert_eq!(*lock(&unseen), None);
        drop(receiver);
        assert_eq!(*lock(&unseen), Some(BUSY));
    }

    #[test]
    fn reused_cell_forgets_the_handle_of_its_previous_message() {
        let stopped = Arc::default();
        let unseen = UnseenFailure::default();
        let (sender, _) = super::channel(&stopped, Some(&unseen));
        sender.send(Ok(()));
        assert_eq!(spare_cells(), 1);

        let (sender, _) = channel(&stopped);
        sender.send(Err(BUSY));
        assert_eq!(*lock(&unseen), None);
    }

    #[test]
    fn spare_cells_are_limited() {
        let stopped = Arc::default();
        let senders: Vec<_> = (0..=MAX_SPARE_CELLS).map(|_| channel(&stopped).0).collect();
        for sender in senders {
            sender.send(Ok(()));
        }
        assert_eq!(spare_cells(), MAX_SPARE_CELLS);
    }

    #[tokio::test]
    async fn task_yields_during_a_long_series_of_ready_outcomes() {
        let (sender, receiver) = channel(&Arc::default());
        sender.send(Ok(()));
        assert!(poll(&receiver).is_ready());
        assert!((0..1000).any(|_| poll(&receiver).is_pending()));
    }

    #[tokio::test]
    async fn each_outcome_from_another_thread_wakes_its_own_receiver() {
        let outcome_of = |number: u32| if number.is_multiple_of(3) { Err(BUSY) } else { Ok(()) };
        let (to_link, senders) = std::sync::mpsc::channel::<OutcomeSender>();
        std::thread::spawn(move || {
            for (number, sender) in (0..).zip(senders) {
                sender.send(outcome_of(number));
            }
        });

        let stopped = Arc::default();
        for number in 0..2000 {
            let (sender, receiver) = channel(&stopped);
            to_link.send(sender).unwrap();
            assert_eq!(poll_fn(|cx| receiver.poll(cx)).await, outcome_of(number));
        }
    }
}
