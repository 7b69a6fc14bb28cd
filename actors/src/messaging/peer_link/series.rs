//! Delivers consecutive messages for the same handler. They share the locks, the lookup of the handler and the update
//! of the counters, which would otherwise cost more than decoding a short message.

use std::mem::discriminant;

use memberlist_protocol::wire::handler_name::HandlerName;
use memberlist_protocol::wire::link::MessageFrame;
use memberlist_protocol::wire::message::Receipt;

use super::buffers::BufferedFrames;
use super::inbound::{InboundConnection, InboundState};
use crate::messaging::dispatch::without_handler;
use crate::messaging::handlers::{FoundHandler, IncomingMessage, Payload};
use crate::metrics::DropReason;
use crate::runtime::Core;
use crate::runtime::main_user::MainUser;

/// A series of messages whose first sequence number has been checked.
pub(super) struct Series<'a> {
    pub(super) core: &'a Core,
    pub(super) place: &'a InboundConnection,
    pub(super) state: &'a mut InboundState,
    pub(super) user: &'a mut MainUser,
    pub(super) name: HandlerName<'a>,
    /// Whether the pending registrations have been applied for the first message.
    pub(super) is_checked: bool,
}

/// The messages that were accepted or refused. Only the last message can have been refused.
pub(super) struct DeliveredSeries {
    pub(super) count: u64,
    pub(super) bytes: usize,
    pub(super) last: Receipt,
}

impl Series<'_> {
    /// Delivers `first` and the following messages of the series, and consumes their frames. Returns `None` if the first
    /// message must wait for the pending registrations.
    ///
    /// A refusal ends the series, because the link may then have to send an acknowledgement first.
    #[inline]
    pub(super) fn deliver<'f>(
        self,
        handler: &FoundHandler<'_>,
        first: &MessageFrame<'f>,
        frames: &mut BufferedFrames<'f>,
    ) -> Option<DeliveredSeries> {
        let Self {
            core,
            place,
            state: InboundState { incoming, answers, paused, .. },
            user,
            name,
            is_checked,
        } = self;
        let mut delivered =
            DeliveredSeries { count: 1, bytes: first.payload.len(), last: Receipt::Undecodable };
        let Some(arrived) =
            &mut place.message(core, (answers, paused), first, name, Payload::Read(first.payload))
        else {
            // Broadcasts use the bulk connection.
            core.counters.drop(DropReason::Undecodable);
            incoming.settle(first.lane, delivered.last);
            frames.advance();
            return Some(delivered);
        };

        handler.note_use(user, first.payload.len());
        delivered.last = deliver_first(core, handler, arrived, is_checked)?;
        incoming.settle(first.lane, delivered.last);
        frames.advance();

        // A message with a trace context follows a frame of another type, so it begins a series.
        arrived.trace = None;
        while delivered.last == Receipt::Taken
            && let Some(Ok(next)) = frames.peek().and_then(MessageFrame::read)
            && next.number == first.number + delivered.count
            && is_alike(first, &next)
        {
            arrived.bytes = Payload::Read(next.payload);
            if let Some((answer, until)) = answers.begin_request(core, &next) {
                arrived.answer = Some(answer);
                arrived.until = Some(until);
            }

            handler.note_use(user, next.payload.len());
            let Some(receipt) = handler.deliver_next(core, arrived) else {
                postpone(arrived);
                break;
            };
            incoming.settle(first.lane, receipt);
            frames.advance();

            delivered.count += 1;
            delivered.bytes += next.payload.len();
            delivered.last = receipt;
        }
        Some(delivered)
    }
}

fn deliver_first(
    core: &Core,
    handler: &FoundHandler<'_>,
    arrived: &mut IncomingMessage<'_>,
    is_checked: bool,
) -> Option<Receipt> {
    if let Some(receipt) = handler.deliver(core, arrived) {
        return Some(receipt);
    }
    if is_checked {
        return Some(without_handler(core, arrived));
    }
    postpone(arrived);
    None
}

#[inline]
fn is_alike(first: &MessageFrame<'_>, next: &MessageFrame<'_>) -> bool {
    next.lane == first.lane
        && discriminant(&next.mode) == discriminant(&first.mode)
        && next.name == first.name
}

/// Prepares a message to be read again. It then gets a new handle for its response.
fn postpone(arrived: &mut IncomingMessage<'_>) {
    if let Some(answer) = arrived.answer.take() {
        answer.discard();
    }
}
