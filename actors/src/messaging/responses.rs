//! Carries the response to a peer's request from the handler back to the peer.
//!
//! The handler's result is encoded as a [`HandlerResult`], and a [`PeerResponder`] passes it to the [`ResponseSink`]
//! of the request's link. On the requesting node, [`decode`] turns it into the caller's result.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use actix::Message;
use bytes::Bytes;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::link::AnswerKind;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::messaging::message_bytes::MessageBytes;
use crate::metrics::DropReason;
use crate::public_types::json::Json;
use crate::public_types::peer_message::{FromPeer, PeerMessage, Request, collect_bytes};
use crate::public_types::{AskError, UserBytes, readable};
use crate::runtime::{Core, LogLine, Subject, log, logs};
use crate::supervisor::catch;

/// Maximum length of a peer's reason for a missing result. The cause follows the full name of the result type.
const MAX_REASON_BYTES: usize = 1024;

/// The ID of a node, paired with a future that resolves to that node's response.
pub(crate) type AwaitedResponse<'a, A> = (NodeId, Pin<Box<dyn Future<Output = A> + Send + 'a>>);

/// Removes and returns the first response that is ready.
pub(crate) fn poll_first<A>(
    pending: &mut Vec<AwaitedResponse<'_, A>>,
    cx: &mut Context<'_>,
) -> Poll<(NodeId, A)> {
    for (index, (_, future)) in pending.iter_mut().enumerate() {
        if let Poll::Ready(response) = future.as_mut().poll(cx) {
            let (node, _) = pending.swap_remove(index);
            return Poll::Ready((node, response));
        }
    }
    Poll::Pending
}

/// The result that a handler returned for a request, or the reason why no result can be sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum HandlerResult {
    /// The handler's encoded result.
    Response(MessageBytes),
    /// The handler has stopped or panicked.
    HandlerGone,
    /// The result cannot be encoded or is too large. The string gives the reason.
    Unencodable(String),
}

/// A message type that can be delivered to a handler, and whose result can be sent back to a peer.
pub(crate) trait Handled: Message<Result: Send> + Send + 'static {
    /// Returns the encoded result, which must not exceed `max` bytes.
    fn encode_result(result: Self::Result, max: usize) -> HandlerResult;
}

impl<M: PeerMessage> Handled for M {
    fn encode_result(result: M::Result, max: usize) -> HandlerResult {
        HandlerResult::of::<M>(result, max)
    }
}

impl<M: PeerMessage> Handled for FromPeer<M> {
    fn encode_result(result: M::Result, max: usize) -> HandlerResult {
        HandlerResult::of::<M>(result, max)
    }
}

impl<M: PeerMessage> Handled for Request<M> {
    fn encode_result(result: M::Result, max: usize) -> HandlerResult {
        HandlerResult::of::<M>(result, max)
    }
}

impl Handled for UserBytes {
    fn encode_result((): (), max: usize) -> HandlerResult {
        HandlerResult::encode((), max)
    }
}

impl HandlerResult {
    /// Encodes the result of an `M` in the encoding of that message type.
    #[inline]
    pub(crate) fn of<M: PeerMessage>(result: M::Result, max: usize) -> Self {
        if M::IS_JSON { Self::encode(Json(result), max) } else { Self::encode(result, max) }
    }

    /// Encodes a handler's result, which must not exceed `max` bytes.
    pub(crate) fn encode<R: Serialize + DeserializeOwned + 'static>(result: R, max: usize) -> Self {
        // serde and `Drop` run application code, which may panic.
        let encoded = catch(|| {
            let encoded = collect_bytes(
                |out| readable::write_faithfully::<R>(&result, out),
                |bytes| MessageBytes::from(bytes),
            );
            drop(result);
            encoded
        });

