//! The responses to one peer's requests.
//!
//! ```text
//!   handler ──► waiting ──► send queue: peer_queue_bytes ──► connection ──► acknowledged
//! ```
//!
//! A response that does not fit into the send queue waits, and its handler gets a *ticket* with which it can follow the
//! response. While many responses wait, the handler gets no further messages.
//! The connection cannot apply backpressure instead, because the peer's acknowledgements arrive behind its
//! requests.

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
use crate::messaging::message_bytes::MessageBytes;
use crate::messaging::responses::{HandlerResult, PeerResponder, ResponseSink, ResponseState, report_lost};
use crate::runtime::inbox::keep_waker;
use crate::runtime::{Core, now};

/// Responses up to this size, in bytes, are limited only in number, so that they never wait for large responses.
const MAX_SHORT_BYTES: usize = 1024;

/// The time after which a peer that reads nothing no longer slows down the handlers, which other peers need too.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum total size of the responses that wait for a stalled peer, and therefore do not slow down their handlers.
const MAX_STALLED_BYTES: usize = 128 << 20;

/// Maximum number of waiting responses.
const MAX_WAITING: usize = 16_384;

const TOO_MANY_WAITING: &str = "reply dropped: too many unread answers are queued (max 16384 or 128 MiB)";

/// The depth of the send queue, as a multiple of `peer_queue_depth`. The queue must be deeper than the request limit,
/// because a peer sends new requests before it acknowledges the previous responses.
const DEPTH_FACTOR: usize = 4;

/// The number of low bits that hold the lane in a packed request ID.
const LANE_BITS: u32 = 2;

/// Combines the lane and the sequence number of a request into the one number that a [`PeerResponder`] holds.
#[inline]
pub(super) fn pack_request_id(lane: Lane, number: u64) -> u64 {
    (number << LANE_BITS) | u64::from(lane.byte())
}

/// Returns the lane and the sequence number of a request.
#[inline]
pub(super) fn unpack_request_id(request_id: u64) -> (Lane, u64) {
    let lane_byte = (request_id % (1 << LANE_BITS)) as u8;
    let lane = Lane::of(lane_byte).unwrap_or(Lane::Ordered);
    (lane, request_id >> LANE_BITS)
}

pub(super) struct ResponseBox {
    queue: Mutex<ResponseQueue>,
    core: Arc<Core>,
    peer: NodeId,
}

struct ResponseQueue {
    /// The responses that are unsent or unacknowledged. They all use the ordered lane, whatever the lane of their
    /// request.
    send_queue: LinkSender<QueuedResponse>,
    /// The responses that do not fit into `send_queue`, with their deadlines.
    waiting: VecDeque<(QueuedResponse, Option<Instant>)>,
    waiting_bytes: usize,
    /// The ticket of the first waiting response. Tickets are consecutive.
    first_ticket: u64,
    /// The time since which responses have waited without the peer reading anything.
    unread_since: Instant,
    /// Wakes the connection when a response is queued.
    waker: Option<Waker>,
    /// Whether no connection has used this queue yet.
    is_new: bool,
    /// Maximum size of a response that the peer accepts, in bytes.
    max_response_size: usize,
}

struct QueuedResponse {
    request_lane: Lane,
    request_number: u64,
    kind: AnswerKind,
    bytes: MessageBytes,
}

impl ResponseQueue {
    fn is_stalled(&self) -> bool {
        now() >= self.unread_since + STALL_TIMEOUT
    }

    fn has_first_waiting_expired(&self) -> bool {
        let Some((_, Some(deadline))) = self.waiting.front() else { return false };
        *deadline <= now()
    }

    fn pop_waiting(&mut self) -> Option<QueuedResponse> {
        let (response, _) = self.waiting.pop_front()?;
        self.waiting_bytes -= response.bytes.len();
        self.first_ticket += 1;
        Some(response)
    }
}

impl ResponseBox {
    pub(super) fn new(core: &Arc<Core>, peer: &NodeId) -> Arc<Self> {
        let depth = core.config.peer_queue_depth.saturating_mul(DEPTH_FACTOR);
        let queue = ResponseQueue {
            send_queue: LinkSender::new(depth, core.config.peer_queue_bytes),
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            first_ticket: 0,
            unread_since: now(),
            waker: None,
            is_new: true,
            max_response_size: usize::MAX,
        };
        Arc::new(Self { queue: Mutex::new(queue), core: core.clone(), peer: peer.clone() })
    }

