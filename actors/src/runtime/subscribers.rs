//! Bounded subscriber queues, which prevent a slow subscriber from delaying the node or other subscribers.

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};

use memberlist_protocol::internal::lock;
use memberlist_protocol::util::bounded_queue::BoundedQueue;

use crate::public_types::Replay;

/// What a subscriber queue does when it is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Overflow {
    /// Drop all queued items, and notify the subscriber once that items were lost. The subscriber then
    /// receives a new snapshot.
    Restart,
    /// Reject the new item and keep the queued items.
    Refuse,
}

struct SubscriberQueueState<T> {
    items: BoundedQueue<T>,
    /// Whether items were dropped, and the subscriber has not yet received [`Next::Lagged`].
    has_lagged: bool,
    is_closed: bool,
    waker: Option<Waker>,
}

/// The queue of one subscriber.
pub(crate) struct SubscriberQueue<T> {
    state: Mutex<SubscriberQueueState<T>>,
    overflow: Overflow,
}

/// What a subscriber receives next from its queue.
pub(crate) enum Next<T> {
    Item(T),
    /// A notice that items were dropped.
    Lagged,
}

impl<T> SubscriberQueue<T> {
    pub(crate) fn new(max_items: usize, max_bytes: usize, overflow: Overflow) -> Arc<Self> {
        let state = SubscriberQueueState {
            items: BoundedQueue::new(max_items, max_bytes),
            has_lagged: false,
            is_closed: false,
            waker: None,
        };
        Arc::new(Self { state: Mutex::new(state), overflow })
    }

    /// Adds an item, and charges `bytes` bytes against the queue's memory limit. Returns false if the queue
    /// was full. A closed queue discards the item, and does not count as full.
    pub(crate) fn push(&self, item: T, bytes: usize) -> bool {
        let mut state = lock(&self.state);
        if state.is_closed {
            return true;
        }

        let is_queued = state.items.push(item, bytes).is_ok();
        if !is_queued {
            match self.overflow {
                Overflow::Refuse => return false,
                Overflow::Restart => {
                    let _ = state.items.take_all();
                    state.has_lagged = true;
                }
            }
        }

        unlock_and_wake(state);
        is_queued
    }

    /// Closes the queue. The subscriber still receives the queued items.
    pub(crate) fn close(&self) {
        let mut state = lock(&self.state);
        state.is_closed = true;
        unlock_and_wake(state);
    }

    /// Adds `last_item`, if there is one, regardless of the limits. Then closes the queue.
    fn close_with(&self, last_item: Option<T>) {
        if let Some(item) = last_item {
            lock(&self.state).items.push_over(item, 0);
        }
        self.close();
    }

    /// Closes the queue, drops the queued items, and returns their number.
    pub(crate) fn abandon(&self) -> usize {
        let mut state = lock(&self.state);
        let items = state.items.take_all();
        state.has_lagged = false;
        drop(state);

        self.close();
        items.len()
    }

    pub(crate) fn is_closed(&self) -> bool {
        lock(&self.state).is_closed
    }

    pub(crate) fn poll_next(&self, cx: &mut Context<'_>) -> Poll<Option<Next<T>>> {
        let mut state = lock(&self.state);
        if state.has_lagged {
            state.has_lagged = false;
            return Poll::Ready(Some(Next::Lagged));
        }
        if let Some(item) = state.items.pop() {
            return Poll::Ready(Some(Next::Item(item)));
        }
        if state.is_closed {
            return Poll::Ready(None);
        }

        state.waker = Some(cx.waker().clone());
        Poll::Pending
    }
}

/// Releases the lock on the queue's state and then wakes the subscriber.
fn unlock_and_wake<T>(mut state: MutexGuard<'_, SubscriberQueueState<T>>) {
    let waker = state.waker.take();
    drop(state);
    if let Some(waker) = waker {
        waker.wake();
    }
}

/// A list of subscriber queues, each paired with its subscription ID.
pub(crate) type Subscribers<T> = Vec<(u64, Arc<SubscriberQueue<T>>)>;

/// Removes a subscription and drops its queued items.
pub(crate) fn unsubscribe<T>(queues: &mut Subscribers<T>, number: u64) {
    for (_, queue) in queues.extract_if(.., |(id, _)| *id == number) {
        queue.abandon();
    }
}

