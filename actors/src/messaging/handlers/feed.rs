//! A feed moves messages from one handler's queue into the actor's mailbox.

use std::mem::needs_drop;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::{Duration, Instant};

use actix::MailboxError;
use memberlist_protocol::util::bounded_queue::BoundedQueue;
use tokio::task::JoinSet;

use super::blocked;
use super::context::MessageContext;
use super::queue::{HandlerItem, HandlerQueue, MessageQueue, NotTaken, drop_all};
use super::request_policy::BatchSize;
use super::results::Results;
use super::ticker::Ticker;
use super::window::{ActorThread, RequestWindow};
use crate::messaging::answers::Handled;
use crate::runtime::overload::Overload;
use crate::runtime::restarts::report_panic;
use crate::runtime::tasks::SendTask;
use crate::runtime::{LogLine, now};
use crate::supervisor::catch;

/// The time after which a full window without progress is logged.
const FULL_WINDOW_THRESHOLD: Duration = Duration::from_secs(5);

/// A feed with its message type erased, as its pump uses it.
pub(super) trait Feed: Send {
    /// Sends the results of completed requests to the requesters. Each pass of the pump begins with this call.
    fn collect(&mut self);

    /// Passes messages to the actor, as long as their arrival numbers do not exceed `up_to`.
    fn forward(&mut self, up_to: u64) -> FeedStatus;

    /// Returns the actor's thread, which is known once the actor has woken this feed.
    fn actor_thread(&self) -> Option<&ActorThread>;

    /// Returns the KIND of the feed's messages.
    fn kind(&self) -> &'static str;

    /// Returns whether the handler has been removed or replaced.
    fn is_closed(&self) -> bool;

    /// Moves the feed's timers to the timer thread, because the pump moves to the actor's thread.
    fn leave_node_thread(&mut self);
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
    /// The actor must get a turn before any further message is forwarded.
    EndOfBatch,
    Empty,
    /// The queue is closed, and all its messages have been handled.
    Finished,
}

pub(super) struct HandlerFeed<T: Handled> {
    queue: Arc<HandlerQueue<T>>,
    waker: Waker,
    /// Messages that have been taken from the handler's queue but not yet sent to the handler's mailbox.
    taken: BoundedQueue<HandlerItem<T>>,
    window: RequestWindow<T>,
    results: Results<T>,
    /// Total size of `taken` and of the requests in flight, in bytes.
    bytes: usize,
    /// The number of messages that have been taken from the queue, and not yet reported as finished.
    unreported: usize,
    has_forwarded: bool,
    /// Whether a request has failed since the last check that the actor is running.
    has_failed: bool,
    batch_size: BatchSize,
    /// The number of further messages that this pass may forward.
    batch_left: usize,
    full_window_check: Ticker,
    /// The handler's progress at the last check of a full window.
    checked_progress: Option<u64>,
    /// The task that cancels expired requests, while the pump runs on the node's thread.
    expiry: Option<SendTask>,
    watchdogs: Option<[JoinSet<()>; 2]>,
}

impl<T: Handled> Feed for HandlerFeed<T> {
    fn collect(&mut self) {
        let Self { window, results, bytes, has_failed, .. } = self;
        let mut has_succeeded = false;
        let ended = window.poll_woken(|request, result| {
            *bytes -= request.size();
            *has_failed |= result.is_err();
            has_succeeded |= result.is_ok();
            result.is_err() || needs_drop::<T::Result>() || request.needs_ending()
        });
        ended.for_each(|(request, result)| results.end(request, result));

        if has_succeeded {
            results.note_success();
        }
        results.report_lost(window.take_panicked());
        results.check_responses(&self.waker);

        self.has_forwarded = false;
        self.batch_left = 0;
    }

