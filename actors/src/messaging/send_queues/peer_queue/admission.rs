//! Adds messages to a link's queue, within the limits of that queue and of all queues together.
//!
//! Four limits apply: the messages in the queue, the bytes in the queue, the requests without a response, and the
//! node's budget for the bytes in all queues. Near a limit, a message is admitted only if its handler is within its
//! fair [share](crate::messaging::send_queues::shares).
//!
//! Each limit begins with a *common part*, which any message may use. Its size depends on the sender's [`WhenFull`]: it
//! is the whole limit for a sender that fails if the queue is full, and half of the limit for a sender that waits.
//!
//! A message that does not fit, and whose caller cannot wait, goes into the *overflow*. It keeps its position, but uses
//! no share until its lane has room for it.

use std::sync::MutexGuard;

use actix_rt::Arbiter;
use memberlist_protocol::link::Lane;
use memberlist_protocol::wire::handler_name::HandlerName;

use super::handshake::select_lane;
use super::{Link, LinkState};
use crate::messaging::send_queues::budget::ENTRY_BYTES;
use crate::messaging::send_queues::delivery::DeliveryReport;
use crate::messaging::send_queues::losses;
use crate::messaging::send_queues::message::{OutboundMessage, Place};
use crate::messaging::send_queues::shares::{Usage, WhenFull};
use crate::public_types::{Cause, SendError};
use crate::runtime::{Core, thread};

impl Link {
    /// Queues a message for the peer. If that fails, for example because the queue is full, returns the error
    /// together with the message's delivery report.
    pub(crate) fn send(
        &self,
        core: &Core,
        lane: Lane,
        outbound: OutboundMessage,
    ) -> Result<(), (SendError, DeliveryReport)> {
        let len = outbound.bytes.len();
        let mut state = self.lock();
        let (lane, fits) = match self.admit(core, &mut state, lane, &outbound) {
            Ok(admission) => admission,
            Err(error) => return Err((error, outbound.report)),
        };
        if !fits {
            return self.send_to_overflow(core, state, lane, outbound);
        }

        let is_held = state.enqueue(lane, outbound);
        if is_held {
            self.advance(&mut state);
        }

        // Record the calling thread, because the thread that queues most of the messages may take over the connection.
        state.affinity.note(Some(thread::id()), len, Arbiter::try_current);

        self.wake_connection(state, lane.carrier());
        core.counters.lanes[lane as usize].queued(len);
        Ok(())
    }

    /// Returns the size of the messages for `handler` in the overflow, if there are any.
    pub(crate) fn overflow_bytes(&self, handler: HandlerName<'static>) -> Option<usize> {
        self.lock().lines.overflow_bytes(handler)
    }

    /// Holds a message that does not fit into the queue, if it may overflow.
    #[cold]
    fn send_to_overflow(
        &self,
        core: &Core,
        mut state: MutexGuard<'_, LinkState>,
        lane: Lane,
        mut outbound: OutboundMessage,
    ) -> Result<(), (SendError, DeliveryReport)> {
        let handler = outbound.kind.handler();
        let len = outbound.bytes.len();

        // The link counts as one handler, so that a stuck peer leaves a reserve to the other peers.
        let of_link = state.lines.overflow.bytes + state.lines.overflow.count * ENTRY_BYTES;
        let usage = Usage { total: 0, of_kind: of_link, of_handler: of_link };
        let budget = self.budgets.overflow(outbound.when_full);
        let may_overflow = matches!(outbound.when_full, WhenFull::Overflow | WhenFull::AlwaysOverflow);
        if !may_overflow || !budget.try_reserve(outbound.report.overflow_bytes(len), usage, WhenFull::Fail) {
            return Err((SendError::Full, outbound.report));
        }

        outbound.place = Place::Overflow;
        state.take_position(&mut outbound);
        state.enqueue_in_order(lane, outbound, false);
        self.advance(&mut state);
        let backlog = state.lines.overflow_bytes(handler);
        drop(state);

        core.counters.lanes[lane as usize].queued(len);
        if let Some(bytes) = backlog.filter(|bytes| *bytes > core.config.peer_queue_bytes) {
            losses::log_backlog(core, &self.peer, handler.kind, bytes);
        }
        Ok(())
    }

