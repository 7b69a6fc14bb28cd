//! Sends a handler's results to their callers, and reports the messages that end without a result.

use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use actix::MailboxError;

use super::context::MessageContext;
use super::owner::HandlerOwner;
use super::queue::{HandlerQueue, MessageQueue};
use super::request_policy::{Shedding, WAIT_DIVISOR};
use super::ticker::Ticker;
use super::window::{WINDOW_SIZE, is_late};
use crate::messaging::answers::{Handled, ResponseState, WaitingResponse};
use crate::metrics::DropReason;
use crate::runtime::{LogLine, now};
use crate::supervisor::catch;

/// The interval at which waiting responses are checked. A full response queue takes longer than this to drain.
const RESPONSE_CHECK_INTERVAL: Duration = Duration::from_millis(10);

pub(super) struct Results<T: Handled> {
    queue: Arc<HandlerQueue<T>>,
    pub(super) shedding: Shedding,
    /// The responses that did not fit into the queues to their callers.
    waiting: Vec<WaitingResponse>,
    /// How many of those responses keep their places in the window, which slows the handler down.
    pub(super) held_places: usize,
    pub(super) response_check: Ticker,
    /// Whether the actor has panicked and has not handled a message since. One panic fails all requests in
    /// the mailbox, and causes one warning.
    pub(super) has_panicked: bool,
    /// The number of messages that the actor has dropped since the last report.
    lost: usize,
}

impl<T: Handled> Results<T> {
    pub(super) fn new(queue: Arc<HandlerQueue<T>>) -> Self {
        Self {
            queue,
            shedding: Shedding::default(),
            waiting: Vec::new(),
            held_places: 0,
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

    /// Ends a message that has left the window.
    #[inline]
    pub(super) fn end(&mut self, request: MessageContext, result: Result<T::Result, MailboxError>) {
        let result = match result {
            Ok(result) => result,
            Err(error) => return self.fail(request, error),
        };
        let Some(answer) = request.answer else {
            // The result's `Drop` is application code, which may panic.
            let _ = catch(|| drop(result));
            return;
        };

        let response = T::encode_result(result, self.queue.core.config.max_message_size);
        if let Some(waiting) = answer.send_until(response, request.until) {
            self.held_places += usize::from(waiting.state() == ResponseState::Waiting);
            self.waiting.push(waiting);
        }
    }

    #[cold]
    fn fail(&mut self, request: MessageContext, error: MailboxError) {
        if error == MailboxError::Timeout {
            self.shedding.note_cancelled(request.size());
            return self.expire(request);
        }

        // Handler functions and channels skip late requests themselves.
        let is_skipped = request.times(&self.queue.core).is_some_and(|times| {
            let may_be_early = self.shedding.overload.is_active(times.since) && self.queue.to.connected();
            let divisor = if may_be_early { WAIT_DIVISOR } else { 1 };
            is_late(times.since + times.timeout() / divisor, now())
        });
        if is_skipped {
            self.expire(request);
        } else {
            self.lost += 1;
        }
    }

    /// Drops a request. Its caller times out, because the wire has no refusal for an accepted request.
    pub(super) fn expire(&mut self, request: MessageContext) {
        if let Some(times) = request.times(&self.queue.core) {
            self.shedding.overload.note_expiry(times.timeout(), now());
        }
        if let Some(answer) = request.answer {
            answer.discard();
        }

        self.queue.core.counters.drop(DropReason::Expired);
        // The library repeats its own requests, or reports their failure in its own terms.
        if self.queue.owner() == HandlerOwner::Library {
            return;
        }
        self.queue.warn(
            LogLine::RequestExpired,
            "requests expire because the handler or the network is too slow for their timeout; a handler gets at \
                most 64 messages or 4 MiB at a time",
        );
    }

    /// Reports the messages that the actor has dropped. `is_panic` tells whether a panic has just dropped any.
    #[inline]
    pub(super) fn report_lost(&mut self, is_panic: bool) {
        let lost = std::mem::take(&mut self.lost);
        if lost == 0 {
            return;
        }

        if is_panic && !std::mem::replace(&mut self.has_panicked, true) {
            self.queue.warn(LogLine::HandlerPanicked, "message handler panicked; some messages were lost");
        }
        if self.has_panicked {
            self.queue.owner().count_lost(&self.queue.core, lost);
        } else {
            self.queue.report_lost(lost);
        }
    }

    /// Frees the places of the responses that are on their way, or whose caller has stopped reading.
    #[inline]
    pub(super) fn check_responses(&mut self, waker: &Waker) {
        // Many responses wait only for a caller that has stopped reading, and checking them takes time.
        let interval = || RESPONSE_CHECK_INTERVAL * self.waiting.len().div_ceil(4 * WINDOW_SIZE) as u32;
        if self.waiting.is_empty() || !self.response_check.tick(&self.queue.core, interval(), waker) {
            return;
        }

        self.held_places = 0;
        self.waiting.retain(|response| {
            let state = response.state();
            self.held_places += usize::from(state == ResponseState::Waiting);
            state != ResponseState::Ended
        });
    }
}
