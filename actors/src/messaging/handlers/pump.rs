//! The pump, a task that passes the messages of all types to one actor in the order of their arrival.
//!
//! ```text
//!   queue of Put     1 3 4 ──► feed ──┐
//!                                     ├──► 1 2 3 4 5 ──► mailbox
//!   queue of Delete  2 5   ──► feed ──┘
//! ```
//!
//! Each type has a [feed](super::feed), which forwards the messages of its queue. The numbers above are arrival
//! numbers, which the node assigns to all messages. Whenever the pump is woken, it makes one *pass* over the feeds
//! that have work.
//!
//! No message passes an earlier one, so a feed that must wait stops the whole pump.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::future::poll_fn;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use actix_rt::ArbiterHandle;
use memberlist_protocol::internal::{SortedMap, lock};
use tokio::task::unconstrained;

use super::feed::{Feed, FeedStatus};
use super::wakeups::{FeedId, WokenFeeds};
use super::woken::ActorThread;
use crate::runtime::restarts::report_panic;
use crate::runtime::{Core, thread};

/// The feeds that have been registered, and that their pump has not taken yet. `None` after the pump has ended.
pub(super) type NewFeeds = Mutex<Option<Vec<(FeedId, Box<dyn Feed>)>>>;

pub(super) struct Pump {
    core: Arc<Core>,
    wakeups: Arc<WokenFeeds>,
    new_feeds: Arc<NewFeeds>,
    feeds: SortedMap<FeedId, Box<dyn Feed>>,
    /// The feeds that wait to enter `by_arrival`: those that have been woken, and those that a pass has deferred to the
    /// next pass. Each pass empties this list before it forwards messages.
    scheduled: Vec<FeedId>,
    /// The feeds that take part in the current pass, by the arrival number of their next message.
    by_arrival: BinaryHeap<Reverse<(u64, FeedId)>>,
    knows_actor_thread: bool,
}

/// The reason why a pump stops running on its current thread.
enum PumpExit {
    /// All feeds have finished.
    Finished,
    /// The pump must continue on the actor's arbiter.
    MoveTo(ArbiterHandle),
}

impl Pump {
    pub(super) fn new(core: Arc<Core>, wakeups: Arc<WokenFeeds>, new_feeds: Arc<NewFeeds>) -> Self {
        Self {
            core,
            wakeups,
            new_feeds,
            feeds: SortedMap::new(),
            scheduled: Vec::new(),
            by_arrival: BinaryHeap::new(),
            knows_actor_thread: false,
        }
    }

    /// Runs until all feeds have finished.
    ///
    /// The pump starts on the node's thread, and moves to the actor's thread once that thread is known. This is
    /// faster, because a request to an actor on the same thread costs about a third as much as a request across
    /// threads.
    pub(super) async fn run(mut self) {
        // Disable tokio's cooperative budget, which would make completed requests appear to be pending.
        let exit = unconstrained(poll_fn(|cx| self.poll(cx))).await;
        let PumpExit::MoveTo(arbiter) = exit else { return };
        for feed in self.feeds.values_mut() {
            feed.leave_node_thread();
        }

        let core = self.core.clone();
        let notifier = NotifierGuard { wakeups: self.wakeups.clone() };
        // The pump moves only once, so this second loop ends when all feeds have finished.
        let task = Box::pin(async move {
            unconstrained(poll_fn(|cx| self.poll(cx))).await;
        });
        // If the arbiter has stopped, the task is dropped, which ends the pump.
        arbiter.spawn(report_panic(core, "pump", task));

        // This task stays on the node's thread, and passes wakeups to the moved pump until that pump ends.
        poll_fn(|cx| notifier.wakeups.poll_notifier(cx)).await;
    }

    /// Makes one pass over the feeds that have been woken, or that the previous pass has deferred.
    fn poll(&mut self, cx: &Context<'_>) -> Poll<PumpExit> {
        // A message that arrives after this point must wait for the next pass, because the sender's previous
        // message may be in a feed that is woken too late for this pass.
        let latest_arrival = self.core.intake.latest_arrival();
        self.take_woken_feeds(cx);

        for id in &self.scheduled {
            if let Some(feed) = self.feeds.get_mut(id) {
                feed.collect();
            }
        }
        if let Some(arbiter) = self.learn_actor_thread() {
            return Poll::Ready(PumpExit::MoveTo(arbiter));
        }

        // Move all scheduled feeds into this pass. From here on, `scheduled` gathers the feeds for the next pass.
        //
        // The arrival numbers of the feeds' next messages are not known yet. Entering each feed with the number 0 makes
        // it report its real number, as `FeedStatus::Later`, before any message is forwarded.
        self.by_arrival.extend(self.scheduled.drain(..).map(|id| Reverse((0, id))));
        let forwarded = self.forward_in_order(latest_arrival, cx);

        // If the pass has ended early, its remaining feeds take part in the next pass.
        self.scheduled.extend(self.by_arrival.drain().map(|Reverse((_, id))| id));
        forwarded.map(|()| PumpExit::Finished)
    }

