//! The link from a node to itself. It has the same queue, ordering, outcomes and backpressure as any other
//! link, but no connection.

use std::cell::RefCell;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Instant;

use memberlist_protocol::link::{Carrier, Lane};
use memberlist_protocol::trace_context::TraceContext;
use memberlist_protocol::wire::link::{FlowControl, TypeFrame};
use memberlist_protocol::wire::message::{MAX_KIND, Receipt};
use tokio::time::timeout_at;

use super::answers::Answers;
use super::connection::{IDLE_TIMEOUT, KEEPALIVE_INTERVAL};
use super::inbound::{Inbound, InboundKey};
use super::response_box::{pack_request_id, unpack_request_id};
use crate::context::streams::StreamError;
use crate::messaging::handlers::{IncomingMessage, Payload};
use crate::messaging::message_bytes::MessageBytes;
use crate::messaging::peer_link::LinkContext;
use crate::messaging::responses::{HandlerResult, PeerResponder, ResponseSink};
use crate::messaging::send_queues::message::{MessageKind, assumed_welcome};
use crate::messaging::send_queues::peer_queue::Link;
use crate::messaging::send_queues::types::{ReceivedTypes, SentTypes};
use crate::public_types::Sender;
use crate::runtime::{Core, now};

/// Maximum number of messages delivered before yielding to other tasks.
const MAX_MESSAGES_PER_TURN: usize = 64;

/// Delivers the messages that this node has sent to itself, until the link is idle. `carrier` selects the
/// main or the bulk queue. Sets `established_at` to the time at which delivery started.
///
/// Returns [`StreamError::Unserved`] when it closes the link deliberately.
pub(super) async fn run(
    node: &LinkContext,
    link: &Arc<Link>,
    carrier: Carrier,
    established_at: &mut Option<Instant>,
) -> Result<(), StreamError> {
    // No handshake is exchanged, so the link proceeds as if a peer had accepted one.
    let hello = link.next_hello(carrier, &node.core);
    let addr = node.core.view.borrow().local().addr;
    link.apply_welcome(&node.core, &hello, &assumed_welcome(&hello, &node.core.config), addr, now())?;
    *established_at = Some(now());

    let loopback = Loopback::new(node, link, carrier)?;
    let mut last_purge = now();
    let mut last_busy = now();
    loop {
        let next_purge = last_purge + KEEPALIVE_INTERVAL;
        let turn = poll_fn(|cx| loopback.poll_turn(cx.waker()));
        let has_had_work = timeout_at(next_purge.into(), turn).await.is_ok();
        if has_had_work {
            last_busy = now();
            tokio::task::yield_now().await;
        }

        let now = now();
        if now.saturating_duration_since(last_purge) >= KEEPALIVE_INTERVAL {
            last_purge = now;
            link.purge(&node.core, now);
            // Only the main connection can tell which handlers are stuck, because its turn has just renewed the pauses
            // of the handlers that make progress.
            if carrier == Carrier::Main {
                link.fail_stuck_messages(&node.core, now);
            }
        }

        let is_idle = link.is_idle(carrier) && now.saturating_duration_since(last_busy) >= IDLE_TIMEOUT;
        if is_idle || link.is_ended() {
            return Err(StreamError::Unserved);
        }
    }
}

/// Stands in for both ends of one of the link's two connections.
struct Loopback<'a> {
    node: &'a LinkContext,
    link: &'a Arc<Link>,
    carrier: Carrier,
    from: Sender,
    responses: Arc<LoopbackResponses>,
    /// The receive-side state, which the link's main and bulk connections share.
    inbound: Arc<Inbound>,
    /// The message types whose schemas the sending side has passed to the receiving side.
    sent_types: RefCell<SentTypes>,
    received_types: ReceivedTypes,
    answers: RefCell<Answers>,
}

/// A message that has been taken from the link's queue.
struct TakenMessage {
    lane: Lane,
    number: u64,
    kind: MessageKind,
    bytes: MessageBytes,
    trace: Option<TraceContext>,
}

impl<'a> Loopback<'a> {
    fn new(node: &'a LinkContext, link: &'a Arc<Link>, carrier: Carrier) -> Result<Self, StreamError> {
        let key = InboundKey { peer: link.peer.clone(), is_authenticated: true };
        let inbound = node.inbounds.get_or_create(&node.core, key).ok_or(StreamError::Unserved)?;
        if carrier == Carrier::Main {
            inbound.lock().paused_kinds.mark_unsent();
        }

        Ok(Self {
            node,
            link,
            carrier,
            from: Sender::Member(link.peer.clone()),
            responses: Arc::new(LoopbackResponses { link: link.clone(), core: node.core.clone() }),
            inbound,
            sent_types: RefCell::default(),
            received_types: ReceivedTypes::default(),
            answers: RefCell::default(),
        })
    }

