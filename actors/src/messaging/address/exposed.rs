//! The guard that keeps the address of a local actor usable.

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::context::actor_messages::Backlog;
use crate::messaging::context::MessagingContext;
use crate::messaging::subscription::Subscription;
use crate::public_types::address::Address;
use crate::runtime::now;

/// A guard that is dropped within this time was probably a temporary, as in `node.expose(actor)?.address()`.
const TEMPORARY_LIFETIME: Duration = Duration::from_millis(1);

/// Keeps an [`Address`] usable; see [`Cluster::expose`](crate::Cluster::expose).
///
/// The address ends when this guard is dropped, when the actor stops, or when the node leaves or stops. The actor
/// still receives the messages that the node has accepted for it.
///
/// `node.expose(actor)?.address()` drops the guard, and so returns an address that has already ended. The node warns
/// once for each message type if a guard is dropped within 1 ms, without having received a message.
///
/// The guard holds a `Recipient`, so an actor that stores its own guard runs until it calls `ctx.stop()`.
#[must_use = "the address ends when this guard is dropped; keep the guard in a variable or a field"]
pub struct Exposed<M> {
    node: Arc<MessagingContext>,
    /// The random number of the actor's handler.
    number: u64,
    /// Keeps that handler registered.
    serving: Subscription,
    created_at: Instant,
    message: PhantomData<fn(M)>,
}

impl<M> Exposed<M> {
    pub(crate) fn new(node: Arc<MessagingContext>, number: u64, serving: Subscription) -> Self {
        Self { node, number, serving, created_at: now(), message: PhantomData }
    }

    /// Returns the address. If the node leaves and joins again, the old address stays ended, and this method returns
    /// a new address.
    pub fn address(&self) -> Address<M> {
        Address::new(&self.node.core.view.borrow().local().id, self.number)
    }
}

impl<M> Drop for Exposed<M> {
    fn drop(&mut self) {
        self.node.exposed.remove(self.number);

        if now() - self.created_at < TEMPORARY_LIFETIME {
            self.serving.end(Backlog::DeliverOrWarn);
        }
    }
}

impl<M> fmt::Debug for Exposed<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Exposed").field(&self.address()).finish()
    }
}
