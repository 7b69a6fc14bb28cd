//! Delivers consecutive messages for the same handler. They share the locks, the lookup of the handler and the update
//! of the counters, which would otherwise cost more than decoding a short message.

use memberlist_protocol::wire::handler_name::HandlerName;
use memberlist_protocol::wire::link::{DeliveryMode, MessageFrame};
use memberlist_protocol::wire::message::Receipt;

use super::buffers::BufferedFrames;
use super::inbound::{InboundConnection, InboundState};
use crate::handlers::{FoundHandler, Payload};
use crate::metrics::DropReason;
use crate::runtime::Core;
use crate::runtime::main_user::MainUser;
use crate::user_messages::dispatch::without_handler;

/// A series of messages whose first sequence number has been checked.
pub(super) struct Series<'a> {
    pub(super) node: &'a Core,
    pub(super) place: &'a InboundConnection,
    pub(super) state: &'a mut InboundState,
    pub(super) user: &'a mut MainUser,
    pub(super) name: HandlerName<'a>,
    /// Whether the pending registrations have been applied for the next message.
    pub(super) is_checked: bool,
}

#[derive(Default)]
pub(super) struct DeliveredSeries {
    /// The number of messages that were accepted or refused.
    pub(super) count: u64,
    /// The receipt of the last message, or `None` if that message must wait for the pending registrations.
    pub(super) last: Option<Receipt>,
    /// Whether the sender learns the outcome of a message only from the acknowledgement.
    pub(super) is_ack_awaited: bool,
}

impl Series<'_> {
    /// Delivers `frame` and the following messages of the series. A refusal ends the series, because the link may then
    /// have to send an acknowledgement first.
    #[inline]
    pub(super) fn deliver<'f>(
        mut self,
        handler: &FoundHandler<'_>,
        mut frame: MessageFrame<'f>,
        frames: &mut BufferedFrames<'f>,
    ) -> DeliveredSeries {
        let mut delivered = DeliveredSeries::default();
        let mut bytes = 0;
        loop {
            delivered.last = self.deliver_one(handler, &frame);
            let Some(receipt) = delivered.last else { break };

            self.state.incoming.settle(frame.lane, receipt);
            self.place.clear_trace();
            self.is_checked = false;
            frames.advance();

            bytes += frame.payload.len();
            delivered.count += 1;
            delivered.is_ack_awaited |= receipt != Receipt::Taken || frame.mode == DeliveryMode::OneWay;

            match frames.peek().and_then(MessageFrame::read) {
                Some(Ok(next)) if receipt == Receipt::Taken && continues(&frame, &next) => frame = next,
                _ => break,
            }
        }

        let counters = &self.node.counters.lanes[frame.lane as usize];
        counters.received(delivered.count, bytes, delivered.last.unwrap_or(Receipt::Taken));
        delivered
    }

    #[inline]
    fn deliver_one(&mut self, handler: &FoundHandler<'_>, frame: &MessageFrame<'_>) -> Option<Receipt> {
        let bytes = Payload::Read(frame.payload);
        let Some(arrived) = &mut self.state.message(self.node, self.place, frame, self.name, bytes) else {
            // Broadcasts use the bulk connection.
            self.node.counters.drop(DropReason::Undecodable);
            return Some(Receipt::Undecodable);
        };

        handler.note_use(self.user, frame.payload.len());
        if let Some(receipt) = handler.deliver(self.node, arrived) {
            return Some(receipt);
        }
        if self.is_checked {
            return Some(without_handler(self.node, arrived));
        }

        // The message is delivered again, with a new handle for its response.
        if let Some(answer) = arrived.answer.take() {
            answer.discard();
        }
        None
    }
}

#[inline]
fn continues(previous: &MessageFrame<'_>, next: &MessageFrame<'_>) -> bool {
    next.lane == previous.lane && next.number == previous.number + 1 && next.name == previous.name
}