    fn lock(&self) -> MutexGuard<'_, ResponseQueue> {
        lock(&self.queue)
    }

    /// Returns the handle for the response and the deadline, if the message is a request.
    #[inline]
    pub(super) fn begin_request(
        self: &Arc<Self>,
        core: &Core,
        frame: &MessageFrame<'_>,
    ) -> Option<(PeerResponder, Instant)> {
        let DeliveryMode::Request(reading) = frame.mode else { return None };
        let deadline = core.clock.instant_of(reading);
        let request_id = pack_request_id(frame.lane, frame.number);
        Some((PeerResponder::new(self.clone(), request_id), deadline))
    }

    /// Prepares the response queue for a new connection. `hello` is the peer's handshake message. It states
    /// which responses the peer has already received. It also gives the maximum response size that the peer
    /// accepts.
    pub(super) fn begin_connection(&self, hello: &Hello) -> Result<(), InvalidAck> {
        let mut queue = self.lock();
        queue.max_response_size = queue.max_response_size.min(hello.longest_answer as usize);

        let next_expected = hello.answers;
        // The peer's link can be older than this queue, so the numbering continues where the peer expects it.
        if queue.is_new {
            queue.is_new = false;
            queue.send_queue.begin_at(Lane::Ordered, next_expected);
        }

        // The send queue expects a report for each lane of the connection, although responses never use the urgent
        // lane.
        let urgent_next = queue.send_queue.sent(Carrier::Main)[Lane::Urgent as usize].first;
        let received = [
            ReceivedRange { next: Some(urgent_next), refused: Vec::new() },
            ReceivedRange { next: Some(next_expected), refused: Vec::new() },
        ];
        queue.send_queue.welcomed(Carrier::Main, &received, |_, _, _| ())?;

        self.refill(&mut queue);
        Ok(())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lock().send_queue.is_empty(Carrier::Main)
    }

    /// Returns the sequence numbers of the responses that the peer has not acknowledged. The range has no end while
    /// responses wait, because those responses have no numbers yet.
    pub(super) fn unacknowledged(&self) -> Range<u64> {
        let queue = self.lock();
        let first = queue.send_queue.sent(Carrier::Main)[Lane::Ordered as usize].first;
        if !queue.waiting.is_empty() {
            return first..u64::MAX;
        }

        let (count, _bytes) = queue.send_queue.held();
        first..first.saturating_add(count as u64)
    }

    /// Removes the responses whose sequence numbers are below `next_number`, because the peer has received them.
    pub(super) fn on_acknowledged(&self, next_number: u64) -> Result<(), InvalidAck> {
        let mut queue = self.lock();
        queue.send_queue.acked(Lane::Ordered, next_number, &[], |_, _, _| ())?;
        self.refill(&mut queue);
        Ok(())
    }

    /// Records that the peer is reading, because one large response can take longer than [`STALL_TIMEOUT`].
    pub(super) fn note_progress(&self) {
        self.lock().unread_since = now();
    }

    /// Writes queued responses to `out`, and returns whether there were any. If there were none, `waker` is
    /// woken when a response is queued.
    pub(super) fn write_queued(&self, waker: &Waker, out: &mut WriteBuffer) -> bool {
        let mut queue = self.lock();
        let mut has_written = false;
        while !out.is_full()
            && let Some((_, number, response)) = queue.send_queue.next(Carrier::Main)
        {
            let header = Frame::Answer {
                number,
                lane: response.request_lane,
                question: response.request_number,
                how: response.kind,
                payload: &[],
            };
            out.push(&response.bytes, |out| frames::begin(&header, response.bytes.len(), out));
            has_written = true;
        }

        if !has_written {
            keep_waker(&mut queue.waker, waker);
        }
        has_written
    }

    /// Returns the number of bytes with which a response counts towards the limit of the send queue. A short response
    /// is free. No response costs more than the whole limit, so that each one fits into an empty queue.
    #[inline]
    fn cost(&self, response: &QueuedResponse) -> usize {
        let len = response.bytes.len();
        if len <= MAX_SHORT_BYTES { 0 } else { len.min(self.core.config.peer_queue_bytes) }
    }

    /// Moves waiting responses to the send queue after an acknowledgement, and drops those that have expired. The
    /// acknowledgement also shows that the peer is reading, so `unread_since` is reset.
    fn refill(&self, queue: &mut ResponseQueue) {
        while !queue.waiting.is_empty() {
            queue.unread_since = now();
            self.drop_expired(queue);

            let Some((first, _)) = queue.waiting.front() else { return };
            let cost = self.cost(first);
            if !queue.send_queue.has_room(cost) {
                return;
            }
            if let Some(response) = queue.pop_waiting() {
                let _ = queue.send_queue.push(Lane::Ordered, response, cost);
            }
        }
    }

    fn drop_expired(&self, queue: &mut ResponseQueue) {
        while queue.has_first_waiting_expired() {
            queue.pop_waiting();
            let reason = "it expired behind other responses, which fill peer_queue_bytes";
            report_lost(&self.core, &self.peer, reason);
        }
    }

    /// Drops the waiting responses that have expired. Refuses those that exceed the limit for a stalled peer, and all
    /// of them if the peer can no longer resume its link.
    fn end_useless_responses(&self, queue: &mut ResponseQueue) {
        self.drop_expired(queue);

        // A concurrent actor can return any number of responses before the peer counts as stalled.
        while queue.is_stalled()
            && queue
                .waiting
                .front()
                .is_some_and(|(first, _)| queue.waiting_bytes - first.bytes.len() >= MAX_STALLED_BYTES)
            && let Some(response) = queue.pop_waiting()
        {
            self.refuse(queue, response, TOO_MANY_WAITING);
        }

        let has_peer_given_up = now() >= queue.unread_since + reconnect_window(&self.core.config);
        if has_peer_given_up {
            let reason = "reply dropped: the requester read nothing for over link_window";
            while let Some(response) = queue.pop_waiting() {
                self.refuse(queue, response, reason);
            }
        }
    }

    /// Adds a response to the waiting responses, and returns its ticket. Returns `None` if it is refused instead.
    #[cold]
    fn add_waiting(
        &self,
        queue: &mut ResponseQueue,
        response: QueuedResponse,
        deadline: Option<Instant>,
    ) -> Option<u64> {
        if queue.waiting.is_empty() {
            queue.unread_since = now();
        }

        let is_full = queue.waiting.len() >= MAX_WAITING
            || (queue.is_stalled() && queue.waiting_bytes >= MAX_STALLED_BYTES);
        if is_full {
            self.refuse(queue, response, TOO_MANY_WAITING);
            return None;
        }

        let ticket = queue.first_ticket + queue.waiting.len() as u64;
        queue.waiting_bytes += response.bytes.len();
        queue.waiting.push_back((response, deadline));
        Some(ticket)
    }

    /// Replaces a response with a short error, if the send queue has room for that.
    #[cold]
    fn refuse(&self, queue: &mut ResponseQueue, response: QueuedResponse, reason: &str) {
        report_lost(&self.core, &self.peer, reason);
        let error = QueuedResponse { kind: AnswerKind::Unfit, bytes: reason.as_bytes().into(), ..response };
        let _ = queue.send_queue.push(Lane::Ordered, error, 0);
    }
}

