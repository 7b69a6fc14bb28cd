//! The receiver's state of links, which outlives their connections: which messages have arrived
//! from each peer, and the answers that go back to it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Waker;
use std::time::{Duration, Instant};

use bytes::Bytes;
use memberlist_protocol::link::{
    Carrier, ConnectionId, Hello, InvalidAck, Lane, LinkAck, LinkReceiver, LinkSender, Received,
    ReceivedRange, StaleConnection,
};
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::trace_context::TraceContext;
use memberlist_protocol::wire::handler_name::HandlerName;
use memberlist_protocol::wire::link::{AnswerKind, ClockFrame, Frame, TraceFrame};
use memberlist_protocol::wire::message::Receipt;
use memberlist_protocol::wire::{WireError, link as frames};
use tokio::sync::Notify;

use super::buffers::WriteBuffer;
use crate::handlers::PausedKinds;
use crate::handlers::{IncomingMessage, Payload};
use crate::metrics::DropReason;
use crate::peer_link::LinkNode;
use crate::public_types::Sender;
use crate::runtime::inbox::keep_waker;
use crate::runtime::{Core, LogLine, log, logs, now};
use crate::send_queues::answers::{Answer, AnswerSink, HandlerResult};
use crate::send_queues::link::types::ReceivedTypes;
use crate::streams::StreamError;

/// The most peers whose state is kept. Beyond that, one without a connection makes room.
const MAX_INBOUND: usize = 8192;

/// The receiver's state of the link from one peer.
pub(super) struct Inbound {
    pub(super) incoming: RefCell<LinkReceiver>,
    pub(super) answers: RefCell<Arc<AnswerBox>>,
    pub(super) paused: PausedKinds,
    /// Notified when a connection has taken the place of another one.
    pub(super) taken_over: Notify,
    /// The number of open connections, and the time at which the last one was closed.
    pub(super) open: Cell<usize>,
    pub(super) closed: Cell<Option<Instant>>,
}

/// The place of a connection in its link, and the sender of its messages.
pub(super) struct ConnectionPlace {
    pub(super) at: ConnectionId,
    pub(super) from: Sender,
    /// Whether the peer understands flow control, and can pause a kind of message.
    pub(super) can_pause: bool,
    /// The types of its messages.
    pub(super) types: ReceivedTypes,
    /// Whether the peer understands frames about the clock of this node.
    pub(super) reads_clock: bool,
    /// The trace context of the next message.
    pub(super) trace: Cell<Option<TraceContext>>,
}

impl ConnectionPlace {
    /// Keeps a trace context for the next message. An invalid context is only logged, so that the message is not lost.
    pub(super) fn set_trace(&self, core: &Core, frame: Result<TraceFrame, WireError>) {
        if let Err(error) = &frame {
            let peer = self.from.id().map(|id| tracing::field::display(logs::node(id)));
            log!(core, LogLine::InvalidTrace, warn, peer, %error, "invalid trace context; message is not traced");
        }
        self.trace.set(frame.ok().map(|frame| frame.0));
    }

    /// Must follow each message, including a duplicate, so that the next message does not get its trace context.
    pub(super) fn clear_trace(&self) {
        self.trace.set(None);
    }
}

/// Converts a request whose deadline is a time of this node's clock to one with the time that is
/// left.
pub(super) fn own_deadline<'a>(core: &Core, frame: ClockFrame<'a>) -> Result<Frame<'a>, WireError> {
    match frame {
        ClockFrame::Request { lane, number, kind, until, payload } => {
            let what = frames::MessageKind::Ask(kind, core.clock.left(until));
            Ok(Frame::Message { lane, number, what, payload })
        }
        _ => Err(WireError::Kind),
    }
}

/// The receiver's state of all links. A peer that proves its identity, by encryption or by its
/// address, shares nothing with one that only claims the same name.
#[derive(Default)]
pub(crate) struct Inbounds {
    all: RefCell<BTreeMap<(NodeId, bool), Rc<Inbound>>>,
}

impl Inbounds {
    /// The state of the link from a peer, unless there is no room for one more.
    pub(super) fn of(&self, core: &Arc<Core>, from: NodeId, proven: bool) -> Option<Rc<Inbound>> {
        let mut all = self.all.borrow_mut();
        // The sender keeps its side for one window.
        let (now, window) = (now(), core.config.link_window);
        all.retain(|_, inbound| {
            inbound.closed.get().is_none_or(|closed| now.saturating_duration_since(closed) <= 2 * window)
        });
        if all.len() >= MAX_INBOUND && !all.contains_key(&(from.clone(), proven)) {
            let idle = all.iter().find(|(_, inbound)| inbound.open.get() == 0).map(|(id, _)| id.clone())?;
            all.remove(&idle);
        }
        let new = || {
            Rc::new(Inbound {
                incoming: RefCell::default(),
                answers: RefCell::new(AnswerBox::new(core)),
                paused: PausedKinds::default(),
                taken_over: Notify::new(),
                open: Cell::default(),
                closed: Cell::default(),
            })
        };
        Some(all.entry((from, proven)).or_insert_with(new).clone())
    }
}

