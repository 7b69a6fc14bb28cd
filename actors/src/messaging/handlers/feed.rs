//! A feed moves messages from one handler's queue into the actor's mailbox, and collects their results.
//!
//! ```text
//!   queue ──► taken ──► window: the messages in flight ──► results ──► responses to the callers
//! ```
//!
//! The actor's [pump](super::pump) drives the feed in passes. A pass first collects results, and then forwards
//! messages. Each message has a node-wide arrival number, by which the pump keeps the messages of several feeds in
//! order.
//!
//! The messages that one pass forwards are a *batch*. Once the actor's thread is known, the pump moves from the node's
//! thread to that thread.
//!
//! An actor gets any number of messages, because only the actor knows how many it can run. Other handlers have a limit
//! that no application can observe. Their backlog then stays in the queue, where an overload can shed it in time.

use std::collections::VecDeque;
use std::mem::needs_drop;
use std::sync::Arc;
use std::task::Context;
use std::time::Instant;

use tokio::task::JoinSet;

use super::blocked;
use super::calls::CallResults;
use super::context::{MessageContext, drop_all};
use super::load::Load;
use super::overload::Overload;
use super::owner::HandlerOwner;
use super::queue::{HandlerQueue, MessageQueue, NotTaken, QueuedMessage};
use super::request_policy::{BatchSize, MAX_BATCH_SIZE};
use super::results::Results;
use super::target::Target;
use super::window::RequestWindow;
use super::woken::ActorThread;
use crate::messaging::responses::Handled;
use crate::runtime::now;
use crate::runtime::restarts::report_panic;
use crate::runtime::tasks::SendTask;
use crate::supervisor::catch;

/// A feed with its message type erased, as its pump uses it.
pub(super) trait Feed: Send {
    /// Begins a pass: sends the results of completed requests to the requesters, and ends the previous batch.
    fn collect(&mut self);

    /// Passes messages to the actor, as long as their arrival numbers do not exceed `max_arrival`.
    fn forward(&mut self, max_arrival: u64) -> FeedStatus;

    /// Returns the actor's thread, which is known once the actor has woken this feed.
    fn actor_thread(&self) -> Option<&ActorThread>;

    /// Moves the feed's timers to the timer thread, because the pump moves to the actor's thread.
    fn leave_node_thread(&mut self);
}

/// The reason why a feed has stopped forwarding.
pub(super) enum FeedStatus {
    /// The next message has this arrival number, which is too high.
    Later(u64),
    /// The next message has this arrival number, and must wait for a result or for a response to be sent.
    AtLimit(u64),
    /// The actor must get a turn before any further message is forwarded.
    EndOfBatch,
    Empty,
    /// The queue is closed, and all its messages have been handled.
    Finished,
}

/// The decision whether a request with a deadline is sent to the handler.
enum Admission {
    /// The request may start until its deadline. So may each following request whose deadline is after this time.
    AllAfter(Instant),
    /// The request must start by this time, and the next request needs its own decision.
    StartBy(Instant),
    /// The request must be dropped.
    Expired,
}

pub(super) struct HandlerFeed<T: Handled> {
    queue: Arc<HandlerQueue<T>>,
    /// Messages that have been taken from the handler's queue but not yet sent to the handler's mailbox.
    taken: VecDeque<QueuedMessage<T>>,
    window: RequestWindow<T>,
    results: Results<T>,
    /// The number of messages that the handler is known to run at a time.
    concurrency: usize,
    /// `None` for an actor of the application, and for a channel.
    max_in_flight: Option<usize>,
    /// The number of messages that have been taken from the queue since the last call of `report_progress`.
    newly_taken: usize,
    /// The messages that have finished since that call.
    finished: Load,
    /// Whether the current pass has forwarded a message.
    has_forwarded: bool,
    batch_size: BatchSize,
    /// The number of further messages that this pass may forward. Also 0 until the pass has begun its batch.
    batch_left: usize,
    /// The task that cancels expired requests, while the pump runs on the node's thread.
    expiry_task: Option<SendTask>,
    /// The tasks that cancel expired requests and detect a blocked thread, after the pump has left the node's thread.
    watchdogs: Option<[JoinSet<()>; 2]>,
}

