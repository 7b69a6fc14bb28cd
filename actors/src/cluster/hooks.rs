//! Hidden methods that the crates `services`, `raft` and `admin` call.
//!
//! These methods are released, so they must stay as they are. New hooks belong in [`crate::internal`].

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use actix::Recipient;
use bytes::Bytes;
use futures_core::Stream;
use memberlist_protocol::link::{Carrier, Limits};
use memberlist_protocol::membership::View;
use tokio::sync::oneshot;

use crate::cluster::Cluster;
use crate::cluster::registration::Registration;
use crate::maps::handles::{Shareable, SharedMap};
use crate::maps::local_map::MapOptions;
use crate::messaging::peer::{Peer, Sent};
use crate::messaging::subscription::Subscription;
use crate::metrics::{JobMetrics, KeyedMetrics, ScheduleMetrics};
use crate::public_types::message_type::MessageType;
use crate::public_types::peer_message::{FromPeer, PeerMessage, Request};
use crate::public_types::replication::FlushReport;
use crate::public_types::trace_hook::SpanRelation;
use crate::public_types::upload::Upload;
use crate::public_types::{AskError, SendError, Stopped, peer_message, readable};
use crate::runtime::rewritten_sources::SourceProblems;
use crate::runtime::trace_hook::SpanLabel;

impl Cluster {
    /// Spawns a task on the node's thread. Prefer `tokio::spawn` with a [`WeakCluster`](crate::WeakCluster), because a
    /// task that blocks this thread stalls the node.
    ///
    /// The task is cancelled when the node stops. If the task panics, the panic is logged and counted, and
    /// the task is not restarted.
    ///
    /// # Errors
    /// Returns [`Stopped`] if the node has stopped.
    #[doc(hidden)]
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> Result<(), Stopped> {
        self.node().spawn(task)
    }

    /// Calls `read` with the current view, which is cheaper than cloning it. `read` must be quick and must not
    /// call the node, because the node cannot publish a new view in the meantime. Used by the services crate.
    #[doc(hidden)]
    pub fn with_view<R>(&self, read: impl FnOnce(&View) -> R) -> R {
        read(&self.node().core.view.borrow())
    }

    /// Returns whether the node has a trace hook. The services crate skips its tracing work if there is no
    /// hook.
    #[doc(hidden)]
    pub fn has_trace_hook(&self) -> bool {
        self.node().core.trace_hook.is_some()
    }

    /// Returns the metrics of the keyed actors that are hosted under `name`. The services crate uses the
    /// returned handle to update these metrics.
    #[doc(hidden)]
    pub fn keyed_metrics(&self, name: &str) -> Arc<Mutex<KeyedMetrics>> {
        self.node().core.counters.keyed.entry(name)
    }

    /// Returns the metrics of the singleton or job called `name`. The services crate uses the returned handle
    /// to update these metrics.
    #[doc(hidden)]
    pub fn job_metrics(&self, name: &str) -> Arc<Mutex<JobMetrics>> {
        self.node().core.counters.jobs.entry(name)
    }

    /// Returns the metrics of the scheduled job called `name`. The services crate uses the returned handle to
    /// update these metrics.
    #[doc(hidden)]
    pub fn schedule_metrics(&self, name: &str) -> Arc<Mutex<ScheduleMetrics>> {
        self.node().core.counters.schedules.entry(name)
    }

    /// Returns whether a connection to `addr` can be opened on this node's network within `timeout`. The
    /// connection is closed without sending data. Used by `doctor`.
    ///
    /// # Errors
    /// Returns [`Stopped`] if the node has stopped.
    #[doc(hidden)]
    pub async fn can_connect(&self, addr: SocketAddr, timeout: Duration) -> Result<bool, Stopped> {
        let endpoint = self.node().endpoint.clone();
        let (responder, response) = oneshot::channel();

        // An endpoint may be called only from the node's thread.
        self.spawn(async move {
            // The endpoint is released before the wait, so that the wait does not keep a stopped node's port.
            let dial = endpoint.upgrade().map(|endpoint| endpoint.dial_without_handshake(addr));
            let Some(dial) = dial else { return };
            let is_connected = matches!(tokio::time::timeout(timeout, dial).await, Ok(Ok(_)));
            let _ = responder.send(is_connected);
        })?;
        response.await.map_err(|_| Stopped)
    }

