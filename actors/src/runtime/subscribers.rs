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
    lagged: bool,
    closed: bool,
    waker: Option<Waker>,
}

/// The queue of one subscriber.
pub(crate) struct SubscriberQueue<T> {
    waiting: Mutex<SubscriberQueueState<T>>,
    overflow: Overflow,
}

/// What a subscriber receives next from its queue.
pub(crate) enum Next<T> {
    Item(T),
    /// A notice that items were dropped.
    Lagged,
}

impl<T> SubscriberQueue<T> {
    pub(crate) fn new(max: usize, max_bytes: usize, overflow: Overflow) -> Arc<Self> {
        let waiting = SubscriberQueueState {
            items: BoundedQueue::new(max, max_bytes),
            lagged: false,
            closed: false,
            waker: None,
        };
        Arc::new(Self { waiting: Mutex::new(waiting), overflow })
    }

    /// Adds an item, and charges `bytes` bytes against the queue's memory limit. Returns false if the queue
    /// was full.
    pub(crate) fn push(&self, item: T, bytes: usize) -> bool {
        let mut waiting = lock(&self.waiting);
        if waiting.closed {
            return true;
        }
        let fits = waiting.items.push(item, bytes).is_ok();
        if !fits {
            if self.overflow == Overflow::Refuse {
                return false;
            }
            drop(waiting.items.take_all());
            waiting.lagged = true;
        }
        wake(waiting);
        fits
    }

    /// Adds a final item, ignoring the limits, and closes the queue.
    fn push_last(&self, item: T) {
        lock(&self.waiting).items.push_over(item, 0);
        self.close();
    }

    /// Closes the queue. The subscriber still receives the queued items.
    pub(crate) fn close(&self) {
        let mut waiting = lock(&self.waiting);
        waiting.closed = true;
        wake(waiting);
    }

    /// Closes the queue, drops the queued items, and returns their number.
    pub(crate) fn abandon(&self) -> usize {
        let mut waiting = lock(&self.waiting);
        let items = waiting.items.take_all();
        waiting.lagged = false;
        drop(waiting);
        self.close();
        items.len()
    }

    pub(crate) fn is_closed(&self) -> bool {
        lock(&self.waiting).closed
    }

    pub(crate) fn poll_next(&self, cx: &mut Context<'_>) -> Poll<Option<Next<T>>> {
        let mut waiting = lock(&self.waiting);
        if std::mem::take(&mut waiting.lagged) {
            return Poll::Ready(Some(Next::Lagged));
        }
        if let Some(item) = waiting.items.pop() {
            return Poll::Ready(Some(Next::Item(item)));
        }
        if waiting.closed {
            return Poll::Ready(None);
        }
        waiting.waker = Some(cx.waker().clone());
        Poll::Pending
    }
}

/// Releases the lock on the queue's state and then wakes the subscriber.
fn wake<T>(mut waiting: MutexGuard<'_, SubscriberQueueState<T>>) {
    let waker = waiting.waker.take();
    drop(waiting);
    if let Some(waker) = waker {
        waker.wake();
    }
}

/// A list of subscriber queues, each paired with its subscription ID.
pub(crate) type Subscribers<T> = Vec<(u64, Arc<SubscriberQueue<T>>)>;

/// Removes a subscription and drops its queued items.
pub(crate) fn unsubscribe<T>(queues: &mut Subscribers<T>, number: u64) {
    for (_, queue) in queues.extract_if(.., |(n, _)| *n == number) {
        queue.abandon();
    }
}

/// A task that forwards events from a queue to a subscriber. It runs on the node's arbiter.
pub(crate) type Pump = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A request to register a new subscription. `pump` is the task that forwards queued events to the
/// subscriber. It is `None` if the subscriber polls the queue directly.
pub(crate) struct NewSubscription<T> {
    pub(crate) number: u64,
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

/// Publishes node or link events to subscribers. The subscriber list is `None` after the publisher has been
/// closed.
///
/// Every part of the node publishes these events directly instead of through an actor. An event may report
/// that an actor has failed, and the failed actor could not forward that event.
pub(crate) struct Publisher<T>(Mutex<Option<Subscribers<T>>>);

impl<T> Default for Publisher<T> {
    fn default() -> Self {
        Self(Mutex::new(Some(Vec::new())))
    }
}

impl<T: Clone> Publisher<T> {
    /// Adds a subscriber with the subscription ID `number`. If the publisher is already closed, the
    /// subscriber receives only the final event `last`, if there is one.
    pub(crate) fn add(&self, number: u64, queue: Arc<SubscriberQueue<T>>, last: Option<T>) {
        match &mut *lock(&self.0) {
            Some(queues) => {
                queues.retain(|(_, queue)| !queue.is_closed());
                queues.push((number, queue));
            }
            None => end(&queue, last),
        }
    }

    pub(crate) fn has_subscribers(&self) -> bool {
        lock(&self.0).as_ref().is_some_and(|queues| !queues.is_empty())
    }

    /// Publishes an event. Returns false if any queue was full.
    pub(crate) fn publish(&self, event: &T) -> bool {
        self.publish_sized(event, 0)
    }

    /// Publishes an event, charging `bytes` bytes against the memory limit of each subscriber's queue.
    /// Returns false if any queue was full.
    pub(crate) fn publish_sized(&self, event: &T, bytes: usize) -> bool {
        let mut queues = lock(&self.0);
        let Some(queues) = &mut *queues else { return true };
        queues.retain(|(_, queue)| !queue.is_closed());
        queues.iter().fold(true, |all, (_, queue)| queue.push(event.clone(), bytes) && all)
    }

    /// Ends a subscription immediately, if it exists.
    pub(crate) fn remove(&self, number: u64) {
        if let Some(queues) = &mut *lock(&self.0) {
            unsubscribe(queues, number);
        }
    }

    /// Publishes a final event, if given, and closes all queues.
    pub(crate) fn close(&self, last: Option<T>) {
        for (_, queue) in lock(&self.0).take().into_iter().flatten() {
            end(&queue, last.clone());
        }
    }
}

fn end<T>(queue: &SubscriberQueue<T>, last: Option<T>) {
    match last {
        Some(last) => queue.push_last(last),
        None => queue.close(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn next(queue: &SubscriberQueue<u32>) -> Option<Option<u32>> {
        match queue.poll_next(&mut Context::from_waker(Waker::noop())) {
            Poll::Pending => None,
            Poll::Ready(None) => Some(None),
            Poll::Ready(Some(Next::Item(n))) => Some(Some(n)),
            Poll::Ready(Some(Next::Lagged)) => Some(Some(u32::MAX)),
        }
    }

    #[test]
    fn restarting_queue_drops_its_items_and_reports_it_once() {
        let queue = SubscriberQueue::new(2, 100, Overflow::Restart);
        assert_eq!([1, 2, 3, 4].map(|n| queue.push(n, 1)), [true, true, false, true]);
        assert_eq!([next(&queue), next(&queue), next(&queue)], [Some(Some(u32::MAX)), Some(Some(4)), None]);
    }

    #[test]
    fn refusing_queue_keeps_its_items() {
        let queue = SubscriberQueue::new(5, 2, Overflow::Refuse);
        assert_eq!([1, 2, 3].map(|n| queue.push(n, 1)), [true, true, false]);
        assert_eq!(next(&queue), Some(Some(1)));
        assert!(queue.push(4, 1));
        queue.close();
        assert_eq!([next(&queue), next(&queue), next(&queue)], [Some(Some(2)), Some(Some(4)), Some(None)]);
    }
}