    fn forward(&mut self, up_to: u64) -> FeedStatus {
        let unreported_before = self.unreported;
        let mut next = self.fill_window(up_to);

        // A supervised handler may restart after a panic, but a stopped handler never runs again.
        if std::mem::take(&mut self.has_failed) {
            self.results.report_lost(false);
            if !self.queue.to.connected() {
                self.abandon();
                next = self.fill_window(up_to);
            }
        }
        self.window.flush(&self.queue.to);

        let taken = self.unreported - unreported_before;
        let unfinished = self.taken.len() + self.window.pending();
        let finished = std::mem::replace(&mut self.unreported, unfinished) - unfinished;
        self.queue.finish(finished);
        if taken > 0 || finished > 0 || self.has_forwarded || !self.taken.is_empty() {
            self.queue.progress.record(&self.queue.feed.pump.progress, taken, finished, unfinished);
        }

        match next {
            FeedStatus::AtLimit { .. } => self.watch_full_window(),
            FeedStatus::Empty if unfinished == 0 => self.results.shedding.overload = Overload::default(),
            _ => {}
        }
        self.watch_deadlines();
        self.start_watchdogs();
        next
    }

    fn actor_thread(&self) -> Option<&ActorThread> {
        self.window.actor_thread()
    }

    fn kind(&self) -> &'static str {
        self.queue.label.kind
    }

    fn is_closed(&self) -> bool {
        self.queue.is_closed()
    }

    fn leave_node_thread(&mut self) {
        self.start_watchdogs();
        self.results.response_check.stop();
        self.full_window_check.stop();
        self.checked_progress = None;
        self.waker.wake_by_ref();
    }
}

impl<T: Handled> HandlerFeed<T> {
    pub(super) fn new(queue: Arc<HandlerQueue<T>>) -> Self {
        let waker = Waker::from(Arc::new(queue.feed.clone()));
        let window = RequestWindow::new(waker.clone());
        let _ = queue.progress.uncollected.set(window.woken());

        Self {
            results: Results::new(queue.clone()),
            queue,
            taken: HandlerItem::empty_list(),
            window,
            waker,
            bytes: 0,
            unreported: 0,
            has_forwarded: false,
            has_failed: false,
            batch_size: BatchSize::default(),
            batch_left: 0,
            full_window_check: Ticker::default(),
            checked_progress: None,
            expiry: None,
            watchdogs: None,
        }
    }

    fn fill_window(&mut self, up_to: u64) -> FeedStatus {
        let shared = self.window.shared();
        // Release this lock before application code runs, so that the application cannot block the expiry task.
        let mut slots = None;
        // The clock is read again only after application code has run.
        let mut admits_after = None;
        let not_taken = loop {
            match self.taken.front().map(|(item, _)| item.arrival) {
                Some(arrival) if arrival > up_to => return FeedStatus::Later(arrival),
                Some(_) if self.batch_left == 0 && !self.begin_batch() => return FeedStatus::EndOfBatch,
                _ => {}
            }
            let Some(item) = self.taken.pop() else {
                match self.take_from_queue() {
                    Ok(()) => continue,
                    Err(not_taken) => break not_taken,
                }
            };

            let mut start_by = item.context.until;
            if let Some(until) = start_by {
                if admits_after.is_none_or(|after| until <= after) {
                    (start_by, admits_after) = self.admit(&item.context);
                }
                if start_by.is_none() {
                    slots = None;
                    admits_after = None;
                    self.drop_expired(item);
                    continue;
                }
            }

            let HandlerItem { msg, context, .. } = item;
            let locked = slots.get_or_insert_with(|| shared.lock());
            let ended = self.window.push(locked, &self.queue.to, msg, start_by, context);
            self.has_forwarded = true;
            self.batch_left -= 1;

            if let Some((request, result)) = ended {
                slots = None;
                admits_after = None;
                self.end_immediately(request, result);
            }
        };
        drop(slots);

        match not_taken {
            NotTaken::AtLimit(arrival) => FeedStatus::AtLimit { arrival, is_new: self.has_forwarded },
            NotTaken::Closed if self.window.pending() == 0 => FeedStatus::Finished,
            NotTaken::Closed | NotTaken::Empty => FeedStatus::Empty,
        }
    }

    fn take_from_queue(&mut self) -> Result<(), NotTaken> {
        let free = self.window.free().saturating_sub(self.results.held_places);
        self.bytes = self.queue.take(&mut self.taken, free, self.bytes)?;
        self.unreported += self.taken.len();
        Ok(())
    }

