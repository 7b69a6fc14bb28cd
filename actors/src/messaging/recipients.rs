//! Turns a peer or an address into an actix `Recipient`.

use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use actix::Recipient;

use crate::messaging::address::{Remote, UNKNOWN_NODE_TIMEOUT};
use crate::messaging::forwarder::{Forward, Forwarded, Waiting};
use crate::messaging::peer::Peer;
use crate::messaging::send_queues::losses;
use crate::metrics::DropReason;
use crate::public_types::peer_message::PeerMessage;
use crate::public_types::{SendError, Stopped};
use crate::supervisor::CatchPanic;

impl Peer {
    /// Returns a [`Recipient`] that forwards messages to this member, for code that expects a local actor.
    ///
    /// While the send queue is full, messages wait in the recipient's mailbox. As with a local actor, `do_send` ignores
    /// the mailbox's capacity, `try_send` fails, and `send` waits. `send` completes when the message is queued, and not
    /// when it is handled. It returns `MailboxError::Closed` if the message cannot be queued.
    ///
    /// The waiting messages are dropped if the handler finishes nothing, or the peer cannot be reached, for
    /// [`Config::link_window`](crate::Config::link_window). Every undelivered message is logged, and counted as
    /// `memberlist_dropped{reason="undelivered"}`.
    ///
    /// The recipients for one member keep the same [order](crate::Cluster::serve) as calls of
    /// [`send`](Self::send), whatever their types. A direct call can pass the messages that are still in a recipient.
    ///
    /// # Errors
    /// Returns [`Stopped`] if the node has stopped.
    pub fn recipient<M: PeerMessage<Result = ()> + Unpin>(&self) -> Result<Recipient<M>, Stopped> {
        Remote::of_member(self.clone()).recipient()
    }
}

impl<M: PeerMessage<Result = ()>> Remote<M> {
    /// Returns a [`Recipient`] for code that expects a local actor. It works like that of a [`Peer`](Peer::recipient).
    ///
    /// `Recipient::connected` does not reveal the end of the address, so use [`ended`](Self::ended) for that.
    ///
    /// # Errors
    /// Returns [`Stopped`] if the node has stopped.
    pub fn recipient(&self) -> Result<Recipient<M>, Stopped> {
        let node = &self.peer.node;
        node.forwarders.recipient(&node.shared, RemoteTarget { remote: Arc::new(self.clone()) })
    }
}

struct RemoteTarget<M> {
    remote: Arc<Remote<M>>,
}

impl<M: PeerMessage<Result = ()>> Forward<M> for RemoteTarget<M> {
    /// Each address has its own forwarder, because a forwarder scans all of its mailboxes.
    fn destination(&self) -> String {
        let peer = &self.remote.peer;
        format!("peer {} {} {}", peer.number, peer.id().run(), peer.name())
    }

    fn settings(&self) -> String {
        format!("{:?}", self.remote.peer.trace)
    }

    fn forward(&mut self, Forwarded { msg, responder, sent_at }: Forwarded<M>) -> Option<Waiting> {
        if let Some(failure) = failure_since(&self.remote.peer, M::KIND, sent_at) {
            report_dropped(&self.remote.peer, M::KIND, &failure);
            return None;
        }

        let remote = self.remote.clone();
        Some(Box::pin(async move {
            remote.wait_for_node(UNKNOWN_NODE_TIMEOUT).await;
            let queued = CatchPanic(pin!(remote.peer.forward(&msg))).await;

            // A panic in the application's `Serialize` is reported as the loss of this message.
            if let Err(error) = queued.unwrap_or_else(|panic| Err(SendError::Encode(panic))) {
                report_dropped(&remote.peer, M::KIND, &error);
            } else if let Some(responder) = responder {
                let _ = responder.send(());
            }
        }))
    }

    fn is_at_limit(&self) -> bool {
        is_at_limit(&self.remote.peer, M::KIND)
    }
}

/// Returns whether messages of `kind` wait for the peer's handler; see [`Forward::is_at_limit`].
pub fn is_at_limit(peer: &Peer, kind: &'static str) -> bool {
    let link = peer.node.links.get(peer.id());
    link.is_some_and(|link| link.is_at_limit(&peer.node.core, peer.handler(kind)))
}

/// Returns the reason if the waiting messages of `kind` have failed since `time`. The older messages in a `Recipient`
/// must then fail too, because its mailbox would otherwise grow without limit.
pub fn failure_since(peer: &Peer, kind: &'static str, time: Instant) -> Option<&'static str> {
    peer.node.links.get(peer.id())?.failure_since(peer.handler(kind), time)
}

fn report_dropped(peer: &Peer, kind: &'static str, reason: &dyn std::fmt::Display) {
    let core = &peer.node.core;
    core.counters.count_drop(DropReason::Undelivered);
    losses::log_lost_via_recipient(core, peer.id(), kind, reason);
}