    /// Checks all limits, and reserves the message's bytes in the budget. Returns the message's lane, and whether it
    /// fits.
    fn admit(
        &self,
        core: &Core,
        state: &mut LinkState,
        lane: Lane,
        outbound: &OutboundMessage,
    ) -> Result<(Lane, bool), SendError> {
        if let Some(cause) = state.ended {
            return Err(if cause == Cause::Stopped { SendError::Stopped } else { SendError::Gone });
        }
        if state.closing_until.is_some() {
            return Err(SendError::Gone);
        }

        let len = outbound.bytes.len();
        let lane = match state.limits {
            Some(limits) => select_lane(lane, len, limits).map_err(|max| SendError::TooLarge { len, max })?,
            None => lane,
        };

        // The handlers' shares matter only when a limit is near. Waiting senders have the lowest limits.
        let (queued_count, queued_bytes) = state.queued();
        let is_far_from_limits = queued_count < WhenFull::Wait.common_part(core.config.peer_queue_depth)
            && queued_bytes + len <= WhenFull::Wait.common_part(core.config.peer_queue_bytes)
            && !state.is_at_request_limit(core);
        let is_ample =
            is_far_from_limits && self.budgets.queues.try_reserve_if_ample(outbound.report.queue_bytes(len));
        Ok((lane, is_ample || self.admit_by_share(core, state, outbound)))
    }

    /// Admits the message if it fits into its handler's share of each limit, and reserves its bytes in the budget.
    /// Returns whether it has done so.
    #[cold]
    fn admit_by_share(&self, core: &Core, state: &mut LinkState, outbound: &OutboundMessage) -> bool {
        let max_count = core.config.peer_queue_depth;
        let max_bytes = core.config.peer_queue_bytes;
        let handler = outbound.kind.handler();
        let len = outbound.bytes.len();
        let treated_as = state.sender_treatment(handler, outbound.when_full);

        let usage = state.shares.usage(handler, state.queued());
        let fits_count =
            usage.messages.is_below_min_share(max_count) || treated_as.fits(max_count, usage.messages, 1);
        if !fits_count || !treated_as.fits(max_bytes, usage.bytes, len) {
            return false;
        }

        // `max_count` also limits the requests without a response.
        let is_request = outbound.report.is_unsent_request();
        if is_request && state.open_requests() >= treated_as.common_part(max_count) {
            state.remove_abandoned_requests();
            let request_usage = state.request_usage(handler, usage.messages);
            if !treated_as.fits(max_count, request_usage, 1) {
                return false;
            }
        }

        // The budget comes last, so that a refused message never has a reservation to undo.
        self.budgets.queues.try_reserve(outbound.report.queue_bytes(len), usage.bytes, treated_as)
    }
}

impl LinkState {
    /// Returns the number and the size of the messages that count against the limits of the queue.
    #[inline]
    pub(super) fn queued(&self) -> (usize, usize) {
        let (count, bytes) = self.queue.held();
        (count + self.lines.held.count, bytes + self.lines.held.bytes)
    }

    /// Returns whether a message may leave the overflow, while its handler has `in_flight` messages in the lanes.
    ///
    /// The overflow fills half of each limit, like a sender that waits. One message may exceed that, so that other
    /// senders cannot stop the handler altogether.
    pub(super) fn has_room_for_overflow(&self, message: &OutboundMessage, in_flight: usize) -> bool {
        let (mut count, bytes) = self.queue.held();
        if message.report.is_unsent_request() {
            count += self.requests.len();
        }
        let allowed = |limit: usize| if in_flight == 0 { limit + limit / 4 } else { limit / 2 };
        count < allowed(self.max_queued.count) && bytes < allowed(self.max_queued.bytes)
    }

    /// Returns the number of requests without a response, whether or not they have been sent.
    #[inline]
    fn open_requests(&self) -> usize {
        self.requests.len() + self.unsent_requests
    }

    /// Returns whether the number of requests is high enough to make a sender wait.
    pub(super) fn is_at_request_limit(&self, core: &Core) -> bool {
        self.open_requests() >= WhenFull::Wait.common_part(core.config.peer_queue_depth)
    }

    /// Returns the kind of sender whose limits apply to a new message for `handler`.
    ///
    /// Until a waiting sender has a message in the queue for this handler, every sender gets the higher limits of a
    /// sender that fails. Senders that do not wait could otherwise keep the queue half full, and starve those that do.
    fn sender_treatment(&mut self, handler: HandlerName<'static>, when_full: WhenFull) -> WhenFull {
        if self.shares.has_waiting_sender(handler) { when_full } else { WhenFull::Fail }
    }

    /// Returns the use of the request limit. The parts of `handler` and of its KIND consist of their `queued` messages
    /// and their sent requests.
    fn request_usage(&self, handler: HandlerName<'_>, queued: Usage) -> Usage {
        let mut usage = Usage { total: self.open_requests(), ..queued };
        for request in self.requests.values().filter(|request| request.handler.kind == handler.kind) {
            usage.of_kind += 1;
            if request.handler.number == handler.number {
                usage.of_handler += 1;
            }
        }
        usage
    }
}