        match encoded {
            Ok(Ok(bytes)) if bytes.len() <= max => Self::Response(bytes),
            Ok(Ok(bytes)) => Self::Unencodable(format!("reply too large: {} bytes (max {max})", bytes.len())),
            Ok(Err(reason)) | Err(reason) => Self::Unencodable(reason),
        }
    }

    /// Reports a result that could not be encoded. The log omits the error, which may quote the value.
    #[inline]
    pub(crate) fn report_if_unfit(&self, core: &Core, caller: &NodeId) {
        if matches!(self, Self::Unencodable(_)) {
            report_lost(core, caller, "it exceeds max_message_size, or cannot be encoded");
        }
    }

    /// Returns the response's kind and payload for the wire.
    #[inline]
    pub(crate) fn split(self) -> (AnswerKind, MessageBytes) {
        match self {
            Self::Response(bytes) => (AnswerKind::Reply, bytes),
            Self::HandlerGone => (AnswerKind::HandlerGone, Bytes::new().into()),
            Self::Unencodable(reason) => (AnswerKind::Unfit, reason.into_bytes().into()),
        }
    }
}

/// Converts a received response into the result that the requester gets.
#[inline]
pub(crate) fn decode(kind: AnswerKind, payload: MessageBytes) -> Result<MessageBytes, AskError> {
    match kind {
        AnswerKind::Reply => Ok(payload),
        AnswerKind::HandlerGone => Err(AskError::HandlerGone),
        AnswerKind::Unfit => {
            let len = payload.len().min(MAX_REASON_BYTES);
            let reason = String::from_utf8_lossy(&payload[..len]);
            let printable_reason = reason.chars().filter(|character| !character.is_control()).collect();
            Err(AskError::Reply(printable_reason))
        }
    }
}

/// Sends handlers' responses back to the peer. May be called from any thread, and must not block.
pub(crate) trait ResponseSink: Send + Sync {
    /// Queues a response that is useless after `deadline`. Returns a ticket if the response must wait for capacity.
    fn respond(&self, request_id: u64, result: HandlerResult, deadline: Option<Instant>) -> Option<u64>;

    /// Returns the state of the response for which [`respond`](Self::respond) has returned this ticket.
    fn state(&self, _ticket: u64) -> ResponseState {
        ResponseState::Ended
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ResponseState {
    /// The response waits for capacity in the send queue.
    Waiting,
    /// The response waits for a caller that has stopped reading.
    Stalled,
    /// The response is in the send queue, or has been dropped.
    Ended,
}

/// A response that did not fit into the send queue.
pub(crate) struct WaitingResponse {
    sink: Arc<dyn ResponseSink>,
    ticket: u64,
}

impl WaitingResponse {
    pub(crate) fn state(&self) -> ResponseState {
        self.sink.state(self.ticket)
    }
}

/// Counts and logs a handler's result that its caller does not get.
#[cold]
pub(crate) fn report_lost(core: &Core, caller: &NodeId, reason: &str) {
    core.counters.count_drop(DropReason::ResponseUnfit);
    let subject = Subject::Messages("responses", caller.shared_name().clone());
    let line = LogLine::ResponseLost.of(subject);
    log!(core, line, warn, peer = %logs::node(caller), why = reason, "cannot send a response");
}

/// A handle for responding to one request. If it is dropped without being used, the peer is told that the handler
/// is gone.
pub(crate) struct PeerResponder {
    /// `None` once the request needs no further response.
    sink: Option<Arc<dyn ResponseSink>>,
    /// The number by which the sink identifies the request.
    request_id: u64,
}

impl PeerResponder {
    pub(crate) fn new(sink: Arc<dyn ResponseSink>, request_id: u64) -> Self {
        Self { sink: Some(sink), request_id }
    }

    #[inline]
    pub(crate) fn send(self, result: HandlerResult) {
        self.send_until(result, None);
    }

    /// Sends a response that may be large. If it must wait for capacity, it is dropped at `deadline`.
    #[inline]
    pub(crate) fn send_until(
        mut self,
        result: HandlerResult,
        deadline: Option<Instant>,
    ) -> Option<WaitingResponse> {
        let sink = self.sink.take()?;
        let ticket = sink.respond(self.request_id, result, deadline)?;
        Some(WaitingResponse { sink, ticket })
    }

    /// Drops this handle without sending a response. Use this when the peer learns the request's outcome from
    /// the delivery receipt instead.
    pub(crate) fn discard(mut self) {
        self.sink = None;
    }
}

impl Drop for PeerResponder {
    fn drop(&mut self) {
        if let Some(sink) = self.sink.take() {
            sink.respond(self.request_id, HandlerResult::HandlerGone, None);
        }
    }
}
