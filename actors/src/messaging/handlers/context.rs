//! The state of a message that is kept until the handler has returned its result.

use std::time::Instant;

use super::IncomingMessage;
use crate::messaging::answers::Answer;
use crate::public_types::handler_span::HandlerSpan;
use crate::runtime::Core;
use crate::runtime::intake::NestedRequest;
use crate::runtime::overload::RequestTimes;

/// Every message moves this value several times, so its fields are compact.
pub(super) struct MessageContext {
    size: u32,
    /// The low 32 bits of the node's clock at the arrival of a request, in milliseconds. Unused without a deadline.
    arrival_clock: u32,
    /// The request's deadline.
    pub(super) deadline: Option<Instant>,
    /// The handle for sending the response, if the message is a request.
    pub(super) answer: Option<Answer>,
    pub(super) span: HandlerSpan,
    /// A guard that counts the request as unfinished, if a leaving node has sent it to itself.
    nested: Option<NestedRequest>,
}

impl MessageContext {
    /// Creates the context of `message`, and takes over its handle for the response.
    #[inline]
    pub(super) fn new(
        core: &Core,
        message: &mut IncomingMessage<'_>,
        span: HandlerSpan,
        nested: Option<NestedRequest>,
    ) -> Self {
        let deadline = message.deadline;
        let arrival_clock = match deadline {
            Some(_) => *message.arrival_clock.get_or_insert_with(|| core.clock.read()),
            None => 0,
        };

        Self {
            size: message.bytes.len() as u32,
            arrival_clock: arrival_clock as u32,
            deadline,
            answer: message.answer.take(),
            span,
            nested,
        }
    }

    /// Returns the length of the encoded message.
    #[inline]
    pub(super) fn size(&self) -> usize {
        self.size as usize
    }

    /// Returns the arrival time and the deadline of a request, or `None` for a one-way message.
    #[cold]
    pub(super) fn times(&self, core: &Core) -> Option<RequestTimes> {
        // Only the low bits of the arrival time are stored, so compute that time from the request's age.
        let clock = core.clock.read();
        let age_millis = (clock as u32).wrapping_sub(self.arrival_clock);
        let arrival_clock = clock.saturating_sub(age_millis.into());

        Some(RequestTimes { queued_at: core.clock.instant_of(arrival_clock), deadline: self.deadline? })
    }

    /// Returns whether something must be sent or released after the message has been handled.
    #[inline]
    pub(super) fn needs_ending(&self) -> bool {
        self.answer.is_some() || self.span.get().is_some() || self.nested.is_some()
    }
}
