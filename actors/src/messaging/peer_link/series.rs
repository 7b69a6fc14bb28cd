//! Delivers a series, which is a run of consecutive messages for the same handler. They share the locks, the lookup of
//! the handler and the update of the counters, which would otherwise cost more than decoding a short message.

use std::mem::discriminant;

use memberlist_protocol::wire::handler_name::HandlerName;
use memberlist_protocol::wire::link::MessageFrame;
use memberlist_protocol::wire::message::Receipt;

use super::buffers::BufferedFrames;
use super::inbound::{InboundConnection, InboundState};
use crate::messaging::affinity::ThreadAffinity;
use crate::messaging::dispatch::without_handler;
use crate::messaging::handlers::{FoundHandler, IncomingMessage, Payload};
use crate::metrics::DropReason;
use crate::runtime::Core;

/// A series of messages whose first sequence number has been checked.
pub(super) struct Series<'a> {
    pub(super) core: &'a Core,
    pub(super) connection: &'a InboundConnection,
    pub(super) state: &'a mut InboundState,
    /// Finds the thread that handles most messages of the connection.
    pub(super) affinity: &'a mut ThreadAffinity,
    pub(super) name: HandlerName<'a>,
    /// Whether the pending registrations of handlers have been applied for the first message. Until then, a missing
    /// handler is no reason to refuse that message.
    pub(super) has_applied_registrations: bool,
}

/// The messages that were accepted or refused. Only the last message can have been refused.
pub(super) struct DeliveredSeries {
    pub(super) count: u64,
    pub(super) bytes: usize,
    pub(super) last_receipt: Receipt,
}

impl Series<'_> {
    /// Delivers `first` and the following messages of the series, and consumes their frames. Returns `None` if the
    /// first message must wait for the pending registrations.
    ///
    /// A refusal ends the series, because the link may then have to send an acknowledgement first.
    #[inline]
    pub(super) fn deliver<'f>(
        self,
        handler: &FoundHandler<'_>,
        first: &MessageFrame<'f>,
        frames: &mut BufferedFrames<'f>,
    ) -> Option<DeliveredSeries> {
        let Self { core, connection, state, affinity, name, has_applied_registrations } = self;
        let InboundState { receiver, responses, paused_kinds, .. } = state;

        let payload = Payload::Borrowed(first.payload);
        let Some(message) = &mut connection.message(core, responses, paused_kinds, first, name, payload)
        else {
            // The message is a broadcast, which is valid only on the bulk connection.
            let receipt = Receipt::Undecodable;
            core.counters.count_drop(DropReason::Undecodable);
            receiver.settle(first.lane, receipt);
            frames.advance();
            return Some(DeliveredSeries { count: 1, bytes: first.payload.len(), last_receipt: receipt });
        };

        handler.note_use(affinity, first.payload.len());
        let receipt = deliver_first(core, handler, message, has_applied_registrations)?;
        receiver.settle(first.lane, receipt);
        frames.advance();
        let mut delivered = DeliveredSeries { count: 1, bytes: first.payload.len(), last_receipt: receipt };

        // The following messages reuse `message`. They have no trace context, because a message with a trace context
        // follows a frame of another type, and therefore begins a series.
        message.trace = None;
        while delivered.last_receipt == Receipt::Taken
            && let Some(Ok(next)) = frames.peek().and_then(MessageFrame::read)
            && next.number == first.number + delivered.count
            && is_same_series(first, &next)
        {
            message.bytes = Payload::Borrowed(next.payload);
            if let Some((responder, deadline)) = responses.begin_request(core, &next) {
                message.responder = Some(responder);
                message.deadline = Some(deadline);
            }

            handler.note_use(affinity, next.payload.len());
            let Some(receipt) = handler.deliver_next(core, message) else {
                // The handler has stopped. The frame stays in the buffer, and begins the next series.
                postpone(message);
                break;
            };
            receiver.settle(first.lane, receipt);
            frames.advance();

            delivered.count += 1;
            delivered.bytes += next.payload.len();
            delivered.last_receipt = receipt;
        }
        Some(delivered)
    }
}

/// Delivers the first message of a series. If it has no handler, refuses it once the pending registrations have been
/// applied. Until then, postpones it and returns `None`.
fn deliver_first(
    core: &Core,
    handler: &FoundHandler<'_>,
    message: &mut IncomingMessage<'_>,
    has_applied_registrations: bool,
) -> Option<Receipt> {
    if let Some(receipt) = handler.deliver(core, message) {
        return Some(receipt);
    }
    if has_applied_registrations {
        return Some(without_handler(core, message));
    }
    postpone(message);
    None
}

#[inline]
fn is_same_series(first: &MessageFrame<'_>, next: &MessageFrame<'_>) -> bool {
    next.lane == first.lane
        && discriminant(&next.mode) == discriminant(&first.mode)
        && next.name == first.name
}

/// Prepares a message to be read again. It then gets a new handle for its response.
fn postpone(message: &mut IncomingMessage<'_>) {
    if let Some(responder) = message.responder.take() {
        responder.discard();
    }
}
