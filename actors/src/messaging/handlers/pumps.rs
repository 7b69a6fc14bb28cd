//! Assigns handlers to pumps.
//!
//! A [pump](super::pump) is the task that passes queued messages to an actor, through one [feed](super::feed) for each
//! handler. The handlers of one actor share a pump, which keeps their messages in order.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::{Arc, Mutex};

use memberlist_protocol::internal::{SortedMap, lock};

use super::feed::Feed;
use super::pump::{NewFeeds, Pump};
use super::target::ActorId;
use super::wakeups::{FeedWaker, WokenFeeds};
use crate::runtime::Core;
use crate::runtime::tasks::LocalTask;

/// The running pumps that further handlers can join.
#[derive(Clone, Default)]
pub(super) struct Pumps {
    by_actor: Rc<RefCell<SortedMap<ActorId, PumpAddress>>>,
    started: Rc<Cell<u64>>,
}

/// The state through which a feed is added to a running pump.
struct PumpAddress {
    wakeups: Arc<WokenFeeds>,
    new_feeds: Arc<NewFeeds>,
}

/// A place in a pump that has been reserved for a feed. Creating the feed requires the waker of that place.
pub(super) struct FeedReservation {
    pub(super) waker: FeedWaker,
    new_feeds: Arc<NewFeeds>,
    /// The pump's task, if the pump is new.
    task: Option<LocalTask>,
}

impl Pumps {
    /// Reserves a place in the pump of `actor`. Without an actor, the feed gets a pump of its own.
    pub(super) fn reserve(&self, core: &Arc<Core>, actor: Option<ActorId>) -> FeedReservation {
        let mut by_actor = self.by_actor.borrow_mut();
        if let Some(actor) = actor
            && let Some(pump) = by_actor.get(&actor)
            && let Some(waker) = pump.wakeups.add_feed()
        {
            return FeedReservation { waker, new_feeds: pump.new_feeds.clone(), task: None };
        }

        self.started.update(|count| count + 1);
        let waker = FeedWaker::for_new_pump(self.started.get());
        let wakeups = waker.pump.clone();
        let new_feeds = Arc::new(Mutex::new(Some(Vec::new())));
        if let Some(actor) = actor {
            by_actor.insert(actor, PumpAddress { wakeups: wakeups.clone(), new_feeds: new_feeds.clone() });
        }

        let pump = Pump::new(core.clone(), wakeups.clone(), new_feeds.clone());
        let pumps = self.clone();
        let task = Box::pin(async move {
            pump.run().await;
            if let Some(actor) = actor {
                pumps.remove(actor, &wakeups);
            }
        });
        FeedReservation { waker, new_feeds, task: Some(task) }
    }

    /// Forgets a pump that has ended, unless the actor already has a newer pump.
    fn remove(&self, actor: ActorId, ended_pump: &Arc<WokenFeeds>) {
        let mut by_actor = self.by_actor.borrow_mut();
        let is_current = by_actor.get(&actor).is_some_and(|pump| Arc::ptr_eq(&pump.wakeups, ended_pump));
        if is_current {
            by_actor.remove(&actor);
        }
    }
}

impl FeedReservation {
    /// Passes the feed to its pump. If the pump is new, returns the task that the caller must spawn.
    pub(super) fn fill(self, feed: Box<dyn Feed>) -> Option<LocalTask> {
        if let Some(new_feeds) = &mut *lock(&self.new_feeds) {
            new_feeds.push((self.waker.id, feed));
        }
        self.waker.wake_pump();
        self.task
    }
}
