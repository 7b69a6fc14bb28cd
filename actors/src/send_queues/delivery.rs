//! Delivery results: the sender of a message, a request or a broadcast learns whether it has arrived.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use bytes::Bytes;
use memberlist_protocol::gossip::Ticket;
use memberlist_protocol::gossip::queue::BroadcastOutcome;

use crate::metrics::Counters;
use crate::public_types::{AskError, Cause, NotSent};
use crate::runtime::{Reply, now};

/// The report on one message to its sender. If it is dropped, the sender learns that the message
/// was lost.
pub(crate) enum DeliveryReport {
    /// To the sender of one message.
    One(Reply<Result<(), NotSent>>),
    /// To the sender of a request. Once the request has a number, the link keeps the reply.
    Ask(Option<Reply<Result<Bytes, AskError>>>),
    /// To a broadcast that goes to many peers.
    Part(FanoutPart),
    /// To no one: a lost message is only logged.
    Log,
}

impl DeliveryReport {
    pub(crate) fn end(self, outcome: Result<(), NotSent>) {
        match self {
            Self::One(reply) => drop(reply.send(outcome)),
            Self::Ask(reply) => {
                if let (Some(reply), Err(not_sent)) = (reply, outcome) {
                    let _ = reply.send(Err(AskError::NotSent(not_sent)));
                }
            }
            Self::Part(part) => part.end(outcome),
            Self::Log => {}
        }
    }

    /// The bytes that a message of `len` takes of the room for all links. Parts of a broadcast take
    /// none: they share their bytes, which have a limit of their own.
    pub(crate) fn queue_bytes(&self, len: usize) -> usize {
        if matches!(self, Self::Part(_)) { 0 } else { len }
    }

    /// Whether the message need not be sent any more.
    pub(crate) fn is_cancelled(&self) -> bool {
        match self {
            Self::One(_) | Self::Log => false,
            Self::Ask(reply) => reply.as_ref().is_some_and(Reply::is_closed),
            Self::Part(part) => part.fanout.is_cancelled(),
        }
    }
}

/// A user's broadcast that waits to be gossiped: the time at which it was queued, and the report to
/// its sender.
pub(crate) struct QueuedBroadcast {
    pub(crate) at: Instant,
    pub(crate) spread: Reply<Result<(), NotSent>>,
    /// A reference that a leave counts, to wait until no broadcast of this node is left.
    pub(crate) _own: Arc<()>,
}

impl QueuedBroadcast {
    /// Reports the end of a broadcast to its sender, if that is on this node.
    pub(crate) fn ended(queued: Option<Self>, end: BroadcastOutcome) {
        let outcome = match end {
            BroadcastOutcome::Sent => Ok(()),
            BroadcastOutcome::Replaced => Err(NotSent::Never(Cause::Invalidated)),
            BroadcastOutcome::Pruned => Err(NotSent::Unknown(Cause::Busy)),
        };
        if let Some(queued) = queued {
            let _ = queued.spread.send(outcome);
        }
    }

    /// Reports the end of any gossip, and measures the time until it was sent as often as the
    /// retransmit limit says.
    pub(crate) fn sent(counters: &Counters, ticket: Ticket<Self>, end: BroadcastOutcome) {
        let (at, spread) = match &ticket {
            Ticket::News(at) => (Some(*at), &counters.spread_news),
            Ticket::User(queued) => (queued.as_ref().map(|queued| queued.at), &counters.spread_user),
        };
        if let Some(at) = at.filter(|_| end == BroadcastOutcome::Sent) {
            spread.observe(now().saturating_duration_since(at));
        }
        if let Ticket::User(queued) = ticket {
            Self::ended(queued, end);
        }
    }
}

/// Whether a message was not delivered because the member refused it.
pub(crate) fn is_refusal(why: NotSent) -> bool {
    matches!(why, NotSent::Never(Cause::TooLarge | Cause::Undecodable | Cause::Busy))
}

/// The rank of one member's outcome: the highest one is the result of the whole broadcast. A
/// refusal ranks first, since the sender can change what is refused; a missing handler ranks low,
/// since the broadcast is for those that have one.
fn rank(outcome: Result<(), NotSent>) -> u8 {
    match outcome {
        Err(NotSent::Never(Cause::TooLarge)) => 6,
        Err(NotSent::Never(Cause::Undecodable)) => 5,
        Err(NotSent::Never(Cause::Busy)) => 4,
        Ok(()) => 3,
        // One member that may have got it counts more than another that surely has not.
        Err(NotSent::Unknown(_)) => 2,
        Err(NotSent::Never(Cause::NoHandler)) => 1,
        Err(NotSent::Never(_)) => 0,
    }
}

/// A broadcast that is too large for gossip, and goes to each member over its link. Its result is
/// reported when it is dropped, which is once all its parts have ended.
pub(crate) struct BroadcastFanout {
    /// The outcome of the highest rank so far.
    most: Mutex<Option<Result<(), NotSent>>>,
    /// The length of the broadcast, whose bytes all parts share.
    pub(crate) len: usize,
    cancelled: AtomicBool,
    spread: Mutex<Option<Reply<Result<(), NotSent>>>>,
}

impl BroadcastFanout {
    /// A broadcast of so many bytes.
    pub(crate) fn new(len: usize, spread: Reply<Result<(), NotSent>>) -> Arc<Self> {
        let (most, spread) = (Mutex::default(), Mutex::new(Some(spread)));
        Arc::new(Self { most, len, cancelled: false.into(), spread })
    }

    pub(crate) fn part(self: &Arc<Self>) -> FanoutPart {
        FanoutPart { fanout: self.clone(), outcome: Err(NotSent::Unknown(Cause::Lost)) }
    }

    /// Ends the broadcast because a newer one takes its place.
    pub(crate) fn invalidate(&self) {
        self.cancelled.store(true, Ordering::Relaxed);
        self.report(Err(NotSent::Never(Cause::Invalidated)));
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        self.cancelled.load(Ordering::Relaxed)
    }

    fn report(&self, outcome: Result<(), NotSent>) {
        let spread = self.spread.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(spread) = spread {
            let _ = spread.send(outcome);
        }
    }
}

impl Drop for BroadcastFanout {
    fn drop(&mut self) {
        if let Some(most) = *self.most.get_mut().unwrap_or_else(PoisonError::into_inner) {
            self.report(most);
        }
    }
}

/// The part of a broadcast that is for one member.
pub(crate) struct FanoutPart {
    fanout: Arc<BroadcastFanout>,
    outcome: Result<(), NotSent>,
}

impl FanoutPart {
    fn end(mut self, outcome: Result<(), NotSent>) {
        self.outcome = outcome;
    }
}

impl Drop for FanoutPart {
    fn drop(&mut self) {
        let fanout = &self.fanout;
        let mut most = fanout.most.lock().unwrap_or_else(PoisonError::into_inner);
        *most = most.filter(|most| rank(*most) >= rank(self.outcome)).or(Some(self.outcome));
    }
}
