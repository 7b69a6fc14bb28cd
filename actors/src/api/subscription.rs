//! The subscription of an actor to events of a node.

use std::sync::{Arc, Weak};

use crate::actor_messages::ToDelegates;
use crate::runtime::Inbox;

/// A subscription. Dropping it ends it, unless it is [detached](Subscription::detach).
///
/// An actor that keeps its own subscription keeps itself alive, since the subscription holds its address:
/// detach it, or keep it elsewhere.
#[must_use = "a subscription ends when it is dropped, with `let _ =` too: keep it in a variable, or call `.detach()`"]
pub struct Subscription {
    number: u64,
    node: Option<Weak<Inbox<ToDelegates>>>,
}

impl std::fmt::Debug for Subscription {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Subscription").field("number", &self.number).finish_non_exhaustive()
    }
}

impl Subscription {
    pub(crate) fn new(number: u64, node: &Arc<Inbox<ToDelegates>>) -> Self {
        Self { number, node: Some(Arc::downgrade(node)) }
    }

    /// Keeps the subscription for as long as the node and the subscriber run.
    pub fn detach(mut self) {
        self.node = None;
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        if let Some(delegates) = self.node.take().and_then(|node| node.upgrade()) {
            let _ = delegates.insist(ToDelegates::Unsubscribe { number: self.number });
        }
    }
}
