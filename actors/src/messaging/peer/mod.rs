//! The handle for sending messages, requests, uploads and datagrams to another member.
//!
//! Reliable messages and requests are queued on the peer's [`Link`], the ordered channel that outlives TCP connections.

use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use memberlist_protocol::internal::lock;
use memberlist_protocol::link::Lane;
use memberlist_protocol::membership::{Member, NodeId};
use memberlist_protocol::trace_context::TraceContext;
use memberlist_protocol::wire::handler_name::HandlerName;
use tokio::time::Instant;

use crate::context::datagrams::Target;
use crate::messaging::context::MessagingContext;
use crate::messaging::forwarder::Destination;
use crate::messaging::message_bytes::{MessageBytes, encode_message};
use crate::messaging::outcome::{self, OutcomeReceiver, UnseenFailure, UnseenFailures};
use crate::messaging::requests::{Response, SendMode};
use crate::messaging::send_queues::delivery::DeliveryReport;
use crate::messaging::send_queues::{
    Link, LinkStatus, MessageKind, Order, OutboundMessage, WhenFull, losses,
};
use crate::public_types::message_type::{FindType, MessageType};
use crate::public_types::peer_message::PeerMessage;
use crate::public_types::{AskError, Cause, NotSent, SendError, peer_message};
use crate::runtime::{Core, after};

mod upload;

/// A handle for sending messages to one member. Get it from [`Cluster::peer`](crate::Cluster::peer) or
/// [`Cluster::peers`](crate::Cluster::peers).
///
/// Use [`ask`](Self::ask) for requests, [`send`](Self::send) for reliable one-way messages,
/// [`cast`](Self::cast) for messages that may be lost, and [`upload`](Self::upload) for streams.
///
/// The handle does not keep the node running. It refers to one instance of the member, so sending fails after
/// that instance has left, died or restarted.
#[derive(Clone)]
pub struct Peer {
    id: NodeId,
    pub(super) mode: SendMode,
    /// False for a numbered handler, whose casts travel over the link.
    uses_datagrams: bool,
    /// False for the library's one-way messages, whose losses it repairs or reports elsewhere.
    logs_losses: bool,
    pub(super) trace: TraceSource,
    pub(crate) node: Arc<MessagingContext>,
    /// The link of the first one-way message. Finding it again would cost a lock that all peers share.
    cached_link: OnceLock<Arc<Link>>,
    unseen_failures: UnseenFailures,
}

/// The source of the trace context that is attached to messages sent to a peer.
#[derive(Clone, Copy, Debug)]
pub(super) enum TraceSource {
    /// The node's trace hook provides the context of the current span.
    Hook,
    Fixed(Option<TraceContext>),
}

/// The constants of a message type that decide how it is sent.
struct MessageClass {
    kind: &'static str,
    lane: Lane,
    find_type: Option<FindType>,
    is_library: bool,
}

impl MessageClass {
    const UNTYPED: Self = Self { kind: "", lane: Lane::Ordered, find_type: None, is_library: false };

    const fn of<M: PeerMessage>() -> Self {
        Self {
            kind: M::KIND,
            lane: M::LANE,
            find_type: Some(MessageType::of::<M>),
            is_library: M::IS_LIBRARY,
        }
    }
}

impl std::fmt::Debug for Peer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Peer").field(&self.id).finish()
    }
}

impl Peer {
    pub(crate) fn new(id: NodeId, node: Arc<MessagingContext>) -> Self {
        Self {
            id,
            mode: SendMode::DEFAULT,
            uses_datagrams: true,
            logs_losses: true,
            trace: TraceSource::Hook,
            node,
            cached_link: OnceLock::new(),
            unseen_failures: UnseenFailures::default(),
        }
    }

    /// Returns a handle that sends to the peer's handlers with the ID `number`.
    pub(crate) fn into_numbered(self, number: u64) -> Self {
        Self { mode: SendMode { handler_number: number, ..self.mode }, uses_datagrams: false, ..self }
    }

    /// Returns a handle whose messages go into the overflow if the queue is full.
    pub(crate) fn into_overflowing(self, when_full: WhenFull) -> Self {
        Self { mode: SendMode { when_full, ..self.mode }, ..self }
    }

