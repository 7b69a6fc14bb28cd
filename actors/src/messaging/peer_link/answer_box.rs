//! The responses to one peer's requests.
//!
//! ```text
//!   handler ──► waiting ──► send queue: peer_queue_bytes ──► connection ──► acknowledged
//! ```
//!
//! A waiting response keeps its place in its handler's window, which limits how many can wait. The connection cannot
//! apply backpressure instead, because the peer's acknowledgements arrive behind its requests.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Waker;
use std::time::{Duration, Instant};

use memberlist_protocol::internal::lock;
use memberlist_protocol::link::{Carrier, Hello, InvalidAck, Lane, LinkSender, ReceivedRange};
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::link as frames;
use memberlist_protocol::wire::link::{AnswerKind, DeliveryMode, Frame, MessageFrame};

use super::buffers::WriteBuffer;
use super::connection::reconnect_window;
use crate::messaging::answers::{Answer, AnswerSink, HandlerResult, ResponseState, report_lost};
use crate::public_types::message_bytes::MessageBytes;
use crate::runtime::inbox::keep_waker;
use crate::runtime::{Core, now};

/// Responses up to this size, in bytes, are limited only in number, so that they never wait for large responses.
const MAX_SHORT_BYTES: usize = 1024;

/// The time after which a peer that reads nothing no longer slows down the handlers, which other peers need too.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The limits for the responses that wait without slowing down a handler.
const MAX_STALLED_BYTES: usize = 128 << 20;
const MAX_WAITING: usize = 16_384;

pub(super) struct AnswerBox {
    queue: Mutex<AnswerQueue>,
    core: Arc<Core>,
    peer: NodeId,
}

struct AnswerQueue {
    out: LinkSender<QueuedAnswer>,
    /// The responses that do not fit into `out`, with their deadlines.
    waiting: VecDeque<(QueuedAnswer, Option<Instant>)>,
    waiting_bytes: usize,
    /// The ticket of the first waiting response.
    first_ticket: u64,
    /// The time since which responses have waited without the peer reading anything.
    unread_since: Instant,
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

impl AnswerQueue {
    fn is_stalled(&self) -> bool {
        now() >= self.unread_since + STALL_TIMEOUT
    }

    fn pop_waiting(&mut self) -> Option<QueuedAnswer> {
        let (answer, _) = self.waiting.pop_front()?;
        self.waiting_bytes -= answer.bytes.len();
        self.first_ticket += 1;
        Some(answer)
    }
}

impl AnswerBox {
    pub(super) fn new(core: &Arc<Core>, peer: &NodeId) -> Arc<Self> {
        // The queue must be deeper than the request limit, because a peer sends new requests before it
        // acknowledges the previous answers.
        let depth = core.config.peer_queue_depth.saturating_mul(4);
        let queue = AnswerQueue {
            out: LinkSender::new(depth, core.config.peer_queue_bytes),
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            first_ticket: 0,
            unread_since: now(),
            waker: None,
            fresh: true,
            longest: usize::MAX,
        };
        Arc::new(Self { queue: Mutex::new(queue), core: core.clone(), peer: peer.clone() })
    }

    fn lock(&self) -> MutexGuard<'_, AnswerQueue> {
        lock(&self.queue)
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
        let mut queue = self.lock();
        let next = hello.answers;
        queue.longest = queue.longest.min(hello.longest_answer as usize);
        if std::mem::take(&mut queue.fresh) {
            queue.out.begin_at(Lane::Ordered, next);
        }
        let first = queue.out.sent(Carrier::Main)[0].first;
        let heard = |next| ReceivedRange { next: Some(next), refused: Vec::new() };
        queue.out.welcomed(Carrier::Main, &[heard(first), heard(next)], |_, _, _| ())?;
        self.refill(&mut queue);
        Ok(())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lock().out.is_empty(Carrier::Main)
    }

    /// Returns the sequence numbers of the responses that the peer has not acknowledged. The range has no end while
    /// responses wait, because those responses have no numbers yet.
    pub(super) fn unacknowledged(&self) -> Range<u64> {
        let queue = self.lock();
        let first = queue.out.sent(Carrier::Main)[Lane::Ordered as usize].first;
        let count = if queue.waiting.is_empty() { queue.out.held().0 as u64 } else { u64::MAX };
        first..first.saturating_add(count)
    }

    pub(super) fn arrived(&self, next: u64) -> Result<(), InvalidAck> {
        let mut queue = self.lock();
        queue.out.acked(Lane::Ordered, next, &[], |_, _, _| ())?;
        self.refill(&mut queue);
        Ok(())
    }

    /// Records that the peer is reading, because one large response can take longer than [`STALL_TIMEOUT`].
    pub(super) fn note_progress(&self) {
        self.lock().unread_since = now();
    }

