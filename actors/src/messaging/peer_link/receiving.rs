//! The receiving end of a link's main connection. It delivers the peer's messages to handlers, and acknowledges them.
//!
//! Messages are delivered in *series*, which are runs of consecutive messages for one handler. The error
//! [`StreamError::Unserved`] closes the connection deliberately.

use std::sync::Arc;
use std::task::Context;

use memberlist_protocol::internal::lock;
use memberlist_protocol::link::{Carrier, Received};
use memberlist_protocol::wire::handler_name::HandlerName;
use memberlist_protocol::wire::link::{ActorFrame, DeliveryMode, Frame, MessageFrame, TraceFrame, TypeFrame};
use memberlist_protocol::wire::message::Receipt;
use memberlist_protocol::wire::{WireError, link as frames};
use tokio::time::Instant;

use super::answers::Answers;
use super::delayed_ack::DelayedAck;
use super::inbound::{Inbound, InboundConnection, InboundState};
use super::series::{DeliveredSeries, Series};
use crate::context::streams::StreamError;
use crate::messaging::affinity::ThreadAffinity;
use crate::messaging::handlers::HandlerTable;
use crate::messaging::local::MessagingLocal;
use crate::messaging::peer_link::buffers::{BufferedFrames, WriteBuffer};
use crate::messaging::peer_link::connection::{FRAMES_PER_TURN, KEEPALIVE_INTERVAL, LinkEnd, MAX_SILENCES};
use crate::messaging::peer_link::{LinkCapacity, LinkContext};
use crate::runtime::{Core, now};

/// The number of unsent answers at which no further frames are read, in case the peer asks without reading.
const MAX_UNSENT_ANSWERS: usize = 1024;

/// The progress of a message for which no handler was found. The application may have registered a handler
/// that is not in the table yet, and only the node's thread can add it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum MissingHandler {
    None,
    /// The pending registrations must be applied before the message is handled again. Holds the handler's number.
    Unchecked(u64),
    /// The pending registrations have been applied, so the message is rejected if it still has no handler.
    Checked,
}

/// The receiving end of a link's main connection, which carries all messages except bulk messages.
pub(super) struct ReceivingEnd {
    core: Arc<Core>,
    handlers: Arc<HandlerTable>,
    capacity: Arc<LinkCapacity>,
    inbound: Arc<Inbound>,
    connection: InboundConnection,
    /// The thread that handles most of the messages.
    affinity: ThreadAffinity,
    missing_handler: MissingHandler,
    answers: Answers,
    /// The name in a question that only the node's thread can answer.
    open_question: Option<Box<str>>,
    /// Whether the peer must be sent an acknowledgement before another message is handled.
    is_blocked_on_ack: bool,
    /// See [`LinkEnd::outruns_handler`].
    outruns_handler: bool,
    /// The token of a ping that has not been answered yet.
    pending_pong: Option<u64>,
    /// Whether an acknowledgement must be sent immediately.
    is_ack_urgent: bool,
    /// The acknowledgement of accepted requests, which waits so that it can travel with their responses.
    requests_ack: DelayedAck,
    /// The time at which the next pause or resume frame is due.
    flow_control_due: Option<Instant>,
}

impl LinkEnd for ReceivingEnd {
    fn on_frame(&mut self, frame: Frame<'_>) -> Result<(), StreamError> {
        match frame {
            Frame::Answered(next_number) => self.on_responses_acknowledged(next_number),
            Frame::Ping(token) => {
                self.pending_pong = Some(token);
                Ok(())
            }
            Frame::Bye(_) => Err(StreamError::Unserved),
            _ => Err(WireError::Kind.into()),
        }
    }

    fn on_type_frame(&mut self, frame: TypeFrame<'_>) -> Result<(), StreamError> {
        match frame {
            TypeFrame::Sent(name, schema) => Ok(self.connection.types.describe(name, schema)?),
            _ => Err(WireError::Kind.into()),
        }
    }

    fn on_actor_frame(&mut self, frame: ActorFrame<'_>) -> Result<(), StreamError> {
        let ActorFrame::Which(name) = frame else { return Err(WireError::Kind.into()) };
        if !self.answers.try_answer(&self.core, &self.handlers, HandlerName::read(name)) {
            self.open_question = Some(name.into());
        }
        if self.answers.unsent_count() >= MAX_UNSENT_ANSWERS {
            self.is_blocked_on_ack = true;
            self.is_ack_urgent = true;
        }
        Ok(())
    }

