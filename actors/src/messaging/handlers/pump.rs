//! The pump, a task that passes the messages of all types to one actor in the order of their arrival.
//!
//! ```text
//!   queue of Put     1 3 4 ──► feed ──┐
//!                                     ├──► 1 2 3 4 5 ──► mailbox
//!   queue of Delete  2 5   ──► feed ──┘
//! ```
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
    /// The feeds that take part in the next pass.
    woken: Vec<FeedId>,
    /// The feeds that take part in the current pass, by the arrival number of their next message.
    by_arrival: BinaryHeap<Reverse<(u64, FeedId)>>,
    /// The closed feeds that are at their limit. If the actor is served again, the new feed must not overtake them.
    draining: Vec<DrainingFeed>,
    knows_actor_thread: bool,
    first_result_timeout: Option<Pin<Box<Sleep>>>,
}

struct DrainingFeed {
    id: FeedId,
    kind: &'static str,
    /// The arrival number of the feed's next message.
    arrival: u64,
}

impl Pump {
    pub(super) fn new(core: Arc<Core>, wakeups: Arc<WokenFeeds>, new_feeds: Arc<NewFeeds>) -> Self {
        Self {
            core,
            wakeups,
            new_feeds,
            feeds: SortedMap::new(),
            woken: Vec::new(),
            by_arrival: BinaryHeap::new(),
            draining: Vec::new(),
            knows_actor_thread: false,
            first_result_timeout: None,
        }
    }

    /// Runs until all feeds have finished.
    ///
    /// The pump starts on the node's thread, and moves to the actor's thread once that thread is known. This is
    /// faster, because a request to an actor on the same thread costs about a third as much as a request across
    /// threads.
    pub(super) async fn run(mut self) {
        // Disable tokio's cooperative budget, which would make completed requests appear to be pending.
        let Some(arbiter) = unconstrained(poll_fn(|cx| self.poll(cx))).await else { return };
        self.feeds.values_mut().for_each(|feed| feed.leave_node_thread());

        let core = self.core.clone();
        let relay = RelayGuard(self.wakeups.clone());
        let task = Box::pin(async move {
            unconstrained(poll_fn(|cx| self.poll(cx))).await;
        });
        // If the arbiter has stopped, the task is dropped, which ends the pump.
        arbiter.spawn(report_panic(core, "pump", task));
        poll_fn(|cx| relay.0.poll_relay(cx)).await;
    }

    /// Makes one pass over the woken feeds. Returns `Ready(None)` once all feeds have finished, and
    /// `Ready(Some(..))` if the pump must move to that arbiter.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<ArbiterHandle>> {
        // A message that arrives after this point must wait for the next pass, because the sender's previous
        // message may be in a feed that is woken too late for this pass.
        let latest = self.core.intake.latest_arrival();
        self.wakeups.take(&mut self.woken, cx);
        self.woken.sort_unstable();
        self.woken.dedup();

        if self.woken.iter().any(|id| !self.feeds.contains_key(id)) {
            self.feeds.extend(lock(&self.new_feeds).iter_mut().flat_map(std::mem::take));
        }
        for id in &self.woken {
            if let Some(feed) = self.feeds.get_mut(id) {
                feed.collect();
            }
        }
        if let Some(arbiter) = self.find_other_arbiter() {
            return Poll::Ready(Some(arbiter));
        }

        self.draining.retain(|feed| self.woken.binary_search(&feed.id).is_err());
        // With the number 0, every feed reveals its next message before any message is forwarded.
        self.by_arrival.extend(self.woken.drain(..).map(|id| Reverse((0, id))));
        let forwarded = self.forward_in_order(latest, cx);
        self.woken.extend(self.by_arrival.drain().map(|Reverse((_, id))| id));
        forwarded.map(|()| None)
    }

    /// Forwards the messages up to the arrival number `latest`. Returns `Ready` once all feeds have finished.
    fn forward_in_order(&mut self, latest: u64, cx: &mut Context<'_>) -> Poll<()> {
        while let Some(Reverse((arrival, id))) = self.by_arrival.pop() {
            if arrival > latest {
                self.woken.push(id);
                cx.waker().wake_by_ref();
                break;
            }
            let Some(feed) = self.feeds.get_mut(&id) else { continue };
            let next_of_others = self.by_arrival.peek().map_or(u64::MAX, |Reverse((arrival, _))| *arrival);
            let predecessors =
                self.draining.iter().filter(|other| other.id < id && other.kind == feed.kind());
            let next_of_predecessors = predecessors.map(|other| other.arrival).min().unwrap_or(u64::MAX);

            match feed.forward(next_of_others.min(next_of_predecessors).min(latest)) {
                FeedStatus::Later(arrival) if arrival > next_of_predecessors => self.woken.push(id),
                FeedStatus::Later(arrival) => self.by_arrival.push(Reverse((arrival, id))),
                FeedStatus::AtLimit { arrival, .. } if arrival > next_of_others => {
                    self.by_arrival.push(Reverse((arrival, id)));
                }
                FeedStatus::AtLimit { arrival, is_new } => {
                    if feed.is_closed() {
                        self.draining.push(DrainingFeed { id, kind: feed.kind(), arrival });
                    }
                    if self.waits_for_actor(is_new, cx) {
                        self.woken.push(id);
                        break;
                    }
                }
                FeedStatus::EndOfBatch => {
                    self.woken.push(id);
                    cx.waker().wake_by_ref();
                    break;
                }
                FeedStatus::Empty => {}
                FeedStatus::Finished => {
                    // The pump must end before it releases the actor's address, which a new actor may then get.
                    if self.wakeups.remove_feed() {
                        return Poll::Ready(());
                    }
                    self.feeds.remove(&id);
                }
            }
        }
        Poll::Pending
    }

    /// Returns whether the actor gets a turn before a type at its limit is overtaken. If so, the pump is woken after
    /// that turn. `is_new` is true if the type has reached its limit in this pass.
    fn waits_for_actor(&mut self, is_new: bool, cx: &mut Context<'_>) -> bool {
        if is_new && !self.by_arrival.is_empty() {
            cx.waker().wake_by_ref();
            return true;
        }
        if self.knows_actor_thread || self.feeds.len() == 1 {
            return false;
        }
        let timeout = self.first_result_timeout.get_or_insert_with(|| Box::pin(sleep(FIRST_RESULT_TIMEOUT)));
        timeout.as_mut().poll(cx).is_pending()
    }

    /// Returns the actor's arbiter if it has just become known, and runs on another thread.
    fn find_other_arbiter(&mut self) -> Option<ArbiterHandle> {
        if self.knows_actor_thread {
            return None;
        }
        let (thread, arbiter) = self.woken.iter().find_map(|id| self.feeds.get(id)?.actor_thread())?;
        self.knows_actor_thread = true;
        self.first_result_timeout = None;

        let arbiter = arbiter.clone().filter(|_| *thread != thread::id())?;
        let _ = self.wakeups.thread.set((*thread, arbiter.clone()));
        Some(arbiter)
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

/// The part of a moved pump that stays on the node's thread.
struct RelayGuard(Arc<WokenFeeds>);

impl Drop for RelayGuard {
    fn drop(&mut self) {
        self.0.end_relay();
    }
}
