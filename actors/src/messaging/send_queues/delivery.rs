//! Delivery reports, which tell the sender of a message, request or large broadcast whether it arrived.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use memberlist_protocol::internal::{ignore_poison, lock};

use super::budget::ENTRY_BYTES;
use crate::context::actor_messages::Reservation;
use crate::messaging::message_bytes::MessageBytes;
use crate::messaging::outcome::OutcomeSender;
use crate::public_types::{AskError, Cause, NotSent};
use crate::runtime::ResponseSender;

/// Specifies where the delivery outcome of one message is reported. If this value is dropped before an
/// outcome is reported, the sender is told that the message was lost.
pub(crate) enum DeliveryReport {
    /// The message is one-way, and its outcome is reported to the sender through this response channel.
    One(OutcomeSender),
    /// Like `One`, for a message whose loss the library repairs or reports elsewhere, and which is never logged.
    Unlogged(OutcomeSender),
    /// The message is a request. A delivery failure is reported to the caller through this response channel.
    /// When the link assigns a sequence number to the request, it takes the channel out of this variant.
    Ask(Option<ResponseSender<Result<MessageBytes, AskError>>>),
    /// The outcome contributes to the combined result of a large broadcast, which is sent to each peer separately.
    Part(FanoutPart),
    /// The outcome is not reported to a caller. If the message is lost, the loss is logged.
    Log,
}

impl DeliveryReport {
    /// Reports the message's outcome. A delivered request reports nothing, because its caller waits for the
    /// response.
    #[inline]
    pub(crate) fn end(self, outcome: Result<(), NotSent>) {
        match self {
            Self::One(responder) | Self::Unlogged(responder) => responder.send(outcome),
            Self::Ask(responder) => {
                if let Some(responder) = responder
                    && let Err(not_sent) = outcome
                {
                    let _ = responder.send(Err(AskError::NotSent(not_sent)));
                }
            }
            Self::Part(part) => part.end(outcome),
            Self::Log => {}
        }
    }

    /// Returns how many bytes a message of `len` bytes uses from the memory budget that all links share.
    ///
    /// A large broadcast uses one buffer for all peers, and that buffer has a separate limit. So the result
    /// is 0 for a large broadcast.
    pub(crate) fn queue_bytes(&self, len: usize) -> usize {
        if matches!(self, Self::Part(_)) { 0 } else { len }
    }

    /// Like [`queue_bytes`](Self::queue_bytes), for the overflow.
    pub(super) fn overflow_bytes(&self, len: usize) -> usize {
        self.queue_bytes(len + ENTRY_BYTES)
    }

    /// Returns whether this is a request that has not been written yet, and therefore still has its response channel.
    pub(crate) fn is_unsent_request(&self) -> bool {
        matches!(self, Self::Ask(Some(_)))
    }

    /// Returns whether the message has been cancelled and need not be sent.
    pub(crate) fn is_cancelled(&self) -> bool {
        match self {
            Self::One(_) | Self::Unlogged(_) | Self::Log => false,
            Self::Ask(responder) => responder.as_ref().is_some_and(ResponseSender::is_closed),
            Self::Part(part) => part.fanout.is_cancelled(),
        }
    }
}

/// Returns whether a delivery failure means that the receiving member rejected the message.
pub(crate) fn is_refusal(failure: NotSent) -> bool {
    matches!(failure, NotSent::Never(Cause::TooLarge | Cause::Undecodable | Cause::Busy))
}

/// Returns the precedence of one member's delivery outcome. The outcome with the highest precedence becomes
/// the result of the whole broadcast.
///
/// Rejections have the highest precedence, because the sender can act on them. The outcome "no handler" has
/// low precedence, because a broadcast is meant only for members that have a handler.
fn precedence(outcome: Result<(), NotSent>) -> u8 {
    match outcome {
        Err(NotSent::Never(Cause::TooLarge)) => 6,
        Err(NotSent::Never(Cause::Undecodable)) => 5,
        Err(NotSent::Never(Cause::Busy)) => 4,
        Ok(()) => 3,
        // An unknown outcome ranks above a definite failure to deliver.
        Err(NotSent::Unknown(_)) => 2,
        Err(NotSent::Never(Cause::NoHandler)) => 1,
        Err(NotSent::Never(_)) => 0,
    }
}

/// Tracks a broadcast that is too large for gossip. Such a broadcast is sent to each member over that
/// member's link. This value is dropped after all deliveries have completed, and it then reports the combined
/// result.
pub(crate) struct BroadcastFanout {
    /// The delivery outcome with the highest [`precedence`] so far.
    combined_outcome: Mutex<Option<Result<(), NotSent>>>,
    _reserved: Option<Reservation>,
    is_cancelled: AtomicBool,
    /// `None` once the result has been reported.
    responder: Mutex<Option<ResponseSender<Result<(), NotSent>>>>,
}

impl BroadcastFanout {
    /// Creates the tracker for a broadcast that is sent to each member separately. The combined result is sent to
    /// `responder`.
    pub(crate) fn new(
        reserved: Option<Reservation>,
        responder: ResponseSender<Result<(), NotSent>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            combined_outcome: Mutex::default(),
            _reserved: reserved,
            is_cancelled: AtomicBool::new(false),
            responder: Mutex::new(Some(responder)),
        })
    }

    /// Begins the delivery to one member. The delivery counts as lost unless it reports another outcome.
    pub(crate) fn part(self: &Arc<Self>) -> FanoutPart {
        FanoutPart { fanout: self.clone(), outcome: Err(NotSent::Unknown(Cause::Lost)) }
    }

    /// Cancels the broadcast because a newer broadcast replaces it.
    pub(crate) fn invalidate(&self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
        self.report(Err(NotSent::Never(Cause::Invalidated)));
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        self.is_cancelled.load(Ordering::Relaxed)
    }

    /// Merges one member's outcome into the combined outcome.
    fn record(&self, outcome: Result<(), NotSent>) {
        let mut combined = lock(&self.combined_outcome);
        if combined.is_none_or(|highest| precedence(outcome) > precedence(highest)) {
            *combined = Some(outcome);
        }
    }

    fn report(&self, outcome: Result<(), NotSent>) {
        let responder = lock(&self.responder).take();
        if let Some(responder) = responder {
            let _ = responder.send(outcome);
        }
    }
}

impl Drop for BroadcastFanout {
    fn drop(&mut self) {
        let combined = *ignore_poison(self.combined_outcome.get_mut());
        if let Some(outcome) = combined {
            self.report(outcome);
        }
    }
}

/// The delivery of a broadcast to one member. Its outcome is recorded when this value is dropped.
pub(crate) struct FanoutPart {
    fanout: Arc<BroadcastFanout>,
    outcome: Result<(), NotSent>,
}

impl FanoutPart {
    /// Sets the outcome, which the drop at the end of this call then records.
    fn end(mut self, outcome: Result<(), NotSent>) {
        self.outcome = outcome;
    }
}

impl Drop for FanoutPart {
    fn drop(&mut self) {
        self.fanout.record(self.outcome);
    }
}