    fn on_trace(&mut self, frame: Result<TraceFrame, WireError>) -> Result<(), StreamError> {
        self.connection.set_trace(&self.core, frame);
        Ok(())
    }

    /// Delivers a series of messages to one handler, and schedules their acknowledgement.
    fn on_messages<'a>(
        &mut self,
        first: MessageFrame<'a>,
        frames: &mut BufferedFrames<'a>,
    ) -> Result<(), StreamError> {
        let Self { core, handlers, connection, affinity, .. } = self;
        let name = HandlerName::read(first.name_text()?);
        // `Checked` means that `first` is being retried. The state is reset, because it applies to that message only.
        let has_applied_registrations = self.missing_handler == MissingHandler::Checked;
        self.missing_handler = MissingHandler::None;

        let mut state = self.inbound.lock();
        if state.check_number(connection, first.lane, first.number)? == Received::Again {
            // This is a replay rather than a retry, because the handshake told the peer which messages had arrived.
            core.counters.count_drop(WireError::Replayed);
            connection.clear_trace();
            frames.advance();
            self.is_ack_urgent = true;
            return Ok(());
        }

        let series =
            Series { core, connection, state: &mut state, affinity, name, has_applied_registrations };
        let delivered = handlers.with_handler(name, |handler| {
            let delivered = series.deliver(handler, &first, frames)?;
            // If a burst piles up for a handler on this thread, the connection must give that handler a turn.
            let is_burst = delivered.count > 1;
            self.outruns_handler = is_burst && handler.backlog_on_this_thread() > FRAMES_PER_TURN;
            Some(delivered)
        });
        let Some(DeliveredSeries { count, bytes, last_receipt }) = delivered else {
            // The frame stays in the buffer, and is handled again after `register_pending`.
            self.missing_handler = MissingHandler::Unchecked(name.number);
            return Ok(());
        };

        connection.clear_trace();
        if last_receipt == Receipt::NoHandler {
            handlers.remove_if_stopped(name);
        }
        core.counters.lanes[first.lane as usize].received(count, bytes, last_receipt);

        self.is_blocked_on_ack = is_blocked_on_ack(&state);

        // The acknowledgement of accepted requests waits for their responses. Any other is sent immediately.
        let expects_responses = last_receipt == Receipt::Taken && first.mode != DeliveryMode::OneWay;
        if expects_responses {
            self.requests_ack.add(count as usize, bytes);
        } else {
            self.is_ack_urgent = true;
        }
        Ok(())
    }

    fn fill(&mut self, out: &mut WriteBuffer, cx: &mut Context<'_>) -> Result<(), StreamError> {
        let mut state = self.inbound.lock();
        if !state.receiver.is_current(self.connection.id) {
            return Err(StreamError::Unserved);
        }

        // Report the message types that differ from those of the handlers.
        self.connection.types.send_mismatches(|frame| frame.write(out.frames()));

        for frame in self.answers.take_frames(cx.waker()).unwrap_or_default() {
            frame.write(out.frames());
        }
        if let Some(token) = self.pending_pong.take() {
            self.write_pong(token, out);
        }

        // Send pauses before acknowledgements, because each acknowledgement allows the peer to send more
        // messages.
        let flow_control_due =
            state.paused_kinds.send_changes(&*self.handlers, cx.waker(), |frame| frame.write(out.frames()));
        self.flow_control_due = flow_control_due.map(Instant::from_std);

        let has_responses = state.responses.write_queued(cx.waker(), out);

        // The delayed acknowledgement joins any responses or urgent acknowledgement, with which it shares a packet.
        let is_ack_urgent = std::mem::take(&mut self.is_ack_urgent);
        let is_sending = has_responses || is_ack_urgent;
        let is_delay_over = self.requests_ack.take(&self.core.config, is_sending);
        if is_ack_urgent || is_delay_over {
            write_acks(&mut state, out);
            self.is_blocked_on_ack = is_blocked_on_ack(&state);
        }
        Ok(())
    }

    fn on_partial_write(&mut self) {
        self.inbound.lock().responses.note_progress();
    }

    fn next_due(&self) -> Option<Instant> {
        match (self.requests_ack.due(), self.flow_control_due) {
            (Some(ack_due), Some(flow_control_due)) => Some(ack_due.min(flow_control_due)),
            (ack_due, flow_control_due) => ack_due.or(flow_control_due),
        }
    }

    fn must_acknowledge(&self) -> bool {
        self.is_blocked_on_ack
    }

    fn outruns_handler(&self) -> bool {
        self.outruns_handler
    }

    fn needs_node(&self) -> bool {
        matches!(self.missing_handler, MissingHandler::Unchecked(_)) || self.open_question.is_some()
    }

    fn with_affinity<R>(&mut self, access: impl FnOnce(&mut ThreadAffinity) -> R) -> R {
        access(&mut self.affinity)
    }

    fn on_silence(&mut self, silences: u32, _: &mut WriteBuffer) -> Result<(), StreamError> {
        let is_idle = self.inbound.lock().responses.is_empty();
        let last_refused = *lock(&self.capacity.last_refused);
        let is_at_link_limit = last_refused
            .is_some_and(|refused_at| now().saturating_duration_since(refused_at) <= KEEPALIVE_INTERVAL);

        // This end waits one interval longer than the sending end, which gives up at `MAX_SILENCES`.
        if silences > MAX_SILENCES {
            return Err(StreamError::Timeout);
        }
        // Make room for the peers whose connections this node has just had to refuse.
        if is_idle && is_at_link_limit {
            return Err(StreamError::Unserved);
        }
        Ok(())
    }
}