impl<T: Handled> Feed for HandlerFeed<T> {
    fn collect(&mut self) {
        let Self { window, results, finished, .. } = self;

        // The closure does the accounting, because only it sees every ended message. `ended` omits the usual case, a
        // successful one-way message that needs no further work.
        let mut has_succeeded = false;
        let mut has_failed = false;
        let ended = window.take_ended(|context, result| {
            finished.add(context);
            has_failed |= result.is_err();
            has_succeeded |= result.is_ok();

            // Include the message in `ended` if it leaves something to report, drop or send.
            result.is_err() || needs_drop::<T::Result>() || context.needs_ending()
        });
        for (context, result) in ended {
            results.end(context, result);
        }

        if has_succeeded {
            results.note_success();
        }
        // A panic must be noted before the losses are reported, so that they are attributed to that panic.
        if self.queue.places.woken.take_panicked() {
            results.note_panic();
        }
        results.report_lost();
        results.check_responses(&self.queue.places.woken.task);

        if self.queue.places.is_cancelled() {
            // This feed may have forwarded further messages while another thread revoked them.
            self.queue.places.cancel();
            self.abandon();
        } else if has_failed && !self.queue.target.connected() {
            // A supervised actor may restart after a panic, but a stopped actor never runs again.
            self.abandon();
        }

        // The batch is reset here, because `collect` runs once in a pass, whereas `forward` may run several times.
        self.has_forwarded = false;
        self.batch_left = 0;
    }

    fn forward(&mut self, max_arrival: u64) -> FeedStatus {
        let status = self.fill_window(max_arrival);
        self.window.flush(&self.queue.target);

        let unfinished = self.taken.len() + self.window.in_flight();
        self.report_progress(unfinished);

        // Once the handler could start a further message, any overload is over.
        if matches!(status, FeedStatus::Empty) && unfinished < self.concurrency {
            self.results.shedding.overload = Overload::default();
        }
        self.watch_deadlines();
        self.start_watchdogs();
        status
    }

    fn actor_thread(&self) -> Option<&ActorThread> {
        self.queue.places.woken.actor_thread()
    }

    fn leave_node_thread(&mut self) {
        self.start_watchdogs();
        self.results.response_check.stop();

        // The next pass, on the actor's thread, starts the stopped timers again if they are needed.
        self.queue.places.woken.task.wake_by_ref();
    }
}

impl<T: Handled> HandlerFeed<T> {
    pub(super) fn new(queue: Arc<HandlerQueue<T>>) -> Self {
        let concurrency = queue.target.concurrency();
        // A concurrent function needs a batch besides its running calls, so that it never waits for this feed.
        let max_in_flight = match (queue.owner(), &queue.target) {
            (HandlerOwner::Library, _) | (_, Target::Batches(_)) => Some(MAX_BATCH_SIZE),
            _ => concurrency.map(|running| running.saturating_add(MAX_BATCH_SIZE)),
        };

        Self {
            results: Results::new(queue.clone()),
            window: RequestWindow::new(queue.places.clone()),
            queue,
            taken: VecDeque::new(),
            concurrency: concurrency.unwrap_or(1),
            max_in_flight,
            newly_taken: 0,
            finished: Load::default(),
            has_forwarded: false,
            batch_size: BatchSize::default(),
            batch_left: 0,
            expiry_task: None,
            watchdogs: None,
        }
    }

