//! Turns a peer or an address into an actix `Recipient`.

use actix::Recipient;

use crate::messaging::address::Remote;
use crate::messaging::forwarder::{Destination, Forward, Forwarded, Waiting};
use crate::messaging::peer::Peer;
use crate::messaging::send_queues::losses;
use crate::metrics::DropReason;
use crate::public_types::peer_message::PeerMessage;
use crate::public_types::{SendError, Stopped};
use crate::supervisor::catch;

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
    /// The messages keep their [order](crate::Cluster::serve) with direct calls and other recipients for this member.
    /// To that end, a later message for the same actor moves them out of the mailbox, and behind the send queue. The
    /// node also does that from time to time, so that `memberlist_links_queued_bytes` shows a growing backlog.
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
        node.forwarders.recipient(&node.shared, RemoteTarget { remote: self.clone() })
    }
}

struct RemoteTarget<M> {
    remote: Remote<M>,
}

impl<M: PeerMessage<Result = ()>> Forward<M> for RemoteTarget<M> {
    fn destination(&self) -> Destination {
        self.remote.peer.destination()
    }

    fn settings(&self) -> String {
        format!("{:?}", self.remote.peer.trace)
    }

    fn forward(&mut self, Forwarded { msg, responder, .. }: Forwarded<M>) -> Option<Waiting> {
        let peer = &self.remote.peer;
        // A panic in the application's `Serialize` is reported as the loss of this message.
        let queued = catch(|| peer.forward(&msg)).unwrap_or_else(|panic| Err(SendError::Encode(panic)));
        if let Err(error) = queued {
            peer.node.core.counters.count_drop(DropReason::Undelivered);
            losses::log_lost_via_recipient(&peer.node.core, peer.id(), M::KIND, &error);
        } else if let Some(responder) = responder {
            let _ = responder.send(());
        }
        backlog(peer, M::KIND)
    }

    fn is_ready(&self) -> bool {
        !self.remote.may_appear()
    }

    fn may_share_actor(&self, kind: &'static str) -> bool {
        let peer = &self.remote.peer;
        let link = peer.node.links.get(peer.id());
        link.is_none_or(|link| link.may_share_actor(peer.handler(M::KIND), peer.handler(kind)))
    }
}

/// If messages of `kind` for the peer's handler are in the overflow, returns a future that completes when none is.
pub fn backlog(peer: &Peer, kind: &'static str) -> Option<Waiting> {
    let link = peer.node.links.get(peer.id())?;
    let handler = peer.handler(kind);
    link.overflow_bytes(handler)?;

    Some(Box::pin(async move {
        loop {
            let capacity_freed = link.capacity_freed.notified();
            if link.overflow_bytes(handler).is_none() {
                return;
            }
            capacity_freed.await;
        }
    }))
}
