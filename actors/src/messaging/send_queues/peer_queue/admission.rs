//! Adds messages to a link's queue, within the limits of that queue and of all queues together.

use std::task::Waker;

use actix_rt::Arbiter;
use memberlist_protocol::link::{Lane, SendBufferFull};
use memberlist_protocol::wire::handler_name::HandlerName;

use super::handshake::select_lane;
use super::{Link, LinkState};
use crate::context::delivery::DeliveryReport;
use crate::messaging::send_queues::ToLink;
use crate::messaging::send_queues::message::{MessageKind, OutboundMessage};
use crate::messaging::send_queues::shares::{Usage, WhenFull};
use crate::public_types::{Cause, SendError};
use crate::runtime::{Core, now, thread};

impl Link {
    /// Queues a message for the peer. If that fails, for example because the queue is full, returns the error
    /// together with the message's delivery report.
    pub(crate) fn send(
        &self,
        core: &Core,
        lane: Lane,
        mut outbound: OutboundMessage,
    ) -> Result<(), (SendError, DeliveryReport)> {
        let (handler, len, when_full) = (outbound.what.handler(), outbound.bytes.len(), outbound.when_full);
        let mut state = self.lock();
        let lane = match self.admit(core, &mut state, lane, &outbound) {
            Ok(lane) => lane,
            Err(error) => return Err((error, outbound.report)),
        };
        state.unsent_requests += usize::from(outbound.report.is_unsent_request());
        let pushed = if state.is_paused(outbound.what) {
            outbound.paused = Some(self.timestamp(now()));
            state.out.push_paused(lane, outbound, len)
        } else {
            state.out.push(lane, outbound, len)
        };
        pushed.map_err(|(SendBufferFull, outbound)| (SendError::Full, outbound.report))?;
        state.shares.add(handler, len, when_full);
        state.user.note(Some(thread::id()), len, Arbiter::try_current);
        let connection = &mut state.connections[lane.carrier() as usize];
        let waker = connection.waker.take();
        let ask = connection.ask();
        drop(state);
        waker.into_iter().for_each(Waker::wake);
        if ask {
            let _ = self.inbox.push_unbounded(ToLink::Wanted(lane.carrier()));
        }
        core.counters.lanes[lane as usize].queued(len);
        Ok(())
    }

    /// Returns whether a sender that waits for capacity depends on the progress of `handler`. It does if the handler is
    /// paused, or has pending requests while no more requests may be pending.
    pub(crate) fn is_at_limit(&self, core: &Core, handler: HandlerName<'static>) -> bool {
        let state = self.lock();
        if state.is_paused(MessageKind::Tell(handler)) {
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
        let lane = state.limits.map_or(Ok(lane), |limits| select_lane(lane, len, limits));
        let lane = lane.map_err(|max| SendError::TooLarge { len, max })?;

        // The handlers' shares matter only when a limit is near.
        let (count, bytes) = state.out.held();
        let is_far_from_limits = count < WhenFull::Wait.common_part(core.config.peer_queue_depth)
            && bytes + len <= WhenFull::Wait.common_part(core.config.peer_queue_bytes)
            && !state.is_at_request_limit(core);
        let fits = is_far_from_limits && self.budget.take_if_ample(outbound.report.queue_bytes(len))
            || self.admit_by_share(core, state, outbound);
        if fits { Ok(lane) } else { Err(SendError::Full) }
    }

    #[cold]
    fn admit_by_share(&self, core: &Core, state: &mut LinkState, outbound: &OutboundMessage) -> bool {
        let config = &core.config;
        let handler = outbound.what.handler();
        let len = outbound.bytes.len();
        let is_request = outbound.report.is_unsent_request();

        // Senders that do not wait could otherwise keep the queue half full, and starve a sender that waits.
        let when_full =
            if state.shares.has_waiting_sender(handler) { outbound.when_full } else { WhenFull::Fail };
        let [count, bytes] = state.shares.usage(handler, state.out.held());
        when_full.fits(config.peer_queue_depth, count, 1)
            && when_full.fits(config.peer_queue_bytes, bytes, len)
            && (!is_request || state.fits_request(config.peer_queue_depth, handler, count, when_full))
            && self.budget.take(outbound.report.queue_bytes(len), bytes, when_full)
    }
}

impl LinkState {
    /// Returns whether the number of requests is high enough to make a sender wait.
    pub(super) fn is_at_request_limit(&self, core: &Core) -> bool {
        self.requests.len() + self.unsent_requests >= WhenFull::Wait.common_part(core.config.peer_queue_depth)
    }

    /// Returns whether another request may wait for its response. `queued` counts the messages in the queue.
    fn fits_request(
        &mut self,
        limit: usize,
        handler: HandlerName<'_>,
        queued: Usage,
        when_full: WhenFull,
    ) -> bool {
        if self.requests.len() + self.unsent_requests < when_full.common_part(limit) {
            return true;
        }
        self.requests.retain(|request| !request.reply.is_closed());
        let mut usage = Usage { total: self.requests.len() + self.unsent_requests, ..queued };
        for request in self.requests.values().filter(|request| request.handler.kind == handler.kind) {
            usage.of_kind += 1;
            usage.of_handler += usize::from(request.handler.number == handler.number);
        }
        when_full.fits(limit, usage, 1)
    }
}
