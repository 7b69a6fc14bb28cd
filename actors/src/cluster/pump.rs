//! Pumps, which are the tasks that forward events and messages from a subscriber's queue to its mailbox, one at a time.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use actix::Recipient;
use futures_core::Stream;
use memberlist_protocol::membership::View;

use crate::metrics::DropReason;
use crate::public_types::MemberEvent;
use crate::runtime::subscribers::{Next, Overflow};
use crate::runtime::{Core, Follower, SubscriberQueue};

/// The ordered stream of member events for one subscriber. A snapshot replaces any missed events.
pub(crate) struct Events {
    queue: Arc<SubscriberQueue<MemberEvent>>,
    view: Follower<View>,
    /// The revision (sequence number) of the last membership event that the subscriber's latest snapshot includes.
    snapshot_rev: u64,
}

impl Events {
    /// Creates the event stream for a new subscriber, and the queue from which the stream reads its events.
    pub(crate) fn new(core: &Core) -> (Self, Arc<SubscriberQueue<MemberEvent>>) {
        let queue = SubscriberQueue::new(core.config.subscriber_queue_depth, usize::MAX, Overflow::Restart);
        let events = Self { queue: queue.clone(), view: core.view.follow(), snapshot_rev: 0 };
        (events, queue)
    }
}

impl Stream for Events {
    type Item = MemberEvent;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<MemberEvent>> {
        loop {
            let event = match ready!(self.queue.poll_next(cx)) {
                None => return Poll::Ready(None),
                Some(Next::Item(event)) => event,
                Some(Next::Lagged) => {
                    let view = self.view.borrow().clone();
                    self.snapshot_rev = view.rev();
                    return Poll::Ready(Some(MemberEvent::Snapshot(view)));
                }
            };

            // The latest snapshot may already cover events that are still in the queue. Those events are skipped. A
            // queued snapshot is skipped only if it is older, and otherwise becomes the latest snapshot.
            let is_snapshot = matches!(event, MemberEvent::Snapshot(_));
            if is_snapshot && event.rev() >= self.snapshot_rev {
                self.snapshot_rev = event.rev();
                return Poll::Ready(Some(event));
            }
            if event.rev() > self.snapshot_rev {
                return Poll::Ready(Some(event));
            }
        }
    }
}

impl Drop for Events {
    fn drop(&mut self) {
        self.queue.abandon();
    }
}

/// Forwards member events to a subscriber, until the stream ends or the subscriber stops.
pub(crate) async fn pump_events(mut events: Events, subscriber: Recipient<MemberEvent>) {
    while let Some(event) = poll_fn(|cx| Pin::new(&mut events).poll_next(cx)).await {
        // `send` completes when the event has been handled, so the mailbox holds one event at a time.
        let result = subscriber.send(event).await;
        // An error alone is not final, because a supervised actor keeps its mailbox after a panic.
        if result.is_err() && !subscriber.connected() {
            return;
        }
    }
}

/// Forwards the items of a subscriber's queue to its mailbox, one at a time. Unlike `pump_events`, this
/// function does not replace missed items with a snapshot.
pub(crate) async fn pump<T>(queue: Arc<SubscriberQueue<T>>, subscriber: Recipient<T>, core: Arc<Core>)
where
    T: actix::Message<Result = ()> + Send,
{
    while let Some(next) = poll_fn(|cx| queue.poll_next(cx)).await {
        let Next::Item(item) = next else { continue };
        let result = subscriber.send(item).await;
        if result.is_err() && !subscriber.connected() {
            // The current item is lost, and so are all queued items.
            let queued_count = queue.abandon();
            core.counters.count_drops(DropReason::HandlerGone, 1 + queued_count);
            return;
        }
    }
}
