//! The registration of the program's actors as handlers of messages, and for shared states.

use std::sync::Arc;

use actix::{Addr, Recipient};

use crate::api::cluster::Cluster;
use crate::api::registration::Registration;
use crate::api::shared_value::{Shared, SharedValue};
use crate::api::subscription::Subscription;
use crate::public_types::peer_message::{FromPeer, PeerMessage, Request};
use crate::public_types::trace_hook::SpanRelation;
use crate::public_types::upload::Upload;
use crate::public_types::{SendError, ShareError, SharedState, Stopped, UserBytes, peer_message};
use crate::runtime::trace_hook::SpanLabel;

impl Cluster {
    /// Sends an actor all messages of one type from other nodes: single messages, requests and
    /// broadcasts. The actor's result is the response to a request. An [async function](crate::handler_fn)
    /// or a [channel](crate::channel()) can take its place.
    ///
    /// Each [`KIND`](PeerMessage::KIND) has one handler, whether it is registered by this method, by
    /// [`serve_from`](Cluster::serve_from) or by [`serve_requests`](Cluster::serve_requests). A later
    /// handler replaces the earlier one, which still gets the messages that wait for it, but no new
    /// ones. When the subscription of the later one ends, the KIND has no handler. A handler for a type
    /// with the same KIND and other fields does not replace the earlier one: it gets no messages, and
    /// the log names both types.
    ///
    /// The queue of the actor holds 1,024 messages or 4 MiB, and its mailbox 64 or 4 MiB, whatever
    /// capacity that has. Beyond that, messages are refused with back-pressure: they are counted as
    /// `memberlist_dropped{reason="handler_busy"}`, and their senders get an error. A slow actor delays
    /// neither the node nor other handlers.
    ///
    /// Each message is handled at most once, in the order in which one peer has sent them on one
    /// [`Lane`](crate::Lane). A message whose handler panics is lost, and so are those in the queue
    /// when the actor stops; a peer that has asked gets
    /// [`AskError::HandlerGone`](crate::AskError::HandlerGone).
    ///
    /// # Errors
    /// [`Stopped`].
    pub fn serve<M: PeerMessage>(&self, to: Recipient<M>) -> Result<Subscription, Stopped> {
        self.node().register(Registration::messages(0, None, to))
    }

    /// [`serve`](Cluster::serve) for an actor that needs the sender: each message comes as a
    /// [`FromPeer`]. The sender of a broadcast is the node that has created it.
    ///
    /// # Errors
    /// [`Stopped`].
    pub fn serve_from<M: PeerMessage>(&self, to: Recipient<FromPeer<M>>) -> Result<Subscription, Stopped> {
        self.node().register(Registration::messages_from(0, to))
    }

    /// [`serve_from`](Cluster::serve_from) for an actor that also needs to know how long the sender
    /// waits for the answer: each message comes as a [`Request`]. A handler whose work takes long can
    /// end it when nobody waits any more.
    ///
    /// # Errors
    /// [`Stopped`].
    pub fn serve_requests<M: PeerMessage>(&self, to: Recipient<Request<M>>) -> Result<Subscription, Stopped> {
        self.node().register(Registration::requests(0, to))
    }

    /// [`serve`](Cluster::serve) for one of several actors that handle messages of the same type: this
    /// one gets the messages that are sent to [`Peer::at`](crate::Peer::at) that number. Each actor has
    /// a queue of its own. The KIND of the messages has at most 46 bytes.
    ///
    /// # Errors
    /// [`Stopped`].
    pub fn serve_at<M: PeerMessage>(&self, number: u64, to: Recipient<M>) -> Result<Subscription, Stopped> {
        peer_message::check_numbered::<M>();
        self.node().register(Registration::messages(number, None, to))
    }

    /// [`serve_at`](Cluster::serve_at) for an actor that gets each message as a [`Request`], as with
    /// [`serve_requests`](Cluster::serve_requests).
    ///
    /// # Errors
    /// [`Stopped`].
    pub fn serve_requests_at<M: PeerMessage>(
        &self,
        number: u64,
        to: Recipient<Request<M>>,
    ) -> Result<Subscription, Stopped> {
        peer_message::check_numbered::<M>();
        self.node().register(Registration::requests(number, to))
    }

