//! The tasks that forward events and messages from a subscriber's queue to its mailbox, one at a time.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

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
    /// The sequence number of the last membership event that the subscriber's latest snapshot includes.
    known: u64,
}

impl Events {
    /// Creates the event stream for a new subscriber, and the queue from which the stream reads its events.
    pub(crate) fn new(core: &Core) -> (Self, Arc<SubscriberQueue<MemberEvent>>) {
        let queue = SubscriberQueue::new(core.config.subscriber_queue_depth, usize::MAX, Overflow::Restart);
        (Self { queue: queue.clone(), view: core.view.follow(), known: 0 }, queue)
    }
}

impl Stream for Events {
    type Item = MemberEvent;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<MemberEvent>> {
        loop {
            match self.queue.poll_next(cx) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(None) => return Poll::Ready(None),
                Poll::Ready(Some(Next::Lagged)) => {
                    let view = self.view.borrow().clone();
                    self.known = view.rev();
                    return Poll::Ready(Some(MemberEvent::Snapshot(view)));
                }
                Poll::Ready(Some(Next::Item(event))) => {
                    // The latest snapshot may already cover events that are still in the queue.
                    let snapshot = matches!(event, MemberEvent::Snapshot(_));
                    if event.rev() < self.known || (!snapshot && event.rev() == self.known) {
                        continue;
                    }
                    if snapshot {
                        self.known = event.rev();
                    }
                    return Poll::Ready(Some(event));
                }
            }
        }
    }
}

impl Drop for Events {
    fn drop(&mut self) {
        self.queue.abandon();
    }
}

pub(crate) async fn pump_events(mut events: Events, to: Recipient<MemberEvent>) {
    while let Some(event) = std::future::poll_fn(|cx| Pin::new(&mut events).poll_next(cx)).await {
        // `send` completes when the event has been handled, so the mailbox holds one event at a time.
        if to.send(event).await.is_err() && !to.connected() {
            return;
        }
    }
}

/// Forwards the items of a subscriber's queue to its mailbox, one at a time. Unlike `pump_events`, this
/// function does not replace missed items with a snapshot.
pub(crate) async fn pump<T>(queue: Arc<SubscriberQueue<T>>, to: Recipient<T>, core: Arc<Core>)
where
    T: actix::Message<Result = ()> + Send,
{
    while let Some(next) = std::future::poll_fn(|cx| queue.poll_next(cx)).await {
        let Next::Item(item) = next else { continue };
        if to.send(item).await.is_err() && !to.connected() {
            core.counters.drop_many(DropReason::HandlerGone, 1 + queue.abandon());
            return;
        }
    }
}
