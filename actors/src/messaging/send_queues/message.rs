//! A link's outbound messages and their outcomes.

use std::time::Instant;

use memberlist_protocol::config::Config;
use memberlist_protocol::link::{DeliveryOutcome, Hello, Lane, Limits, ReceivedRange, Welcome};
use memberlist_protocol::trace_context::TraceContext;
use memberlist_protocol::wire::handler_name::{HandlerName, NameRoom};
use memberlist_protocol::wire::link::{DeliveryMode, MessageFrame};
use memberlist_protocol::wire::message::Receipt;

use super::peer_clock::PeerClock;
use super::shares::WhenFull;
use crate::messaging::message_bytes::MessageBytes;
use crate::messaging::send_queues::delivery::DeliveryReport;
use crate::public_types::message_type::FindType;
use crate::public_types::{Cause, NotSent};

/// The kind of an outgoing message: one-way message, request or broadcast.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MessageKind {
    /// A one-way message for the named handler. If the KIND in the handler name is empty, the message
    /// consists of untyped bytes.
    Tell(HandlerName<'static>),
    /// A request for the named handler, with the deadline for the response.
    Ask(HandlerName<'static>, Instant),
    /// A broadcast. Its payload begins with a header that identifies the origin, the broadcast ID and the
    /// KIND.
    Broadcast,
}

impl MessageKind {
    /// Returns the handler whose share of the queue the message uses. All broadcasts have one share.
    pub(super) fn handler(self) -> HandlerName<'static> {
        match self {
            Self::Tell(name) | Self::Ask(name, _) => name,
            Self::Broadcast => HandlerName { kind: "", number: u64::MAX },
        }
    }

    /// Appends the frame header for a message to `out`. `len` is the payload size in bytes, and `name_buffer` is
    /// scratch space for the handler's name.
    ///
    /// The header of a request includes the request's deadline. It is a time on the peer's `clock`.
    #[inline]
    pub(crate) fn begin_frame(
        self,
        (lane, number): (Lane, u64),
        len: usize,
        clock: &PeerClock,
        name_buffer: &mut NameRoom,
        out: &mut Vec<u8>,
    ) {
        let mode = match self {
            Self::Tell(_) => DeliveryMode::OneWay,
            Self::Ask(_, deadline) => DeliveryMode::Request(clock.reading_at(deadline)),
            Self::Broadcast => DeliveryMode::Broadcast,
        };
        let name = match self {
            Self::Tell(name) | Self::Ask(name, _) => name.write_bytes(name_buffer),
            Self::Broadcast => &[],
        };

        let frame = MessageFrame { lane, number, mode, name, payload: &[] };
        frame.begin(len, out);
    }
}

/// The earlier messages that a message must not pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    /// The messages for the same actor. The message also waits until a starting replica serves its type.
    Actor,
    /// Like `Actor`, but the message fails instead of waiting for a starting replica.
    ServedActor,
    /// The messages for the same handler.
    Handler,
    /// Like `Handler`, but only within its connection if the message is large, so that it delays no other caller.
    Connection,
}

impl Order {
    pub(super) fn spans_handlers(self) -> bool {
        matches!(self, Self::Actor | Self::ServedActor)
    }
}

/// The limits against which a queued message counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Place {
    Queue,
    /// The message did not fit into the queue. It is held, and belongs to no handler's share.
    Overflow,
    /// The message has moved up into its handler's share, but its bytes remain in the budget of the overflow.
    MovedUp,
}

/// An outgoing message that is queued in a link, together with the destination for its delivery outcome.
pub(crate) struct OutboundMessage {
    pub(crate) kind: MessageKind,
    /// The function that looks up the message's type. `None` for untyped messages.
    pub(crate) find_type: Option<FindType>,
    pub(crate) bytes: MessageBytes,
    pub(crate) report: DeliveryReport,
    /// The message's trace context. It is boxed so that queue entries stay small when tracing is off.
    pub(crate) trace: Option<Box<TraceContext>>,
    pub(crate) when_full: WhenFull,
    pub(crate) order: Order,
    /// The message's place among all messages of its link, which the link assigns.
    pub(crate) position: u64,
    pub(crate) place: Place,
    /// Whether the message has been released to the bulk lane, and its actor's small messages must wait for it.
    pub(crate) blocks_main: bool,
}

