//! The receiving end of a link's main connection. It delivers the peer's messages to handlers, and acknowledges them.

use memberlist_protocol::internal::lock;
use memberlist_protocol::link::{Carrier, Received};
use memberlist_protocol::wire::handler_name::HandlerName;
use memberlist_protocol::wire::link::{ClockFrame, DeliveryMode, Frame, MessageFrame, TraceFrame, TypeFrame};
use memberlist_protocol::wire::message::Receipt;
use memberlist_protocol::wire::{WireError, link as frames};
use std::sync::Arc;
use std::task::Context;
use tokio::time::Instant;

use super::delayed_ack::DelayedAck;
use super::inbound::{Inbound, InboundConnection, InboundState};
use super::series::Series;
use crate::context::streams::StreamError;
use crate::messaging::handlers::HandlerTable;
use crate::messaging::local::MessagingLocal;
use crate::messaging::peer_link::buffers::{BufferedFrames, WriteBuffer};
use crate::messaging::peer_link::connection::{FRAMES_PER_TURN, KEEPALIVE_INTERVAL, LinkEnd, MAX_SILENCES};
use crate::messaging::peer_link::{LinkCapacity, LinkNode};
use crate::runtime::main_user::MainUser;
use crate::runtime::{Core, now};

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
    place: InboundConnection,
    /// The thread that handles most of the messages.
    user: MainUser,
    missing_handler: MissingHandler,
    /// Whether the peer must be sent an acknowledgement before another message is handled.
    is_sated: bool,
    outruns_handler: bool,
    pong: Option<u64>,
    /// Whether an acknowledgement must be sent immediately.
    ack_now: bool,
    requests_ack: DelayedAck,
    flow_control_due: Option<Instant>,
}

impl LinkEnd for ReceivingEnd {
    fn frame(&mut self, frame: Frame<'_>) -> Result<(), StreamError> {
        match frame {
            Frame::Answered(next) => {
                let state = self.inbound.lock();
                // The answer queue may belong to a newer link.
                if !state.incoming.is_current(self.place.at) {
                    return Err(StreamError::Unserved);
                }
                Ok(state.answers.arrived(next)?)
            }
            Frame::Ping(token) => {
                self.pong = Some(token);
                Ok(())
            }
            Frame::Bye(_) => Err(StreamError::Unserved),
            _ => Err(WireError::Kind.into()),
        }
    }

    fn type_frame(&mut self, frame: TypeFrame<'_>) -> Result<(), StreamError> {
        match frame {
            TypeFrame::Sent(name, schema) => Ok(self.place.types.describe(name, schema)?),
            _ => Err(WireError::Kind.into()),
        }
    }

    fn trace(&mut self, frame: Result<TraceFrame, WireError>) -> Result<(), StreamError> {
        self.place.set_trace(&self.core, frame);
        Ok(())
    }

