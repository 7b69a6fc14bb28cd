//! The receiving end of a link's connection. It admits the peer, delivers the peer's messages to handlers,
//! and acknowledges them.

use memberlist_protocol::internal::lock;
use memberlist_protocol::link::{Carrier, Hello, Lane, Limits, Received, Welcome};
use memberlist_protocol::membership::{Member, MemberState};
use memberlist_protocol::wire::link::{
    ClockFrame, Frame, LENGTH, MAX_AROUND, MessageKind, TraceFrame, TypeFrame,
};
use memberlist_protocol::wire::message::Receipt;
use memberlist_protocol::wire::schema::MAX_SCHEMA;
use memberlist_protocol::wire::state::Refusal;
use memberlist_protocol::wire::{WireError, link as frames, native as codec};
use std::cell::Cell;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Context;
use std::time::Duration;
use tokio::time::{Instant, timeout};

use super::inbound::{AnswerBox, Inbound, InboundConnection, InboundState, to_relative_deadline};
use crate::handlers::{HandlerTable, Payload};
use crate::metrics::{DropReason, up};
use crate::peer_link::buffers::WriteBuffer;
use crate::peer_link::connection::{ACK_DELAY, KEEPALIVE_INTERVAL, LinkEnd, MAX_SILENCES};
use crate::peer_link::{LinkCapacity, LinkNode, large_messages, lending};
use crate::public_types::{LinkEvent, Sender};
use crate::runtime::main_user::MainUser;
use crate::runtime::{Core, now};
use crate::security::mismatch::refused;
use crate::send_queues::answers::Answer;
use crate::send_queues::link::types::ReceivedTypes;
use crate::streams::limits::{StreamPermit, StreamUse};
use crate::streams::{FramedStream, StreamError};

/// Maximum size of a hello, the first message of the link handshake, in bytes.
const MAX_HELLO: usize = 1024;

/// How long this node waits for gossip to introduce an unknown peer that has connected. After this time, the
/// connection is rejected.
const UNKNOWN_PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// A guard that counts a connection as open until it is dropped.
struct OpenConnectionGuard(Arc<Inbound>, Arc<Core>);

impl OpenConnectionGuard {
    fn new(inbound: Arc<Inbound>, node: Arc<Core>) -> Self {
        let mut state = inbound.lock();
        (state.open, state.closed) = (state.open + 1, None);
        drop(state);
        up(&node.counters.links_open);
        Self(inbound, node)
    }
}

impl Drop for OpenConnectionGuard {
    fn drop(&mut self) {
        self.1.counters.links_open.fetch_sub(1, Relaxed);
        let mut state = self.0.lock();
        state.open -= 1;
        if state.open == 0 {
            state.closed = Some(now());
        }
    }
}

/// Serves a connection that a peer has dialled.
pub(crate) async fn serve(
    node: &LinkNode,
    permit: &StreamPermit,
    stream: &mut FramedStream<'_>,
    from: SocketAddr,
) -> Result<(), StreamError> {
    let hello = codec::decode_hello(&stream.frame(MAX_HELLO).await?)?;
    stream.await_member_faults(from, &hello.from).await?;
    let mut admitted = admit(node, stream.key().is_some(), &hello, from).await;
    if admitted.is_ok() && !permit.promote(StreamUse::Linked) {
        *lock(&node.capacity.last_refused) = Some(now());
        admitted = Err(Refusal::Crowded);
    }
    let answer = admitted.as_ref().map(|(_, _, welcome)| welcome.clone()).map_err(Clone::clone);
    stream.write(&[&codec::encode_welcome(&answer)]).await?;
    let (opened, place, _) = match admitted {
        Ok(admitted) => admitted,
        Err(refusal) => {
            if refusal == Refusal::Stranger && is_on_probation(node, &hello) {
                // The member is reported as flapping, and nothing is wrong with its settings.
                node.counters.drop(DropReason::refused(&refusal));
            } else {
                refused(node, &refusal, &hello.from, from, None);
            }
            node.link_event(&LinkEvent::Refused { peer: hello.from, remote: from, why: refusal });
            return Ok(());
        }
    };
    if place.reads_clock {
        let mut clock = Vec::new();
        ClockFrame::Now(node.clock.read()).begin(0, &mut clock);
        stream.write(&[&clock[LENGTH..]]).await?;
    }
    let (inbound, id) = (&opened.0, place.at);
    let served = async {
        match id.carrier {
            Carrier::Main => {
                let max = Limits::of(&node.config).over(Carrier::Main).max(MAX_SCHEMA) + MAX_AROUND;
                let register_pending = |end: &mut ReceivingEnd| {
                    if let MissingHandler::Unchecked(at) = end.missing_handler {
                        node.handlers.register_pending(node, at);
                    }
                    end.missing_handler = MissingHandler::Checked;
                };
                let end = ReceivingEnd::new(node, inbound.clone(), place);
                lending::run(node, stream, end, (max, max), register_pending).await
            }
            Carrier::Bulk => large_messages::serve(node, permit, stream, inbound, &place).await,
        }
    };
    tokio::select! {
        biased;
        // Release a replaced connection's permit immediately. Otherwise a peer that keeps redialling could
        // hold all permits.
        () = inbound.replaced(id) => Err(StreamError::Unserved),
        served = served => served,
    }
}