impl ResponseSink for ResponseBox {
    /// Refuses the response if it is too large, and otherwise queues it or lets it wait. Only a response that waits has
    /// a ticket.
    fn respond(&self, request_id: u64, result: HandlerResult, deadline: Option<Instant>) -> Option<u64> {
        result.report_if_unfit(&self.core, &self.peer);
        let (kind, bytes) = result.split();
        let len = bytes.len();
        let (request_lane, request_number) = unpack_request_id(request_id);
        let response = QueuedResponse { request_lane, request_number, kind, bytes };
        let cost = self.cost(&response);

        let mut queue = self.lock();
        let ticket = if len > queue.max_response_size {
            let reason =
                format!("reply too large for the requester: {len} bytes (max {})", queue.max_response_size);
            self.refuse(&mut queue, response, &reason);
            None
        } else if cost > 0 && !queue.waiting.is_empty() {
            // Only short responses, which cost nothing, may overtake the waiting responses.
            self.add_waiting(&mut queue, response, deadline)
        } else {
            match queue.send_queue.push(Lane::Ordered, response, cost) {
                Ok(()) => None,
                Err((_, response)) => self.add_waiting(&mut queue, response, deadline),
            }
        };
        let waker = queue.waker.take();
        drop(queue);

        if let Some(waker) = waker {
            waker.wake();
        }
        ticket
    }

    /// Also ends the waiting responses that have become useless. That needs no timer, because a handler keeps polling
    /// the state of its waiting responses.
    fn state(&self, ticket: u64) -> ResponseState {
        let mut queue = self.lock();
        self.end_useless_responses(&mut queue);

        if ticket < queue.first_ticket {
            ResponseState::Ended
        } else if queue.is_stalled() {
            ResponseState::Stalled
        } else {
            ResponseState::Waiting
        }
    }
}
