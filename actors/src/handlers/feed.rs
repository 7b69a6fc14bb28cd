//! A feed moves messages from one handler's queue into the actor's mailbox, and sends the results back.

use std::mem::needs_drop;
use std::sync::Arc;
use std::task::{Context, Waker};

use actix::MailboxError;
use memberlist_protocol::util::bounded_queue::BoundedQueue;
use tokio::task::JoinSet;

use super::blocked;
use super::label::HandlerLabel;
use super::queue::{HandlerItem, HandlerQueue, MessageContext, MessageQueue, NotTaken, drop_all};
use super::window::{ActorThread, RequestWindow, is_late, last_late_deadline};
use crate::metrics::DropReason;
use crate::runtime::restarts::report_panic;
use crate::runtime::tasks::SendTask;
use crate::runtime::{Core, LogLine, now};
use crate::send_queues::answers::{Handled, HandlerResult};
use crate::supervisor::catch;

/// A feed with its message type erased, as its pump uses it.
pub(super) trait Feed: Send {
    /// Sends the results of completed requests to the requesters. Each pass of the pump begins with this call.
    fn collect(&mut self);

    /// Passes messages to the actor, as long as their arrival numbers do not exceed `up_to`.
    fn forward(&mut self, up_to: u64) -> FeedStatus;

    /// Returns the actor's thread, which is known once the actor has woken this feed.
    fn actor_thread(&self) -> Option<&ActorThread>;

    /// Starts the tasks that watch the requests from the timer thread, if the pump has moved and they are needed.
    fn start_watchdogs(&mut self);
}

/// The reason why a feed has stopped forwarding.
pub(super) enum FeedStatus {
    /// The next message has this arrival number, which is too high.
    Later(u64),
    /// The next message must wait, because the maximum of requests or bytes is in flight.
    AtLimit {
        arrival: u64,
        /// Whether the feed has forwarded messages in this pass. The actor has had no time for those messages yet.
        is_new: bool,
    },
    Empty,
    /// The queue is closed, and all its messages have been handled.
    Finished,
}

pub(super) struct HandlerFeed<T: Handled> {
    about: HandlerLabel,
    queue: Arc<HandlerQueue<T>>,
    core: Arc<Core>,
    waker: Waker,
    /// Messages that have been taken from the handler's queue but not yet sent to the handler's mailbox.
    taken: BoundedQueue<HandlerItem<T>>,
    window: RequestWindow<T, MessageContext>,
    /// Total size of `taken` and of the requests in flight, in bytes.
    bytes: usize,
    /// The number of messages that have been taken from the queue, and not yet reported as finished.
    unreported: usize,
    has_forwarded: bool,
    /// Whether a request has failed since the last check that the actor is running.
    has_failed: bool,
    /// Whether the actor has panicked and has not handled a message since. One panic fails all requests in
    /// the mailbox. This flag ensures that only one warning is logged for all of those requests.
    panicked: bool,
    /// The task that cancels expired requests, while the pump runs on the node's thread.
    expiry: Option<SendTask>,
    watchdogs: Option<[JoinSet<()>; 2]>,
}

impl<T: Handled> Feed for HandlerFeed<T> {
    fn collect(&mut self) {
        let Self { core, window, bytes, has_failed, panicked, .. } = self;
        let ended = window.poll_woken(|request, result| {
            *bytes -= request.len;
            *has_failed |= result.is_err();
            *panicked &= result.is_err();
            result.is_err() || needs_drop::<T::Result>() || request.needs_ending()
        });
        ended.for_each(|(request, result)| end::<T>(core, request, result));
        self.has_forwarded = false;

        if window.take_panicked() && *has_failed && !std::mem::replace(panicked, true) {
            let warning = "message handler panicked; some messages were lost";
            self.about.warn(core, LogLine::HandlerPanicked, warning);
        }
    }

    fn forward(&mut self, up_to: u64) -> FeedStatus {
        let mut next = self.fill_window(up_to);

        // A supervised handler may restart after a panic, but a stopped handler never runs again.
        if std::mem::take(&mut self.has_failed) && !self.queue.to.connected() {
            self.abandon();
            next = self.fill_window(up_to);
        }

        let unfinished = self.taken.len() + self.window.pending();
        self.queue.finish(self.unreported - unfinished);
        self.unreported = unfinished;

        self.watch_deadlines();
        self.start_watchdogs();
        next
    }

    fn actor_thread(&self) -> Option<&ActorThread> {
        self.window.actor_thread()
    }

    fn start_watchdogs(&mut self) {
        if self.watchdogs.is_some() || !self.window.is_used() {
            return;
        }
        let Some((_, arbiter)) = self.queue.thread() else { return };
        self.expiry = None;

        // These tasks run on the timer thread, because the handler may block the thread that it shares with the pump.
        let core = &self.core;
        let spawn = |name, task: SendTask| core.timers.spawn(report_panic(core.clone(), name, task));
        let is_busy = Box::new(self.window.is_busy());
        let warn_if_blocked = blocked::warn(self.about.clone(), core.clone(), arbiter.clone(), is_busy);
        let deadlines = spawn("deadlines", Box::pin(self.expiry_task()));
        self.watchdogs = Some([deadlines, spawn("blocked", Box::pin(warn_if_blocked))]);
    }
}