    /// Moves messages from the queue into the window, and returns the reason why no further message can follow.
    ///
    /// Each iteration refills `taken` if it is empty. Otherwise it takes the first message from there, checks its
    /// deadline if it has one, and sends it to the actor.
    fn fill_window(&mut self, max_arrival: u64) -> FeedStatus {
        let shared_places = self.queue.places.clone();

        // Consecutive messages share one lock. It is released before application code runs, because that code could
        // otherwise block the expiry task.
        let mut places_guard = None;
        // Consecutive requests share one clock reading: a deadline after this time needs no call to `admit`. It is
        // cleared before application code runs, because that code makes the reading stale.
        let mut cached_threshold = None;

        let not_taken = loop {
            if let Some(reason_to_wait) = self.prepare_next_message(max_arrival) {
                return reason_to_wait;
            }
            // Now either `taken` is empty, or the batch has room for its first message.
            let Some(message) = self.taken.pop_front() else {
                match self.take_from_queue() {
                    Ok(()) => continue,
                    Err(not_taken) => break not_taken,
                }
            };

            // A request may start until its deadline, unless the admission sets an earlier time.
            let mut start_by = message.context.deadline;
            if let Some(deadline) = start_by
                && cached_threshold.is_none_or(|threshold| deadline <= threshold)
            {
                cached_threshold = None;
                match self.admit(&message.context, deadline) {
                    Admission::AllAfter(threshold) => cached_threshold = Some(threshold),
                    Admission::StartBy(latest_start) => start_by = Some(latest_start),
                    Admission::Expired => {
                        // Dropping the message runs application code. The threshold is already cleared.
                        places_guard = None;
                        self.drop_expired(message);
                        continue;
                    }
                }
            }

            let QueuedMessage { msg, context, .. } = message;
            let places = places_guard.get_or_insert_with(|| shared_places.lock());
            self.window.push(places, &self.queue.target, msg, start_by, context);
            self.has_forwarded = true;
            // `prepare_next_message` has ensured that this is at least 1.
            self.batch_left -= 1;
        };
        drop(places_guard);

        match not_taken {
            NotTaken::AtLimit(arrival) => FeedStatus::AtLimit(arrival),
            NotTaken::Closed if self.window.in_flight() == 0 => FeedStatus::Finished,
            NotTaken::Closed | NotTaken::Empty => FeedStatus::Empty,
        }
    }

    /// Returns the reason why the first message in `taken` must wait, if there is such a message and it must wait.
    ///
    /// For a message that need not wait, ensures that `batch_left` is at least 1, by beginning the batch if necessary.
    #[inline(always)]
    fn prepare_next_message(&mut self, max_arrival: u64) -> Option<FeedStatus> {
        let message = self.taken.front()?;
        if message.arrival > max_arrival {
            return Some(FeedStatus::Later(message.arrival));
        }

        if self.batch_left == 0 {
            if self.has_forwarded {
                return Some(FeedStatus::EndOfBatch);
            }
            self.begin_batch();
        }
        None
    }

    /// Sets the size of this pass's batch. A pump that has moved to the actor's thread may choose a smaller size,
    /// because a slow handler then delays the pump's responses.
    fn begin_batch(&mut self) {
        let is_on_actor_thread = self.queue.thread().is_some();
        self.batch_left = if is_on_actor_thread { self.batch_size.next(now()) } else { MAX_BATCH_SIZE };
    }

    /// Refills `taken` with up to one batch of messages.
    fn take_from_queue(&mut self) -> Result<(), NotTaken> {
        // Under overload, a `SyncArbiter` would start every request in its mailbox just before the deadline.
        let is_blocking = matches!(self.actor_thread(), Some(ActorThread::Blocking));
        let max_in_flight = self.max_in_flight.or(is_blocking.then_some(MAX_BATCH_SIZE));
        let room = max_in_flight.unwrap_or(usize::MAX).saturating_sub(self.window.in_flight());

        let max_count = room.min(MAX_BATCH_SIZE).saturating_sub(self.results.waiting_count);
        self.queue.take(&mut self.taken, max_count)?;
        self.newly_taken += self.taken.len();
        Ok(())
    }

