//! Sends a handler's results to their callers, and reports the messages that end without a result.
//!
//! A response that does not fit into the queue to its caller waits. It then takes the place of a message in each
//! of the handler's batches, which slows the handler down.

use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use super::context::MessageContext;
use super::deadline::is_late;
use super::owner::HandlerOwner;
use super::places::Failure;
use super::queue::{HandlerQueue, MessageQueue};
use super::request_policy::{MAX_BATCH_SIZE, Shedding};
use super::ticker::Ticker;
use crate::messaging::responses::{Handled, ResponseState, WaitingResponse};
use crate::metrics::DropReason;
use crate::runtime::{LogLine, now};
use crate::supervisor::catch;

/// The interval at which waiting responses are checked. A full response queue takes longer than this to drain.
const RESPONSE_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// Each such number of waiting responses adds one [`RESPONSE_CHECK_INTERVAL`] to the time between two checks. So many
/// responses wait only for a caller that has stopped reading, and checking them takes time.
const RESPONSES_PER_INTERVAL: usize = 4 * MAX_BATCH_SIZE;

pub(super) struct Results<T: Handled> {
    queue: Arc<HandlerQueue<T>>,
    pub(super) shedding: Shedding,
    /// The responses that did not fit into the queues to their callers.
    waiting: Vec<WaitingResponse>,
    /// How many of those responses slow the handler down.
    pub(super) waiting_count: usize,
    pub(super) response_check: Ticker,
    /// Whether the actor has panicked and has not handled a message since. One panic fails all requests in
    /// the mailbox, and causes one warning.
    has_panicked: bool,
    /// The number of messages that the actor has dropped since the last report.
    lost: usize,
}

impl<T: Handled> Results<T> {
    pub(super) fn new(queue: Arc<HandlerQueue<T>>) -> Self {
        Self {
            queue,
            shedding: Shedding::default(),
            waiting: Vec::new(),
            waiting_count: 0,
            response_check: Ticker::default(),
            has_panicked: false,
            lost: 0,
        }
    }

    #[inline]
    pub(super) fn note_success(&mut self) {
        self.has_panicked = false;
        self.shedding.note_result();
    }

    /// Ends a message that has left the window. Sends its result to the caller if it is a request, and keeps track of
    /// a response that must wait.
    #[inline]
    pub(super) fn end(&mut self, request: MessageContext, result: Result<T::Result, Failure>) {
        let result = match result {
            Ok(result) => result,
            Err(failure) => return self.fail(request, failure),
        };
        let Some(responder) = request.responder else {
            // The result's `Drop` is application code, which may panic.
            let _ = catch(|| drop(result));
            return;
        };

        let response = T::encode_result(result, self.queue.core.config.max_message_size);
        if let Some(waiting) = responder.send_until(response, request.deadline) {
            if waiting.state() == ResponseState::Waiting {
                self.waiting_count += 1;
            }
            self.waiting.push(waiting);
        }
    }

    /// Counts a message without a result as expired or as lost.
    #[cold]
    fn fail(&mut self, request: MessageContext, failure: Failure) {
        match failure {
            Failure::Expired { was_passed } => {
                // The window has cancelled the request, which may still be in the actor's mailbox.
                self.shedding.note_cancelled(request.size());
                // A request that a later one has passed was slow by itself, and did not wait in a backlog.
                if was_passed { self.report_expired(request) } else { self.expire_in_backlog(request) }
            }
            Failure::Dropped if self.was_skipped_as_late(&request) => self.expire_in_backlog(request),
            Failure::Dropped => self.lost += 1,
        }
    }

    /// Returns whether a request has probably ended without a result because it was late. Handler functions and
    /// channels skip late requests themselves, which looks the same as a loss.
    fn was_skipped_as_late(&self, request: &MessageContext) -> bool {
        let Some(times) = request.times(&self.queue.core) else { return false };

        // Under overload, a request must start well before its deadline.
        let is_overloaded =
            self.shedding.overload.is_active(times.queued_at) && self.queue.target.connected();
        let max_wait = if is_overloaded { times.timeout() / 2 } else { times.timeout() };
        is_late(times.queued_at + max_wait, now())
    }

    /// Drops an expired request, and records the expiry as a sign of overload.
    pub(super) fn expire_in_backlog(&mut self, request: MessageContext) {
        if let Some(times) = request.times(&self.queue.core) {
            self.shedding.overload.note_expiry(times.timeout(), now());
        }
        self.report_expired(request);
    }

    /// Drops an expired request. The caller times out, because the wire has no refusal for an accepted request.
    fn report_expired(&self, request: MessageContext) {
        if let Some(responder) = request.responder {
            responder.discard();
        }

        self.queue.core.counters.count_drop(DropReason::Expired);
        // The library repeats its own requests, or reports their failure in its own terms.
        if self.queue.owner() == HandlerOwner::Library {
            return;
        }
        self.queue.warn(
            LogLine::RequestExpired,
            "requests expire because the handler or the network is too slow for their timeout",
        );
    }

    /// Attributes the unreported losses, if there are any, to a panic of the actor.
    #[cold]
    pub(super) fn note_panic(&mut self) {
        if self.lost > 0 && !self.has_panicked {
            self.has_panicked = true;
            self.queue.warn(LogLine::HandlerPanicked, "message handler panicked; some messages were lost");
        }
    }

    /// Reports the messages that the actor has dropped.
    #[inline]
    pub(super) fn report_lost(&mut self) {
        let lost = std::mem::take(&mut self.lost);
        if lost == 0 {
            return;
        }

        if self.has_panicked {
            // The panic has already been logged.
            self.queue.owner().count_lost(&self.queue.core, lost);
        } else {
            self.queue.report_lost(lost);
        }
    }

    /// Recounts `waiting_count`, if a check is due. A response does not count once it is in the send queue, or while
    /// its caller has stopped reading. `waker` is woken for the next check.
    #[inline]
    pub(super) fn check_responses(&mut self, waker: &Waker) {
        if self.waiting.is_empty() {
            return;
        }

        let interval = RESPONSE_CHECK_INTERVAL * self.waiting.len().div_ceil(RESPONSES_PER_INTERVAL) as u32;
        let is_due = self.response_check.tick(&self.queue.core, interval, waker);
        if !is_due {
            return;
        }

        self.waiting_count = 0;
        self.waiting.retain(|response| {
            let state = response.state();
            if state == ResponseState::Waiting {
                self.waiting_count += 1;
            }
            state != ResponseState::Ended
        });
    }
}