impl OutboundMessage {
    #[inline]
    pub(crate) fn new(kind: MessageKind, bytes: MessageBytes, report: DeliveryReport) -> Self {
        Self {
            kind,
            find_type: None,
            bytes,
            report,
            trace: None,
            when_full: WhenFull::Fail,
            order: Order::Connection,
            position: 0,
            place: Place::Queue,
            blocks_main: false,
        }
    }

    pub(crate) fn trace(&self) -> Option<TraceContext> {
        self.trace.as_deref().copied()
    }

    /// Drops the payload, and keeps what is needed to report the outcome.
    #[inline(always)]
    pub(super) fn end(self, lane: Lane, outcome: Result<(), NotSent>) -> EndedMessage {
        let Self { kind, find_type, bytes, report, when_full, place, blocks_main, .. } = self;
        let outcome = outcome.map_err(|reason| Box::new(LostMessage { reason, kind, find_type }));
        EndedMessage {
            lane,
            handler: kind.handler(),
            len: bytes.len(),
            when_full,
            place,
            blocks_main,
            report,
            outcome,
        }
    }

    /// Ends a message that has not been sent, and never will be.
    pub(super) fn never_sent(self, lane: Lane, cause: Cause) -> EndedMessage {
        self.end(lane, Err(NotSent::Never(cause)))
    }
}

/// An outgoing message that has left the link's queue, together with its delivery outcome.
pub(super) struct EndedMessage {
    pub(super) lane: Lane,
    pub(super) handler: HandlerName<'static>,
    /// The size of the payload, in bytes.
    pub(super) len: usize,
    pub(super) when_full: WhenFull,
    pub(super) place: Place,
    pub(super) blocks_main: bool,
    pub(super) report: DeliveryReport,
    pub(super) outcome: Result<(), Box<LostMessage>>,
}

/// The reason why a message was not delivered, together with the details needed to log the loss.
pub(super) struct LostMessage {
    pub(super) reason: NotSent,
    pub(super) kind: MessageKind,
    pub(super) find_type: Option<FindType>,
}

impl LostMessage {
    pub(super) fn cause(&self) -> Cause {
        match self.reason {
            NotSent::Never(cause) | NotSent::Unknown(cause) => cause,
        }
    }
}

/// Completed messages, collected so that their outcomes can be reported after the link's lock is released.
pub(super) type EndedMessages = Vec<EndedMessage>;

/// Converts a delivery outcome into the result that the sender receives.
#[inline]
pub(super) fn result_for_sender(outcome: DeliveryOutcome) -> Result<(), NotSent> {
    let never = |cause| Err(NotSent::Never(cause));
    match outcome {
        DeliveryOutcome::Receipt(Receipt::Taken) => Ok(()),
        DeliveryOutcome::Receipt(Receipt::NoHandler) => never(Cause::NoHandler),
        DeliveryOutcome::Receipt(Receipt::Busy) => never(Cause::Busy),
        DeliveryOutcome::Receipt(Receipt::NotMe) => never(Cause::PeerDead),
        DeliveryOutcome::Receipt(Receipt::Undecodable) => never(Cause::Undecodable),
        DeliveryOutcome::InDoubt => Err(NotSent::Unknown(Cause::LinkLost)),
        DeliveryOutcome::Unsent => never(Cause::LinkLost),
    }
}

/// Creates a substitute handshake response for a peer that supports neither the link handshake nor
/// acknowledgements. If any message was still in flight, this response causes its outcome to be reported as
/// unknown.
pub(crate) fn assumed_welcome(hello: &Hello, config: &Config) -> Welcome {
    let lanes = hello.lanes.iter().map(|sent| {
        let has_messages_in_flight = sent.first != sent.next;
        // `None` means that the peer does not know which messages it has received.
        let next = if has_messages_in_flight { None } else { Some(sent.next) };
        ReceivedRange { next, refused: Vec::new() }
    });
    Welcome { lanes: lanes.collect(), limits: Limits::of(config) }
}
