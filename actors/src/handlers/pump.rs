//! The task that moves messages from a handler's queue into its mailbox, and results back to their
//! senders.

use std::collections::VecDeque;
use std::fmt::Display;
use std::future::poll_fn;
use std::mem::needs_drop;
use std::ops::Deref;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use actix::{MailboxError, Recipient};
use actix_rt::ArbiterHandle;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::task::unconstrained;

use super::blocked;
use super::handover::{Feeder, Handover};
use super::queue::{Handled, HandlerItem, HandlerQueue, PumpSource, drop_all};
use super::window::{RequestWindow, is_late};
use crate::metrics::DropReason;
use crate::public_types::handler_span::HandlerSpan;
use crate::runtime::restarts::report_panic;
use crate::runtime::tasks::SendTask;
use crate::runtime::{Core, LogLine, Subject, log, now};
use crate::send_queues::answers::{Answer, HandlerResult};
use crate::supervisor::catch;

/// The words of the log for a handler.
#[derive(Clone)]
pub(super) struct HandlerLabel {
    /// The KIND of its messages.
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

/// A request that is under way.
struct Request {
    len: usize,
    answer: Option<Answer>,
    until: Option<Instant>,
    /// Keeps the span open until the handler has returned its result.
    _span: HandlerSpan,
}

/// The pump of one handler.
struct HandlerPump<T: Handled, S: Deref<Target: PumpSource<T>>> {
    about: HandlerLabel,
    to: Recipient<T>,
    source: S,
    core: Arc<Core>,
    /// The messages that go to the actor next.
    taken: VecDeque<HandlerItem<T>>,
    window: RequestWindow<T, Request>,
    /// Bytes of those messages, and of the requests that are under way.
    bytes: usize,
    /// Whether the actor has panicked and handled nothing since: that ends all requests in its mailbox.
    panicked: bool,
}

/// Runs the pump of one handler. It begins on the node's thread, and goes to that of the handler as
/// soon as this is known: a request to an actor on the same thread costs a third.
pub(super) async fn run<T: Handled>(about: HandlerLabel, queue: Rc<HandlerQueue<T>>, core: Arc<Core>) {
    let mut pump = HandlerPump::new(about.clone(), &queue.to, queue.clone(), core.clone());
    let mut give_up_late = pin!(pump.give_up_late());
    let arbiter = poll_fn(|cx| {
        let polled = pump.poll(cx);
        if pump.window.has_deadlines() {
            let _ = give_up_late.as_mut().poll(cx);
        }
        polled
    });
    // Without tokio's limit on the work of one turn, which would make a request that has ended seem
    // to go on.
    let Some(arbiter) = unconstrained(arbiter).await else { return };
    let handover = Handover::new();
    let mut elsewhere = HandlerPump::new(about.clone(), &queue.to, handover.clone(), core.clone());
    // On a thread of its own: the handler may block the one that it shares with its pump.
    let give_up_late = report_panic(core.clone(), "deadlines", elsewhere.give_up_late());
    let give_up_late = core.timers.spawn(Box::pin(give_up_late));
    let is_busy = Box::new(elsewhere.window.is_busy());
    let warn_if_blocked = blocked::warn(about, core.clone(), arbiter.clone(), is_busy);
    let warn_if_blocked = core.timers.spawn(Box::pin(report_panic(core.clone(), "blocked", warn_if_blocked)));
    let task: SendTask = Box::pin(report_panic(core, "pump", async move {
        let _until_then = (give_up_late, warn_if_blocked);
        unconstrained(poll_fn(|cx| elsewhere.poll(cx))).await;
    }));
    // If the arbiter has ended, so has the pump.
    arbiter.spawn(task);
    let feeder = Feeder { queue, handover };
    poll_fn(|cx| feeder.poll(cx)).await;
}

impl<T: Handled, S: Deref<Target: PumpSource<T>>> HandlerPump<T, S> {
    fn new(about: HandlerLabel, to: &Recipient<T>, source: S, core: Arc<Core>) -> Self {
        let (taken, window) = (VecDeque::new(), RequestWindow::new());
        Self { about, to: to.clone(), source, core, taken, window, bytes: 0, panicked: false }
    }

