//! Queues messages and requests on the link to a peer, and waits for their results.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::select;
use memberlist_protocol::link::{Carrier, Lane, Limits};
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::trace_context::TraceContext;
use memberlist_protocol::wire::handler_name::{HandlerName, MAX_NUMBERED_KIND};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::messaging::context::MessagingContext;
use crate::messaging::forwarder::Destination;
use crate::messaging::message_bytes::MessageBytes;
use crate::messaging::outcome::lost;
use crate::messaging::send_queues::delivery::DeliveryReport;
use crate::messaging::send_queues::waiters::RETRY_INTERVAL;
use crate::messaging::send_queues::{MessageKind, Order, OutboundMessage, WhenFull};
use crate::public_types::message_type::MessageType;
use crate::public_types::peer_message::{self, PeerMessage};
use crate::public_types::{AskError, NotSent, SendError};
use crate::runtime::{Core, after};

/// The pending response to a request.
pub(crate) type Response = oneshot::Receiver<Result<MessageBytes, AskError>>;

/// How a handle sends its messages.
#[derive(Clone, Copy)]
pub(crate) struct SendMode {
    /// See [`HandlerName::number`].
    pub(crate) handler_number: u64,
    pub(crate) when_full: WhenFull,
    /// The order of the application's messages.
    pub(crate) order: Order,
}

impl SendMode {
    pub(crate) const DEFAULT: Self =
        Self { handler_number: 0, when_full: WhenFull::Fail, order: Order::Actor };
}

impl MessagingContext {
    /// Sends a request to a peer's default handler, and waits for the response.
    pub(crate) async fn ask<M: PeerMessage>(
        &self,
        peer: &NodeId,
        request: &M,
        timeout: Duration,
    ) -> Result<M::Result, AskError> {
        let request = peer_message::encode(request).map_err(AskError::Send)?;
        self.ask_encoded::<M>(peer, request, timeout).await
    }

    /// Sends an already encoded request to a peer's default handler, and waits for the response. This lets
    /// the same encoded bytes be sent to several peers.
    pub(crate) async fn ask_encoded<M: PeerMessage>(
        &self,
        peer: &NodeId,
        request: Bytes,
        timeout: Duration,
    ) -> Result<M::Result, AskError> {
        let deadline = after(timeout).into();
        let response = self
            .queue_request::<M>(peer, SendMode::DEFAULT, request.into(), deadline, None)
            .map_err(AskError::Send)?;
        self.response::<M>(peer, 0, response, deadline).await
    }

    /// Queues an encoded request. Pass the result to [`response`](Self::response).
    pub(crate) fn queue_request<M: PeerMessage>(
        &self,
        peer: &NodeId,
        SendMode { handler_number, when_full, order }: SendMode,
        bytes: MessageBytes,
        deadline: Instant,
        trace: Option<TraceContext>,
    ) -> Result<Response, SendError> {
        let handler = HandlerName { kind: M::KIND, number: handler_number };
        let lane = self.lane_for(peer, handler, M::LANE, bytes.len())?;
        let link = self.link_to(peer)?;
        if !M::IS_LIBRARY {
            self.forwarders.forward_earlier(M::KIND, || Destination::Handler(peer.clone(), handler_number));
        }

        let (responder, response) = oneshot::channel();
        let kind = MessageKind::Ask(handler, deadline.into_std());
        let request = OutboundMessage {
            trace: trace.map(Box::new),
            find_type: Some(MessageType::of::<M>),
            when_full,
            order: if M::IS_LIBRARY { Order::Connection } else { order },
            ..OutboundMessage::new(kind, bytes, DeliveryReport::Ask(Some(responder)))
        };
        link.send(&self.core, lane, request).map_err(|(error, _report)| error)?;
        Ok(response)
    }

