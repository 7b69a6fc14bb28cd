//! The receiver's state for each link: the messages received from the peer and the answers queued for it.
//! This state outlives connections.

use std::cell::Cell;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Waker;
use std::time::{Duration, Instant};

use bytes::Bytes;
use memberlist_protocol::internal::{SortedMap, lock};
use memberlist_protocol::link::{
    Carrier, ConnectionId, Hello, InvalidAck, Lane, LinkReceiver, LinkSender, Received, ReceivedRange,
    StaleConnection,
};
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::trace_context::TraceContext;
use memberlist_protocol::wire::handler_name::HandlerName;
use memberlist_protocol::wire::link::{AnswerKind, DeliveryMode, Frame, MessageFrame, TraceFrame};
use memberlist_protocol::wire::{WireError, link as frames};
use tokio::sync::Notify;

use super::buffers::WriteBuffer;
use super::connection::{KEEPALIVE_INTERVAL, MAX_SILENCES};
use crate::handlers::PausedKinds;
use crate::handlers::{IncomingMessage, Payload};
use crate::metrics::DropReason;
use crate::public_types::Sender;
use crate::public_types::message_bytes::MessageBytes;
use crate::runtime::inbox::keep_waker;
use crate::runtime::rewritten_sources::UnverifiedConnection;
use crate::runtime::{Core, LogLine, log, logs, now};
use crate::send_queues::answers::{Answer, AnswerSink, HandlerResult};
use crate::send_queues::link::types::ReceivedTypes;
use crate::streams::StreamError;

/// Maximum number of peers for which inbound link state is kept. At the limit, the state of a peer that has
/// no open connection is evicted.
const MAX_INBOUND: usize = 8192;

/// The time for which a leaving node expects a peer to reconnect and fetch its responses.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The receiver's state of the link from one peer.
pub(super) struct Inbound {
    state: Mutex<InboundState>,
    /// Notified when a new connection replaces an older connection.
    pub(super) connection_replaced: Notify,
}

/// The part of [`Inbound`] that its connections change. A connection may run on an application thread, so it
/// keeps this state locked from the check of a message's number until the message is settled. A newer
/// connection's handshake therefore never sees a delivered message as missing.
pub(super) struct InboundState {
    pub(super) incoming: LinkReceiver,
    pub(super) answers: Arc<AnswerBox>,
    pub(super) paused: PausedKinds,
    /// Number of connections from the peer that are currently open.
    pub(super) open: usize,
    /// The time at which the last connection closed. `None` while a connection is open.
    pub(super) closed: Option<Instant>,
}

/// The state of one inbound connection. It identifies the connection within its link. It also records the
/// sending peer's identity and supported features.
pub(super) struct InboundConnection {
    pub(super) at: ConnectionId,
    pub(super) from: Sender,
    /// Whether the peer supports flow control, and can therefore pause a message kind.
    pub(super) can_pause: bool,
    /// The message types whose schemas the peer has sent on this connection.
    pub(super) types: ReceivedTypes,
    /// Whether the peer supports clock frames. With these frames, the peer can express a request's deadline
    /// as a time on this node's clock.
    pub(super) reads_clock: bool,
    /// The trace context of the next message.
    pub(super) trace: Cell<Option<TraceContext>>,
    pub(super) _unverified: Option<UnverifiedConnection>,
}

impl InboundConnection {
    /// Prepares a message for [`Handlers::deliver`](crate::handlers::Handlers::deliver). Returns `None` for a
    /// broadcast, which goes to Delegates instead.
    #[inline]
    pub(super) fn message<'a>(
        &'a self,
        core: &Core,
        (answers, paused): (&Arc<AnswerBox>, &'a PausedKinds),
        frame: &MessageFrame<'_>,
        name: HandlerName<'a>,
        bytes: Payload<'a>,
    ) -> Option<IncomingMessage<'a>> {
        if frame.mode == DeliveryMode::Broadcast {
            return None;
        }
        let (answer, until) = answers.begin_request(core, frame).unzip();
        let paused = self.can_pause.then_some(paused);
        Some(IncomingMessage {
            from: &self.from,
            name,
            bytes,
            reliable: true,
            answer,
            until,
            paused,
            types: Some(&self.types),
            trace: self.trace.get(),
        })
    }

    /// Stores the trace context for the next message. An invalid context is only logged, so that the message
    /// is not lost.
    pub(super) fn set_trace(&self, core: &Core, frame: Result<TraceFrame, WireError>) {
        if let Err(error) = &frame {
            let peer = self.from.id().map(|id| tracing::field::display(logs::node(id)));
            log!(core, LogLine::InvalidTrace, warn, peer, %error, "invalid trace context; message is not traced");
        }
        self.trace.set(frame.ok().map(|frame| frame.0));
    }

    /// Clears the trace context, so that it is not applied to the next message. Must be called after every
    /// message, even a duplicate.
    pub(super) fn clear_trace(&self) {
        self.trace.set(None);
    }
}

