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
//! Each type has its own limit of messages in flight, and a type at its limit may be overtaken. Otherwise, pending
//! requests for a lock would block the message that releases the lock. A burst alone should not change the order,
//! however, so the pump first gives the actor one turn to finish messages of that type.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use actix_rt::ArbiterHandle;
use memberlist_protocol::internal::{SortedMap, lock};
use tokio::task::unconstrained;
use tokio::time::{Sleep, sleep};

use super::feed::{Feed, FeedStatus};
use super::wakeups::{FeedId, WokenFeeds};
use crate::runtime::restarts::report_panic;
use crate::runtime::{Core, thread};

/// The length of the actor's turn while its thread is unknown, which is until its first result. The pump can yield
/// only to an actor on its own thread.
const FIRST_RESULT_TIMEOUT: Duration = Duration::from_millis(50);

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
    /// The closed feeds that are at their limit. If the actor registers for the same KIND again, the new feed must not
    /// overtake them. This list only holds back other feeds, and does not make a feed run.
    draining: Vec<DrainingFeed>,
    knows_actor_thread: bool,
    /// Measures [`FIRST_RESULT_TIMEOUT`] once, from the first time that the pump waits for the actor.
    first_result_timer: Option<Pin<Box<Sleep>>>,
}

struct DrainingFeed {
    id: FeedId,
    kind: &'static str,
    /// The arrival number of the feed's next message.
    arrival: u64,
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
            draining: Vec::new(),
            knows_actor_thread: false,
            first_result_timer: None,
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
        let relay = RelayGuard { wakeups: self.wakeups.clone() };
        // The pump moves only once, so this second loop ends when all feeds have finished.
        let task = Box::pin(async move {
            unconstrained(poll_fn(|cx| self.poll(cx))).await;
        });
        // If the arbiter has stopped, the task is dropped, which ends the pump.
        arbiter.spawn(report_panic(core, "pump", task));

        // This task stays on the node's thread, and passes wakeups to the moved pump until that pump ends.
        poll_fn(|cx| relay.wakeups.poll_relay(cx)).await;
    }

    /// Makes one pass over the feeds that have been woken, or that the previous pass has deferred.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<PumpExit> {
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

        // A draining feed that takes part in this pass is listed again if it is still at its limit.
        self.draining.retain(|feed| self.scheduled.binary_search(&feed.id).is_err());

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
    /// - In neither: when the feed is woken, usually by a result or a new message. This includes `draining` feeds.
    fn forward_in_order(&mut self, latest_arrival: u64, cx: &mut Context<'_>) -> Poll<()> {
        while let Some(Reverse((earliest_arrival, id))) = self.by_arrival.pop() {
            if earliest_arrival > latest_arrival {
                return self.yield_to_next_pass(id, cx);
            }
            let Some(feed) = self.feeds.get_mut(&id) else { continue };

            // This feed must not overtake the other feeds of this pass, nor a closed feed for its KIND that is still
            // draining, which is called its predecessor.
            let others_arrival = self.by_arrival.peek().map_or(u64::MAX, |Reverse((arrival, _))| *arrival);
            let predecessors_arrival = next_arrival_of_predecessors(&self.draining, id, feed.as_ref());
            let max_arrival = others_arrival.min(predecessors_arrival).min(latest_arrival);

            match feed.forward(max_arrival) {
                // The predecessor is at its limit, so this feed cannot continue before a later pass.
                FeedStatus::Later(arrival) if arrival > predecessors_arrival => self.scheduled.push(id),
                FeedStatus::Later(arrival) => self.by_arrival.push(Reverse((arrival, id))),
                // The limit matters only after the earlier messages of the other feeds have been forwarded.
                FeedStatus::AtLimit { arrival, .. } if arrival > others_arrival => {
                    self.by_arrival.push(Reverse((arrival, id)));
                }
                // The feed leaves this pass, so the other feeds overtake it, unless the actor first needs a turn.
                FeedStatus::AtLimit { arrival, has_forwarded } => {
                    if feed.is_closed() {
                        self.draining.push(DrainingFeed { id, kind: feed.kind(), arrival });
                    }
                    if self.poll_actor_turn(has_forwarded, cx).is_pending() {
                        self.scheduled.push(id);
                        return Poll::Pending;
                    }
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

    /// Returns `Pending` if the actor gets a turn before a type at its limit is overtaken. The pump is then woken after
    /// that turn. `has_forwarded` is true if the type has reached its limit in this pass.
    fn poll_actor_turn(&mut self, has_forwarded: bool, cx: &mut Context<'_>) -> Poll<()> {
        // The actor has had no time for the messages of this pass, and another feed is about to overtake them.
        if has_forwarded && !self.by_arrival.is_empty() {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }

        // Yielding gives no turn to an actor on another thread. So while the thread is unknown, wait for the actor's
        // first result, unless there is no other feed that could overtake.
        if self.knows_actor_thread || self.feeds.len() == 1 {
            return Poll::Ready(());
        }
        // The timer is never restarted. Once it has expired, an actor without results delays no further pass.
        let timer = self.first_result_timer.get_or_insert_with(|| Box::pin(sleep(FIRST_RESULT_TIMEOUT)));
        timer.as_mut().poll(cx)
    }

    /// Records the actor's thread, the first time that a feed knows it. If the actor runs on another thread's arbiter,
    /// announces the move to the feeds' queues, and returns the arbiter to which the pump must move.
    fn learn_actor_thread(&mut self) -> Option<ArbiterHandle> {
        if self.knows_actor_thread {
            return None;
        }
        let (actor_thread, arbiter) =
            self.scheduled.iter().find_map(|id| self.feeds.get(id)?.actor_thread())?;
        self.knows_actor_thread = true;
        self.first_result_timer = None;

        let arbiter = arbiter.as_ref()?;
        if *actor_thread == thread::id() {
            return None;
        }
        let _ = self.wakeups.thread.set((*actor_thread, arbiter.clone()));
        Some(arbiter.clone())
    }
}

/// Returns the arrival number of the earliest message in the predecessors of a feed, or `u64::MAX` if it has none. A
/// predecessor is an older feed for the same KIND that is still draining.
#[inline]
fn next_arrival_of_predecessors(draining: &[DrainingFeed], id: FeedId, feed: &dyn Feed) -> u64 {
    let predecessors = draining.iter().filter(|other| other.id < id && other.kind == feed.kind());
    predecessors.map(|predecessor| predecessor.arrival).min().unwrap_or(u64::MAX)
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

/// The part of a moved pump that stays on the node's thread, and [relays](WokenFeeds::poll_relay) its wakeups.
struct RelayGuard {
    wakeups: Arc<WokenFeeds>,
}

impl Drop for RelayGuard {
    fn drop(&mut self) {
        self.wakeups.end_relay();
    }
}