    /// Waits for the response to a request that is queued for the handler `number` of `peer`, and decodes it.
    pub(crate) async fn response<M: PeerMessage>(
        &self,
        peer: &NodeId,
        number: u64,
        mut response: Response,
        deadline: Instant,
    ) -> Result<M::Result, AskError> {
        match self.core.timers.response_until(deadline, &mut response).await {
            Some(Ok(Ok(bytes))) => peer_message::decode_result::<M>(&bytes),
            Some(Ok(Err(error))) => Err(error),
            Some(Err(_channel_closed)) => Err(AskError::NotSent(lost(&self.core.stopped))),
            None => Err(self.withdraw(peer, HandlerName { kind: M::KIND, number }, &mut response, deadline)),
        }
    }

    /// Returns the error for a request without a response at its deadline. If it is still unsent, it never will be.
    #[cold]
    fn withdraw(
        &self,
        peer: &NodeId,
        handler: HandlerName<'static>,
        response: &mut Response,
        deadline: Instant,
    ) -> AskError {
        if let Some(link) = self.links.get(peer) {
            link.expire_requests(&self.core, handler, deadline.into_std());
        }
        match response.try_recv() {
            Ok(Err(error)) => error,
            _ => AskError::Timeout,
        }
    }

    /// Calls `try_queue` until it no longer returns [`SendError::Full`], in turn with the other senders that wait.
    pub(crate) async fn queue_in_turn<T>(
        &self,
        peer: &NodeId,
        handler: HandlerName<'static>,
        mut try_queue: impl FnMut() -> Result<T, SendError>,
    ) -> Result<T, SendError> {
        let link = self.link_to(peer)?;
        // If no earlier sender waits, the message need not wait for a turn.
        if !link.waiters.has_line(&self.core, handler) {
            match try_queue() {
                Err(SendError::Full) => {}
                result => return result,
            }
        }

        // Boxing keeps the future small for the senders that need not wait.
        let wait_in_line = Box::pin(async {
            let turn = link.waiters.wait_for_turn(&self.core, handler).await;
            loop {
                // These futures see all notifications from their creation onwards, so they precede the attempt.
                let freed_in_link = pin!(link.capacity_freed.notified());
                let freed_in_budget = pin!(self.links.budgets.queues.capacity_freed.notified());
                match try_queue() {
                    Err(SendError::Full) => turn.found_queue_full(),
                    result => return result,
                }

                let retry_at = after(RETRY_INTERVAL).into();
                let capacity_freed = select(freed_in_link, freed_in_budget);
                let _ = self.core.timers.timeout_at(retry_at, capacity_freed).await;
            }
        });
        wait_in_line.await
    }

    /// Checks that a message of `len` bytes can be sent to `handler`, and returns the lane for it.
    #[inline(always)]
    pub(crate) fn lane_for(
        &self,
        peer: &NodeId,
        handler: HandlerName<'static>,
        lane: Lane,
        len: usize,
    ) -> Result<Lane, SendError> {
        // A node can send typed messages to itself with any wire protocol.
        if let Err(error) = self.shared.check_kind(handler.kind)
            && self.core.view.borrow().local().id != *peer
        {
            return Err(error);
        }
        if handler.number > 0 && handler.kind.len() > MAX_NUMBERED_KIND {
            let reason = format!("KIND too long for a numbered handler (max {MAX_NUMBERED_KIND} bytes)");
            return Err(SendError::Encode(reason));
        }
        let max = self.shared.max_message();
        if len > max {
            return Err(SendError::TooLarge { len, max });
        }

        let max_on_main_connection = Limits::of(&self.core.config).over(Carrier::Main);
        Ok(if len > max_on_main_connection { Lane::Bulk } else { lane })
    }
}

/// A future for the delivery outcome of a queued broadcast.
#[derive(Debug)]
pub(crate) struct Outcome {
    result: oneshot::Receiver<Result<(), NotSent>>,
    stopped: Arc<AtomicBool>,
}

impl Outcome {
    pub(crate) fn new(result: oneshot::Receiver<Result<(), NotSent>>, core: &Core) -> Self {
        Self { result, stopped: core.stopped.clone() }
    }
}

impl Future for Outcome {
    type Output = Result<(), NotSent>;

    #[inline]
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let result = std::task::ready!(Pin::new(&mut self.result).poll(cx));
        Poll::Ready(result.unwrap_or_else(|_| Err(lost(&self.stopped))))
    }
}
