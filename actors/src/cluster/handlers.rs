//! Registration of the application's message handlers and shared states.

use actix::{Addr, Recipient};

use crate::cluster::Cluster;
use crate::cluster::registration::{DEFAULT_HANDLER, Registration};
use crate::cluster::shared_value::{Shared, SharedValue};
use crate::messaging::subscription::Subscription;
use crate::public_types::peer_message::{FromPeer, PeerMessage, Request};
use crate::public_types::upload::Upload;
use crate::public_types::{SendError, ShareError, SharedState, Stopped, UserBytes};

impl Cluster {
    /// Registers an actor as the handler for messages of type `M`. This is the usual way to receive messages.
    ///
    /// The handler receives one-way messages, requests and broadcasts. For a request, the handler's result is
    /// the response. An [async function](crate::handler_fn) or a [channel](crate::channel()) can be used
    /// instead of an actor. If the handler needs the sender or the deadline, use
    /// [`serve_requests`](Cluster::serve_requests).
    ///
    /// Each message is handled at most once. A message is lost if the handler panics, or if it is still queued when
    /// the actor stops. The sender of a lost request receives [`AskError::HandlerGone`](crate::AskError::HandlerGone).
    /// A [leave](Cluster::leave) waits for the queued messages, even if the subscription has been dropped.
    ///
    /// The node logs a warning with the `KIND` if an actor panics while it has pending messages. It also logs
    /// a warning if an actor's thread is blocked for several seconds, provided that the actor has handled at
    /// least one message.
    ///
    /// # Order
    /// Messages from one sender on the ordered [`Lane`](crate::Lane) enter an actor's mailbox in the order of sending,
    /// whatever their types. The exception is backpressure: while 64 messages or 4 MiB of one type are unfinished,
    /// other types may overtake the further messages of that type. On the other lanes, the order holds within a type.
    ///
    /// Other types may also overtake a type that the sender holds back, at the request of the receiver or
    /// because too many requests await their responses. Without these exceptions, 64 pending `Acquire`
    /// requests would block the `Release` that they wait for.
    ///
    /// The order also holds for registered actors, and for messages to the local node. Each handler function
    /// and each channel counts as a separate actor. Releases up to 0.1.4 keep the order only within a type.
    ///
    /// # Backpressure
    /// The handler's queue holds 1,024 messages or 4 MiB. In addition, up to 64 messages or 4 MiB are passed
    /// to the actor's mailbox, regardless of its capacity. A slow handler delays neither the node nor other
    /// handlers.
    ///
    /// When the queue is full, the node asks its peers to pause messages of this type, which then wait at the
    /// sender. They fail with `Never(Busy)` if the handler finishes no message for
    /// [`Config::link_window`](crate::Config::link_window). Datagrams cannot be paused, so they are dropped and counted as
    /// `memberlist_dropped{reason="handler_busy"}`.
    ///
    /// # Overload
    /// After a request has expired, requests that have waited for half of their time are skipped, until the handler is
    /// idle or none has expired for one timeout. A request with a longer timeout than the expired request loses only
    /// half of that shorter timeout. Skipped requests time out, and count as `memberlist_dropped{reason="expired"}`.
    ///
    /// A request frees its place among the 64 at its deadline, even if its handler is still running. To limit the
    /// running calls, for example to the size of a connection pool, use
    /// [`concurrent_handler_fn`](crate::concurrent_handler_fn).
    ///
    /// Expired requests stay in the mailbox of a stuck actor. After 65,536 of them or 256 MiB without any result, the
    /// actor gets only one request per second or per timeout, until it returns a result.
    ///
    /// Responses are sent from the actor's thread. A handler that blocks that thread can therefore delay the responses to
    /// the other requests in its mailbox. Once the node has seen that, it passes one message at a time.
    ///
    /// # Replacing a handler
    /// Each message [`KIND`](PeerMessage::KIND) has one handler, whether registered by `serve`,
    /// [`serve_from`](Cluster::serve_from) or [`serve_requests`](Cluster::serve_requests). A new handler
    /// replaces the old handler, which still receives the messages already queued for it. When the new
    /// handler's subscription ends, the old handler is not restored. An actor that is served again receives its
    /// backlog first.
    ///
    /// If the new handler's type has the same `KIND` but different fields, the old handler stays in place.
    /// The new handler receives no messages, and the node logs both types.
    ///
    /// # Errors
    /// Returns [`Stopped`] if the node has stopped.
    pub fn serve<M: PeerMessage>(&self, to: Recipient<M>) -> Result<Subscription, Stopped> {
        self.node().register(Registration::messages(DEFAULT_HANDLER, None, to))
    }

    /// Registers a handler that receives each message with its sender, as a [`FromPeer`]. The sender of a
    /// broadcast is the originating node.
    ///
    /// Prefer [`serve_requests`](Cluster::serve_requests), which also provides the deadline. See
    /// [`serve`](Cluster::serve) for ordering and backpressure.
    ///
    /// # Errors
    /// Returns [`Stopped`] if the node has stopped.
    pub fn serve_from<M: PeerMessage>(&self, to: Recipient<FromPeer<M>>) -> Result<Subscription, Stopped> {
        self.node().register(Registration::messages_from(DEFAULT_HANDLER, to))
    }