impl ReceivingEnd {
    pub(super) fn new(node: &LinkContext, inbound: Arc<Inbound>, connection: InboundConnection) -> Self {
        let is_blocked_on_ack = is_blocked_on_ack(&inbound.lock());
        Self {
            core: node.core.clone(),
            handlers: node.local_messaging.handlers.table.clone(),
            capacity: node.capacity.clone(),
            inbound,
            connection,
            affinity: ThreadAffinity::default(),
            missing_handler: MissingHandler::None,
            answers: Answers::default(),
            open_question: None,
            is_blocked_on_ack,
            outruns_handler: false,
            pending_pong: None,
            is_ack_urgent: false,
            requests_ack: DelayedAck::default(),
            flow_control_due: None,
        }
    }

    /// Applies the pending registrations after a message or a question has found no handler.
    pub(super) fn register_pending(&mut self, local_messaging: &MessagingLocal) {
        if let Some(name) = self.open_question.take() {
            return self.answers.answer(local_messaging, HandlerName::read(&name));
        }
        if let MissingHandler::Unchecked(handler_number) = self.missing_handler {
            local_messaging.register_pending(handler_number);
        }
        self.missing_handler = MissingHandler::Checked;
    }

    /// Handles the peer's acknowledgement of the responses whose sequence numbers are below `next_number`.
    #[inline]
    fn on_responses_acknowledged(&self, next_number: u64) -> Result<(), StreamError> {
        let state = self.inbound.lock();
        // The response queue may belong to a newer link.
        if !state.receiver.is_current(self.connection.id) {
            return Err(StreamError::Unserved);
        }
        Ok(state.responses.on_acknowledged(next_number)?)
    }

    fn write_pong(&self, token: u64, out: &mut WriteBuffer) {
        frames::begin(&Frame::Pong(token), 0, out.frames());
        frames::begin(&Frame::Clock(self.core.clock.read()), 0, out.frames());
    }
}

/// Writes an acknowledgement for each lane that has unacknowledged messages.
#[inline]
fn write_acks(state: &mut InboundState, out: &mut WriteBuffer) {
    for &lane in Carrier::Main.lanes() {
        let Some(ack) = state.receiver.ack(lane) else { continue };
        let mut refused = Vec::new();
        frames::append_refused(&ack.refused, &mut refused);
        let frame = Frame::Ack { lane, next: ack.next, refused: &refused };
        frames::begin(&frame, 0, out.frames());
    }
}

/// Returns whether a lane has so many unreported refusals that it could not remember another.
fn is_blocked_on_ack(state: &InboundState) -> bool {
    Carrier::Main.lanes().iter().any(|lane| state.receiver.is_sated(*lane))
}
