//! Assigns handlers to pumps. The handlers of one actor share a pump, which keeps their messages in order.

use std::cell::RefCell;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::task::Waker;

use actix::{Message, Recipient};
use memberlist_protocol::internal::{SortedMap, lock};

use super::feed::Feed;
use super::pump::{NewFeeds, Pump};
use super::wakeups::{FeedWaker, WokenFeeds};
use crate::runtime::Core;
use crate::runtime::tasks::LocalTask;

/// Identifies an actor for as long as one of its addresses exists.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ActorId(u64);

impl ActorId {
    /// actix hashes a `Recipient` by the address of its mailbox, whatever the message type. A type that is not ordered
    /// relative to other types counts as a separate actor.
    pub(super) fn of<M: Message<Result: Send> + Send>(
        to: &Recipient<M>,
        unordered_kind: Option<&str>,
    ) -> Self {
        Self(BuildHasherDefault::<DefaultHasher>::new().hash_one((to, unordered_kind)))
    }
}

#[derive(Default)]
pub(super) struct Pumps(Rc<RefCell<SortedMap<ActorId, PumpAddress>>>);

struct PumpAddress {
    wakeups: Arc<WokenFeeds>,
    new_feeds: Arc<NewFeeds>,
}

/// A place in a pump that has been reserved for a feed.
pub(super) struct FeedSlot {
    pub(super) waker: FeedWaker,
    new_feeds: Arc<NewFeeds>,
    /// The pump's task, if the pump is new.
    task: Option<LocalTask>,
}

impl Pumps {
    /// Reserves a place in the pump of `actor`. Without an actor, the feed gets a pump of its own.
    pub(super) fn reserve(&self, core: &Arc<Core>, actor: Option<ActorId>) -> FeedSlot {
        let mut all = self.0.borrow_mut();
        if let Some(pump) = actor.and_then(|actor| all.get(&actor))
            && let Some(waker) = pump.wakeups.add_feed()
        {
            return FeedSlot { waker, new_feeds: pump.new_feeds.clone(), task: None };
        }

        let waker = FeedWaker::of_new_pump();
        let wakeups = waker.pump.clone();
        let new_feeds = Arc::new(Mutex::new(Some(Vec::new())));
        if let Some(actor) = actor {
            all.insert(actor, PumpAddress { wakeups: wakeups.clone(), new_feeds: new_feeds.clone() });
        }

        let pump = Pump::new(core.clone(), wakeups.clone(), new_feeds.clone());
        let pumps = Self(self.0.clone());
        let task = Box::pin(async move {
            pump.run().await;
            actor.into_iter().for_each(|actor| pumps.remove(actor, &wakeups));
        });
        FeedSlot { waker, new_feeds, task: Some(task) }
    }

    /// Forgets a pump that has ended, unless the actor already has a newer pump.
    fn remove(&self, actor: ActorId, ended: &Arc<WokenFeeds>) {
        let mut all = self.0.borrow_mut();
        if all.get(&actor).is_some_and(|pump| Arc::ptr_eq(&pump.wakeups, ended)) {
            all.remove(&actor);
        }
    }
}

impl FeedSlot {
    /// Passes the feed to its pump. If the pump is new, returns the task that the caller must spawn.
    pub(super) fn fill(self, feed: Box<dyn Feed>) -> Option<LocalTask> {
        if let Some(new_feeds) = &mut *lock(&self.new_feeds) {
            new_feeds.push((self.waker.id, feed));
        }
        self.waker.mark().into_iter().for_each(Waker::wake);
        self.task
    }
}
