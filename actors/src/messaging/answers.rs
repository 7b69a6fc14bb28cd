//! Carries the answer to a peer's request from the handler back to the peer.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use actix::Message;
use bytes::Bytes;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::link::AnswerKind;
use memberlist_protocol::wire::native as codec;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::metrics::DropReason;
use crate::public_types::json::Json;
use crate::public_types::message_bytes::MessageBytes;
use crate::public_types::peer_message::{FromPeer, PeerMessage, Request, collect_bytes};
use crate::public_types::{AskError, UserBytes, readable};
use crate::runtime::{Core, LogLine, Subject, log, logs};
use crate::supervisor::catch;

/// Maximum length of a peer's reason for a missing result. The cause follows the full name of the result type.
const MAX_REASON_BYTES: usize = 1024;

/// The ID of a node, paired with a future that resolves to that node's answer.
pub(crate) type PendingAnswer<'a, A> = (NodeId, Pin<Box<dyn Future<Output = A> + Send + 'a>>);

/// Removes and returns the first answer that is ready.
pub(crate) fn poll_first<A>(
    pending: &mut Vec<PendingAnswer<'_, A>>,
    cx: &mut Context<'_>,
) -> Poll<(NodeId, A)> {
    for i in 0..pending.len() {
        if let Poll::Ready(answer) = pending[i].1.as_mut().poll(cx) {
            return Poll::Ready((pending.swap_remove(i).0, answer));
        }
    }
    Poll::Pending
}

/// The result that a handler returned for a request, or the reason why no result can be sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum HandlerResult {
    /// The handler's encoded result.
    Reply(MessageBytes),
    /// The handler has stopped or panicked.
    HandlerGone,
    /// The result cannot be encoded or is too large. The string gives the reason.
    Unfit(String),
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
            // `R` may also be a message type, and a message type is described to peers only after its first
            // check. So check the tuple `(R,)` instead of `R` itself.
            let write = |out: &mut Vec<u8>| {
                codec::encode_payload(&result, out).and_then(|()| readable::check::<(R,)>(out).map(drop))
            };
            let encoded = collect_bytes(write, |bytes| MessageBytes::from(bytes));
            drop(result);
            encoded
        });
        match encoded {
            Ok(Ok(out)) if out.len() <= max => Self::Reply(out),
            Ok(Ok(out)) => Self::Unfit(format!("reply too large: {} bytes (max {max})", out.len())),
            Ok(Err(why)) | Err(why) => Self::Unfit(why),
        }
    }

    /// Reports a result that could not be encoded. The log omits the error, which may quote the value.
    #[inline]
    pub(crate) fn report_if_unfit(&self, core: &Core, caller: &NodeId) {
        if matches!(self, Self::Unfit(_)) {
            report_lost(core, caller, "it exceeds max_message_size, or cannot be encoded");
        }
    }

    /// Returns the answer's kind and payload for the wire.
    #[inline]
    pub(crate) fn split(self) -> (AnswerKind, MessageBytes) {
        match self {
            Self::Reply(bytes) => (AnswerKind::Reply, bytes),
            Self::HandlerGone => (AnswerKind::HandlerGone, Bytes::new().into()),
            Self::Unfit(why) => (AnswerKind::Unfit, why.into_bytes().into()),
        }
    }
}

/// Converts a received answer into the result that the requester gets.
#[inline]
pub(crate) fn decode(how: AnswerKind, payload: MessageBytes) -> Result<MessageBytes, AskError> {
    match how {
        AnswerKind::Reply => Ok(payload),
        AnswerKind::HandlerGone => Err(AskError::HandlerGone),
        AnswerKind::Unfit => {
            let why = String::from_utf8_lossy(&payload[..payload.len().min(MAX_REASON_BYTES)]);
            Err(AskError::Reply(why.chars().filter(|c| !c.is_control()).collect()))
        }
    }
}

/// Sends handlers' answers back to the peer. May be called from any thread, and must not block.
pub(crate) trait AnswerSink: Send + Sync {
    /// Queues a response that is useless after `until`. Returns a ticket if the response must wait for capacity.
    fn answer(&self, question: u64, answered: HandlerResult, until: Option<Instant>) -> Option<u64>;

    fn state(&self, _ticket: u64) -> ResponseState {
        ResponseState::Ended
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ResponseState {
    Waiting,
    /// The response waits for a caller that has stopped reading.
    Stalled,
    /// The response is in the send queue, or has been dropped.
    Ended,
}

/// A response that did not fit into the send queue.
pub(crate) struct WaitingResponse {
    to: Arc<dyn AnswerSink>,
    ticket: u64,
}

impl WaitingResponse {
    pub(crate) fn state(&self) -> ResponseState {
        self.to.state(self.ticket)
    }
}

/// Counts and logs a handler's result that its caller does not get.
#[cold]
pub(crate) fn report_lost(core: &Core, caller: &NodeId, why: &str) {
    core.counters.drop(DropReason::AnswerUnfit);
    let line = LogLine::ResponseLost.of(Subject::Messages("responses", caller.shared_name().clone()));
    log!(core, line, warn, peer = %logs::node(caller), why, "cannot send a response");
}

/// A handle for answering one request. If it is dropped without being used, the peer is told that the handler
/// is gone.
pub(crate) struct Answer {
    to: Option<Arc<dyn AnswerSink>>,
    question: u64,
}

impl Answer {
    pub(crate) fn new(to: Arc<dyn AnswerSink>, question: u64) -> Self {
        Self { to: Some(to), question }
    }

    #[inline]
    pub(crate) fn send(self, answered: HandlerResult) {
        self.send_until(answered, None);
    }

    /// Sends a response that may be large. If it must wait for capacity, it is dropped at `until`.
    #[inline]
    pub(crate) fn send_until(
        mut self,
        answered: HandlerResult,
        until: Option<Instant>,
    ) -> Option<WaitingResponse> {
        let to = self.to.take()?;
        let ticket = to.answer(self.question, answered, until)?;
        Some(WaitingResponse { to, ticket })
    }

    /// Drops this handle without sending a response. Use this when the peer learns the request's outcome from
    /// the delivery receipt instead.
    pub(crate) fn discard(mut self) {
        self.to = None;
    }
}

impl Drop for Answer {
    fn drop(&mut self) {
        if let Some(to) = self.to.take() {
            to.answer(self.question, HandlerResult::HandlerGone, None);
        }
    }
}
