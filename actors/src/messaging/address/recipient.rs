//! Turns an address back into an actix `Recipient`.

use std::pin::pin;
use std::time::Instant;

use actix::Recipient;
use futures_util::FutureExt;
use tokio::time::timeout;

use super::remote::Remote;
use crate::messaging::peer::Sent;
use crate::messaging::relay::{Forwarder, Relayed, Waiting};
use crate::messaging::send_queues::losses;
use crate::metrics::DropReason;
use crate::public_types::peer_message::PeerMessage;
use crate::public_types::{SendError, Stopped};
use crate::runtime::now;
use crate::supervisor::CatchPanic;

impl<M: PeerMessage<Result = ()>> Remote<M> {
    /// Returns a [`Recipient`] that forwards its messages in order, for code that expects a local actor.
    ///
    /// While the send queue is full, each message waits in the recipient's mailbox for up to
    /// [`Config::link_window`](crate::Config::link_window), and is then dropped. An undelivered message is logged,
    /// and counted as `memberlist_dropped{reason="undelivered"}`. `Recipient::send` completes when the message is
    /// queued, and not when it is handled.
    ///
    /// `Recipient::connected` does not reveal the end of the address, so use [`ended`](Self::ended) for that.
    ///
    /// # Errors
    /// Returns [`Stopped`] if the node has stopped.
    pub fn recipient(&self) -> Result<Recipient<M>, Stopped> {
        let node = &self.peer.node;
        node.relays.recipient(&node.shared, ToAddress { remote: self.clone() })
    }
}

/// Sends the messages of a `Recipient` to an address.
struct ToAddress<M> {
    remote: Remote<M>,
}

impl<M: PeerMessage<Result = ()>> Forwarder<M> for ToAddress<M> {
    /// Each address has its own relay, because a relay scans all of its mailboxes.
    fn destination(&self) -> String {
        let peer = &self.remote.peer;
        format!("address {} {} {}", peer.number, peer.id().run(), peer.name())
    }

    fn settings(&self) -> String {
        String::new()
    }

    fn forward(&mut self, Relayed { msg, reply, sent_at }: Relayed<M>) -> Option<Waiting> {
        let remote = self.remote.clone();
        Some(Box::pin(async move {
            let queuing = pin!(queue_within_link_window(&remote, &msg, sent_at));
            let queued = CatchPanic(queuing).await;

            // A panic in the application's `Serialize` is reported as the loss of this message.
            if let Err(error) = queued.unwrap_or_else(|panic| Err(SendError::Encode(panic))) {
                let core = &remote.peer.node.core;
                core.counters.count_drop(DropReason::Undelivered);
                losses::log_lost_via_recipient(core, remote.peer.id(), M::KIND, &error);
            } else if let Some(reply) = reply {
                let _ = reply.send(());
            }
        }))
    }
}

/// Waits for capacity only for a limited time, because a stuck actor must not make the mailbox grow forever.
async fn queue_within_link_window<M: PeerMessage>(
    remote: &Remote<M>,
    message: &M,
    sent_at: Instant,
) -> Result<Sent, SendError> {
    let link_window = remote.peer.node.core.config.link_window;
    let time_left = link_window.saturating_sub(now() - sent_at);
    let queuing = remote.send_wait(message);

    // Even an expired timer can take a millisecond, which would limit the rate of the drops.
    let queued =
        if time_left.is_zero() { queuing.now_or_never() } else { timeout(time_left, queuing).await.ok() };
    queued.unwrap_or(Err(SendError::Full))
}