fn is_on_probation(node: &LinkNode, hello: &Hello) -> bool {
    let (view, name) = (node.view.borrow(), hello.from.name());
    view.is_on_probation(name) && view.get(name).is_some_and(|member| member.id == hello.from)
}

/// Decides whether to accept an incoming link connection. If it is accepted, returns the connection's state
/// and the handshake reply.
async fn admit(
    node: &LinkNode,
    sealed: bool,
    hello: &Hello,
    from: SocketAddr,
) -> Result<(OpenConnectionGuard, InboundConnection, Welcome), Refusal> {
    if node.view.borrow().local().id != hello.to {
        return Err(Refusal::NotMe);
    }
    // A node never dials itself.
    if hello.from == hello.to {
        return Err(Refusal::Stranger);
    }
    let state = |node: &LinkNode| {
        let view = node.view.borrow();
        view.get(hello.from.name()).filter(|member| member.id == hello.from).cloned()
    };
    let there = |found: &Option<Arc<Member>>| found.as_ref().is_some_and(|member| member.state.is_present());
    let mut found = state(node);
    if found.as_ref().is_some_and(|member| member.state == MemberState::Left) {
        return Err(Refusal::Removed);
    }
    if !there(&found) {
        // An update about the peer may still be in flight.
        let mut views = node.view.follow();
        let known = async { while !there(&state(node)) && views.changed().await.is_ok() {} };
        let _ = timeout(UNKNOWN_PEER_TIMEOUT, known).await;
        found = state(node);
    }
    let member = found.filter(|member| member.state.is_present()).ok_or(Refusal::Stranger)?;
    let proven = sealed || node.senders.proves(node, &member, from.ip()).await;
    let inbound = node.inbounds.of(&node.core, hello.from.clone(), proven).ok_or(Refusal::Crowded)?;
    let mut state = inbound.lock();
    let before = state.incoming.link();
    let lanes = state.incoming.begin(hello).map_err(|_| Refusal::Overtaken)?;
    inbound.connection_replaced.notify_waiters();
    let welcome = Welcome { lanes, limits: Limits::of(&node.config) };
    if before != hello.link {
        state.answers = AnswerBox::new(&node.core);
    }
    if hello.carrier == Carrier::Main {
        state.answers.begin(hello).map_err(|_| Refusal::Overtaken)?;
        state.paused.begin();
    }
    drop(state);
    let can_pause = node.config.wire.has_version_2(member.versions);
    let reads_clock = node.exchanges_clocks(&member);
    let from = if proven { Sender::Member(hello.from.clone()) } else { Sender::Address(from) };
    // Count the connection as open before the welcome is written, so that the link's state cannot be evicted.
    Ok((
        OpenConnectionGuard::new(inbound, node.core.clone()),
        InboundConnection {
            at: hello.place(),
            from,
            can_pause,
            reads_clock,
            types: ReceivedTypes::default(),
            trace: Cell::new(None),
            _unverified: (!proven).then(|| node.rewritten.unverified_connection()),
        },
        welcome,
    ))
}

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
struct ReceivingEnd {
    node: Arc<Core>,
    handlers: Arc<HandlerTable>,
    capacity: Arc<LinkCapacity>,
    inbound: Arc<Inbound>,
    place: InboundConnection,
    /// The thread that handles most of the messages.
    user: MainUser,
    missing_handler: MissingHandler,
    /// Whether the peer must be sent an acknowledgement before another message is handled.
    is_sated: bool,
    pong: Option<u64>,
    /// Whether an acknowledgement must be sent immediately.
    ack_now: bool,
    /// The deadline for acknowledging received requests. The acknowledgement is delayed until then, so that
    /// it can share a packet with the responses.
    ack_due: Option<Instant>,
}

