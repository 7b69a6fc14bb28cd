//! The handle for sending messages to an address.

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::{Duration, Instant};

use memberlist_protocol::membership::{MemberState, NodeId, View};

use super::watch;
use crate::messaging::context::MessagingContext;
use crate::messaging::peer::{Peer, Sent};
use crate::public_types::address::Address;
use crate::public_types::peer_message::PeerMessage;
use crate::public_types::{AskError, SendError};
use crate::runtime::{after, now};

/// The time for which calls wait for an unknown node. An address can arrive before the gossip about its node.
const UNKNOWN_NODE_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns whether `id` has this node's name, or is in the member list. If the list only has another instance with the
/// same name, `id` is still unknown, because either instance may be the newer one.
fn is_known(view: &View, id: &NodeId) -> bool {
    id.name() == view.local().name() || view.get(id.name()).is_some_and(|member| member.id == *id)
}

/// Returns whether this node has nothing more to learn about `id` before it can make or refuse a call.
fn is_settled(view: &View, id: &NodeId) -> bool {
    let is_dead = view.get(id.name()).is_some_and(|member| member.state == MemberState::Dead);
    is_known(view, id) && !is_dead
}

/// A handle for sending messages to the actor at an [`Address`]. Get it from
/// [`Cluster::resolve`](crate::Cluster::resolve).
///
/// The calls work like those of a [`Peer`]. Once the address has ended, they fail with
/// [`Cause::NoHandler`](crate::Cause::NoHandler), or with [`SendError::Gone`] if the actor's node is not a member.
///
/// If this node does not know the actor's node yet, all calls except [`send`](Self::send) wait for that node, until
/// 3 s after `resolve`. They also wait for a node that is listed as dead but still has a connection to this node,
/// because its messages can arrive before its refutation.
///
/// The address of a node that has restarted causes the same wait.
pub struct Remote<M> {
    pub(crate) peer: Peer,
    /// The time until which calls wait for the actor's node. Set if that node was expected when the address was
    /// resolved.
    waits_until: Option<Instant>,
    message: PhantomData<fn(M)>,
}

impl<M: PeerMessage> Remote<M> {
    /// `is_connected` returns whether a node has a connection to this node.
    pub(crate) fn new(
        node: Arc<MessagingContext>,
        address: &Address<M>,
        is_connected: impl FnOnce(&NodeId) -> bool,
    ) -> Self {
        // An invalid address gets the wildcard ID, which is never a member, so all calls fail.
        let (id, number) = address.parse().unwrap_or_else(|| (NodeId::anybody(), 0));
        let (is_known, is_settled) = {
            let view = node.core.view.borrow();
            (is_known(&view, &id), is_settled(&view, &id))
        };
        let may_appear = !id.is_anybody() && !is_settled && (!is_known || is_connected(&id));

        Self {
            peer: Peer::new(id, node).into_numbered(number),
            waits_until: may_appear.then(|| after(UNKNOWN_NODE_TIMEOUT)),
            message: PhantomData,
        }
    }

    /// Returns the handle for the handler to which `peer` sends.
    pub(crate) fn of_member(peer: Peer) -> Self {
        Self { peer, waits_until: None, message: PhantomData }
    }

    /// Sends a request, and waits for the response until `timeout` expires.
    ///
    /// # Errors
    /// Returns the same errors as [`Peer::ask`].
    pub async fn ask(&self, message: &M, timeout: Duration) -> Result<M::Result, AskError> {
        let time_waited = self.wait_for_node(timeout).await;
        self.peer.ask(message, timeout.saturating_sub(time_waited)).await
    }

    /// Queues a one-way message. This method never waits.
    ///
    /// # Errors
    /// Returns the same errors as [`Peer::send`], or [`SendError::UnknownNode`] if the other calls would wait.
    pub fn send(&self, message: &M) -> Result<Sent, SendError> {
        match self.peer.send(message) {
            Err(SendError::Gone) if self.may_appear() => Err(SendError::UnknownNode),
            result => result,
        }
    }

    /// Queues a one-way message, and waits for capacity if the queue is full.
    ///
    /// # Errors
    /// Returns the same errors as [`Peer::send_wait`].
    pub async fn send_wait(&self, message: &M) -> Result<Sent, SendError> {
        self.wait_for_node(UNKNOWN_NODE_TIMEOUT).await;
        self.peer.send_wait(message).await
    }

    /// Waits until the address has ended, or until this node cannot reach it because this node has left or stopped.
    ///
    /// The future also completes if the actor's node is declared dead. After a partition, that actor may still be
    /// running, and its address works again once the partition heals.
    ///
    /// While such futures are pending, this node polls the actor's node four times per second, for up to 4,096
    /// addresses each time. Further addresses on that node take turns. An address that is neither used nor watched
    /// causes no traffic.
    ///
    /// Create the future once, outside of any loop, because it needs a poll to complete. The future may complete before
    /// the last messages from the actor have been handled.
    #[doc(alias = "monitor", alias = "watch", alias = "Terminated")]
    pub fn ended(&self) -> impl Future<Output = ()> + Send + use<M> {
        let remote = self.clone();
        async move {
            remote.wait_for_node(UNKNOWN_NODE_TIMEOUT).await;
            watch::ended(&remote.peer).await;
        }
    }

    /// Returns whether the actor's node is unknown, and the gossip about it may still arrive.
    pub(crate) fn may_appear(&self) -> bool {
        let is_waiting = self.waits_until.is_some_and(|waits_until| now() < waits_until);
        is_waiting && !is_settled(&self.peer.node.core.view.borrow(), self.peer.id())
    }

    /// Waits for at most `timeout` until the actor's node is known. Returns the time that has passed.
    async fn wait_for_node(&self, timeout: Duration) -> Duration {
        let Some(waits_until) = self.waits_until else { return Duration::ZERO };
        if now() >= waits_until {
            return Duration::ZERO;
        }

        let core = &self.peer.node.core;
        let start = now();
        let mut views = core.view.follow();
        let node_is_known = views.until(|view| is_settled(view, self.peer.id()));
        let deadline = waits_until.min(after(timeout));
        // Boxing keeps the future small for the calls that need not wait.
        let _ = Box::pin(core.timers.timeout_at(deadline.into(), node_is_known)).await;
        now() - start
    }
}

impl<M> Clone for Remote<M> {
    fn clone(&self) -> Self {
        Self { peer: self.peer.clone(), waits_until: self.waits_until, message: PhantomData }
    }
}

impl<M> fmt::Debug for Remote<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Remote").field(self.peer.id()).finish()
    }
}