/// The receive-side state of all links from peers.
///
/// State is kept separately for authenticated and unauthenticated senders. An unauthenticated sender
/// therefore cannot affect a peer's link by using that peer's name. A peer is authenticated by encryption or
/// by its address.
#[derive(Default)]
pub(crate) struct Inbounds {
    all: Mutex<SortedMap<(NodeId, bool), Arc<Inbound>>>,
}

impl Inbounds {
    /// Returns the receive-side state of the link from a peer, creating the state if necessary. If the number
    /// of inbound links is at its limit, an idle link is evicted to make room. Returns `None` if room is
    /// needed but no link is idle.
    pub(super) fn of(&self, core: &Arc<Core>, from: NodeId, proven: bool) -> Option<Arc<Inbound>> {
        let mut all = lock(&self.all);
        // The sender must first notice that its connection has ended, and then keeps its state for one `link_window`.
        let window = core.config.link_window;
        let lifetime = window + window.max(KEEPALIVE_INTERVAL * (MAX_SILENCES + 1));
        let now = now();
        all.retain(|_, inbound| {
            inbound.lock().closed.is_none_or(|closed| now.saturating_duration_since(closed) <= lifetime)
        });

        if all.len() >= MAX_INBOUND && !all.contains_key(&(from.clone(), proven)) {
            let idle = all.iter().find(|(_, inbound)| inbound.lock().open == 0).map(|(id, _)| id.clone())?;
            all.remove(&idle);
        }
        let new = || {
            let state = InboundState {
                incoming: LinkReceiver::default(),
                answers: AnswerBox::new(core),
                paused: PausedKinds::default(),
                open: 0,
                closed: None,
            };
            Arc::new(Inbound { state: Mutex::new(state), connection_replaced: Notify::new() })
        };
        Some(all.entry((from, proven)).or_insert_with(new).clone())
    }

    /// Returns a function that tells whether a peer still has to acknowledge a response that is queued now. Later
    /// responses do not count, because the library's handlers never stop responding.
    pub(crate) fn watch_responses<'a>(&self, core: &'a Core) -> impl FnMut() -> bool + use<'a> {
        let mut awaited = Vec::new();
        for ((peer, _), inbound) in lock(&self.all).iter() {
            let answers = inbound.lock().answers.clone();
            awaited.push((peer.clone(), inbound.clone(), answers.unacknowledged().end, answers));
        }

        move || {
            awaited.retain(|(peer, inbound, end, answers)| {
                let state = inbound.lock();
                let is_connected = state.closed.is_none_or(|closed| now() < closed + RECONNECT_TIMEOUT);
                let is_same_link = Arc::ptr_eq(answers, &state.answers);
                is_connected
                    && is_same_link
                    && answers.unacknowledged().start < *end
                    && is_reachable(core, peer)
            });
            !awaited.is_empty()
        }
    }

    /// Returns whether a reachable peer has a connection to this node.
    pub(crate) fn has_connections(&self, core: &Core) -> bool {
        lock(&self.all).iter().any(|((peer, _), inbound)| inbound.lock().open > 0 && is_reachable(core, peer))
    }
}

fn is_reachable(core: &Core, peer: &NodeId) -> bool {
    core.present(peer).is_some() && !core.view.borrow().is_unreachable(peer.name())
}

impl Inbound {
    pub(super) fn lock(&self) -> MutexGuard<'_, InboundState> {
        lock(&self.state)
    }

    /// Waits until a newer connection replaces the connection `id`.
    pub(super) async fn replaced(&self, id: ConnectionId) {
        loop {
            let connection_replaced = self.connection_replaced.notified();
            if !self.lock().incoming.is_current(id) {
                return;
            }
            connection_replaced.await;
        }
    }
}

impl InboundState {
    pub(super) fn receive(
        &self,
        conn: &InboundConnection,
        lane: Lane,
        number: u64,
    ) -> Result<Received, StreamError> {
        self.incoming.receive(conn.at, lane, number).map_err(|overtaken| match overtaken {
            StaleConnection::Replaced => StreamError::Unserved,
            StaleConnection::Gap => WireError::Replayed.into(),
        })
    }
}

/// The queue of responses to one peer's requests.
pub(super) struct AnswerBox(Mutex<AnswerQueue>, Arc<Core>);

struct AnswerQueue {
    out: LinkSender<QueuedAnswer>,
    waker: Option<Waker>,
    fresh: bool,
    /// Maximum size of an answer that the peer accepts, in bytes.
    longest: usize,
}

struct QueuedAnswer {
    lane: Lane,
    question: u64,
    how: AnswerKind,
    bytes: MessageBytes,
}

