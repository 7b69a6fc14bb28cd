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
    /// The low bits of the node's clock at the arrival of a request.
    arrived: u32,
    /// The request's deadline.
    pub(super) until: Option<Instant>,
    pub(super) answer: Option<Answer>,
    pub(super) span: HandlerSpan,
    nested: Option<NestedRequest>,
}

impl MessageContext {
    #[inline]
    pub(super) fn new(
        core: &Core,
        message: &mut IncomingMessage<'_>,
        span: HandlerSpan,
        nested: Option<NestedRequest>,
    ) -> Self {
        let until = message.until;
        let arrived = until.map_or(0, |_| *message.at.get_or_insert_with(|| core.clock.read()));
        Self {
            size: message.bytes.len() as u32,
            arrived: arrived as u32,
            until,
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

    /// Returns `None` for a one-way message.
    #[cold]
    pub(super) fn times(&self, core: &Core) -> Option<RequestTimes> {
        let reading = core.clock.read();
        let age = (reading as u32).wrapping_sub(self.arrived);
        Some(RequestTimes {
            since: core.clock.instant_of(reading.saturating_sub(age.into())),
            until: self.until?,
        })
    }

    /// Returns whether something must be sent or released after the message has been handled.
    #[inline]
    pub(super) fn needs_ending(&self) -> bool {
        self.answer.is_some() || self.span.get().is_some() || self.nested.is_some()
    }
}