    /// Returns a handle whose messages do not wait for a starting replica.
    pub(crate) fn into_impatient(self) -> Self {
        Self { mode: SendMode { order: Order::ServedActor, ..self.mode }, ..self }
    }

    /// Returns a handle that does not log the losses of its one-way messages.
    pub(crate) fn into_unlogged(self) -> Self {
        Self { logs_losses: false, ..self }
    }

    /// Returns a handle whose messages carry `context` instead of the context of the current span.
    ///
    /// Use [`Cluster::trace_context`](crate::Cluster::trace_context) to save a context for a message that is
    /// sent later, or pass `None` to keep messages out of the trace.
    #[must_use]
    pub fn with_trace_context(&self, context: Option<TraceContext>) -> Self {
        Self { trace: TraceSource::Fixed(context), ..self.clone() }
    }

    #[inline(always)]
    fn trace_context(&self) -> Option<TraceContext> {
        match self.trace {
            TraceSource::Hook => self.node.core.inject_trace(),
            TraceSource::Fixed(context) => context,
        }
    }

    /// Returns the name that identifies the peer's handler for messages of the given `kind`.
    pub(crate) fn handler(&self, kind: &'static str) -> HandlerName<'static> {
        // Handlers of untyped bytes are not numbered.
        let number = if kind.is_empty() { 0 } else { self.mode.handler_number };
        HandlerName { kind, number }
    }

    /// Returns the member's name and instance. A restarted node is a new instance, and needs a new `Peer`.
    pub fn id(&self) -> &NodeId {
        &self.id
    }

    /// Returns the peer's node name.
    pub fn name(&self) -> &str {
        self.id.name()
    }

    /// Returns the member's current record, or `None` if this instance is no longer alive or suspect.
    pub fn member(&self) -> Option<Arc<Member>> {
        self.node.core.live_member(&self.id)
    }

    /// Sends untyped bytes in a datagram, like `SendBestEffort` in HashiCorp memberlist. Prefer
    /// [`cast`](Self::cast).
    ///
    /// The peer's [`Cluster::serve_bytes`](crate::Cluster::serve_bytes) handlers receive the bytes. Delivery
    /// is at most once and unordered. A payload that may exceed the path MTU is sent over the link instead.
    ///
    /// # Errors
    /// - [`SendError::TooLarge`] if the bytes do not fit into a packet of
    ///   [`Config::udp_buffer_size`](crate::Config::udp_buffer_size).
    /// - [`SendError::Gone`] if the peer is no longer a member.
    /// - [`SendError::Full`] if the send queue is full.
    /// - [`SendError::Stopped`] if the node has stopped.
    #[doc(alias = "SendBestEffort")]
    pub fn cast_bytes(&self, bytes: Bytes) -> Result<(), SendError> {
        match self.send_datagram(None, &bytes) {
            Err(SendError::TooLarge { .. }) => {
                // The bytes may exceed the path MTU. Use the link, unless they do not fit into any packet.
                let shared = &self.node.shared;
                let target = self.datagram_target()?;
                shared.datagrams.check(&target, "", bytes.len(), shared.longest_datagram())?;
                self.send_bytes(bytes)?;
                Ok(())
            }
            result => result,
        }
    }

    /// Sends a best-effort message in a datagram. This method never blocks.
    ///
    /// Delivery is at most once and unordered, and the sender is not notified of a loss. Small messages that
    /// are sent in quick succession share a packet. A message that may exceed the path MTU is sent over the
    /// link instead.
    ///
    /// On a network without UDP, the message travels over TCP, and can still be lost.
    ///
    /// # Errors
    /// The message is not sent if the call fails.
    /// - [`SendError::TooLarge`] if the message exceeds
    ///   [`Config::max_message_size`](crate::Config::max_message_size).
    /// - [`SendError::Encode`] if the message cannot be encoded.
    /// - [`SendError::Gone`] if the peer is no longer a member.
    /// - [`SendError::Full`] if the send queue is full.
    /// - [`SendError::Stopped`] if the node has stopped.
    #[doc(alias = "datagram", alias = "udp")]
    pub fn cast<M: PeerMessage>(&self, message: &M) -> Result<(), SendError> {
        peer_message::encode_in(message, |bytes| self.cast_encoded::<M>(bytes))?
    }

    /// Sends an encoded message in a datagram, or over the link if it is too large for a datagram.
    #[inline]
    fn cast_encoded<M: PeerMessage>(&self, bytes: &[u8]) -> Result<(), SendError> {
        peer_message::check_tagged::<M>();
        let message_type = MessageType::of::<M>();
        match self.send_datagram(Some(&message_type), bytes) {
            Err(SendError::TooLarge { .. }) => {
                self.queue::<M>(Bytes::copy_from_slice(bytes))?;
                Ok(())
            }
            result => result,
        }
    }

    /// Queues a datagram. `message_type` is `None` for untyped bytes. The error `TooLarge` means that the caller must
    /// use the link instead.
    fn send_datagram(&self, message_type: Option<&MessageType>, bytes: &[u8]) -> Result<(), SendError> {
        if !self.uses_datagrams {
            // No size fits, so that the caller falls back to the link.
            return Err(SendError::TooLarge { len: bytes.len(), max: 0 });
        }

        let shared = &self.node.shared;
        let wire_kind = match message_type {
            Some(message_type) => shared.wire_kind(message_type, Some(&self.id))?,
            None => "",
        };
        let target = self.datagram_target()?;

        // A cast has the same size limit as any message in a gossip packet.
        let max_size = shared.max_broadcast.load(Relaxed);
        shared.datagrams.push(&target, wire_kind, bytes, max_size)
    }

    /// Returns the destination for the peer's datagrams.
    fn datagram_target(&self) -> Result<Target, SendError> {
        let core = &self.node.core;
        let member = self.member().ok_or_else(|| missing_member_error(core))?;
        let addr = member.addr;
        if !core.config.allows(addr.ip()) {
            return Err(SendError::NotAllowed(addr));
        }

        Ok(Target { addr, id: Some(self.id.clone()), run: self.id.run() })
    }

    /// Queues a one-way message for the peer's [handler](crate::Cluster::serve). This method never blocks.
    ///
    /// Messages arrive [in order](crate::Cluster::serve) and without duplicates, even across reconnections.
    /// Await the returned [`Sent`] to learn whether the message was delivered. Use [`ask`](Self::ask) if you need
    /// to know that the handler ran.
    ///
    /// # Queue limits
    /// The queue for one peer holds [`Config::peer_queue_depth`](crate::Config::peer_queue_depth) messages or
    /// [`Config::peer_queue_bytes`](crate::Config::peer_queue_bytes).
    ///
    /// A full queue still accepts messages for a handler that has little in it, up to an eighth of the
    /// remaining reserve. The reserve is as large as the queue, so the queues can hold up to twice their
    /// configured sizes. Each topic and each registered actor counts as one handler.
    ///
    /// The same rules apply to `total_queue_bytes`, which all peers share, and to the 4,096 requests to one
    /// peer that may wait for responses.
    ///
    /// # Errors
    /// The message is not queued if the call fails.
    /// - [`SendError::TooLarge`] if the message exceeds
    ///   [`Config::max_message_size`](crate::Config::max_message_size).
    /// - [`SendError::Encode`] if the message cannot be encoded.
    /// - [`SendError::Gone`] if the peer is no longer a member.
    /// - [`SendError::Full`] if the queue for this peer is full. [`send_wait`](Self::send_wait) waits for
    ///   capacity instead.
    /// - [`SendError::Stopped`] if the node has stopped.
    pub fn send<M: PeerMessage>(&self, message: &M) -> Result<Sent, SendError> {
        let bytes = encode_message(message)?;
        self.queue_typed::<M>(bytes, None)
    }

    /// Queues a one-way message like [`send`](Self::send), but waits for capacity if the queue is full.
    ///
    /// A sender that waits fills only half of the queue, so a bulk transfer leaves capacity for other messages.
    /// Senders that wait for the same handler take turns. If the future is dropped, the message is not sent.
    ///
    /// # Errors
    /// Returns the same errors as [`send`](Self::send), except [`SendError::Full`].
    ///
    /// Also returns [`SendError::EarlierFailed`], once, if an earlier `send_wait` of this type has failed and its
    /// [`Sent`] was dropped. A loop that stops at the first error therefore ends when its receiver is gone. The
    /// messages that were already queued, including the last ones of a loop, may be delivered or lost. Only their
    /// `Sent` tells which.
    ///
    /// The failure is kept in this handle, and a clone starts without it. A loop that gets a new handle for each
    /// message never sees this error.
    ///
    /// # Example
    /// To know exactly which messages of a backfill have arrived, await each [`Sent`]:
    ///
    /// ```
    /// # use actix_memberlist::prelude::*;
    /// # use serde::{Deserialize, Serialize};
    /// #[derive(actix::Message, PeerMessage, Serialize, Deserialize)]
    /// #[rtype(result = "()")]
    /// struct Row(u64);
    ///
    /// // Sends rows until one fails. Returns the rows that have certainly reached the handler's queue.
    /// async fn backfill(peer: &Peer, rows: &[Row]) -> Vec<u64> {
    ///     let mut delivered = Vec::new();
    ///     for batch in rows.chunks(1000) {
    ///         let mut pending = Vec::new();
    ///         for row in batch {
    ///             if let Ok(sent) = peer.send_wait(row).await {
    ///                 pending.push((row.0, sent));
    ///             }
    ///         }
    ///
    ///         // A row can arrive although an earlier one has failed, so check the whole batch.
    ///         let expected = delivered.len() + batch.len();
    ///         for (id, sent) in pending {
    ///             if sent.await.is_ok() {
    ///                 delivered.push(id);
    ///             }
    ///         }
    ///         if delivered.len() < expected {
    ///             break;
    ///         }
    ///     }
    ///     delivered
    /// }
    /// ```
    pub async fn send_wait<M: PeerMessage>(&self, message: &M) -> Result<Sent, SendError> {
        send_wait(self, message, &self.unseen_failures).await
    }

    /// Sends a request to the peer's handler, and waits for the response until `timeout` expires.
    ///
    /// The request is handled at most once, and is never retried automatically. If the call fails,
    /// [`AskError::is_outcome_unknown`] reports whether the handler may have run.
    ///
    /// # Deadlines
    /// A handler is not started after the deadline. [`handler_fn`](crate::handler_fn),
    /// [`concurrent_handler_fn`](crate::concurrent_handler_fn) and [`channel`](crate::channel) check the
    /// deadline immediately before each call.
    ///
    /// This check is not possible for an actor, because actix calls the actor's handler. A timer cancels an
    /// actor's expired requests instead. After a process pause, an actor can wake up before that timer and
    /// start a request late. If that matters, register the actor with
    /// [`serve_requests`](crate::Cluster::serve_requests), and check
    /// [`Request::deadline`](crate::Request::deadline) at the start of the handler.
    ///
    /// A request can also start late if the peer's machine was suspended, or if a handler blocks the node's
    /// own thread. Your actors run on that thread only if you use `ClusterBuilder::arbiter`.
    ///
    /// The deadline does not cancel a handler that has already started. Dropping the future does not cancel the
    /// request either. [`serve`](crate::Cluster::serve) describes which requests an overloaded handler skips.
    ///
    /// # Errors
    /// - [`AskError::Send`] if the request could not be queued.
    /// - [`AskError::NotSent`] if delivery failed or could not be confirmed.
    /// - [`AskError::Timeout`] if no response arrived in time. A request that has not left this node by then fails
    ///   with `NotSent::Never(Expired)` instead.
    /// - [`AskError::HandlerGone`] if the handler stopped or panicked.
    /// - [`AskError::Reply`] if the response could not be encoded or decoded.
    #[doc(alias = "request", alias = "rpc")]
    pub async fn ask<M: PeerMessage>(&self, message: &M, timeout: Duration) -> Result<M::Result, AskError> {
        let deadline = Instant::from_std(after(timeout));
        let queued =
            self.begin_ask(message, deadline).inspect_err(|error| self.report_refused(M::KIND, error));
        let response = queued.map_err(AskError::Send)?;
        self.response::<M>(response, deadline).await
    }

    /// Waits for the response to a request of [`begin_ask`](Self::begin_ask).
    #[inline]
    pub(crate) fn response<M: PeerMessage>(
        &self,
        response: Response,
        deadline: Instant,
    ) -> impl Future<Output = Result<M::Result, AskError>> {
        self.node.response::<M>(&self.id, self.mode.handler_number, response, deadline)
    }

    /// Counts and logs a message that could not be queued, if a limit is the cause.
    #[cold]
    fn report_refused(&self, kind: &'static str, error: &SendError) {
        losses::report_refused(&self.node.core, &self.id, kind, error);
    }

    /// Encodes and queues a request.
    #[inline]
    pub(crate) fn begin_ask<M: PeerMessage>(
        &self,
        message: &M,
        deadline: Instant,
    ) -> Result<Response, SendError> {
        let bytes = encode_message(message)?;
        self.queue_request::<M>(bytes, deadline, self.mode.when_full)
    }

    /// Queues a request like [`ask`](Self::ask), but waits for capacity if the queue is full.
    ///
    /// The outer future completes when the request is queued, and returns a second future for the response.
    /// Time spent waiting for capacity counts towards `timeout`. If the timeout expires during
    /// that wait, the outer future completes, and the response future fails with `NotSent::Never(Expired)`.
    ///
    /// Use this for bulk work, and `ask` otherwise. Like [`send_wait`](Self::send_wait), it fills only half
    /// of the queue.
    ///
    /// # Errors
    /// The outer future returns any [`SendError`] except `Full`. The response future returns the same errors
    /// as [`ask`](Self::ask).
    pub async fn ask_wait<M: PeerMessage>(
        &self,
        message: &M,
        timeout: Duration,
    ) -> Result<impl Future<Output = Result<M::Result, AskError>> + Send + use<M>, SendError> {
        let bytes = encode_message(message)?;
        let deadline = Instant::from_std(after(timeout));

        let try_queue = || {
            // Once sent, even an expired request would have an unknown outcome. `Full` instead keeps it waiting until
            // the timeout below ends the wait.
            if Instant::now() >= deadline {
                return Err(SendError::Full);
            }
            self.queue_request::<M>(bytes.clone(), deadline, WhenFull::Wait)
        };
        let queuing = self.node.queue_in_turn(&self.id, self.handler(M::KIND), try_queue);
        // `None` if the deadline has passed before the request could be queued.
        let response = match self.node.core.timers.timeout_at(deadline, queuing).await {
            Ok(Ok(response)) => Some(response),
            Ok(Err(error)) => {
                self.report_refused(M::KIND, &error);
                return Err(error);
            }
            Err(_elapsed) => {
                self.report_refused(M::KIND, &SendError::Full);
                None
            }
        };

        let peer = self.clone();
        Ok(async move {
            let response = response.ok_or(AskError::NotSent(NotSent::Never(Cause::Expired)))?;
            peer.response::<M>(response, deadline).await
        })
    }

    /// Queues an encoded request immediately, and returns a future for the response. If `bytes` is an encoding error,
    /// that future reports the error.
    pub(crate) fn request<M: PeerMessage>(
        &self,
        bytes: Result<Bytes, SendError>,
        timeout: Duration,
    ) -> impl Future<Output = Result<M::Result, AskError>> + Send + use<M> {
        let deadline = Instant::from_std(after(timeout));
        let queued =
            bytes.and_then(|bytes| self.queue_request::<M>(bytes.into(), deadline, self.mode.when_full));
        let queued = queued.inspect_err(|error| self.report_refused(M::KIND, error));

        let peer = self.clone();
        async move {
            let response = queued.map_err(AskError::Send)?;
            peer.response::<M>(response, deadline).await
        }
    }

    fn queue_request<M: PeerMessage>(
        &self,
        bytes: MessageBytes,
        deadline: Instant,
        when_full: WhenFull,
    ) -> Result<Response, SendError> {
        let mode = SendMode { when_full, ..self.mode };
        self.node.queue_request::<M>(&self.id, mode, bytes, deadline, self.trace_context())
    }

    /// Sends untyped bytes over the link, like `SendReliable` in HashiCorp memberlist. Prefer
    /// [`send`](Self::send), which has the same guarantees.
    ///
    /// The peer's [`Cluster::serve_bytes`](crate::Cluster::serve_bytes) handlers receive the bytes. Untyped bytes carry
    /// no trace context.
    ///
    /// With HashiCorp's wire protocol, the send completes when the message has been written, without an
    /// acknowledgement.
    ///
    /// # Errors
    /// Returns the same errors as [`send`](Self::send).
    #[doc(alias = "SendReliable")]
    pub fn send_bytes(&self, bytes: Bytes) -> Result<Sent, SendError> {
        self.queue_with_outcome(&MessageClass::UNTYPED, bytes.into(), None)
    }

    /// Returns the size of the largest message or response that this node sends or accepts, in bytes; see
    /// [`Config::max_message_size`](crate::Config::max_message_size). The peer's limit may be lower.
    pub fn max_message(&self) -> usize {
        self.node.shared.max_message()
    }

    /// Returns the status of the link to this member, or the default status if nothing has been sent yet.
    pub fn status(&self) -> LinkStatus {
        self.node.links.get(&self.id).map_or_default(|link| link.status())
    }

    /// Queues an encoded message of type `M`.
    pub(crate) fn queue<M: PeerMessage>(&self, bytes: Bytes) -> Result<Sent, SendError> {
        self.queue_typed::<M>(bytes.into(), None)
    }

    fn queue_typed<M: PeerMessage>(
        &self,
        bytes: MessageBytes,
        if_unseen: Option<&UnseenFailure>,
    ) -> Result<Sent, SendError> {
        self.queue_with_outcome(&const { MessageClass::of::<M>() }, bytes, if_unseen)
    }

    /// Queues a one-way message, and returns a future for its delivery outcome. Only a sender that waits for capacity
    /// passes `if_unseen`.
    fn queue_with_outcome(
        &self,
        class: &MessageClass,
        bytes: MessageBytes,
        if_unseen: Option<&UnseenFailure>,
    ) -> Result<Sent, SendError> {
        let when_full = if if_unseen.is_some() { WhenFull::Wait } else { self.mode.when_full };
        let (sender, receiver) = outcome::channel(&self.node.core.stopped, if_unseen);
        let report =
            if self.logs_losses { DeliveryReport::One(sender) } else { DeliveryReport::Unlogged(sender) };

        if let Err(error) = self.queue_one_way(class, bytes, report, when_full) {
            receiver.mark_failure_as_seen();
            let will_retry = when_full == WhenFull::Wait && error == SendError::Full;
            if self.logs_losses && !will_retry {
                self.report_refused(class.kind, &error);
            }
            return Err(error);
        }
        Ok(Sent(receiver))
    }

    /// Queues a one-way message, whose delivery outcome goes to `report`.
    #[inline(always)]
    fn queue_one_way(
        &self,
        class: &MessageClass,
        bytes: MessageBytes,
        report: DeliveryReport,
        when_full: WhenFull,
    ) -> Result<(), SendError> {
        let MessageClass { kind, lane, find_type, is_library } = *class;
        let handler = self.handler(kind);
        // Handlers of untyped bytes get no span.
        let is_typed = find_type.is_some();
        let trace = if is_typed { self.trace_context().map(Box::new) } else { None };
        let lane = self.node.lane_for(&self.id, handler, lane, bytes.len())?;

        // Borrowing the cached link avoids changing its reference count.
        let found_link;
        let link = match self.cached_link.get() {
            Some(link) if self.node.links.is_current(link) => link,
            _ => {
                found_link = self.find_link()?;
                &found_link
            }
        };

        let order = if is_library {
            // The library orders its unlogged messages itself.
            if self.logs_losses { Order::Handler } else { Order::Connection }
        } else {
            self.node.forwarders.forward_earlier(kind, || self.destination());
            self.mode.order
        };

        let kind = MessageKind::Tell(handler);
        let outbound = OutboundMessage {
            find_type,
            trace,
            when_full,
            order,
            ..OutboundMessage::new(kind, bytes, report)
        };
        link.send(&self.node.core, lane, outbound).map_err(|(error, _report)| error)
    }

    /// Looks up the peer's link. Only the first link is cached, so a handle whose link has been replaced looks up the
    /// new link for each message.
    #[inline(never)]
    fn find_link(&self) -> Result<Arc<Link>, SendError> {
        let link = self.node.link_to(&self.id)?;
        self.cached_link.get_or_init(|| link.clone());
        Ok(link)
    }

    /// Queues the message of a `Recipient`. A failed delivery is only logged.
    pub(super) fn forward<M: PeerMessage>(&self, message: &M) -> Result<(), SendError> {
        let bytes = encode_message(message)?;
        self.queue_one_way(&MessageClass::of::<M>(), bytes, DeliveryReport::Log, WhenFull::AlwaysOverflow)
    }

    pub(super) fn destination(&self) -> Destination {
        Destination::Handler(self.id.clone(), self.mode.handler_number)
    }

    /// Pings the member and returns the round-trip time; see [`Cluster::ping`](crate::Cluster::ping).
    ///
    /// # Errors
    /// Returns the same errors as [`Cluster::ping`](crate::Cluster::ping), or [`AskError::Send`] with
    /// [`SendError::Gone`] if the peer is no longer a member.
    pub async fn ping(&self) -> Result<Duration, AskError> {
        let member = self.member().ok_or_else(|| AskError::Send(missing_member_error(&self.node.core)))?;
        self.node.shared.ping(member.name(), member.addr).await
    }
}

/// Implements [`Peer::send_wait`], also for a handle that gets a new `Peer` for each message.
///
/// # Errors
/// Returns the errors of that method.
pub async fn send_wait<M: PeerMessage>(
    peer: &Peer,
    message: &M,
    unseen: &UnseenFailures,
) -> Result<Sent, SendError> {
    let bytes = encode_message(message)?;
    let unseen = unseen.of_kind(M::KIND);
    let try_queue = || {
        let failure = lock(&unseen).take();
        match failure {
            Some(failure) => Err(SendError::EarlierFailed(failure)),
            None => peer.queue_typed::<M>(bytes.clone(), Some(&unseen)),
        }
    };
    peer.node.queue_in_turn(&peer.id, peer.handler(M::KIND), try_queue).await
}

/// Returns the error for a call to a peer that is not a member.
fn missing_member_error(core: &Core) -> SendError {
    if *core.closing.borrow() { SendError::Stopped } else { SendError::Gone }
}

/// A future for the delivery result of [`Peer::send`]. Dropping it does not cancel the message, and a later
/// failure is then logged.
///
/// `Ok` means that the message has reached the queue of the peer's handler. The message is still lost if that
/// handler stops before processing it. [`NotSent::Never`] means that no handler will receive the message.
///
/// # If the peer dies
/// While a peer is unreachable but still a member, messages to it stay queued for up to `link_window` (30 s).
/// Once the peer is declared dead, the pending messages fail, even if the peer recovers later:
///
/// | State of the message | Result |
/// |---|---|
/// | Still queued on the sender | `NotSent::Never(PeerDead)`. The message was not executed. |
/// | Sent, but not acknowledged | `NotSent::Unknown(PeerDead)` or `Unknown(LinkLost)`. The outcome is unknown. |
///
/// A pending `ask` fails with the error from the table, wrapped in `AskError::NotSent`. If the request's
/// deadline expires before the peer is declared dead, the `ask` times out instead. New calls to
/// `send` fail immediately with `SendError::Gone`.
///
/// If the peer has left or restarted, pending messages fail in the same way, but the reported cause is
/// `PeerLeft` or `Replaced`.
#[derive(Debug)]
pub struct Sent(OutcomeReceiver);

impl Future for Sent {
    type Output = Result<(), NotSent>;

    #[inline]
    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.poll(cx)
    }
}

/// Lets tests use the peer as the target of an injected fault.
#[cfg(feature = "testing")]
impl crate::network::faulty::Whom for Peer {
    fn place(&self) -> crate::network::faulty::Place {
        crate::network::faulty::Place::Of(self.id().clone())
    }
}
