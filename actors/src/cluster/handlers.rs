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
    /// `docs/guide/messages.md` states the five rules for remote actors. The next sections add their rare cases.
    ///
    /// # Order
    /// The order holds for each actor, whether it is served, exposed or registered, and also for messages to the local
    /// node. Each handler function and each channel counts as a separate actor.
    ///
    /// - A message waits for the large messages and the backlog ahead of it. If that backlog waits for the message in
    ///   turn, the backlog fails as stuck. Use another [`Lane`](crate::peer_messages::Lane) for such a type.
    /// - Urgent and bulk types keep their order only within the type. Casts, broadcasts and responses have none.
    /// - A `Recipient` keeps its order only with the calls to the same peer, address or name.
    /// - If a type moves to another actor, its peers need a round trip to learn of the new order.
    /// - [`SendTo`](crate::node_actor::SendTo) counts as sent when the `Node` actor handles it.
    ///
    /// # Starting replicas
    /// While a replica is [starting](crate::Phase::Starting), the messages of a type that it does not serve yet wait at
    /// their senders. They fail with `NoHandler` when the startup ends, or after
    /// [`Config::link_window`](crate::Config::link_window). The types that have waited together keep their order,
    /// and other types pass them. Casts, broadcasts, uploads and `ask_all` do not wait.
    ///
    /// # Backpressure
    /// An actor runs as many messages concurrently as it would locally, until it is far behind.
    ///
    /// A message is unfinished until the handler has returned its result, or until its deadline. The mailbox's capacity
    /// does not apply to it. A slow handler does not delay the node, and shares only the following limits and the
    /// [send queues](crate::Peer::send) with other actors.
    ///
    /// A handler is far behind at 1,024 one-way messages, at 16,384 messages in all, or at 4 MiB plus half of
    /// [`Config::total_queue_bytes`](crate::Config::total_queue_bytes). What other handlers hold beyond their 4 MiB is
    /// subtracted from that setting first. The node then asks its peers to pause this type until half has finished.
    ///
    /// - The paused messages fail with `Never(Busy)` if the handler finishes nothing for
    ///   [`Config::link_window`](crate::Config::link_window), within a further 10 s. An expired request counts as
    ///   finished, and a new connection restarts that time.
    /// - Datagrams cannot be paused, so they are dropped and counted as `memberlist_dropped{reason="handler_busy"}`. So
    ///   are the messages in transit beyond 65,536, or beyond 4.5 times `total_queue_bytes`.
    /// - A caller has [`Config::peer_queue_depth`](crate::Config::peer_queue_depth) pending requests for each peer,
    ///   plus a reserve for its less busy handlers.
    /// - A `SyncArbiter` gets 64 messages of one type at a time, once it has returned a result. So does an actor whose
    ///   first result comes from a thread without a runtime.
    /// - While 64 responses wait behind 32 MiB of others, their actor gets no further messages. A caller that reads
    ///   nothing for 1 s no longer counts, and gets errors instead of the responses beyond 160 MiB.
    /// - If requests or responses keep exceeding the bandwidth, all of them time out until the load falls. Peers that
    ///   share one IP address outside loopback can also time out if they send over 40 MiB simultaneously.
    ///
    /// # Overload
    /// The receiver shortens a timeout by about 0.1 %, to allow for clock drift. Skipped requests time out, and count
    /// as `memberlist_dropped{reason="expired"}`.
    ///
    /// As in plain actix, an actor whose calls wait for a connection pool answers nothing in time under a lasting
    /// overload. A [`concurrent_handler_fn`](crate::concurrent_handler_fn) with the size of the pool keeps answering.
    ///
    /// Functions, channels and actors that block their thread skip requests earlier under overload, so that the
    /// remaining requests have enough time. After a request has expired in their backlog, they skip those that have
    /// waited for half of their time, until the backlog is gone or none has expired for one timeout. A request with a
    /// longer timeout than the expired request loses only half of that shorter timeout. A handler that needs over half
    /// of the timeout responds to almost nothing until the load falls.
    ///
    /// Expired requests stay in the mailbox of a stuck actor. After 65,536 of them or 256 MiB without any result, the
    /// actor gets only one request per second or per timeout, until it returns a result. That interval doubles with
    /// each further 32 MiB.
    ///
    /// Responses are sent from the actor's thread. A handler that blocks that thread can therefore delay the responses
    /// to the other requests in its mailbox. After its first burst, the node passes it one message at a time.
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

    /// Registers a handler that receives each message with its sender, as a [`FromPeer`]. Prefer
    /// [`serve_requests`](Cluster::serve_requests), which also provides the deadline.
    ///
    /// The sender of a broadcast is the originating node. See [`serve`](Cluster::serve) for ordering and backpressure.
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
    /// The handler has the same [limits](Self::serve) as any other. If several handlers are registered,
    /// each receives every message.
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
    /// previous actor. At most 1,024 received states or 4 MiB are queued for merging. The state is fetched and handed
    /// off like a [`Shared`] value.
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
