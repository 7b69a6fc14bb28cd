//! The handle of another member: messages, requests, uploads and datagrams to it.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_core::Stream;
use memberlist_protocol::link::{Carrier, Lane, Limits};
use memberlist_protocol::membership::{Member, NodeId};
use memberlist_protocol::trace_context::TraceContext;
use memberlist_protocol::wire::handler_name::HandlerName;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::actor_messages::{OutboundUpload, ToTransport};
use crate::api::handle::HandleNode;
use crate::public_types::message_type::{FindType, MessageType};
use crate::public_types::peer_message::PeerMessage;
use crate::public_types::upload::{BodyPiece, SENT, WAITING};
use crate::public_types::{AskError, NotSent, SendError, peer_message, readable};
use crate::runtime::{Core, after};
use crate::send_queues::datagrams::Target;
use crate::send_queues::delivery::DeliveryReport;
use crate::send_queues::link::{LinkStatus, MessageKind, OutboundMessage};
use crate::user_messages::requests::{Outcome, Response, lost};

/// The handle of another member. It does not keep the node running, and may outlive the member: then sending is an error.
#[derive(Clone)]
pub struct Peer {
    id: NodeId,
    /// The number of the handler that messages go to, and whether short ones may go in datagrams.
    number: u64,
    datagrams: bool,
    trace: TraceSource,
    pub(super) node: Arc<HandleNode>,
}

/// Where the messages to a peer get their trace context.
#[derive(Clone, Copy)]
enum TraceSource {
    Hook,
    Fixed(Option<TraceContext>),
}

impl std::fmt::Debug for Peer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Peer").field(&self.id).finish()
    }
}

impl Peer {
    pub(crate) fn new(id: NodeId, node: Arc<HandleNode>) -> Self {
        Self { id, number: 0, datagrams: true, trace: TraceSource::Hook, node }
    }

    /// The same member, with messages for the handler that it has registered with that number
    /// ([`Cluster::serve_at`](crate::Cluster::serve_at)); 0 is the one of [`Cluster::serve`](crate::Cluster::serve). They all
    /// go over the link. Uploads have numbers of their own: see [`upload_at`](Self::upload_at).
    #[must_use]
    pub fn at(&self, number: u64) -> Self {
        Self { number, datagrams: false, ..self.clone() }
    }

    /// Returns the same peer, whose messages carry `context` instead of the context of the current span. Use
    /// [`Cluster::trace_context`](crate::Cluster::trace_context) to save a context for a message that is sent later,
    /// or pass `None` to keep messages out of the trace.
    #[must_use]
    pub fn with_trace_context(&self, context: Option<TraceContext>) -> Self {
        Self { trace: TraceSource::Fixed(context), ..self.clone() }
    }

    fn trace_context(&self) -> Option<TraceContext> {
        match self.trace {
            TraceSource::Hook => self.node.inject_trace(),
            TraceSource::Fixed(context) => context,
        }
    }