/// A task that forwards events from a queue to a subscriber. It runs on the node's arbiter.
pub(crate) type Pump = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A request to register a new subscription. `pump` is the task that forwards queued events to the
/// subscriber. It is `None` if the subscriber polls the queue directly.
pub(crate) struct NewSubscription<T> {
    /// The subscription ID.
    pub(crate) number: u64,
    /// `None` once the subscription has been registered.
    pub(crate) queue: Option<Arc<SubscriberQueue<T>>>,
    pub(crate) replay: Replay,
    pub(crate) pump: Option<Pump>,
}

impl<T> Drop for NewSubscription<T> {
    /// Closes the subscription's queue if the subscription was never registered, so that the subscriber does
    /// not wait forever.
    fn drop(&mut self) {
        if let Some(queue) = &self.queue {
            queue.close();
        }
    }
}

/// Publishes node or link events to subscribers.
///
/// Every part of the node publishes these events directly instead of through an actor. An event may report
/// that an actor has failed, and the failed actor could not forward that event.
pub(crate) struct Publisher<T> {
    /// `None` after the publisher has been closed.
    subscribers: Mutex<Option<Subscribers<T>>>,
}

impl<T> Default for Publisher<T> {
    fn default() -> Self {
        Self { subscribers: Mutex::new(Some(Vec::new())) }
    }
}

impl<T: Clone> Publisher<T> {
    /// Adds a subscriber with the subscription ID `number`. If the publisher is already closed, the
    /// subscriber receives only `last_event`, if there is one.
    pub(crate) fn add(&self, number: u64, queue: Arc<SubscriberQueue<T>>, last_event: Option<T>) {
        match &mut *lock(&self.subscribers) {
            Some(queues) => {
                queues.retain(|(_, queue)| !queue.is_closed());
                queues.push((number, queue));
            }
            None => queue.close_with(last_event),
        }
    }

    pub(crate) fn has_subscribers(&self) -> bool {
        lock(&self.subscribers).as_ref().is_some_and(|queues| !queues.is_empty())
    }

    /// Publishes an event. Returns false if any queue was full.
    pub(crate) fn publish(&self, event: &T) -> bool {
        self.publish_sized(event, 0)
    }

    /// Publishes an event, charging `bytes` bytes against the memory limit of each subscriber's queue.
    /// Returns false if any queue was full.
    pub(crate) fn publish_sized(&self, event: &T, bytes: usize) -> bool {
        let mut subscribers = lock(&self.subscribers);
        let Some(queues) = &mut *subscribers else { return true };
        queues.retain(|(_, queue)| !queue.is_closed());

        let mut is_queued_for_all = true;
        for (_, queue) in queues {
            is_queued_for_all &= queue.push(event.clone(), bytes);
        }
        is_queued_for_all
    }

    /// Ends a subscription immediately, if it exists.
    pub(crate) fn remove(&self, number: u64) {
        if let Some(queues) = &mut *lock(&self.subscribers) {
            unsubscribe(queues, number);
        }
    }

    /// Publishes a final event, if given, and closes all queues.
    pub(crate) fn close(&self, last_event: Option<T>) {
        let mut subscribers = lock(&self.subscribers);
        let Some(queues) = subscribers.take() else { return };
        for (_, queue) in queues {
            queue.close_with(last_event.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The result of one poll of a queue.
    #[derive(Debug, PartialEq)]
    enum Polled {
        Item(u32),
        Lagged,
        Closed,
        Pending,
    }

    fn next(queue: &SubscriberQueue<u32>) -> Polled {
        match queue.poll_next(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(Some(Next::Item(item))) => Polled::Item(item),
            Poll::Ready(Some(Next::Lagged)) => Polled::Lagged,
            Poll::Ready(None) => Polled::Closed,
            Poll::Pending => Polled::Pending,
        }
    }

    #[test]
    fn restarting_queue_drops_its_items_and_reports_it_once() {
        let queue = SubscriberQueue::new(2, 100, Overflow::Restart);
        assert_eq!([1, 2, 3, 4].map(|n| queue.push(n, 1)), [true, true, false, true]);
        assert_eq!(
            [next(&queue), next(&queue), next(&queue)],
            [Polled::Lagged, Polled::Item(4), Polled::Pending]
        );
    }

    #[test]
    fn refusing_queue_keeps_its_items() {
        let queue = SubscriberQueue::new(5, 2, Overflow::Refuse);
        assert_eq!([1, 2, 3].map(|n| queue.push(n, 1)), [true, true, false]);
        assert_eq!(next(&queue), Polled::Item(1));
        assert!(queue.push(4, 1));
        queue.close();
        assert_eq!(
            [next(&queue), next(&queue), next(&queue)],
            [Polled::Item(2), Polled::Item(4), Polled::Closed]
        );
    }
}