    /// [`serve_at`](Cluster::serve_at) for an actor with a name, which the log shows when it panics or
    /// blocks its thread.
    ///
    /// # Errors
    /// [`Stopped`].
    pub fn serve_named<M: PeerMessage>(
        &self,
        number: u64,
        name: impl Into<Arc<str>>,
        to: Recipient<M>,
    ) -> Result<Subscription, Stopped> {
        peer_message::check_numbered::<M>();
        self.node().register(Registration::messages(number, Some(name.into()), to))
    }

    /// Calls a function with the messages of one type that are sent to [`Peer::at`](crate::Peer::at)
    /// that number. This is for libraries that pass messages on: it saves a queue and a mailbox. The
    /// function runs on the node's thread, where it must not block. If the message has a span, the function runs
    /// inside that span.
    ///
    /// # Errors
    /// [`Stopped`].
    pub fn serve_in_place<M: PeerMessage<Result = ()>>(
        &self,
        number: u64,
        call: impl FnMut(FromPeer<M>) + Send + 'static,
    ) -> Result<Subscription, Stopped> {
        peer_message::check_numbered::<M>();
        self.node().register(Registration::in_place(number, SpanLabel::child(M::KIND, None), Box::new(call)))
    }

    /// [`serve_in_place`](Self::serve_in_place) for envelopes of the messages of type `kind` on a topic. Their spans
    /// link to the publisher's span.
    #[doc(hidden)]
    pub fn serve_topic_in_place<M: PeerMessage<Result = ()>>(
        &self,
        number: u64,
        (topic, kind): (Arc<str>, &'static str),
        call: impl FnMut(FromPeer<M>) + Send + 'static,
    ) -> Result<Subscription, Stopped> {
        peer_message::check_numbered::<M>();
        let label = SpanLabel { kind, name: Some(topic), relation: SpanRelation::Link };
        self.node().register(Registration::in_place(number, label, Box::new(call)))
    }

    /// Sends an actor the messages of one type that have a body
    /// ([`Peer::upload`](crate::Peer::upload)), each as an [`Upload`] when it begins. At most 64 of
    /// them may be unanswered; more are refused. If the answer comes before the end of the body, the
    /// rest is not sent. Other messages of the type go to the handler of [`serve`](Self::serve).
    ///
    /// # Errors
    /// [`Stopped`].
    pub fn serve_upload<M: PeerMessage>(&self, to: Recipient<Upload<M>>) -> Result<Subscription, Stopped> {
        self.node().register(Registration::uploads(0, to))
    }

    /// [`serve_upload`](Cluster::serve_upload) for one of several actors that handle uploads of the
    /// same type: this one gets those of [`Peer::upload_at`](crate::Peer::upload_at) that number.
    ///
    /// # Errors
    /// [`Stopped`].
    pub fn serve_upload_at<M: PeerMessage>(
        &self,
        number: u64,
        to: Recipient<Upload<M>>,
    ) -> Result<Subscription, Stopped> {
        peer_message::check_numbered::<M>();
        self.node().register(Registration::uploads(number, to))
    }

    /// Sends an actor the untyped bytes that users of other nodes broadcast or send to this node. Its
    /// queue holds 1,024 messages or 4 MiB, and its mailbox 64 or 4 MiB; beyond that the newest are
    /// dropped and counted. If there are several handlers, each gets every message.
    ///
    /// # Errors
    /// [`Stopped`].
    pub fn serve_bytes(&self, to: Recipient<UserBytes>) -> Result<Subscription, Stopped> {
        self.node().register(Registration::bytes(to))
    }

    /// Shares the state of an actor: the nodes exchange their states, and each merges those of the
    /// others. Each key has one actor; a later one replaces an earlier one. At most 1,024 states or 4
    /// MiB may wait to be merged.
    ///
    /// # Errors
    /// [`Stopped`].
    pub fn share<S: SharedState>(&self, to: Addr<S>) -> Result<Subscription, Stopped> {
        self.node().register(Registration::share(to))
    }

    /// Shares a value with all nodes for as long as this one runs, and requests the others' copies at once.
    ///
    /// # Errors
    /// [`ShareError`]; the value is not shared then.
    pub fn share_value<T: SharedValue>(&self, value: &Shared<T>) -> Result<(), ShareError> {
        for registration in value.attach(self.node().clone())? {
            self.node().register(registration).map_err(|_| SendError::Stopped)?.detach();
        }
        Ok(())
    }
}