    /// The task that gives up requests whose senders do not wait any more.
    fn give_up_late(&self) -> impl Future<Output = ()> + Send + use<T, S> {
        let core = self.core.clone();
        self.window.give_up_late(move |request| {
            core.counters.drop(DropReason::Expired);
            if let Some(answer) = request.answer.take() {
                answer.discard();
            }
        })
    }

    /// The next message for the handler, if there is room for one more request.
    fn next(&mut self) -> Option<HandlerItem<T>> {
        let free = self.window.free();
        if self.taken.is_empty() && free > 0 {
            self.bytes = self.source.take(&mut self.taken, free, self.bytes);
        }
        self.taken.pop_front()
    }

    /// Fails the messages that wait. The senders of requests get an error.
    fn abandon(&mut self) {
        self.bytes -= self.taken.iter().map(|item| item.len).sum::<usize>();
        let lost = self.source.abandon() + drop_all(self.taken.drain(..));
        self.core.counters.drop_many(DropReason::HandlerGone, lost);
    }

    /// Moves messages and results. Ready once the queue is closed and its messages are handled, or
    /// with the arbiter of another thread, to which the pump has to move.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<ArbiterHandle>> {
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
            let warning = "the actor that handles these messages panicked, and has lost some";
            self.about.warn(core, LogLine::HandlerPanicked, warning);
        }
        let (elsewhere, shared) = (window.elsewhere().cloned(), window.shared());
        // Locked until user code runs: the task that gives up requests must not wait for that.
        let mut slots = None;
        // One round in each turn: a request that is woken meanwhile wakes this task again.
        while elsewhere.is_none()
            && let Some(item) = self.next()
        {
            // The sender does not wait for the result any more.
            if item.until.is_some_and(|until| is_late(until, now())) {
                slots = None;
                self.core.counters.drop(DropReason::Expired);
                self.bytes -= item.len;
                if let Some(answer) = item.answer {
                    answer.discard();
                }
                // A message's `Drop` is the user's.
                let _ = catch(|| drop(item.msg));
                continue;
            }
            let HandlerItem { msg, len, answer, until, span } = item;
            let Self { to, core, window, bytes, .. } = self;
            let places = slots.get_or_insert_with(|| shared.lock());
            let offer = span.offer();
            let ended = window.push(places, to, msg, until, Request { len, answer, until, _span: span });
            drop(offer);
            if let Some((request, result)) = ended {
                slots = None;
                *bytes -= request.len;
                failed |= result.is_err();
                end(core, request, result);
            }
        }
        drop(slots);
        // A handler that has panicked may run again, under a supervisor; one that has stopped does not.
        if failed && !self.to.connected() {
            self.abandon();
        }
        // A request that is under way wakes the pump when it ends.
        let goes_on =
            elsewhere.is_none() && (self.window.free() == 0 || !self.source.is_done(self.bytes, cx));
        if goes_on || !self.window.is_idle() { Poll::Pending } else { Poll::Ready(elsewhere) }
    }
}

impl<T: Handled, S: Deref<Target: PumpSource<T>>> Drop for HandlerPump<T, S> {
    /// Fails the messages that wait, whatever ends the pump.
    fn drop(&mut self) {
        self.abandon();
    }
}

/// Sends the result of a request back, if its sender waits for it.
#[inline]
fn end<R: Serialize + DeserializeOwned + 'static>(
    core: &Core,
    request: Request,
    result: Result<R, MailboxError>,
) {
    match (result, request.answer) {
        (Ok(_), None) if !needs_drop::<R>() => {}
        // A result's `Drop` is the user's.
        (Ok(result), None) => drop(catch(|| drop(result))),
        (Ok(result), Some(answer)) => {
            answer.send(HandlerResult::encode(result, core.config.max_message_size))
        }
        // It was given up before.
        (Err(MailboxError::Timeout), _) => {}
        // The handler has skipped it, before the task that gives up requests had its turn.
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
