//! Requests that have been sent over a link and are waiting for answers.

use std::sync::MutexGuard;

use memberlist_protocol::link::{DeliveryOutcome, InvalidAck, Lane};
use memberlist_protocol::wire::handler_name::HandlerName;
use memberlist_protocol::wire::link::AnswerKind;

use super::pending::PendingTable;
use super::{Link, LinkState};
use crate::context::delivery::DeliveryReport;
use crate::messaging::answers;
use crate::messaging::send_queues::message::{EndedMessages, OutboundMessage, outcome};
use crate::metrics::DropReason;
use crate::public_types::message_bytes::MessageBytes;
use crate::public_types::{AskError, Cause, NotSent};
use crate::runtime::{Core, Reply};

/// The pending requests, keyed by priority class (`Lane`) and sequence number.
pub(super) type PendingRequests = PendingTable<PendingRequest>;

pub(super) struct PendingRequest {
    pub(super) handler: HandlerName<'static>,
    pub(super) reply: Reply<Result<MessageBytes, AskError>>,
}

impl Link {
    /// Checks an answer's sequence number and passes the answer to the requester. Returns the next expected
    /// sequence number.
    pub(crate) fn answered(
        &self,
        core: &Core,
        number: u64,
        request: (Lane, u64),
        how: AnswerKind,
        payload: &[u8],
    ) -> Result<u64, InvalidAck> {
        let mut state = self.lock();
        if number > state.answers || !state.out.was_sent(request.0, request.1) {
            return Err(InvalidAck);
        }
        if number < state.answers {
            core.counters.drop(DropReason::AnswerUnheard);
            return Ok(state.answers);
        }
        state.answers += 1;
        self.complete(core, state, request, how, || payload.into());
        Ok(number + 1)
    }

    /// Passes an answer to the requester, if the requester is still waiting.
    pub(crate) fn answer(&self, core: &Core, request: (Lane, u64), how: AnswerKind, payload: MessageBytes) {
        self.complete(core, self.lock(), request, how, || payload);
    }

    #[inline]
    fn complete(
        &self,
        core: &Core,
        mut state: MutexGuard<'_, LinkState>,
        request: (Lane, u64),
        how: AnswerKind,
        payload: impl FnOnce() -> MessageBytes,
    ) {
        let may_have_waiters = state.is_at_request_limit(core);
        let request = state.requests.remove(request);
        drop(state);

        let Some(PendingRequest { reply, .. }) = request else {
            return core.counters.drop(DropReason::AnswerUnheard);
        };
        let _ = reply.send(answers::decode(how, payload()));
        if may_have_waiters {
            self.room.notify_waiters();
        }
    }

    /// Returns whether the request is still pending.
    pub(crate) fn awaits(&self, request: (Lane, u64)) -> bool {
        self.lock().requests.contains(request)
    }
}

/// Adds a completed message to `ended`, the list of outcomes to report. If the message is a request that was
/// not delivered, also sends an error to the requester.
#[inline(always)]
pub(super) fn end_message(
    ended: &mut EndedMessages,
    requests: &mut PendingRequests,
    outbound: OutboundMessage,
    at: (Lane, u64),
    settled: DeliveryOutcome,
) {
    let outcome = outcome(settled);
    if let (DeliveryReport::Ask(_), Err(not_sent)) = (&outbound.report, outcome)
        && let Some(PendingRequest { reply, .. }) = requests.remove(at)
    {
        let _ = reply.send(Err(AskError::NotSent(not_sent)));
    }
    ended.push(outbound.ended(at.0, outcome));
}

/// Fails all pending requests with an unknown outcome, because the peer may have handled them.
pub(super) fn fail_requests(requests: PendingRequests, cause: Cause) {
    for PendingRequest { reply, .. } in requests.into_values() {
        let _ = reply.send(Err(AskError::NotSent(NotSent::Unknown(cause))));
    }
}
