//! The state of a message that is kept until the handler has returned its result.

use std::time::Instant;

use super::overload::RequestTimes;
use crate::messaging::responses::PeerResponder;
use crate::public_types::handler_span::HandlerSpan;
use crate::runtime::Core;
use crate::runtime::intake::NestedRequest;
use crate::supervisor::catch;

/// Every message moves this value several times, so its fields are compact.
pub(super) struct MessageContext {
    pub(super) size: u32,
    /// The low 32 bits of the node's clock at the arrival of a request, in milliseconds. Unused without a deadline.
    pub(super) arrival_clock: u32,
    /// The request's deadline.
    pub(super) deadline: Option<Instant>,
    /// The handle for sending the response, if the message is a request.
    pub(super) responder: Option<PeerResponder>,
    pub(super) span: HandlerSpan,
    /// A guard that counts the request as unfinished, if a leaving node has sent it to itself.
    pub(super) nested: Option<NestedRequest>,
}

impl MessageContext {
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
        self.responder.is_some() || self.span.get().is_some() || self.nested.is_some()
    }
}

/// Drops the messages and returns how many there were. Panics are caught, because dropping a message runs
/// application code.
pub(super) fn drop_all<T>(items: impl ExactSizeIterator<Item = T>) -> usize {
    let count = items.len();
    for item in items {
        let _ = catch(|| drop(item));
    }
    count
}