    /// Returns false if this pass has already had its batch.
    fn begin_batch(&mut self) -> bool {
        if self.has_forwarded {
            return false;
        }
        self.batch_left =
            if self.queue.thread().is_some() { self.batch_size.next(now()) } else { usize::MAX };
        true
    }

    /// Returns the time by which a request must start, unless it must be dropped. Also returns the time after which the
    /// deadlines of the following requests need no such check.
    #[inline(never)]
    fn admit(&mut self, request: &MessageContext) -> (Option<Instant>, Option<Instant>) {
        let now = now();
        let shedding = &mut self.results.shedding;
        let admits_after = shedding.admits_all_after(now);
        if admits_after.is_some() && request.until > admits_after {
            return (request.until, admits_after);
        }
        (request.times(&self.queue.core).and_then(|times| shedding.admit(times, now)), None)
    }

    /// Ends a message for an actor that has stopped, or that runs on another thread and has already responded.
    #[cold]
    fn end_immediately(&mut self, request: MessageContext, result: Result<T::Result, MailboxError>) {
        self.bytes -= request.size();
        match result {
            Ok(_) => self.results.note_success(),
            Err(_) => self.has_failed = true,
        }
        self.results.end(request, result);
        self.results.check_responses(&self.waker);
    }

    #[cold]
    fn drop_expired(&mut self, HandlerItem { msg, context, .. }: HandlerItem<T>) {
        self.bytes -= context.size();
        self.results.expire(context);
        // The message's `Drop` is application code, which may panic.
        let _ = catch(|| drop(msg));
    }

    fn watch_full_window(&mut self) {
        if !self.full_window_check.tick(&self.queue.core, FULL_WINDOW_THRESHOLD, &self.waker) {
            return;
        }

        let progress = self.queue.progress();
        if self.checked_progress.replace(progress) == Some(progress) {
            self.queue.warn(
                LogLine::WindowFull,
                "handler has finished none of its messages for 5s; further messages wait, because it gets at most 64 \
                    messages or 4 MiB at a time",
            );
        }
    }

    /// Cancels expired requests, unless the timer thread does so.
    fn watch_deadlines(&mut self) {
        if self.window.has_deadlines() && self.queue.thread().is_none() {
            let expiry = self.expiry.get_or_insert_with(|| Box::pin(self.window.expiry_task()));
            let _ = expiry.as_mut().poll(&mut Context::from_waker(&self.waker));
        }
    }

    /// Starts the tasks that watch the requests from the timer thread, if the pump has moved and they are needed.
    fn start_watchdogs(&mut self) {
        if self.watchdogs.is_some() || self.window.pending() == 0 {
            return;
        }
        let Some((_, arbiter)) = self.queue.thread() else { return };
        self.expiry = None;

        // These tasks run on the timer thread, because the handler may block the thread that it shares with the pump.
        let core = &self.queue.core;
        let spawn = |name, task: SendTask| core.timers.spawn(report_panic(core.clone(), name, task));
        let is_busy = Box::new(self.window.is_busy());
        let warn_if_blocked = blocked::warn(self.queue.label.clone(), core.clone(), arbiter.clone(), is_busy);
        let deadlines = spawn("deadlines", Box::pin(self.window.expiry_task()));
        self.watchdogs = Some([deadlines, spawn("blocked", Box::pin(warn_if_blocked))]);
    }

    /// Drops the queued messages. Senders of requests get an error.
    fn abandon(&mut self) {
        self.queue.cancel();
        self.bytes -= self.taken.bytes();
        self.queue.report_lost(drop_all(self.taken.take_all()));
    }
}

impl<T: Handled> Drop for HandlerFeed<T> {
    /// Fails the unfinished messages, regardless of why the feed ended.
    fn drop(&mut self) {
        self.queue.end_feed();
        self.abandon();

        // Unless the node has stopped, the actor's arbiter has, perhaps with some results uncollected.
        let mut lost = self.window.pending();
        self.window.poll_woken(|_, result| {
            lost -= usize::from(result.is_ok());
            true
        });
        if !*self.queue.core.closing.borrow() {
            self.queue.report_lost(lost);
        }
        self.queue.finish(self.unreported);
    }
}