    /// Registers a handler that receives each message with its sender and deadline, as a [`Request`]. Use this
    /// if the handler needs either of them, and [`serve`](Cluster::serve) otherwise.
    ///
    /// A long-running handler can use the deadline to cancel work once the caller has stopped waiting. See
    /// [`serve`](Cluster::serve) for ordering and backpressure.
    ///
    /// ```
    /// use actix::prelude::*;
    /// use actix_memberlist::prelude::*;
    /// use actix_memberlist::{Request, Stopped};
    /// use serde::{Deserialize, Serialize};
    /// use tokio::time::timeout_at;
    ///
    /// #[derive(Message, PeerMessage, Serialize, Deserialize)]
    /// #[rtype(result = "Option<u64>")]
    /// #[peer_message(json, kind = "words.Count/1")]
    /// struct Count {
    ///     word: String,
    /// }
    ///
    /// // Stands in for a slow query.
    /// async fn count(word: String) -> u64 {
    ///     word.len() as u64
    /// }
    ///
    /// struct Counter;
    ///
    /// impl Actor for Counter {
    ///     type Context = Context<Self>;
    /// }
    ///
    /// impl Handler<Request<Count>> for Counter {
    ///     type Result = ResponseFuture<Option<u64>>;
    ///
    ///     fn handle(&mut self, request: Request<Count>, _: &mut Context<Self>) -> Self::Result {
    ///         Box::pin(async move {
    ///             let counting = count(request.msg.word);
    ///             match request.deadline {
    ///                 Some(deadline) => timeout_at(deadline.into(), counting).await.ok(),
    ///                 // Only messages sent with `ask` have a deadline.
    ///                 None => Some(counting.await),
    ///             }
    ///         })
    ///     }
    /// }
    ///
    /// fn serve_counts(node: &Cluster) -> Result<(), Stopped> {
    ///     node.serve_requests::<Count>(Counter.start().recipient())?.detach();
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    /// Returns [`Stopped`] if the node has stopped.
    pub fn serve_requests<M: PeerMessage>(&self, to: Recipient<Request<M>>) -> Result<Subscription, Stopped> {
        self.node().register(Registration::requests(DEFAULT_HANDLER, to))
    }

    /// Registers an actor as the handler for [uploads](crate::Peer::upload) whose head (the message sent
    /// before the body) has type `M`. Prefer this to [`serve`](Self::serve) for data that should be streamed
    /// rather than held in memory.
    ///
    /// The actor receives an [`Upload`] as soon as the transfer begins. At most 64 uploads from one peer may be
    /// pending, and 128 in total. Further uploads are rejected.
    ///
    /// If the handler responds before the body ends, the rest of the body
    /// is not sent. Messages of type `M` without a body go to the [`serve`](Self::serve) handler.
    ///
    /// # Errors
    /// Returns [`Stopped`] if the node has stopped.
    pub fn serve_upload<M: PeerMessage>(&self, to: Recipient<Upload<M>>) -> Result<Subscription, Stopped> {
        self.node().register(Registration::uploads(DEFAULT_HANDLER, to))
    }

    /// Registers a handler for untyped bytes, like `NotifyMsg` in HashiCorp memberlist. Prefer
    /// [`serve`](Self::serve) with a typed message.
    ///
    /// The handler's queue holds 1,024 messages or 4 MiB, and its mailbox 64 messages or 4 MiB. Further
    /// messages are dropped and counted. If several handlers are registered, each receives every message.
    ///
    /// # Errors
    /// Returns [`Stopped`] if the node has stopped.
    #[doc(alias = "NotifyMsg", alias = "Delegate")]
    pub fn serve_bytes(&self, to: Recipient<UserBytes>) -> Result<Subscription, Stopped> {
        self.node().register(Registration::bytes(to))
    }

    /// Exchanges an actor's state during push/pull, like `LocalState` and `MergeRemoteState` in HashiCorp
    /// memberlist. Prefer a [`SharedMap`](crate::SharedMap), or a [`Shared`] value for a custom CRDT.
    ///
    /// Only one actor can be registered for each `SharedState::KEY`, and a new registration replaces the
    /// previous actor. At most 1,024 received states or 4 MiB are queued for merging.
    ///
    /// # Errors
    /// Returns [`Stopped`] if the node has stopped.
    #[doc(alias = "LocalState", alias = "MergeRemoteState")]
    pub fn share<S: SharedState>(&self, to: Addr<S>) -> Result<Subscription, Stopped> {
        self.node().register(Registration::share(to))
    }

    /// Replicates a custom CRDT to all nodes until this node stops, and immediately requests the peers'
    /// copies of the value.
    ///
    /// Prefer [`shared_map_with`](Self::shared_map_with) unless you need your own merge function.
    ///
    /// # Errors
    /// Returns a [`ShareError`] if, for example, the value is too large or its key is already in use. The
    /// value is not shared in that case.
    pub fn share_value<T: SharedValue>(&self, value: &Shared<T>) -> Result<(), ShareError> {
        let registrations = value.attach(self.node().clone())?;
        for registration in registrations {
            let subscription = self.node().register(registration).map_err(|_| SendError::Stopped)?;
            subscription.detach();
        }
        Ok(())
    }
}