impl AnswerBox {
    pub(super) fn new(core: &Arc<Core>) -> Arc<Self> {
        // The queue must be deeper than the request limit, because a peer sends new requests before it
        // acknowledges the previous answers.
        let depth = core.config.peer_queue_depth.saturating_mul(4);
        let out = LinkSender::new(depth, core.config.peer_queue_bytes);
        let queue = AnswerQueue { out, waker: None, fresh: true, longest: usize::MAX };
        Arc::new(Self(Mutex::new(queue), core.clone()))
    }

    fn lock(&self) -> MutexGuard<'_, AnswerQueue> {
        lock(&self.0)
    }

    /// Returns the handle for the response and the deadline, if the message is a request.
    #[inline]
    pub(super) fn begin_request(
        self: &Arc<Self>,
        core: &Core,
        frame: &MessageFrame<'_>,
    ) -> Option<(Answer, Instant)> {
        let until = match frame.mode {
            DeliveryMode::RequestUntil(reading) => core.clock.instant_of(reading),
            DeliveryMode::RequestWithin(within) => now() + Duration::from_millis(within.into()),
            DeliveryMode::OneWay | DeliveryMode::Broadcast => return None,
        };
        let question = frame.number << 2 | u64::from(frame.lane.byte());
        Some((Answer::new(self.clone(), question), until))
    }

    /// Prepares the response queue for a new connection. `hello` is the peer's handshake message. It states
    /// which responses the peer has already received. It also gives the maximum response size that the peer
    /// accepts.
    pub(super) fn begin(&self, hello: &Hello) -> Result<(), InvalidAck> {
        let mut now = self.lock();
        let next = hello.answers;
        now.longest = now.longest.min(hello.longest_answer as usize);
        if std::mem::take(&mut now.fresh) {
            now.out.begin_at(Lane::Ordered, next);
        }
        let first = now.out.sent(Carrier::Main)[0].first;
        let heard = |next| ReceivedRange { next: Some(next), refused: Vec::new() };
        now.out.welcomed(Carrier::Main, &[heard(first), heard(next)], |_, _, _| ())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lock().out.is_empty(Carrier::Main)
    }

    /// Returns the sequence numbers of the responses that the peer has not acknowledged.
    fn unacknowledged(&self) -> Range<u64> {
        let out = &self.lock().out;
        let first = out.sent(Carrier::Main)[Lane::Ordered as usize].first;
        first..first.saturating_add(out.held().0 as u64)
    }

    pub(super) fn arrived(&self, next: u64) -> Result<(), InvalidAck> {
        self.lock().out.acked(Lane::Ordered, next, &[], |_, _, _| ())
    }

    /// Writes queued answers to `out`, and returns whether there were any. If there were none, `waker` is
    /// woken when an answer is queued.
    pub(super) fn next(&self, waker: &Waker, out: &mut WriteBuffer) -> bool {
        let (mut now, mut any) = (self.lock(), false);
        while !out.is_full()
            && let Some((_, number, answer)) = now.out.next(Carrier::Main)
        {
            let QueuedAnswer { lane, question, how, ref bytes } = *answer;
            let answer = Frame::Answer { number, lane, question, how, payload: &[] };
            out.push(bytes, |out| frames::begin(&answer, bytes.len(), out));
            any = true;
        }
        if !any {
            keep_waker(&mut now.waker, waker);
        }
        any
    }
}

impl AnswerSink for AnswerBox {
    fn answer(&self, question: u64, answered: HandlerResult) {
        let (how, bytes) = answered.split();
        let lane = Lane::of((question & 3) as u8).unwrap_or(Lane::Ordered);
        let mut now = self.lock();
        let (how, bytes) =
            if bytes.len() <= now.longest { (how, bytes) } else { oversized_answer(&bytes, now.longest) };
        let given = QueuedAnswer { lane, question: question >> 2, how, bytes };
        let len = given.bytes.len();
        if let Err((_, given)) = now.out.push(Lane::Ordered, given, len) {
            // The queue is full, because the peer sends requests without reading the answers. Reply with a
            // short error instead, if the queue still has room for that.
            self.1.counters.drop(DropReason::AnswerUnfit);
            let why = Bytes::from_static(b"reply dropped: too many unread answers are queued").into();
            let _ =
                now.out.push(Lane::Ordered, QueuedAnswer { how: AnswerKind::Unfit, bytes: why, ..given }, 0);
        }
        let waker = now.waker.take();
        drop(now);
        waker.into_iter().for_each(Waker::wake);
    }
}

/// Returns the error response that replaces an oversized response. A response is oversized if it exceeds the
/// peer's size limit.
fn oversized_answer(bytes: &MessageBytes, max: usize) -> (AnswerKind, MessageBytes) {
    let why = format!("reply too large for the requester: {} bytes (max {max})", bytes.len());
    (AnswerKind::Unfit, why.into_bytes().into())
}
