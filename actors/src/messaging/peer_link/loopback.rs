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

use super::connection::{IDLE_TIMEOUT, KEEPALIVE_INTERVAL};
use super::inbound::Inbound;
use crate::context::streams::StreamError;
use crate::messaging::answers::{Answer, AnswerSink, HandlerResult};
use crate::messaging::handlers::{IncomingMessage, Payload};
use crate::messaging::peer_link::LinkNode;
use crate::messaging::send_queues::message::{MessageKind, assumed_welcome};
use crate::messaging::send_queues::peer_queue::Link;
use crate::messaging::send_queues::types::{ReceivedTypes, SentTypes};
use crate::public_types::Sender;
use crate::public_types::message_bytes::MessageBytes;
use crate::runtime::{Core, now};

/// Maximum number of messages delivered before yielding to other tasks.
const MAX_MESSAGES_PER_TURN: usize = 64;

/// Delivers the messages that this node has sent to itself, until the link is idle. `carrier` selects the
/// main or the bulk queue. Sets `up` to the time at which delivery started.
pub(super) async fn run(
    node: &LinkNode,
    link: &Arc<Link>,
    carrier: Carrier,
    up: &mut Option<Instant>,
) -> Result<(), StreamError> {
    let hello = link.hello(carrier, &node.core);
    let addr = node.core.view.borrow().local().addr;
    link.welcomed(&node.core, &hello, &assumed_welcome(&hello, &node.core.config), addr, now())?;
    *up = Some(now());
    let loopback = Loopback {
        node,
        link,
        carrier,
        from: Sender::Member(link.peer.clone()),
        answers: Arc::new(LoopbackAnswers { link: link.clone(), core: node.core.clone() }),
        inbound: node.inbounds.of(&node.core, link.peer.clone(), true).ok_or(StreamError::Unserved)?,
        sent: RefCell::new(SentTypes::new(true)),
        types: ReceivedTypes::default(),
    };
    if carrier == Carrier::Main {
        loopback.inbound.lock().paused.begin();
    }
    let (mut looked, mut busy) = (now(), now());
    loop {
        let turn = poll_fn(|cx| if loopback.turn(cx.waker()) { Poll::Ready(()) } else { Poll::Pending });
        if timeout_at((looked + KEEPALIVE_INTERVAL).into(), turn).await.is_ok() {
            busy = now();
            tokio::task::yield_now().await;
        }
        let at = now();
        if at.saturating_duration_since(looked) >= KEEPALIVE_INTERVAL {
            looked = at;
            link.purge(&node.core, at);
            // The turn of the main connection has just renewed the pauses of the handlers that make progress.
            if carrier == Carrier::Main {
                link.end_pauses(&node.core, at);
            }
        }
        let idle = link.is_idle(carrier) && at.saturating_duration_since(busy) >= IDLE_TIMEOUT;
        if idle || link.is_ended() {
            return Err(StreamError::Unserved);
        }
    }
}

struct Loopback<'a> {
    node: &'a LinkNode,
    link: &'a Arc<Link>,
    carrier: Carrier,
    from: Sender,
    answers: Arc<LoopbackAnswers>,
    /// The receive-side state, which the link's main and bulk connections share.
    inbound: Arc<Inbound>,
    /// The message types whose schemas the sending side of the loopback link has sent. The receiving side
    /// tracks these types separately.
    sent: RefCell<SentTypes>,
    types: ReceivedTypes,
}

impl Loopback<'_> {
    /// Delivers queued messages to their handlers. Returns true if any message was queued. Also returns true
    /// if the link has ended. Otherwise, `waker` is woken when a message is queued.
    fn turn(&self, waker: &Waker) -> bool {
        // Collect the messages first, because handler code must not run while the link is locked.
        let mut taken: Vec<(Lane, u64, MessageKind, MessageBytes, Option<TraceContext>)> = Vec::new();
        self.link.next(self.carrier, waker, |lane, number, message| {
            self.sent.borrow_mut().before(message, |of| {
                if let TypeFrame::Sent(name, schema) = of {
                    // Cannot fail, because a sender never describes more types than a receiver accepts.
                    let _ = self.types.describe(name, schema);
                }
            });
            taken.push((lane, number, message.what, message.bytes.clone(), message.trace()));
            taken.len() < MAX_MESSAGES_PER_TURN
        });
        let any = !taken.is_empty();
        let mut refused = Vec::new();
        for lane in self.carrier.lanes() {
            let mut next = None;
            for (_, number, what, bytes, trace) in taken.iter().filter(|(of, ..)| of == lane) {
                let receipt = self.deliver(*lane, *number, *what, bytes, *trace);
                if receipt != Receipt::Taken {
                    refused.push((*number, receipt));
                }
                next = Some(number + 1);
            }
            if let Some(next) = next {
                // Cannot fail, because these sequence numbers came from the same link.
                let _ = self.link.acknowledged(&self.node.core, *lane, next, &refused);
                refused.clear();
            }
        }
        // This node has already logged both types.
        self.types.send_differing(|_| ());
        let paused = &self.inbound.lock().paused;
        if self.carrier == Carrier::Main {
            paused.send_changes(&self.node.local_messaging.handlers.table, waker, |change| match change {
                FlowControl::Pause(kind) => self.link.pause(kind, now()),
                FlowControl::Resume(kind) => {
                    self.link.shed_paused(&self.node.core, kind);
                    self.link.resume(kind);
                }
                _ => {}
            });
        } else {
            // Only the main connection resumes paused kinds.
            let mut room = [0; MAX_KIND];
            paused
                .for_bulk_connection()
                .into_iter()
                .for_each(|kind| self.link.pause(kind.write(&mut room), now()));
        }
        any || self.link.is_ended()
    }

    fn deliver(
        &self,
        lane: Lane,
        number: u64,
        what: MessageKind,
        bytes: &MessageBytes,
        trace: Option<TraceContext>,
    ) -> Receipt {
        let (name, answer, until) = match what {
            MessageKind::Tell(name) => (name, None, None),
            MessageKind::Ask(name, until) => {
                let question = number << 2 | u64::from(lane.byte());
                (name, Some(Answer::new(self.answers.clone(), question)), Some(until))
            }
            // Broadcasts are sent to other nodes only.
            MessageKind::Broadcast => return Receipt::Undecodable,
        };
        let from = &self.from;
        let len = bytes.len();
        // Only the handlers of untyped messages keep the bytes.
        let bytes = if name.kind.is_empty() { Payload::Own(bytes.to_bytes()) } else { Payload::Read(bytes) };

        let inbound = self.inbound.lock();
        let paused = Some(&inbound.paused);
        let types = Some(&self.types);
        let arrived = IncomingMessage {
            from,
            name,
            bytes,
            reliable: true,
            answer,
            until,
            at: None,
            paused,
            types,
            trace,
        };
        let receipt = self.node.local_messaging.deliver(arrived);
        self.node.core.counters.lanes[lane as usize].received(1, len, receipt);
        receipt
    }
}

/// Passes the responses of local handlers directly to the requests that this node sent to itself.
struct LoopbackAnswers {
    link: Arc<Link>,
    core: Arc<Core>,
}

impl AnswerSink for LoopbackAnswers {
    fn answer(&self, question: u64, answered: HandlerResult, _: Option<Instant>) -> Option<u64> {
        answered.report_if_unfit(&self.core, &self.link.peer);
        let lane = Lane::of((question & 3) as u8).unwrap_or(Lane::Ordered);
        let (how, bytes) = answered.split();
        self.link.answer(&self.core, (lane, question >> 2), how, bytes);
        None
    }
}
