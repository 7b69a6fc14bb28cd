//! The pump, a task that moves messages from a handler's queue into its mailbox and sends the results back.

use std::collections::VecDeque;
use std::fmt::Display;
use std::future::poll_fn;
use std::mem::needs_drop;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::thread::ThreadId;
use std::time::Instant;

use actix::MailboxError;
use actix_rt::ArbiterHandle;
use tokio::task::unconstrained;

use super::blocked;
use super::queue::{Handled, HandlerItem, HandlerQueue, MessageQueue, drop_all};
use super::window::{RequestWindow, is_late};
use crate::metrics::DropReason;
use crate::public_types::handler_span::HandlerSpan;
use crate::runtime::restarts::report_panic;
use crate::runtime::{Core, LogLine, Subject, log, now};
use crate::send_queues::answers::{Answer, HandlerResult, IntoHandlerResult};
use crate::supervisor::catch;

/// Identifies a handler in log lines.
#[derive(Clone)]
pub(super) struct HandlerLabel {
    /// The `KIND` constant of the message type that the handler receives.
    pub(super) kind: &'static str,
    pub(super) name: Option<Arc<str>>,
}

impl HandlerLabel {
    /// Logs a warning about the handler.
    pub(super) fn warn(&self, core: &Core, line: LogLine, warning: impl Display) {
        let (kind, name) = (self.kind, self.name.as_deref());
        let about = name.map_or(Subject::Kind(kind), |name| Subject::Messages(kind, name.into()));
        log!(core, line.of(about), warn, kind, name, "{warning}");
    }
}

/// A request in flight.
struct Request {
    len: usize,
    answer: Option<Answer>,
    until: Option<Instant>,
    /// Keeps the span open until the handler has returned its result.
    _span: HandlerSpan,
}

/// The state of a pump, the task that moves messages from a handler's queue into its mailbox.
struct HandlerPump<T: Handled> {
    about: HandlerLabel,
    queue: Arc<HandlerQueue<T>>,
    core: Arc<Core>,
    /// Messages that have been taken from the handler's queue but not yet sent to the handler's mailbox.
    taken: VecDeque<HandlerItem<T>>,
    window: RequestWindow<T, Request>,
    /// Total size of `taken` and of the requests in flight, in bytes.
    bytes: usize,
    /// Whether the actor has panicked and has not handled a message since. One panic fails all requests in
    /// the mailbox. This flag ensures that only one warning is logged for all of those requests.
    panicked: bool,
}

/// Runs the pump, the task that moves messages from a handler's queue into its mailbox.
///
/// The pump starts on the node's thread, and moves to the handler's thread once that thread is known. This is
/// faster, because a request to an actor on the same thread costs about a third as much as a request across
/// threads.
pub(super) async fn run<T: Handled>(about: HandlerLabel, queue: Arc<HandlerQueue<T>>, core: Arc<Core>) {
    let mut pump = HandlerPump::new(about.clone(), queue.clone(), core.clone());
    let Some((thread, arbiter)) = pump.run_until_it_moves().await else { return };
    let _ = queue.thread.set((thread, arbiter.clone()));
    // Expire requests on the timer thread, because the handler may block the thread that it shares with the
    // pump.
    let expiry_task = report_panic(core.clone(), "deadlines", Box::pin(pump.expiry_task()));
    let expiry_task = core.timers.spawn(expiry_task);
    let is_busy = Box::new(pump.window.is_busy());
    let warn_if_blocked = Box::pin(blocked::warn(about, core.clone(), arbiter.clone(), is_busy));
    let warn_if_blocked = core.timers.spawn(report_panic(core.clone(), "blocked", warn_if_blocked));
    let task = Box::pin(async move {
        let _watchdogs = (expiry_task, warn_if_blocked);
        unconstrained(poll_fn(|cx| pump.poll(cx))).await;
    });
    // If the arbiter has stopped, the task is dropped, which ends the pump.
    arbiter.spawn(report_panic(core, "pump", task));
    let relay = Relay(queue);
    poll_fn(|cx| relay.0.poll_relay(cx)).await;
}

/// The part of a moved pump that stays on the node's thread. Dropping it closes the queue.
struct Relay<T: Handled>(Arc<HandlerQueue<T>>);

impl<T: Handled> Drop for Relay<T> {
    fn drop(&mut self) {
        self.0.close();
    }
}

impl<T: Handled> HandlerPump<T> {
    fn new(about: HandlerLabel, queue: Arc<HandlerQueue<T>>, core: Arc<Core>) -> Self {
        let (taken, window) = (VecDeque::new(), RequestWindow::new());
        Self { about, queue, core, taken, window, bytes: 0, panicked: false }
    }

    /// Runs the pump on the node's thread. Returns the handler's thread if that turns out to be another
    /// thread, or `None` when the pump has finished.
    async fn run_until_it_moves(&mut self) -> Option<(ThreadId, ArbiterHandle)> {
        let mut expiry_task = pin!(self.expiry_task());
        let moved = poll_fn(|cx| {
            let polled = self.poll(cx);
            if self.window.has_deadlines() {
                let _ = expiry_task.as_mut().poll(cx);
            }
            polled
        });
        // Disable tokio's cooperative budget, which would make completed requests appear to be pending.
        unconstrained(moved).await
    }