    /// Adds the feeds that have been woken to `scheduled`, which is then sorted. Adopts the new feeds if one of them
    /// has been woken.
    #[inline]
    fn take_woken_feeds(&mut self, cx: &Context<'_>) {
        self.wakeups.take(&mut self.scheduled, cx);
        self.scheduled.sort_unstable();
        self.scheduled.dedup();

        let has_unknown_feed = self.scheduled.iter().any(|id| !self.feeds.contains_key(id));
        if has_unknown_feed && let Some(new_feeds) = &mut *lock(&self.new_feeds) {
            self.feeds.extend(std::mem::take(new_feeds));
        }
    }

    /// Forwards the messages up to the arrival number `latest_arrival`. Returns `Ready` once all feeds have finished.
    ///
    /// In each step, the feed with the earliest message forwards its messages, until another feed has an earlier one.
    /// Where the step then puts the feed decides when the feed runs again:
    ///
    /// - In `by_arrival`: later in this pass.
    /// - In `scheduled`: in the next pass, whatever causes that pass.
    /// - In neither: when the feed is woken, usually by a result or a new message.
    fn forward_in_order(&mut self, latest_arrival: u64, cx: &Context<'_>) -> Poll<()> {
        while let Some(Reverse((earliest_arrival, id))) = self.by_arrival.pop() {
            if earliest_arrival > latest_arrival {
                return self.yield_to_next_pass(id, cx);
            }
            let Some(feed) = self.feeds.get_mut(&id) else { continue };

            let others_arrival = self.by_arrival.peek().map_or(u64::MAX, |Reverse((arrival, _))| *arrival);
            match feed.forward(others_arrival.min(latest_arrival)) {
                // The limit matters only after the earlier messages of the other feeds have been forwarded.
                FeedStatus::AtLimit(arrival) if arrival <= others_arrival => {
                    // A result or a sent response wakes the feed. Until then, it holds back each later pass too.
                    self.scheduled.push(id);
                    return Poll::Pending;
                }
                FeedStatus::Later(arrival) | FeedStatus::AtLimit(arrival) => {
                    self.by_arrival.push(Reverse((arrival, id)));
                }
                FeedStatus::EndOfBatch => return self.yield_to_next_pass(id, cx),
                FeedStatus::Empty => {}
                FeedStatus::Finished => {
                    // The pump must end before it releases the actor's address, which a new actor may then get.
                    let was_last_feed = self.wakeups.remove_feed();
                    if was_last_feed {
                        return Poll::Ready(());
                    }
                    self.feeds.remove(&id);
                }
            }
        }
        Poll::Pending
    }

    /// Ends the current pass, and schedules another pass in which the feed `id` continues.
    fn yield_to_next_pass(&mut self, id: FeedId, cx: &Context<'_>) -> Poll<()> {
        self.scheduled.push(id);
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Records the actor's thread, the first time that a feed knows it. If the actor runs on another thread's arbiter,
    /// announces the move to the feeds' queues, and returns the arbiter to which the pump must move.
    fn learn_actor_thread(&mut self) -> Option<ArbiterHandle> {
        if self.knows_actor_thread {
            return None;
        }
        let actor_thread = self.scheduled.iter().find_map(|id| self.feeds.get(id)?.actor_thread())?;
        self.knows_actor_thread = true;

        let ActorThread::Arbiter(thread_id, arbiter) = actor_thread else { return None };
        if *thread_id == thread::id() {
            return None;
        }
        let _ = self.wakeups.thread.set((*thread_id, arbiter.clone()));
        Some(arbiter.clone())
    }
}

impl Drop for Pump {
    fn drop(&mut self) {
        self.feeds.clear();
        self.wakeups.end_pump();

        // Dropping a feed runs application code, so release the lock first.
        let new_feeds = lock(&self.new_feeds).take();
        drop(new_feeds);
    }
}

/// The part of a moved pump that stays on the node's thread, and [passes on](WokenFeeds::poll_notifier) its wakeups.
struct NotifierGuard {
    wakeups: Arc<WokenFeeds>,
}

impl Drop for NotifierGuard {
    fn drop(&mut self) {
        self.wakeups.end_notifier();
    }
}
