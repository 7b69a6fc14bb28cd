//! A remote member as an actix `Recipient`: a small local actor that forwards the messages.

use actix::{Actor, Context, Handler, Recipient, Supervised};

use crate::api::peer::Peer;
use crate::core::Restarts;
use crate::messages::ToDelegates;
use crate::messaging::link::losses;
use crate::metrics::DropReason;
use crate::supervisor::catch;
use crate::types::peer_message::PeerMessage;
use crate::types::{SendError, Stopped};

/// The capacity of the actor's mailbox; `Recipient::do_send` ignores it.
const MAILBOX: usize = 1024;

/// The actor that forwards messages to a peer.
struct Relay(Peer);

impl Actor for Relay {
    type Context = Context<Self>;
}

impl Supervised for Relay {}

impl<M: PeerMessage<Result = ()>> Handler<M> for Relay {
    type Result = ();

    fn handle(&mut self, msg: M, _: &mut Context<Self>) {
        let Self(peer) = self;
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
        let relay = Relay(self.clone());
        let restarts = Restarts::new(&self.node.core, "recipient");
        let relay = async move { restarts.spawn_actor(relay, receiver) };
        let work = ToDelegates::Work(Box::pin(relay));
        self.node.mailboxes.delegates.insist(work).map_err(|_| Stopped)?;
        Ok(actix::Addr::new(sender).recipient())
    }
}
