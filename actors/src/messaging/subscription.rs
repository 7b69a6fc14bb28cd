//! The guard that keeps a subscription or a handler registered.

use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Weak};

use crate::context::actor_messages::{Backlog, ToDelegates};
use crate::messaging::detached::{DetachedSubscriptions, Subscriber};
use crate::runtime::Inbox;

/// Keeps a subscriber or a handler registered. Dropping this value cancels the registration, unless it was
/// [detached](Subscription::detach). A handler still receives the messages that the node has accepted for it.
///
/// The node holds the actor's address while the subscription exists, so an actor that stores its own
/// subscription keeps itself alive. To avoid that, detach the subscription or store it outside the actor.
#[must_use = "a subscription is cancelled when it is dropped, including by `let _ =`; keep it in a variable, or \
    call `.detach()`"]
pub struct Subscription {
    number: u64,
    /// The inbox of the actor that holds the registration. `None` once the subscription is detached or cancelled.
    delegates: Option<Weak<Inbox<ToDelegates>>>,
    /// Set for a subscription to events.
    events: AssertUnwindSafe<Option<Box<EventSubscription>>>,
}

/// The data with which a detached subscription to events finds the one that it replaces.
struct EventSubscription {
    subscriber: Subscriber,
    detached: Arc<DetachedSubscriptions>,
}

impl std::fmt::Debug for Subscription {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Subscription").field("number", &self.number).finish_non_exhaustive()
    }
}

impl Subscription {
    pub(crate) fn new(number: u64, delegates: &Arc<Inbox<ToDelegates>>) -> Self {
        Self { number, delegates: Some(Arc::downgrade(delegates)), events: AssertUnwindSafe(None) }
    }

    pub(crate) fn set_subscriber(&mut self, subscriber: Subscriber, detached: Arc<DetachedSubscriptions>) {
        *self.events = Some(Box::new(EventSubscription { subscriber, detached }));
    }

    /// Keeps the registration until the node or the subscriber stops.
    ///
    /// This cancels the actor's earlier detached subscription to the same events, if it has one. An actor can therefore
    /// subscribe in `started`, and still gets each event once after a restart.
    pub fn detach(mut self) {
        let replaced =
            self.events.take().and_then(|events| events.detached.insert(events.subscriber, self.number));
        match replaced {
            // Dropping this guard then cancels the earlier subscription instead.
            Some(number) => self.number = number,
            None => self.delegates = None,
        }
    }

    /// Cancels the registration. `backlog` decides what happens to the messages that are queued for the handler.
    pub(crate) fn end(&mut self, backlog: Backlog) {
        let Some(delegates) = self.delegates.take() else { return };
        if let Some(delegates) = delegates.upgrade() {
            let _ = delegates.push_unbounded(ToDelegates::Unsubscribe { number: self.number, backlog });
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.end(Backlog::Deliver);
    }
}
