//! A message as it arrives from a link, a datagram or a broadcast.

use std::ops::Deref;
use std::time::Instant;

use bytes::Bytes;
use memberlist_protocol::trace_context::TraceContext;
use memberlist_protocol::wire::handler_name::HandlerName;

use super::backpressure::PausedKinds;
use super::context::MessageContext;
use crate::messaging::responses::PeerResponder;
use crate::messaging::send_queues::ReceivedTypes;
use crate::public_types::Sender;
use crate::public_types::handler_span::HandlerSpan;
use crate::runtime::Core;
use crate::runtime::intake::NestedRequest;
use crate::runtime::trace_hook::SpanLabel;

/// The bytes of a message, either borrowed from the read buffer or owned.
pub(crate) enum Payload<'a> {
    Borrowed(&'a [u8]),
    Owned(Bytes),
}

impl Payload<'_> {
    /// Returns the bytes in owned form, copying them if they are borrowed.
    pub(super) fn to_bytes(&self) -> Bytes {
        match self {
            Self::Borrowed(bytes) => Bytes::copy_from_slice(bytes),
            Self::Owned(bytes) => bytes.clone(),
        }
    }
}

impl Deref for Payload<'_> {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            Self::Borrowed(bytes) => bytes,
            Self::Owned(bytes) => bytes,
        }
    }
}

/// A message that has arrived for a handler.
pub(crate) struct IncomingMessage<'a> {
    pub(crate) from: &'a Sender,
    /// The name of the target handler.
    pub(crate) name: HandlerName<'a>,
    pub(crate) bytes: Payload<'a>,
    /// Whether the message arrived over a stream.
    pub(crate) reliable: bool,
    /// The handle for sending the response, if the message is a request.
    pub(crate) responder: Option<PeerResponder>,
    /// The request's deadline.
    pub(crate) deadline: Option<Instant>,
    /// The node's clock at the arrival, once it has been read. Consecutive requests on a connection share one reading.
    pub(crate) arrival_clock: Option<u64>,
    /// The message kinds that the sending peer has been asked to pause. `None` if the message has not
    /// arrived over a link.
    pub(crate) paused_kinds: Option<&'a PausedKinds>,
    /// The schemas that the sending peer has provided for its message types.
    pub(crate) types: Option<&'a ReceivedTypes>,
    pub(crate) trace: Option<TraceContext>,
}

impl<'a> IncomingMessage<'a> {
    /// Creates a one-way message that arrived over a stream.
    pub(crate) fn new(from: &'a Sender, kind: &'a str, bytes: Payload<'a>) -> Self {
        Self {
            from,
            name: HandlerName::of(kind),
            bytes,
            reliable: true,
            responder: None,
            deadline: None,
            arrival_clock: None,
            paused_kinds: None,
            types: None,
            trace: None,
        }
    }

    /// Creates the span for the handler, if the message has a trace context.
    #[inline]
    pub(super) fn span(&self, core: &Core, label: &SpanLabel) -> HandlerSpan {
        let Some(trace) = self.trace else { return HandlerSpan::NONE };
        let is_request = self.responder.is_some();
        core.extract_trace(trace, label, self.from, is_request)
    }

    /// Creates the message's context, which takes over the handle for the response.
    #[inline]
    pub(super) fn take_context(
        &mut self,
        core: &Core,
        span: HandlerSpan,
        nested: Option<NestedRequest>,
    ) -> MessageContext {
        let arrival_clock = match self.deadline {
            Some(_) => *self.arrival_clock.get_or_insert_with(|| core.clock.read()),
            None => 0,
        };

        MessageContext {
            size: self.bytes.len() as u32,
            arrival_clock: arrival_clock as u32,
            deadline: self.deadline,
            responder: self.responder.take(),
            span,
            nested,
        }
    }
}
