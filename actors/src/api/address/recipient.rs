//! Turns an address back into an actix `Recipient`.

use actix::Recipient;

use super::remote::Remote;
use crate::api::relay::{Forwarder, Relayed, Waiting};
use crate::metrics::DropReason;
use crate::public_types::peer_message::PeerMessage;
use crate::public_types::{SendError, Stopped};
use crate::send_queues::link::losses;
use crate::supervisor::CatchPanic;

impl<M: PeerMessage<Result = ()>> Remote<M> {
    /// Returns a [`Recipient`] that forwards its messages in order, for code that expects a local actor.
    ///
    /// Messages wait in the recipient's mailbox while the send queue is full. `Recipient::send` completes when the
    /// message is queued, and not when it is handled. An undelivered message is logged, and counted as
    /// `memberlist_dropped{reason="undelivered"}`.
    ///
    /// `Recipient::connected` does not reveal the end of the address, so use [`ended`](Self::ended) for that.
    ///
    /// # Errors
    /// Returns [`Stopped`] if the node has stopped.
    pub fn recipient(&self) -> Result<Recipient<M>, Stopped> {
        let node = &self.peer.node;
        node.relays.recipient(node, ToAddress(self.clone()))
    }
}

struct ToAddress<M>(Remote<M>);

impl<M: PeerMessage<Result = ()>> Forwarder<M> for ToAddress<M> {
    /// Each address has its own relay, because a relay scans all of its mailboxes.
    fn destination(&self) -> String {
        let peer = &self.0.peer;
        format!("address {} {} {}", peer.number, peer.id().run(), peer.name())
    }

    fn settings(&self) -> String {
        String::new()
    }

    fn forward(&mut self, Relayed { msg, reply, .. }: Relayed<M>) -> Option<Waiting> {
        let remote = self.0.clone();
        Some(Box::pin(async move {
            // A panic in the application's `Serialize` is reported as the loss of this message.
            let queued = CatchPanic(std::pin::pin!(remote.send_wait(&msg))).await;
            if let Err(why) = queued.unwrap_or_else(|panic| Err(SendError::Encode(panic))) {
                remote.peer.node.counters.drop(DropReason::Undelivered);
                losses::message(&remote.peer.node, remote.peer.id(), M::KIND, &why);
            } else if let Some(reply) = reply {
                let _ = reply.send(());
            }
        }))
    }
}