    /// Writes queued answers to `out`, and returns whether there were any. If there were none, `waker` is
    /// woken when an answer is queued.
    pub(super) fn next(&self, waker: &Waker, out: &mut WriteBuffer) -> bool {
        let mut queue = self.lock();
        let mut any = false;
        while !out.is_full()
            && let Some((_, number, answer)) = queue.out.next(Carrier::Main)
        {
            let QueuedAnswer { lane, question, how, ref bytes } = *answer;
            let answer = Frame::Answer { number, lane, question, how, payload: &[] };
            out.push(bytes, |out| frames::begin(&answer, bytes.len(), out));
            any = true;
        }
        if !any {
            keep_waker(&mut queue.waker, waker);
        }
        any
    }

    /// Returns the bytes that a response uses of the send queue.
    #[inline]
    fn cost(&self, answer: &QueuedAnswer) -> usize {
        let len = answer.bytes.len();
        if len <= MAX_SHORT_BYTES { 0 } else { len.min(self.core.config.peer_queue_bytes) }
    }

    /// Moves waiting responses to the send queue after an acknowledgement.
    fn refill(&self, queue: &mut AnswerQueue) {
        while !queue.waiting.is_empty() {
            queue.unread_since = now();
            self.drop_expired(queue);

            let cost = queue.waiting.front().map(|(answer, _)| self.cost(answer));
            let Some(cost) = cost.filter(|cost| queue.out.has_room(*cost)) else { return };
            if let Some(answer) = queue.pop_waiting() {
                let _ = queue.out.push(Lane::Ordered, answer, cost);
            }
        }
    }

    fn drop_expired(&self, queue: &mut AnswerQueue) {
        while queue.waiting.front().is_some_and(|(_, until)| until.is_some_and(|until| until <= now())) {
            queue.pop_waiting();
            report_lost(
                &self.core,
                &self.peer,
                "it expired behind other responses, which fill peer_queue_bytes",
            );
        }
    }

    /// Returns the ticket of the response, unless it is refused.
    #[cold]
    fn wait(&self, queue: &mut AnswerQueue, answer: QueuedAnswer, until: Option<Instant>) -> Option<u64> {
        if queue.waiting.is_empty() {
            queue.unread_since = now();
        }
        if queue.waiting.len() >= MAX_WAITING
            || queue.is_stalled() && queue.waiting_bytes >= MAX_STALLED_BYTES
        {
            self.refuse(
                queue,
                answer,
                "reply dropped: too many unread answers are queued (max 16384 or 128 MiB)",
            );
            return None;
        }

        let ticket = queue.first_ticket + queue.waiting.len() as u64;
        queue.waiting_bytes += answer.bytes.len();
        queue.waiting.push_back((answer, until));
        Some(ticket)
    }

    /// Replaces a response with a short error, if the send queue has room for that.
    #[cold]
    fn refuse(&self, queue: &mut AnswerQueue, answer: QueuedAnswer, why: &str) {
        report_lost(&self.core, &self.peer, why);
        let error = QueuedAnswer { how: AnswerKind::Unfit, bytes: why.as_bytes().into(), ..answer };
        let _ = queue.out.push(Lane::Ordered, error, 0);
    }
}

impl AnswerSink for AnswerBox {
    fn answer(&self, question: u64, answered: HandlerResult, until: Option<Instant>) -> Option<u64> {
        answered.report_if_unfit(&self.core, &self.peer);
        let (how, bytes) = answered.split();
        let len = bytes.len();
        let lane = Lane::of((question & 3) as u8).unwrap_or(Lane::Ordered);
        let answer = QueuedAnswer { lane, question: question >> 2, how, bytes };
        let cost = self.cost(&answer);

        let mut queue = self.lock();
        let mut ticket = None;
        if len > queue.longest {
            let why = format!("reply too large for the requester: {len} bytes (max {})", queue.longest);
            self.refuse(&mut queue, answer, &why);
        } else if cost > 0 && !queue.waiting.is_empty() {
            ticket = self.wait(&mut queue, answer, until);
        } else if let Err((_, answer)) = queue.out.push(Lane::Ordered, answer, cost) {
            ticket = self.wait(&mut queue, answer, until);
        }
        let waker = queue.waker.take();
        drop(queue);

        if let Some(waker) = waker {
            waker.wake();
        }
        ticket
    }

    fn state(&self, ticket: u64) -> ResponseState {
        let mut queue = self.lock();
        self.drop_expired(&mut queue);
        if now() >= queue.unread_since + reconnect_window(&self.core.config) {
            while let Some(answer) = queue.pop_waiting() {
                self.refuse(
                    &mut queue,
                    answer,
                    "reply dropped: the requester read nothing for over link_window",
                );
            }
        }

        if ticket < queue.first_ticket {
            ResponseState::Ended
        } else if queue.is_stalled() {
            ResponseState::Stalled
        } else {
            ResponseState::Waiting
        }
    }
}