impl Inbound {
    pub(super) fn receive(
        &self,
        place: &ConnectionPlace,
        lane: Lane,
        number: u64,
    ) -> Result<Received, StreamError> {
        let received = self.incoming.borrow().receive(place.at, lane, number);
        received.map_err(|overtaken| match overtaken {
            StaleConnection::Replaced => StreamError::Unserved,
            StaleConnection::Gap => WireError::Replayed.into(),
        })
    }

    /// Waits until a later connection has taken the place of this one.
    pub(super) async fn replaced(&self, place: &ConnectionPlace) {
        loop {
            let taken_over = self.taken_over.notified();
            if !self.incoming.borrow().is_current(place.at) {
                return;
            }
            taken_over.await;
        }
    }

    pub(super) fn ack(&self, lane: Lane) -> Option<LinkAck> {
        self.incoming.borrow_mut().ack(lane)
    }

    /// Puts a message into its handler's queue.
    pub(super) fn deliver(
        &self,
        node: &LinkNode,
        place: &ConnectionPlace,
        lane: Lane,
        number: u64,
        what: frames::MessageKind<'_>,
        bytes: Payload<'_>,
    ) -> Receipt {
        let (name, answer, until) = match what {
            frames::MessageKind::Tell(name) => (name, None, None),
            frames::MessageKind::Ask(name, within) => {
                let question = number << 2 | u64::from(lane.byte());
                let answer = Answer::new(self.answers.borrow().clone(), question);
                (name, Some(answer), now().checked_add(Duration::from_millis(within.into())))
            }
            frames::MessageKind::Broadcast => {
                node.counters.drop(DropReason::Undecodable);
                return Receipt::Undecodable;
            }
        };
        let len = bytes.len();
        let paused = place.can_pause.then_some(&self.paused);
        let (from, name) = (&place.from, HandlerName::read(name));
        let (types, trace) = (Some(&place.types), place.trace.get());
        let arrived =
            IncomingMessage { from, name, bytes, reliable: true, answer, until, paused, types, trace };
        let receipt = node.handlers.deliver(node, arrived);
        node.counters.lanes[lane as usize].received(len, receipt);
        receipt
    }
}

/// The queue of answers to one peer.
pub(super) struct AnswerBox(Mutex<AnswerQueue>, Arc<Core>);

struct AnswerQueue {
    out: LinkSender<QueuedAnswer>,
    waker: Option<Waker>,
    fresh: bool,
    /// The longest answer that the peer takes, in bytes.
    longest: usize,
}

struct QueuedAnswer {
    lane: Lane,
    question: u64,
    how: AnswerKind,
    bytes: Bytes,
}

impl AnswerBox {
    pub(super) fn new(core: &Arc<Core>) -> Arc<Self> {
        // A peer that has as many requests under way as it may sends the next ones before it has
        // acknowledged the answers to these.
        let depth = core.config.peer_queue_depth.saturating_mul(4);
        let out = LinkSender::new(depth, core.config.peer_queue_bytes);
        let queue = AnswerQueue { out, waker: None, fresh: true, longest: usize::MAX };
        Arc::new(Self(Mutex::new(queue), core.clone()))
    }

    fn lock(&self) -> MutexGuard<'_, AnswerQueue> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Begins a connection. The hello says which answers the peer has, and how long one may be.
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

    pub(super) fn arrived(&self, next: u64) -> Result<(), InvalidAck> {
        self.lock().out.acked(Lane::Ordered, next, &[], |_, _, _| ())
    }

    /// Writes the answers that are there. Returns whether there were any. If not, `waker` is woken
    /// when there are.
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
        let (how, bytes) = if bytes.len() <= now.longest { (how, bytes) } else { unfit(&bytes, now.longest) };
        let given = QueuedAnswer { lane, question: question >> 2, how, bytes };
        let len = given.bytes.len();
        if let Err((_, given)) = now.out.push(Lane::Ordered, given, len) {
            // A peer that sends requests and does not read the answers gets an error in their
            // place, as long as there is room for that.
            self.1.counters.drop(DropReason::AnswerUnfit);
            let why = Bytes::from_static(b"too many bytes of answers wait to be read");
            let _ =
                now.out.push(Lane::Ordered, QueuedAnswer { how: AnswerKind::Unfit, bytes: why, ..given }, 0);
        }
        let waker = now.waker.take();
        drop(now);
        waker.into_iter().for_each(Waker::wake);
    }
}

/// The replacement for an answer that is longer than the peer takes.
fn unfit(bytes: &Bytes, max: usize) -> (AnswerKind, Bytes) {
    let why = format!("the reply has {} bytes; the asker takes {max}", bytes.len());
    (AnswerKind::Unfit, Bytes::from(why))
}
