//! Adds messages to a link's queue, within the limits of that queue and of all queues together.
//!
//! Four limits apply: the messages in the queue, the bytes in the queue, the requests without a response, and the
//! node's budget for the bytes in all queues. Near a limit, a message is admitted only if its handler is within its
//! fair [share](crate::messaging::send_queues::shares).
//!
//! Each limit begins with a *common part*, which any message may use. Its size depends on the sender's [`WhenFull`]: it
//! is the whole limit for a sender that fails if the queue is full, and half of the limit for a sender that waits.

use actix_rt::Arbiter;
use memberlist_protocol::link::Lane;
use memberlist_protocol::wire::handler_name::HandlerName;

use super::handshake::select_lane;
use super::{Link, LinkState};
use crate::messaging::send_queues::delivery::DeliveryReport;
use crate::messaging::send_queues::message::{MessageKind, OutboundMessage};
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
        let lane = match self.admit(core, &mut state, lane, &outbound) {
            Ok(lane) => lane,
            Err(error) => return Err((error, outbound.report)),
        };

        if outbound.report.is_unsent_request() {
            state.unsent_requests += 1;
        }
        state.enqueue(lane, outbound);

        // Record the calling thread, because the thread that queues most of the messages may take over the connection.
        state.affinity.note(Some(thread::id()), len, Arbiter::try_current);

        self.wake_connection(state, lane.carrier());
        core.counters.lanes[lane as usize].queued(len);
        Ok(())
    }

    /// Returns whether a sender that waits for capacity depends on the progress of `handler`. It does if the handler is
    /// paused, or has pending requests while no more requests may be pending.
    pub(crate) fn is_at_limit(&self, core: &Core, handler: HandlerName<'static>) -> bool {
        let state = self.lock();
        if state.is_paused(handler) {
            return true;
        }
        state.is_at_request_limit(core) && state.requests.values().any(|request| request.handler == handler)
    }

    /// Checks all limits, and reserves the message's bytes in the budget. Returns the message's lane.
    fn admit(
        &self,
        core: &Core,
        state: &mut LinkState,
        lane: Lane,
        outbound: &OutboundMessage,
    ) -> Result<Lane, SendError> {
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
        let (queued_count, queued_bytes) = state.queue.held();
        let is_far_from_limits = queued_count < WhenFull::Wait.common_part(core.config.peer_queue_depth)
            && queued_bytes + len <= WhenFull::Wait.common_part(core.config.peer_queue_bytes)
            && !state.is_at_request_limit(core);
        if is_far_from_limits && self.budget.try_reserve_if_ample(outbound.report.queue_bytes(len)) {
            return Ok(lane);
        }

        let is_admitted = self.admit_by_share(core, state, outbound);
        if is_admitted { Ok(lane) } else { Err(SendError::Full) }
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

        let usage = state.shares.usage(handler, state.queue.held());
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
        self.budget.try_reserve(outbound.report.queue_bytes(len), usage.bytes, treated_as)
    }
}

impl LinkState {
    /// Adds an admitted message to the queue. The message is held if its handler is paused, or if it must not pass the
    /// handler's messages on another lane.
    #[inline(always)]
    pub(super) fn enqueue(&mut self, lane: Lane, mut outbound: OutboundMessage) {
        let len = outbound.bytes.len();
        self.last_position += 1;
        outbound.position = self.last_position;

        let may_change_lane = lane == Lane::Bulk || !self.lane_order.is_empty();
        let waits_for_lane = may_change_lane && self.add_to_lane_order(lane, &outbound);
        self.shares.add(outbound.kind.handler(), len, outbound.when_full);

        // The push cannot fail: the queue itself is `UNLIMITED`, and only `admit` enforces limits.
        let _ = if waits_for_lane || self.is_paused(outbound.kind.handler()) {
            self.queue.push_paused(lane, outbound, len)
        } else {
            self.queue.push(lane, outbound, len)
        };
    }

    /// Returns whether the message must wait for the messages of its handler on another lane.
    #[inline(never)]
    fn add_to_lane_order(&mut self, lane: Lane, outbound: &OutboundMessage) -> bool {
        // A large request must not delay the requests of other callers, and the library orders its own messages.
        let is_unlogged = matches!(outbound.report, DeliveryReport::Unlogged(_));
        if let MessageKind::Tell(handler) = outbound.kind
            && lane == Lane::Bulk
            && !is_unlogged
        {
            let usage = self.shares.usage(handler, self.queue.held());
            self.lane_order.begin(handler, usage.messages.of_handler);
        }
        self.lane_order.add(lane, outbound)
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
