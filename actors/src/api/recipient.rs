//! Exposes a remote member as an actix `Recipient`, using a small local actor that forwards the messages.

use actix::{Actor, Context, Handler, Recipient, Supervised};

use crate::actor_messages::ToDelegates;
use crate::api::peer::Peer;
use crate::api::traced_addr::{TracedAddr, TracedMailbox};
use crate::metrics::DropReason;
use crate::public_types::peer_message::PeerMessage;
use crate::public_types::{SendError, Stopped};
use crate::runtime::Restarts;
use crate::send_queues::link::losses;
use crate::supervisor::catch;

/// The capacity of the forwarding actor's mailbox. `Recipient::do_send` ignores this limit.
const MAILBOX_CAPACITY: usize = 1024;

/// The actor that forwards messages to a peer.
struct Forwarder {
    peer: Peer,
    /// A mailbox that preserves each sender's trace context. It is used instead of the ordinary mailbox if
    /// the node has a trace hook.
    traced: Option<TracedMailbox<Self>>,
}

impl Actor for Forwarder {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        if let Some(mailbox) = &self.traced {
            mailbox.attach(ctx);
        }
    }
}

impl Supervised for Forwarder {}

impl<M: PeerMessage<Result = ()>> Handler<M> for Forwarder {
    type Result = ();

    fn handle(&mut self, msg: M, _: &mut Context<Self>) {
        let peer = &self.peer;
        // A panic in the application's `Serialize` is reported as the loss of this message.
        let why = match catch(|| peer.forward(&msg)) {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error,
            Err(panic) => SendError::Encode(panic),
        };
        peer.node.counters.drop(DropReason::Undelivered);
        losses::message(&peer.node, peer.id(), M::KIND, &why);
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
    /// The forwarding actor runs on the node's thread, and stops when the last clone of the recipient is
    /// dropped.
    ///
    /// # Errors
    /// Returns [`Stopped`] if the node has stopped.
    pub fn recipient<M: PeerMessage<Result = ()> + Unpin>(&self) -> Result<Recipient<M>, Stopped> {
        let (sender, receiver) = actix::dev::channel::channel(MAILBOX_CAPACITY);
        let (addr, traced) =
            self.node.trace_hook.is_some().then(|| TracedAddr::with_mailbox(MAILBOX_CAPACITY)).unzip();
        let forwarder = Forwarder { peer: self.clone(), traced };
        let restarts = Restarts::new(&self.node.core, "recipient");
        let forwarder = async move { restarts.spawn_actor(forwarder, receiver) };
        let work = ToDelegates::Work(Box::pin(forwarder));
        self.node.mailboxes.delegates.push_unbounded(work).map_err(|_| Stopped)?;
        Ok(addr.map_or_else(|| actix::Addr::new(sender).recipient(), Recipient::from))
    }
}