    /// Reads the clock, and decides whether a request is sent to the handler or dropped.
    #[inline(never)]
    fn admit(&mut self, request: &MessageContext, deadline: Instant) -> Admission {
        let now = now();
        let shedding = &mut self.results.shedding;
        if let Some(threshold) = shedding.admits_all_after(now)
            && deadline > threshold
        {
            return Admission::AllAfter(threshold);
        }

        let Some(times) = request.times(&self.queue.core) else { return Admission::Expired };
        match shedding.admit(times, now) {
            Some(start_by) => Admission::StartBy(start_by),
            None => Admission::Expired,
        }
    }

    #[cold]
    fn drop_expired(&mut self, QueuedMessage { msg, context, .. }: QueuedMessage<T>) {
        self.finished.add(&context);
        self.results.expire_in_backlog(context);
        // The message's `Drop` is application code, which may panic.
        let _ = catch(|| drop(msg));
    }

    /// Reports the messages that have finished since the last call, and updates the handler's progress.
    #[inline]
    fn report_progress(&mut self, unfinished: usize) {
        let newly_taken = std::mem::take(&mut self.newly_taken);
        let finished = self.finished.count;
        if finished > 0 {
            self.queue.release(std::mem::take(&mut self.finished));
        }

        let is_active = newly_taken > 0 || finished > 0 || self.has_forwarded || !self.taken.is_empty();
        if is_active {
            let actor_progress = &self.queue.feed_waker.pump.progress;
            self.queue.progress.record(actor_progress, newly_taken, finished, unfinished);
        }
    }

    /// Cancels expired requests while the pump runs on the node's thread. Afterwards, a watchdog does so.
    fn watch_deadlines(&mut self) {
        if self.window.has_deadlines() && self.queue.thread().is_none() {
            let task =
                self.expiry_task.get_or_insert_with(|| Box::pin(self.queue.places.clone().run_expiry()));
            let _ = task.as_mut().poll(&mut Context::from_waker(&self.queue.places.woken.task));
        }
    }

    /// Starts the tasks that watch the requests from the timer thread, if the pump has moved and they are needed.
    fn start_watchdogs(&mut self) {
        if self.watchdogs.is_some() || self.window.in_flight() == 0 {
            return;
        }
        let Some((_, arbiter)) = self.queue.thread() else { return };
        // A watchdog replaces the task that this feed has polled itself.
        self.expiry_task = None;

        let core = &self.queue.core;
        let label = self.queue.label.clone();
        let places = self.queue.places.clone();
        let is_busy = Box::new(move || places.lock().is_any_in_use());
        let warn_if_blocked = blocked::watch(label, core.clone(), arbiter.clone(), is_busy);

        // These tasks run on the timer thread, because the handler may block the thread that it shares with the pump.
        let spawn = |name, task: SendTask| core.timers.spawn(report_panic(core.clone(), name, task));
        let expiry_watchdog = spawn("deadlines", Box::pin(self.queue.places.clone().run_expiry()));
        let thread_watchdog = spawn("blocked", Box::pin(warn_if_blocked));
        self.watchdogs = Some([expiry_watchdog, thread_watchdog]);
    }

    /// Drops the queued messages. Senders of requests get an error.
    fn abandon(&mut self) {
        self.queue.cancel();

        for message in &self.taken {
            self.finished.add(&message.context);
        }
        let lost = drop_all(self.taken.drain(..));
        self.queue.report_lost(lost);
    }
}

impl<T: Handled> Drop for HandlerFeed<T> {
    /// Fails the unfinished messages, regardless of why the feed ended.
    fn drop(&mut self) {
        self.queue.end_feed();
        self.abandon();

        // A message in flight is lost, unless it has succeeded and only its result is uncollected.
        let mut lost = self.window.in_flight();
        // Every ended message is selected, so that it is dropped here.
        self.window.take_ended(|_, result| {
            if result.is_ok() {
                lost -= 1;
            }
            true
        });

        // If the node is still running, those messages were lost because the actor's arbiter has stopped. Only that
        // loss is reported.
        let is_node_closing = *self.queue.core.closing.borrow();
        if !is_node_closing {
            self.queue.report_lost(lost);
        }
        self.queue.release_all();
    }
}