    /// The name of the handler of a KIND.
    fn handler(&self, kind: &'static str) -> HandlerName<'static> {
        // Bytes without a type have one handler.
        HandlerName { kind, number: if kind.is_empty() { 0 } else { self.number } }
    }

    /// The member's name and instance. After a restart a node is another instance, and another peer.
    pub fn id(&self) -> &NodeId {
        &self.id
    }

    /// The member's record, while it is present.
    pub fn member(&self) -> Option<Arc<Member>> {
        self.node.present(&self.id)
    }

    /// Sends untyped bytes in a datagram, to the handlers of [`Cluster::serve_bytes`](crate::Cluster::serve_bytes).
    /// Delivery is unreliable: at most once, in no order, perhaps never. memberlist's `SendBestEffort`. More than a
    /// datagram that every path carries goes over the link.
    ///
    /// # Errors
    /// [`SendError::TooLarge`] for more than a packet of [`Config::udp_buffer_size`](crate::Config::udp_buffer_size)
    /// holds, [`SendError::Gone`] when the member is not present any more, [`SendError::Full`], [`SendError::Stopped`].
    pub fn cast_bytes(&self, bytes: Bytes) -> Result<(), SendError> {
        match self.send_datagram(None, &bytes) {
            Err(SendError::TooLarge { .. }) => {
                let node = &self.node;
                node.datagrams.check(&self.target()?.0, "", bytes.len(), node.longest_datagram())?;
                self.send_bytes(bytes).map(drop)
            }
            sent => sent,
        }
    }

    /// Sends a message in a datagram, to its handler there. Delivery is unreliable: at most once, in no order,
    /// perhaps never. This never waits. Small messages that are sent shortly after each other share a packet; more
    /// than a datagram that every path carries goes over the link.
    ///
    /// # Errors
    /// [`SendError::TooLarge`] above [`Config::max_message_size`](crate::Config::max_message_size),
    /// [`SendError::Encode`] when serde cannot write it, [`SendError::Gone`] when the member is not present any more,
    /// [`SendError::Full`] when messages come faster than they leave, [`SendError::Stopped`]. It has not been sent
    /// then.
    pub fn cast<M: PeerMessage>(&self, msg: &M) -> Result<(), SendError> {
        peer_message::encode_in(msg, |bytes| {
            match self.send_datagram(Some(&MessageType::of::<M>()), bytes) {
                Err(SendError::TooLarge { .. }) => self.queue::<M>(Bytes::copy_from_slice(bytes)).map(drop),
                sent => sent,
            }
        })?
    }

    fn send_datagram(&self, of: Option<&MessageType>, bytes: &[u8]) -> Result<(), SendError> {
        let node = &self.node;
        if !self.datagrams {
            return Err(SendError::TooLarge { len: bytes.len(), max: 0 });
        }
        let kind = of.map_or("", MessageType::kind);
        node.check_kind(kind)?;
        let (target, member) = self.target()?;
        let tagged = of.and_then(MessageType::tagged_kind).filter(|_| node.both_have_version_4(&member));
        node.datagrams.push(&target, tagged.unwrap_or(kind), bytes, node.max_broadcast.load(Relaxed))
    }

    fn target(&self) -> Result<(Target, Arc<Member>), SendError> {
        let node = &self.node;
        let member = self.member().ok_or_else(|| gone(node))?;
        let addr = member.addr;
        if !node.config.allows(addr.ip()) {
            return Err(SendError::NotAllowed(addr));
        }
        Ok((Target { addr, id: Some(self.id.clone()), run: self.id.run() }, member))
    }

    /// Sends a message over the link, to its handler there ([`Cluster::serve`](crate::Cluster::serve)); the future is
    /// the delivery result. Messages of one [`Lane`] arrive in the order of the calls, each once, even if the
    /// connection breaks and is made again. This never waits.
    ///
    /// # Errors
    /// [`SendError::TooLarge`] above [`Config::max_message_size`](crate::Config::max_message_size),
    /// [`SendError::Gone`] when the member is not present any more, [`SendError::Full`] when too much waits for it,
    /// [`SendError::Encode`], [`SendError::Stopped`]. Nothing has been queued then.
    pub fn send<M: PeerMessage>(&self, msg: &M) -> Result<Sent, SendError> {
        self.queue::<M>(peer_message::encode(msg)?)
    }

    /// [`send`](Self::send) for a message that [`to_bytes`](crate::to_bytes) has encoded: several peers share the bytes.
    /// The bytes must be those of an `M`, because the peer compares `M` with the type that it serves.
    ///
    /// # Errors
    /// As [`send`](Self::send).
    pub fn send_encoded<M: PeerMessage>(&self, bytes: Bytes) -> Result<Sent, SendError> {
        // The bytes may stem from another type that is written like this one.
        if readable::is_new::<M>() {
            MessageType::of::<M>();
        }
        self.queue::<M>(bytes)
    }

    /// [`send`](Self::send) that waits for room in the queue instead of returning [`SendError::Full`].
    ///
    /// # Errors
    /// As [`send`](Self::send), except [`SendError::Full`].
    pub async fn send_wait<M: PeerMessage>(&self, msg: &M) -> Result<Sent, SendError> {
        let bytes = peer_message::encode(msg)?;
        self.once_there_is_room(|| self.queue::<M>(bytes.clone())).await
    }

    /// Queues something, as soon as there is room.
    async fn once_there_is_room<T>(
        &self,
        mut queue: impl FnMut() -> Result<T, SendError>,
    ) -> Result<T, SendError> {
        loop {
            let link = self.node.link_to(&self.id)?;
            let mut room = std::pin::pin!(link.room.notified());
            let mut anywhere = std::pin::pin!(self.node.links.budget.room.notified());
            room.as_mut().enable();
            anywhere.as_mut().enable();
            match queue() {
                Err(SendError::Full) => tokio::select! {
                    () = room => {}
                    () = anywhere => {}
                },
                queued => return queued,
            }
        }
    }

    /// Sends a request to the message's handler there, and waits for the response. The handler gets it once or not at
    /// all; there is no retry. Without a response it is unknown whether the handler got it.
    ///
    /// A handler does not start after the deadline. [`handler_fn`](crate::handler_fn),
    /// [`concurrent_handler_fn`](crate::concurrent_handler_fn) and [`channel`](crate::channel) check it immediately
    /// before each call. An actor is called by actix, so a timer cancels its expired requests instead. If the actor's
    /// whole process was paused, the actor can wake up before that timer and start requests late. Where that matters,
    /// register the actor with [`serve_requests`](crate::Cluster::serve_requests), and check
    /// [`Request::deadline`](crate::Request::deadline) first in the handler.
    ///
    /// # Errors
    /// [`AskError::Send`] if it was not queued, [`AskError::NotSent`] if it was not delivered, [`AskError::Timeout`]
    /// if no response came `within` that time, [`AskError::HandlerGone`], [`AskError::Reply`].
    pub async fn ask<M: PeerMessage>(&self, msg: &M, within: Duration) -> Result<M::Result, AskError> {
        self.request::<M>(peer_message::encode(msg), within).await
    }

    /// [`ask`](Self::ask) that waits for room in the queue instead of failing with [`SendError::Full`]. The request is queued once
    /// this is ready; the future that it returns is the response.
    ///
    /// # Errors
    /// [`SendError`], except `Full`; those of the response are those of [`ask`](Self::ask).
    pub async fn ask_wait<M: PeerMessage>(
        &self,
        msg: &M,
        within: Duration,
    ) -> Result<impl Future<Output = Result<M::Result, AskError>> + Send + use<M>, SendError> {
        let (bytes, until) = (peer_message::encode(msg)?, Instant::from_std(after(within)));
        let answer = self.once_there_is_room(|| self.queue_request::<M>(bytes.clone(), until)).await?;
        let node = self.node.clone();
        Ok(async move { node.response::<M>(answer, until).await })
    }

    /// Sends a request at once, with the encoded message in `bytes`; the future is the response.
    pub(crate) fn request<M: PeerMessage>(
        &self,
        bytes: Result<Bytes, SendError>,
        within: Duration,
    ) -> impl Future<Output = Result<M::Result, AskError>> + Send + use<M> {
        let until = Instant::from_std(after(within));
        let asked = bytes.and_then(|bytes| self.queue_request::<M>(bytes, until));
        let node = self.node.clone();
        async move { node.response::<M>(asked.map_err(AskError::Send)?, until).await }
    }

    fn queue_request<M: PeerMessage>(&self, bytes: Bytes, until: Instant) -> Result<Response, SendError> {
        self.node.queue_request::<M>(&self.id, self.handler(M::KIND), bytes, until, self.trace_context())
    }

    /// Sends a message with a body of any length to its handler there
    /// ([`Cluster::serve_upload`](crate::Cluster::serve_upload)), on a connection of its own, and waits for the
    /// response. The body is read as fast as the handler takes it, and dropped once the handler has answered. An
    /// error of the body aborts the upload, and so does dropping the future.
    ///
    /// # Errors
    /// As [`ask`](Self::ask), except [`AskError::Timeout`]; [`AskError::Body`] with the body's own error;
    /// `NotSent::Never(Busy)` when either side has no room for another stream, or the handler has 64 uploads to do.
    pub async fn upload<M: PeerMessage>(
        &self,
        head: &M,
        body: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
    ) -> Result<M::Result, AskError> {
        self.upload_to(0, head, body).await
    }

    /// [`upload`](Self::upload) to the handler that the member has registered with that number
    /// ([`Cluster::serve_upload_at`](crate::Cluster::serve_upload_at)).
    ///
    /// # Errors
    /// As [`upload`](Self::upload).
    pub async fn upload_at<M: PeerMessage>(
        &self,
        number: u64,
        head: &M,
        body: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
    ) -> Result<M::Result, AskError> {
        peer_message::check_numbered::<M>();
        self.upload_to(number, head, body).await
    }

    async fn upload_to<M: PeerMessage>(
        &self,
        number: u64,
        head: &M,
        body: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
    ) -> Result<M::Result, AskError> {
        self.node.check_kind(M::KIND).map_err(AskError::Send)?;
        let head = peer_message::encode(head).map_err(AskError::Send)?;
        let (len, max) = (head.len(), self.node.config.max_ordered_size);
        if len > max {
            return Err(AskError::Send(SendError::TooLarge { len, max }));
        }
        self.member().ok_or_else(|| AskError::Send(gone(&self.node)))?;
        let (sender, pieces) = mpsc::channel(WAITING);
        let (reply, answer) = oneshot::channel();
        let handler = HandlerName { kind: M::KIND, number };
        let upload =
            OutboundUpload { to: self.id.clone(), handler, of: MessageType::of::<M>(), head, pieces, reply };
        let command = self.node.mailboxes.transport.command(ToTransport::Upload(upload));
        command.map_err(|refused| AskError::Send(refused.into()))?;
        let mut answer = std::pin::pin!(answer);
        let mut body = std::pin::pin!(body);
        let mut rest = Bytes::new();
        let mut open = Some(sender);
        let response = loop {
            let Some(sender) = &open else { break answer.await };
            if rest.is_empty() {
                let piece = tokio::select! {
                    biased;
                    response = &mut answer => break response,
                    piece = std::future::poll_fn(|cx| body.as_mut().poll_next(cx)) => piece,
                };
                match piece {
                    Some(Ok(bytes)) => rest = bytes,
                    Some(Err(error)) => return Err(AskError::Body(error.to_string())),
                    None => {
                        let _ = sender.send(BodyPiece::End).await;
                        open = None;
                    }
                }
                continue;
            }
            let piece = rest.split_to(rest.len().min(SENT));
            tokio::select! {
                biased;
                response = &mut answer => break response,
                sent = sender.send(BodyPiece::Bytes(piece)) => if sent.is_err() {
                    open = None;
                },
            }
        };
        let bytes = response.unwrap_or_else(|_| Err(AskError::NotSent(lost(&self.node.stopped))))?;
        readable::decode_response(&bytes)
    }

    /// Sends untyped bytes over the link, with the guarantees of [`send`](Self::send), to the handlers of
    /// [`Cluster::serve_bytes`](crate::Cluster::serve_bytes). memberlist's `SendReliable`, with a delivery result.
    ///
    /// # Errors
    /// As [`send`](Self::send).
    pub fn send_bytes(&self, bytes: Bytes) -> Result<Sent, SendError> {
        self.queue_reported("", Lane::Ordered, None, bytes)
    }

    /// The longest message that keeps its place among the others of its [`Lane`], in bytes. A longer one takes a connection of its
    /// own, where others overtake it. It is the smaller [`Config::max_ordered_size`](crate::Config::max_ordered_size) of both
    /// nodes, as far as it is known.
    pub fn max_ordered(&self) -> usize {
        let own = Limits::of(&self.node.config).over(Carrier::Main);
        let theirs = self.node.links.get(&self.id).and_then(|link| link.limits());
        theirs.map_or(own, |theirs| own.min(theirs.over(Carrier::Main)))
    }

    /// The longest message or answer that this node sends or takes, in bytes: see
    /// [`Config::max_message_size`](crate::Config::max_message_size). The member may take less.
    pub fn max_message(&self) -> usize {
        self.node.max_message()
    }

    /// The state of the link to the member; the default as long as nothing was sent.
    pub fn status(&self) -> LinkStatus {
        self.node.links.get(&self.id).map(|link| link.status()).unwrap_or_default()
    }

    /// Queues a message of the type `M`.
    pub(super) fn queue<M: PeerMessage>(&self, bytes: Bytes) -> Result<Sent, SendError> {
        self.queue_reported(M::KIND, M::LANE, Some(MessageType::find::<M>), bytes)
    }

    fn queue_reported(
        &self,
        kind: &'static str,
        lane: Lane,
        of: Option<FindType>,
        bytes: Bytes,
    ) -> Result<Sent, SendError> {
        let (reply, report) = oneshot::channel();
        let what = MessageKind::Tell(self.handler(kind));
        // Handlers of untyped bytes get no span.
        let trace = of.and_then(|_| self.trace_context());
        let outbound = OutboundMessage::new(what, bytes, DeliveryReport::One(reply)).of(of).traced(trace);
        self.node.queue_outbound(&self.id, lane, outbound)?;
        Ok(Sent(Outcome::new(report, &self.node)))
    }

    /// Queues a message without a delivery result: the log says if it is lost.
    pub(super) fn forward<M: PeerMessage>(&self, msg: &M) -> Result<(), SendError> {
        let what = MessageKind::Tell(self.handler(M::KIND));
        let message = OutboundMessage::new(what, peer_message::encode(msg)?, DeliveryReport::Log);
        let message = message.of(Some(MessageType::find::<M>)).traced(self.trace_context());
        self.node.queue_outbound(&self.id, M::LANE, message)
    }

    /// Pings the member, as [`Cluster::ping`](crate::Cluster::ping) does.
    ///
    /// # Errors
    /// Those of [`Cluster::ping`](crate::Cluster::ping); [`AskError::Send`] with [`SendError::Gone`] when the member
    /// is not present any more.
    pub async fn ping(&self) -> Result<Duration, AskError> {
        let member = self.member().ok_or_else(|| AskError::Send(gone(&self.node)))?;
        self.node.ping(member.name(), member.addr).await
    }
}

fn gone(core: &Core) -> SendError {
    if *core.closing.borrow() { SendError::Stopped } else { SendError::Gone }
}

/// The delivery result of a message to a peer: `Ok` when it is in the queue of a handler there, `Never` when it surely reaches
/// none. Messages in the queue of a handler that stops are lost. Dropping this does not cancel the message.
#[derive(Debug)]
pub struct Sent(Outcome);

impl Future for Sent {
    type Output = Result<(), NotSent>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(cx)
    }
}

/// The peer as the target of an injected fault, in tests.
#[cfg(feature = "testing")]
impl crate::network::faulty::Whom for Peer {
    fn place(&self) -> crate::network::faulty::Place {
        crate::network::faulty::Place::Of(self.id().clone())
    }
}