    /// Returns the problems that suggest a proxy which rewrites source addresses. Used by `doctor`.
    #[doc(hidden)]
    pub fn source_problems(&self) -> SourceProblems {
        self.node().core.rewritten.problems(crate::runtime::now())
    }

    /// Registers a handler under the numeric ID `number`, so that several actors can handle the same message
    /// type. Prefer `Services::register`, which addresses actors by name.
    ///
    /// The handler receives the messages sent through [`Peer::at`](crate::Peer::at) with the same ID, and has
    /// its own queue. The message's `KIND` must be at most 46 bytes long.
    ///
    /// # Errors
    /// Returns [`Stopped`] if the node has stopped.
    #[doc(hidden)]
    pub fn serve_at<M: PeerMessage>(&self, number: u64, to: Recipient<M>) -> Result<Subscription, Stopped> {
        peer_message::check_numbered::<M>();
        self.node().register(Registration::messages(number, None, to))
    }

    /// Registers a [numbered handler](Cluster::serve_at) that receives each message as a [`Request`]. Prefer
    /// [`serve_requests`](Cluster::serve_requests) or `Services::register`.
    ///
    /// # Errors
    /// Returns [`Stopped`] if the node has stopped.
    #[doc(hidden)]
    pub fn serve_requests_at<M: PeerMessage>(
        &self,
        number: u64,
        to: Recipient<Request<M>>,
    ) -> Result<Subscription, Stopped> {
        peer_message::check_numbered::<M>();
        self.node().register(Registration::requests(number, to))
    }

    /// Registers a [numbered handler](Cluster::serve_at) with a name. The node logs the name if the actor
    /// panics or blocks its thread. Prefer `Services::register`.
    ///
    /// # Errors
    /// Returns [`Stopped`] if the node has stopped.
    #[doc(hidden)]
    pub fn serve_named<M: PeerMessage>(
        &self,
        number: u64,
        name: impl Into<Arc<str>>,
        to: Recipient<M>,
    ) -> Result<Subscription, Stopped> {
        peer_message::check_numbered::<M>();
        self.node().register(Registration::messages(number, Some(name.into()), to))
    }

    /// Registers a function as a [numbered handler](Cluster::serve_at) that runs on the thread that has read
    /// the message. Prefer [`serve`](Cluster::serve) with [`handler_fn`](crate::handler_fn).
    ///
    /// Messages reach the function without passing through a queue or a mailbox. This method is intended for
    /// libraries that only forward messages. The function must not block. If the message has a span, the
    /// function runs inside that span.
    ///
    /// # Errors
    /// Returns [`Stopped`] if the node has stopped.
    #[doc(hidden)]
    pub fn serve_in_place<M: PeerMessage<Result = ()>>(
        &self,
        number: u64,
        mut call: impl FnMut(FromPeer<M>) + Send + 'static,
    ) -> Result<Subscription, Stopped> {
        peer_message::check_numbered::<M>();
        let label = SpanLabel::child(M::KIND, None);
        let forward = move |message, _size| {
            call(message);
            // The result tells whether the receivers keep up. There is no queue that could fall behind.
            true
        };
        let registration = Registration::in_place(number, label, None, Box::new(forward));
        self.node().register(registration)
    }