    /// Delivers a series of messages to one handler, and schedules their acknowledgement.
    fn messages<'a>(
        &mut self,
        first: MessageFrame<'a>,
        frames: &mut BufferedFrames<'a>,
    ) -> Result<(), StreamError> {
        let Self { core, handlers, place, user, .. } = self;
        let name = HandlerName::read(first.name_text()?);
        let is_checked =
            std::mem::replace(&mut self.missing_handler, MissingHandler::None) == MissingHandler::Checked;

        let mut state = self.inbound.lock();
        if state.receive(place, first.lane, first.number)? == Received::Again {
            // This is a replay rather than a retry, because the welcome told the peer which messages had arrived.
            core.counters.drop(WireError::Replayed);
            place.clear_trace();
            frames.advance();
            self.ack_now = true;
            return Ok(());
        }

        let series = Series { core, place, state: &mut state, user, name, is_checked };
        let delivered = handlers.with_handler(name, |handler| {
            let delivered = series.deliver(handler, &first, frames)?;
            self.outruns_handler = delivered.count > 1 && handler.backlog_on_this_thread() > FRAMES_PER_TURN;
            Some(delivered)
        });
        let Some(delivered) = delivered else {
            self.missing_handler = MissingHandler::Unchecked(name.number);
            return Ok(());
        };
        place.clear_trace();
        if delivered.last == Receipt::NoHandler {
            handlers.remove_if_stopped(name);
        }

        core.counters.lanes[first.lane as usize].received(delivered.count, delivered.bytes, delivered.last);
        self.is_sated = is_sated(&state);
        if delivered.last == Receipt::Taken && first.mode != DeliveryMode::OneWay {
            self.requests_ack.add(delivered.count as usize, delivered.bytes);
        } else {
            self.ack_now = true;
        }
        Ok(())
    }

    fn fill(&mut self, out: &mut WriteBuffer, cx: &mut Context<'_>) -> Result<(), StreamError> {
        let mut state = self.inbound.lock();
        if !state.incoming.is_current(self.place.at) {
            return Err(StreamError::Unserved);
        }
        self.place.types.send_differing(|of| of.write(out.frames()));
        if let Some(token) = self.pong.take() {
            frames::begin(&Frame::Pong(token), 0, out.frames());
            if self.place.reads_clock {
                ClockFrame::Now(self.core.clock.read()).begin(0, out.frames());
            }
        }
        // Send pauses before acknowledgements, because each acknowledgement allows the peer to send more
        // messages.
        let flow_control_due =
            state.paused.send_changes(&self.handlers, cx.waker(), |change| change.write(out.frames()));
        self.flow_control_due = flow_control_due.map(Instant::from_std);
        let answers = state.answers.next(cx.waker(), out);
        let is_due = self.requests_ack.take(&self.core.config, answers || self.ack_now);
        if std::mem::take(&mut self.ack_now) || is_due {
            for lane in Carrier::Main.lanes() {
                if let Some(ack) = state.incoming.ack(*lane) {
                    let mut refused = Vec::new();
                    frames::append_refused(&ack.refused, &mut refused);
                    frames::begin(
                        &Frame::Ack { lane: *lane, next: ack.next, refused: &refused },
                        0,
                        out.frames(),
                    );
                }
            }
            self.is_sated = is_sated(&state);
        }
        Ok(())
    }

    fn wrote_part(&mut self) {
        self.inbound.lock().answers.note_progress();
    }

    fn due(&self) -> Option<Instant> {
        self.requests_ack.due().into_iter().chain(self.flow_control_due).min()
    }

    fn must_acknowledge(&self) -> bool {
        self.is_sated
    }

    fn outruns_handler(&self) -> bool {
        self.outruns_handler
    }

    fn needs_node(&self) -> bool {
        matches!(self.missing_handler, MissingHandler::Unchecked(_))
    }

    fn main_user<R>(&mut self, look: impl FnOnce(&mut MainUser) -> R) -> R {
        look(&mut self.user)
    }

    fn silent(&mut self, silences: u32, _: &mut WriteBuffer) -> Result<(), StreamError> {
        let idle = self.inbound.lock().answers.is_empty();
        let last_refused_at_limit = *lock(&self.capacity.last_refused);
        let wanted =
            last_refused_at_limit.is_some_and(|at| now().saturating_duration_since(at) <= KEEPALIVE_INTERVAL);
        if silences > MAX_SILENCES {
            return Err(StreamError::Timeout);
        }
        if idle && wanted {
            return Err(StreamError::Unserved);
        }
        Ok(())
    }
}

impl ReceivingEnd {
    pub(super) fn new(node: &LinkNode, inbound: Arc<Inbound>, place: InboundConnection) -> Self {
        let is_sated = is_sated(&inbound.lock());
        Self {
            core: node.core.clone(),
            handlers: node.local_messaging.handlers.table.clone(),
            capacity: node.capacity.clone(),
            inbound,
            place,
            user: MainUser::default(),
            missing_handler: MissingHandler::None,
            is_sated,
            outruns_handler: false,
            pong: None,
            ack_now: false,
            requests_ack: DelayedAck::default(),
            flow_control_due: None,
        }
    }

    /// Applies the pending registrations after a message has found no handler.
    pub(super) fn register_pending(&mut self, local_messaging: &MessagingLocal) {
        if let MissingHandler::Unchecked(at) = self.missing_handler {
            local_messaging.register_pending(at);
        }
        self.missing_handler = MissingHandler::Checked;
    }
}

fn is_sated(state: &InboundState) -> bool {
    Carrier::Main.lanes().iter().any(|lane| state.incoming.is_sated(*lane))
}