    /// Delivers queued messages to their handlers. Returns `Ready` if any message was queued, or if the link has ended.
    /// Otherwise, `waker` is woken when a message is queued.
    fn poll_turn(&self, waker: &Waker) -> Poll<()> {
        // Collect the messages first, because handler code must not run while the link is locked.
        let messages = self.take_messages(waker);
        self.deliver_and_acknowledge(&messages);

        // Discard the reports of type mismatches, because this node has already logged both types.
        self.received_types.send_mismatches(|_| ());
        self.apply_flow_control(waker);
        if let Some(answers) = self.answers.borrow_mut().take_frames(waker) {
            // Cannot fail, because these answers belong to the link's own questions.
            let _ = self.link.apply_answers(&self.node.core, &answers);
        }

        if !messages.is_empty() || self.link.is_ended() { Poll::Ready(()) } else { Poll::Pending }
    }

    #[inline]
    fn take_messages(&self, waker: &Waker) -> Vec<TakenMessage> {
        let mut messages = Vec::new();
        let after_write = self.link.write_queued(self.carrier, waker, |lane, number, message| {
            self.sent_types.borrow_mut().describe_if_needed(message, |type_frame| {
                if let TypeFrame::Sent(name, schema) = type_frame {
                    // Cannot fail, because a sender never describes more types than a receiver accepts.
                    let _ = self.received_types.describe(name, schema);
                }
            });

            let bytes = message.bytes.clone();
            messages.push(TakenMessage { lane, number, kind: message.kind, bytes, trace: message.trace() });
            messages.len() < MAX_MESSAGES_PER_TURN
        });

        if after_write.has_questions && self.carrier == Carrier::Main {
            for handler in self.link.take_questions() {
                self.answers.borrow_mut().answer(&self.node.local_messaging, handler);
            }
        }
        messages
    }

    /// Delivers the messages lane by lane, with one acknowledgement for each lane.
    #[inline]
    fn deliver_and_acknowledge(&self, messages: &[TakenMessage]) {
        let mut refused = Vec::new();
        for &lane in self.carrier.lanes() {
            let mut next_number = None;
            for message in messages.iter().filter(|message| message.lane == lane) {
                let receipt = self.deliver(message);
                if receipt != Receipt::Taken {
                    refused.push((message.number, receipt));
                }
                next_number = Some(message.number + 1);
            }

            if let Some(next_number) = next_number {
                // Cannot fail, because these sequence numbers came from the same link.
                let _ = self.link.apply_ack(&self.node.core, lane, next_number, &refused);
                refused.clear();
            }
        }
    }

    fn deliver(&self, message: &TakenMessage) -> Receipt {
        let (name, responder, deadline) = match message.kind {
            MessageKind::Tell(name) => (name, None, None),
            MessageKind::Ask(name, deadline) => {
                let request_id = pack_request_id(message.lane, message.number);
                let responder = PeerResponder::new(self.responses.clone(), request_id);
                (name, Some(responder), Some(deadline))
            }
            // Broadcasts are sent to other nodes only.
            MessageKind::Broadcast => return Receipt::Undecodable,
        };

        // Only the handlers of untyped messages keep the bytes.
        let is_untyped = name.kind.is_empty();
        let bytes = if is_untyped {
            Payload::Owned(message.bytes.to_bytes())
        } else {
            Payload::Borrowed(&message.bytes)
        };

        let inbound = self.inbound.lock();
        let receipt = self.node.local_messaging.deliver(IncomingMessage {
            from: &self.from,
            name,
            bytes,
            reliable: true,
            responder,
            deadline,
            arrival_clock: None,
            paused_kinds: Some(&inbound.paused_kinds),
            types: Some(&self.received_types),
            trace: message.trace,
        });
        self.node.core.counters.lanes[message.lane as usize].received(1, message.bytes.len(), receipt);
        receipt
    }

    /// Pauses the message kinds whose handlers are full, and resumes those whose handlers have caught up.
    #[inline]
    fn apply_flow_control(&self, waker: &Waker) {
        let inbound = self.inbound.lock();

        // Only the main connection resumes paused kinds.
        if self.carrier == Carrier::Bulk {
            let mut name_buffer = [0; MAX_KIND];
            for kind in inbound.paused_kinds.for_bulk_connection() {
                self.link.pause(kind.write(&mut name_buffer), now());
            }
            return;
        }

        let handlers = &*self.node.local_messaging.handlers.table;
        inbound.paused_kinds.send_changes(handlers, waker, |frame| match frame {
            FlowControl::Pause(kind) => self.link.pause(kind, now()),
            FlowControl::Resume(kind) => self.link.resume(kind),
        });
    }
}

/// Passes the responses of local handlers directly to the requests that this node sent to itself.
struct LoopbackResponses {
    link: Arc<Link>,
    core: Arc<Core>,
}

impl ResponseSink for LoopbackResponses {
    fn respond(&self, request_id: u64, result: HandlerResult, _deadline: Option<Instant>) -> Option<u64> {
        result.report_if_unfit(&self.core, &self.link.peer);
        let (kind, bytes) = result.split();
        self.link.receive_local_response(&self.core, unpack_request_id(request_id), kind, bytes);
        None
    }
}