    /// Returns the task that cancels requests whose deadline has passed.
    fn expiry_task(&self) -> impl Future<Output = ()> + Send + use<T> {
        let core = self.core.clone();
        self.window.expiry_task(move |request| {
            core.counters.drop(DropReason::Expired);
            if let Some(answer) = request.answer.take() {
                answer.discard();
            }
        })
    }

    /// Returns the next queued message, unless the maximum number of requests is already in flight.
    fn next(&mut self) -> Option<HandlerItem<T>> {
        let free = self.window.free();
        if self.taken.is_empty() && free > 0 {
            self.bytes = self.queue.take(&mut self.taken, free, self.bytes);
        }
        self.taken.pop_front()
    }

    /// Drops the queued messages. Senders of requests get an error.
    fn abandon(&mut self) {
        self.bytes -= self.taken.iter().map(|item| item.len).sum::<usize>();
        let lost = self.queue.abandon() + drop_all(self.taken.drain(..));
        self.core.counters.drop_many(DropReason::HandlerGone, lost);
    }

    /// Forwards queued messages to the handler, and sends the handler's results back to the requesters.
    ///
    /// Returns `Ready(None)` once the queue is closed and all its messages have been handled. Returns
    /// `Ready(Some(..))` if the pump must move to another thread.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<(ThreadId, ArbiterHandle)>> {
        let Self { core, window, bytes, .. } = self;
        let (mut failed, mut handled) = (false, false);
        window.poll_woken(cx, |(request, result)| {
            *bytes -= request.len;
            failed |= result.is_err();
            handled |= result.is_ok();
            end(core, request, result);
        });
        self.panicked &= !handled;
        if window.take_panicked() && failed && !std::mem::replace(&mut self.panicked, true) {
            let warning = "message handler panicked; some messages were lost";
            self.about.warn(core, LogLine::HandlerPanicked, warning);
        }
        let (elsewhere, shared) = (window.elsewhere(), window.shared());
        // Release this lock before application code runs, so that the application cannot block the expiry
        // task.
        let mut slots = None;
        // Make a single pass. A request that completes in the meantime wakes this task again.
        while elsewhere.is_none()
            && let Some(item) = self.next()
        {
            // The request has expired.
            if item.until.is_some_and(|until| is_late(until, now())) {
                slots = None;
                self.core.counters.drop(DropReason::Expired);
                self.bytes -= item.len;
                if let Some(answer) = item.answer {
                    answer.discard();
                }
                // The message's `Drop` is application code, which may panic.
                let _ = catch(|| drop(item.msg));
                continue;
            }
            let HandlerItem { msg, len, answer, until, span } = item;
            let Self { queue, core, window, bytes, .. } = self;
            let places = slots.get_or_insert_with(|| shared.lock());
            let offer = span.offer();
            let ended =
                window.push(places, &queue.to, msg, until, Request { len, answer, until, _span: span });
            drop(offer);
            if let Some((request, result)) = ended {
                slots = None;
                *bytes -= request.len;
                failed |= result.is_err();
                end(core, request, result);
            }
        }
        drop(slots);
        // A supervised handler may restart after a panic, but a stopped handler never runs again.
        if failed && !self.queue.to.connected() {
            self.abandon();
        }
        // A request in flight wakes the pump when it completes.
        let goes_on = elsewhere.is_none() && (self.window.free() == 0 || !self.queue.is_done(self.bytes, cx));
        if goes_on || !self.window.is_idle() { Poll::Pending } else { Poll::Ready(elsewhere) }
    }
}

impl<T: Handled> Drop for HandlerPump<T> {
    /// Fails the queued messages, regardless of why the pump ended.
    fn drop(&mut self) {
        self.queue.end_pump();
        self.abandon();
    }
}

/// Sends a request's result to the requester, if the requester is waiting for a response.
#[inline]
fn end<R: IntoHandlerResult>(core: &Core, request: Request, result: Result<R, MailboxError>) {
    match (result, request.answer) {
        (Ok(_), None) if !needs_drop::<R>() => {}
        // The result's `Drop` is application code, which may panic.
        (Ok(result), None) => drop(catch(|| drop(result))),
        (Ok(result), Some(answer)) => answer.send(result.into_handler_result(core.config.max_message_size)),
        // The request has already been cancelled and counted.
        (Err(MailboxError::Timeout), _) => {}
        // The handler skipped the expired request before the expiry task ran.
        (Err(MailboxError::Closed), answer) if request.until.is_some_and(|until| is_late(until, now())) => {
            core.counters.drop(DropReason::Expired);
            if let Some(answer) = answer {
                answer.discard();
            }
        }
        (Err(MailboxError::Closed), answer) => {
            core.counters.drop(DropReason::HandlerGone);
            if let Some(answer) = answer {
                answer.send(HandlerResult::HandlerGone);
            }
        }
    }
}
