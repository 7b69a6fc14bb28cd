//! Requests that have been sent over a link and are waiting for responses.
//!
//! A response identifies its request by the request's lane and sequence number. Responses also have sequence numbers of
//! their own, which reveal duplicates after a reconnection.

use std::sync::MutexGuard;

use memberlist_protocol::link::{DeliveryOutcome, InvalidAck};
use memberlist_protocol::wire::handler_name::HandlerName;
use memberlist_protocol::wire::link::AnswerKind;

use super::pending::{MessageId, PendingTable};
use super::{Link, LinkState};
use crate::messaging::message_bytes::MessageBytes;
use crate::messaging::responses;
use crate::messaging::send_queues::delivery::DeliveryReport;
use crate::messaging::send_queues::message::{EndedMessages, OutboundMessage, result_for_sender};
use crate::metrics::DropReason;
use crate::public_types::{AskError, Cause, NotSent};
use crate::runtime::{Core, ResponseSender};

pub(super) type PendingRequests = PendingTable<PendingRequest>;

pub(super) struct PendingRequest {
    pub(super) handler: HandlerName<'static>,
    pub(super) responder: ResponseSender<Result<MessageBytes, AskError>>,
}

impl Link {
    /// Checks the sequence number of a response from a connection, and passes the response to the requester. Returns
    /// the next expected sequence number.
    pub(crate) fn receive_response(
        &self,
        core: &Core,
        response_number: u64,
        request_id: MessageId,
        kind: AnswerKind,
        payload: &[u8],
    ) -> Result<u64, InvalidAck> {
        let (lane, request_number) = request_id;
        let mut state = self.lock();
        if response_number > state.next_response || !state.queue.was_sent(lane, request_number) {
            return Err(InvalidAck);
        }

        let is_duplicate = response_number < state.next_response;
        if is_duplicate {
            core.counters.count_drop(DropReason::ResponseUnheard);
            return Ok(state.next_response);
        }

        state.next_response += 1;
        self.complete_request(core, state, request_id, kind, || payload.into());
        Ok(response_number + 1)
    }

    /// Passes a response from this node's own handler to the requester. Such a response has no sequence number.
    pub(crate) fn receive_local_response(
        &self,
        core: &Core,
        request_id: MessageId,
        kind: AnswerKind,
        payload: MessageBytes,
    ) {
        self.complete_request(core, self.lock(), request_id, kind, || payload);
    }

    /// Removes a pending request, releases the lock, and passes the response to the requester.
    #[inline]
    fn complete_request(
        &self,
        core: &Core,
        mut state: MutexGuard<'_, LinkState>,
        request_id: MessageId,
        kind: AnswerKind,
        payload: impl FnOnce() -> MessageBytes,
    ) {
        // Senders wait only at the limit, so check it before the removal lowers the count.
        let may_have_waiters = state.is_at_request_limit(core);
        let request = state.requests.remove(request_id);
        if may_have_waiters && state.lines.overflow.count > 0 {
            state.lines.must_release = true;
            self.advance(&mut state);
        }
        drop(state);

        let Some(PendingRequest { responder, .. }) = request else {
            core.counters.count_drop(DropReason::ResponseUnheard);
            return;
        };
        let response = responses::decode(kind, payload());
        let _ = responder.send(response);

        if may_have_waiters {
            self.capacity_freed.notify_waiters();
        }
    }

    /// Returns whether the request is still pending.
    pub(crate) fn is_pending(&self, request_id: MessageId) -> bool {
        self.lock().requests.contains(request_id)
    }
}

/// Adds a completed message to `ended`, the list of outcomes to report. If the message is a request that was
/// not delivered, also sends an error to the requester.
#[inline(always)]
pub(super) fn end_message(
    ended: &mut EndedMessages,
    requests: &mut PendingRequests,
    outbound: OutboundMessage,
    id: MessageId,
    outcome: DeliveryOutcome,
) {
    let result = result_for_sender(outcome);
    if let DeliveryReport::Ask(_) = outbound.report
        && let Err(not_sent) = result
        && let Some(PendingRequest { responder, .. }) = requests.remove(id)
    {
        let _ = responder.send(Err(AskError::NotSent(not_sent)));
    }

    let (lane, _) = id;
    ended.push(outbound.end(lane, result));
}

/// Fails all pending requests with an unknown outcome, because the peer may have handled them.
pub(super) fn fail_requests(requests: PendingRequests, cause: Cause) {
    for PendingRequest { responder, .. } in requests.into_values() {
        let error = AskError::NotSent(NotSent::Unknown(cause));
        let _ = responder.send(Err(error));
    }
}