impl LinkEnd for ReceivingEnd {
    fn frame(&mut self, frame: Frame<'_>) -> Result<(), StreamError> {
        match frame {
            Frame::Message { lane, number, what, payload } => self.message((lane, number), what, payload),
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
        self.place.set_trace(&self.node, frame);
        Ok(())
    }

    fn clock(&mut self, frame: ClockFrame<'_>) -> Result<(), StreamError> {
        self.frame(to_relative_deadline(&self.node, frame)?)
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
                ClockFrame::Now(self.node.clock.read()).begin(0, out.frames());
            }
        }
        // Send pauses before acknowledgements, because each acknowledgement allows the peer to send more
        // messages.
        state.paused.send_changes(&self.handlers, cx.waker(), |change| change.write(out.frames()));
        let answers = state.answers.next(cx.waker(), out);
        let is_due = self.ack_due.is_some_and(|due| answers || due <= Instant::now());
        if std::mem::take(&mut self.ack_now) || is_due {
            self.ack_due = None;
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

    fn due(&self) -> Option<Instant> {
        self.ack_due
    }

    fn must_acknowledge(&self) -> bool {
        self.is_sated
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
    fn new(node: &LinkNode, inbound: Arc<Inbound>, place: InboundConnection) -> Self {
        let is_sated = is_sated(&inbound.lock());
        Self {
            node: node.core.clone(),
            handlers: node.handlers.table.clone(),
            capacity: node.capacity.clone(),
            inbound,
            place,
            user: MainUser::default(),
            missing_handler: MissingHandler::None,
            is_sated,
            pong: None,
            ack_now: false,
            ack_due: None,
        }
    }

    /// Delivers a message to its handler, and schedules the acknowledgement.
    fn message(
        &mut self,
        (lane, number): (Lane, u64),
        what: MessageKind<'_>,
        payload: &[u8],
    ) -> Result<(), StreamError> {
        let Self { node, handlers, place, user, .. } = self;
        let (mut state, mut can_wait) = (self.inbound.lock(), false);
        let missing_handler = std::mem::replace(&mut self.missing_handler, MissingHandler::None);
        if state.receive(place, lane, number)? == Received::New {
            let arrived = state.message(place, (lane, number), what, Payload::Read(payload));
            #[expect(clippy::result_large_err, reason = "the error is the message itself")]
            let receipt = match arrived.map(|arrived| handlers.try_deliver(node, arrived, Some(user))) {
                Some(Ok(receipt)) => receipt,
                Some(Err(arrived)) if missing_handler == MissingHandler::Checked => {
                    handlers.without_handler(node, arrived)
                }
                Some(Err(arrived)) => {
                    arrived.answer.into_iter().for_each(Answer::discard);
                    self.missing_handler = MissingHandler::Unchecked(arrived.name.number);
                    return Ok(());
                }
                None => {
                    node.counters.drop(DropReason::Undecodable);
                    Receipt::Undecodable
                }
            };
            node.counters.lanes[lane as usize].received(payload.len(), receipt);
            state.incoming.settle(lane, receipt);
            self.is_sated = is_sated(&state);
            can_wait = receipt == Receipt::Taken && matches!(what, MessageKind::Ask(..));
        } else {
            // This is a replay rather than a retry, because the welcome told the peer which messages had
            // arrived.
            node.counters.drop(WireError::Replayed);
        }
        place.clear_trace();
        if can_wait {
            self.ack_due.get_or_insert_with(|| Instant::now() + ACK_DELAY);
        } else {
            self.ack_now = true;
        }
        Ok(())
    }
}

fn is_sated(state: &InboundState) -> bool {
    Carrier::Main.lanes().iter().any(|lane| state.incoming.is_sated(*lane))
}