impl<T: Handled> HandlerFeed<T> {
    pub(super) fn new(about: HandlerLabel, queue: Arc<HandlerQueue<T>>, core: Arc<Core>) -> Self {
        let waker = Waker::from(Arc::new(queue.feed.clone()));
        Self {
            about,
            queue,
            core,
            taken: HandlerItem::empty_list(),
            window: RequestWindow::new(waker.clone()),
            waker,
            bytes: 0,
            unreported: 0,
            has_forwarded: false,
            has_failed: false,
            panicked: false,
            expiry: None,
            watchdogs: None,
        }
    }

    fn fill_window(&mut self, up_to: u64) -> FeedStatus {
        let shared = self.window.shared();
        // Release this lock before application code runs, so that the application cannot block the expiry task.
        let mut slots = None;
        // The clock is read again only after application code has run.
        let mut late_until = None;
        let not_taken = loop {
            if let Some((item, _)) = self.taken.front().filter(|(item, _)| item.arrival > up_to) {
                return FeedStatus::Later(item.arrival);
            }
            let Some(item) = self.taken.pop() else {
                match self.queue.take(&mut self.taken, self.window.free(), self.bytes) {
                    Ok(bytes) => self.bytes = bytes,
                    Err(not_taken) => break not_taken,
                }
                self.unreported += self.taken.len();
                continue;
            };
            if let Some(until) = item.context.until
                && until <= *late_until.get_or_insert_with(|| last_late_deadline(now()))
            {
                slots = None;
                late_until = None;
                self.drop_expired(item);
                continue;
            }

            let HandlerItem { msg, context, .. } = item;
            let locked = slots.get_or_insert_with(|| shared.lock());
            let offer = context.span.offer();
            let ended = self.window.push(locked, &self.queue.to, msg, context.until, context);
            drop(offer);
            self.has_forwarded = true;

            if let Some((request, result)) = ended {
                slots = None;
                late_until = None;
                self.bytes -= request.len;
                self.has_failed |= result.is_err();
                end::<T>(&self.core, request, result);
            }
        };
        drop(slots);

        match not_taken {
            NotTaken::AtLimit(arrival) => FeedStatus::AtLimit { arrival, is_new: self.has_forwarded },
            NotTaken::Closed if self.window.pending() == 0 => FeedStatus::Finished,
            NotTaken::Closed | NotTaken::Empty => FeedStatus::Empty,
        }
    }

    fn drop_expired(&mut self, item: HandlerItem<T>) {
        self.core.counters.drop(DropReason::Expired);
        self.bytes -= item.context.len;
        if let Some(answer) = item.context.answer {
            answer.discard();
        }
        // The message's `Drop` is application code, which may panic.
        let _ = catch(|| drop(item.msg));
    }

    /// Cancels expired requests, unless the timer thread does so.
    fn watch_deadlines(&mut self) {
        if self.window.has_deadlines() && self.queue.thread().is_none() {
            let mut expiry = self.expiry.take().unwrap_or_else(|| Box::pin(self.expiry_task()));
            let _ = expiry.as_mut().poll(&mut Context::from_waker(&self.waker));
            self.expiry = Some(expiry);
        }
    }

    /// Returns the task that cancels requests whose deadline has passed.
    fn expiry_task(&self) -> impl Future<Output = ()> + Send + use<T> {
        let core = self.core.clone();
        self.window.expiry_task(move |request| {
            core.counters.drop(DropReason::Expired);
            request.nested = None;
            if let Some(answer) = request.answer.take() {
                answer.discard();
            }
        })
    }

    /// Drops the queued messages. Senders of requests get an error.
    fn abandon(&mut self) {
        self.queue.cancel();
        self.bytes -= self.taken.bytes();
        let lost = drop_all(self.taken.take_all());
        self.core.counters.drop_many(DropReason::HandlerGone, lost);
    }
}

impl<T: Handled> Drop for HandlerFeed<T> {
    /// Fails the queued messages, regardless of why the feed ended.
    fn drop(&mut self) {
        self.queue.end_feed();
        self.abandon();
        self.queue.finish(self.unreported);
    }
}

/// Sends a request's result to the requester, if the requester is waiting for a response.
fn end<T: Handled>(core: &Core, request: MessageContext, result: Result<T::Result, MailboxError>) {
    match (result, request.answer) {
        // The result's `Drop` is application code, which may panic.
        (Ok(result), None) => drop(catch(|| drop(result))),
        (Ok(result), Some(answer)) => answer.send(T::encode_result(result, core.config.max_message_size)),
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