    /// Registers an [in-place handler](Self::serve_in_place) for the envelopes published on a topic. An
    /// envelope is a message that wraps an encoded application message, and `kind` names the type of that
    /// inner message. The handler's tracing spans are linked to the publisher's span.
    ///
    /// `call` returns whether the subscribers run on the current thread and keep up. Only then may a connection
    /// run on that thread.
    #[doc(hidden)]
    pub fn serve_topic_in_place<M: PeerMessage<Result = ()>>(
        &self,
        number: u64,
        (topic, kind): (Arc<str>, &'static str),
        mut call: impl FnMut(FromPeer<M>) -> bool + Send + 'static,
    ) -> Result<Subscription, Stopped> {
        peer_message::check_numbered::<M>();
        let label = SpanLabel { kind, name: Some(topic), relation: SpanRelation::Link };
        let forward = move |message, _size| call(message);
        let registration = Registration::in_place(number, label, None, Box::new(forward));
        self.node().register(registration)
    }

    /// Registers an upload handler under the numeric ID `number`. The handler receives the uploads sent by
    /// [`Peer::upload_at`](crate::Peer::upload_at) with the same ID. Prefer
    /// [`serve_upload`](Cluster::serve_upload), and identify the destination in the upload's head message.
    ///
    /// # Errors
    /// Returns [`Stopped`] if the node has stopped.
    #[doc(hidden)]
    pub fn serve_upload_at<M: PeerMessage>(
        &self,
        number: u64,
        to: Recipient<Upload<M>>,
    ) -> Result<Subscription, Stopped> {
        peer_message::check_numbered::<M>();
        self.node().register(Registration::uploads(number, to))
    }
}

impl Peer {
    /// Returns a handle that sends to the member's [numbered handler](crate::Cluster::serve_at). Prefer
    /// `Services::find`, which addresses actors by name.
    ///
    /// The number 0 selects the handler that was registered with [`Cluster::serve`](crate::Cluster::serve).
    /// All messages from the returned handle use the link, never datagrams. Upload handlers are numbered
    /// separately; see [`upload_at`](Self::upload_at).
    #[must_use]
    #[doc(hidden)]
    pub fn at(&self, number: u64) -> Self {
        self.clone().into_numbered(number)
    }

    /// Streams a body to the member's [numbered upload handler](crate::Cluster::serve_upload_at). Prefer
    /// [`upload`](Self::upload), and identify the destination in the `head` message.
    ///
    /// # Errors
    /// Returns the same errors as [`upload`](Self::upload).
    #[doc(hidden)]
    pub async fn upload_at<M: PeerMessage>(
        &self,
        number: u64,
        head: &M,
        body: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
    ) -> Result<M::Result, AskError> {
        peer_message::check_numbered::<M>();
        self.upload_to(number, head, body).await
    }

    /// Sends a message that was already encoded with [`to_bytes`](crate::to_bytes). This lets the caller
    /// encode a message once and send the same bytes to several peers. Prefer
    /// [`Cluster::send_all`](crate::Cluster::send_all), which also encodes only once.
    ///
    /// The bytes must be an encoded `M`, because the peer compares `M` with the message type that its handler
    /// expects.
    ///
    /// # Errors
    /// Returns the same errors as [`send`](Self::send).
    #[doc(hidden)]
    pub fn send_encoded<M: PeerMessage>(&self, bytes: Bytes) -> Result<Sent, SendError> {
        // The bytes may come from another type that has the same encoding. In that case, `M` may not be
        // registered yet, and `MessageType::of` registers it.
        if readable::is_new::<M>() {
            MessageType::of::<M>();
        }
        self.queue::<M>(bytes)
    }

    /// Returns the maximum size, in bytes, of a message that is delivered in order within its [`Lane`](crate::Lane). A
    /// larger message uses a separate connection, and later messages may overtake it if the handle is unlogged.
    ///
    /// The result is the smaller of this node's and the peer's
    /// [`Config::max_ordered_size`](crate::Config::max_ordered_size). Until the peer's setting is known, the
    /// local setting is returned. Applications should rely on that setting rather than call this method.
    #[doc(hidden)]
    pub fn max_ordered(&self) -> usize {
        // The main connection of a link carries the ordered messages.
        let local_max = Limits::of(&self.node.core.config).over(Carrier::Main);
        let peer_limits = self.node.links.get(self.id()).and_then(|link| link.limits());
        let Some(peer_limits) = peer_limits else { return local_max };
        let peer_max = peer_limits.over(Carrier::Main);
        local_max.min(peer_max)
    }
}

impl<K: Shareable, V: Shareable> SharedMap<K, V> {
    /// Fetches the latest writes from every reachable node that has the map open. In the returned report,
    /// `confirmed` lists the nodes whose writes were fetched. Used by the services crate.
    #[doc(hidden)]
    pub async fn refresh(&self, within: Duration) -> FlushReport {
        self.local_map.refresh(within).await
    }
}

impl MapOptions {
    /// Accepts writes whose timestamps are far in the future, instead of deferring them.
    ///
    /// The services crate uses this option for values where the content, not the timestamp, resolves
    /// conflicts. Those values must be visible even on a node whose clock is behind.
    #[doc(hidden)]
    pub fn accept_future_writes(mut self) -> Self {
        self.accepts_future_writes = true;
        self
    }
}
