//! A remote member as an actix `Recipient`: a small local actor that forwards the messages.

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

/// The capacity of the actor's mailbox; `Recipient::do_send` ignores it.
const MAILBOX: usize = 1024;

/// The actor that forwards messages to a peer.
struct Relay {
    peer: Peer,
    /// Replaces the plain mailbox if the node has a trace hook.
    traced: Option<TracedMailbox<Self>>,
}

impl Actor for Relay {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        if let Some(mailbox) = &self.traced {
            mailbox.attach(ctx);
        }
    }
}

impl Supervised for Relay {}

impl<M: PeerMessage<Result = ()>> Handler<M> for Relay {
    type Result = ();

    fn handle(&mut self, msg: M, _: &mut Context<Self>) {
        let peer = &self.peer;
        // A panic in the user's `Serialize` is reported as the loss of this message.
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
    /// A [`Recipient`](actix::Recipient) that forwards its messages to this member, for code that expects a local actor.
    /// Messages are sent as by [`send`](Self::send). One that does not fit into the queue, or is not delivered, is lost: a
    /// `Recipient` of messages without a result cannot return an error. It is counted (`memberlist_dropped{reason="undelivered"}`),
    /// and the log says why. The forwarding actor runs on the node's thread, and ends with the last address.
    ///
    /// # Errors
    /// [`Stopped`].
    pub fn recipient<M: PeerMessage<Result = ()> + Unpin>(&self) -> Result<Recipient<M>, Stopped> {
        let (sender, receiver) = actix::dev::channel::channel(MAILBOX);
        let (addr, traced) =
            self.node.trace_hook.is_some().then(|| TracedAddr::with_mailbox(MAILBOX)).unzip();
        let relay = Relay { peer: self.clone(), traced };
        let restarts = Restarts::new(&self.node.core, "recipient");
        let relay = async move { restarts.spawn_actor(relay, receiver) };
        let work = ToDelegates::Work(Box::pin(relay));
        self.node.mailboxes.delegates.insist(work).map_err(|_| Stopped)?;
        Ok(addr.map_or_else(|| actix::Addr::new(sender).recipient(), Recipient::from))
    }
}
