//! Exposes a remote member as an actix `Recipient`.

use actix::Recipient;

use crate::messaging::peer::Peer;
use crate::messaging::relay::{Forwarder, Relayed, Waiting};
use crate::messaging::send_queues::losses;
use crate::metrics::DropReason;
use crate::public_types::peer_message::PeerMessage;
use crate::public_types::{SendError, Stopped};
use crate::supervisor::catch;

/// Sends the messages of a `Recipient` to a peer.
struct ToPeer {
    peer: Peer,
}

impl<M: PeerMessage<Result = ()>> Forwarder<M> for ToPeer {
    fn destination(&self) -> String {
        format!("peer {} {}", self.peer.id().run(), self.peer.name())
    }

    fn settings(&self) -> String {
        format!("{} {:?}", self.peer.number, self.peer.trace)
    }

    fn forward(&mut self, message: Relayed<M>) -> Option<Waiting> {
        let peer = &self.peer;
        // A panic in the application's `Serialize` is reported as the loss of this message.
        let queued = match catch(|| peer.forward(&message.msg)) {
            Ok(queued) => queued,
            Err(panic) => Err(SendError::Encode(panic)),
        };
        if let Err(error) = queued {
            peer.node.core.counters.count_drop(DropReason::Undelivered);
            losses::log_lost_via_recipient(&peer.node.core, peer.id(), M::KIND, &error);
        }

        if let Some(reply) = message.reply {
            let _ = reply.send(());
        }
        None
    }
}

impl Peer {
    /// Returns a [`Recipient`](actix::Recipient) that forwards messages to this member, for code that expects
    /// a local actor.
    ///
    /// Messages are forwarded with [`send`](Self::send), but errors cannot be returned to the caller. If the
    /// queue is full or delivery fails, the message is dropped, logged, and counted as
    /// `memberlist_dropped{reason="undelivered"}`.
    ///
    /// All recipients for one member forward their messages in the order of sending, whatever their types. A task on
    /// the node's thread does the forwarding, so a direct call of [`send`](Self::send) can overtake those messages.
    ///
    /// # Errors
    /// Returns [`Stopped`] if the node has stopped.
    pub fn recipient<M: PeerMessage<Result = ()> + Unpin>(&self) -> Result<Recipient<M>, Stopped> {
        self.node.relays.recipient(&self.node.shared, ToPeer { peer: self.clone() })
    }
}
