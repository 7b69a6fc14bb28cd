//! Tells a pump which of its feeds have work. The cost of a wakeup therefore does not depend on the number of an
//! actor's handlers.
//!
//! A [pump](super::pump) is the task that passes messages to one actor. It has one [feed](super::feed) for each
//! handler.
//!
//! A pump that moves to its actor's thread leaves a task behind on the node's thread, called the notifier. The node's
//! thread wakes the pump through the notifier, so that a whole batch of messages costs one wakeup of the other thread.

use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::ThreadId;

use actix_rt::ArbiterHandle;
use memberlist_protocol::internal::lock;

use super::progress::ActorProgress;
use crate::runtime::inbox::keep_waker;
use crate::runtime::thread;

/// Identifies a feed within its pump.
pub(super) type FeedId = u64;

/// The state that a pump shares with the queues of its feeds.
pub(super) struct WokenFeeds {
    /// Tells peers which handlers belong to the same actor.
    pub(super) number: u64,
    state: Mutex<WakeState>,
    /// Set when the pump moves from the node's thread to the actor's thread.
    pub(super) thread: OnceLock<(ThreadId, ArbiterHandle)>,
    pub(super) progress: ActorProgress,
}

#[derive(Default)]
struct WakeState {
    woken: Vec<FeedId>,
    /// The waker of the pump, unless the pump has been woken since it last ran.
    pump: Option<Waker>,
    /// The waker of the notifier, and the thread on which the notifier runs.
    notifier: Option<(Waker, ThreadId)>,
    /// Whether the notifier has been woken and has not run yet.
    is_notifying: bool,
    last_id: FeedId,
    /// The number of feeds that have been added and have not finished.
    feed_count: usize,
    has_ended: bool,
}

impl WokenFeeds {
    /// Returns the waker for a new feed, or `None` if the pump has ended.
    pub(super) fn add_feed(self: &Arc<Self>) -> Option<FeedWaker> {
        let mut state = lock(&self.state);
        if state.has_ended {
            return None;
        }
        state.feed_count += 1;
        state.last_id += 1;
        Some(FeedWaker { pump: self.clone(), id: state.last_id })
    }

    /// Records that a feed has finished. Returns whether it was the last feed, which ends the pump.
    pub(super) fn remove_feed(&self) -> bool {
        let mut state = lock(&self.state);
        state.feed_count -= 1;
        state.has_ended = state.feed_count == 0;
        state.has_ended
    }

    /// Moves the IDs of the woken feeds to `woken`. The calling task is woken as soon as another feed has work.
    pub(super) fn take(&self, woken: &mut Vec<FeedId>, cx: &Context<'_>) {
        let mut state = lock(&self.state);
        woken.append(&mut state.woken);
        keep_waker(&mut state.pump, cx.waker());
    }

    /// Runs the notifier, which wakes the pump for the messages that this thread has queued. Returns `Ready` when the
    /// pump has ended.
    ///
    /// Waking another thread costs more than handling a small message. The notifier runs only after the reading task
    /// has yielded, so it wakes the pump once for a whole batch.
    pub(super) fn poll_notifier(&self, cx: &Context<'_>) -> Poll<()> {
        let mut state = lock(&self.state);
        if state.has_ended {
            return Poll::Ready(());
        }
        if state.notifier.is_none() {
            state.notifier = Some((cx.waker().clone(), thread::id()));
        }

        let was_notifying = std::mem::take(&mut state.is_notifying);
        let pump = if was_notifying { state.pump.take() } else { None };
        drop(state);

        if let Some(pump) = pump {
            pump.wake();
        }
        Poll::Pending
    }

    /// Records that the notifier is gone. Wakes the pump, because the notifier may not have passed on its last wakeup.
    pub(super) fn end_notifier(&self) {
        let mut state = lock(&self.state);
        state.notifier = None;
        let pump = state.pump.take();
        drop(state);

        if let Some(pump) = pump {
            pump.wake();
        }
    }

    /// Records that the pump has ended, which also ends the notifier.
    pub(super) fn end_pump(&self) {
        let mut state = lock(&self.state);
        state.has_ended = true;
        state.pump = None;
        let notifier = state.notifier.take();
        drop(state);

        if let Some((notifier, _)) = notifier {
            notifier.wake();
        }
    }
}

/// Tells a pump that one of its feeds has work.
#[derive(Clone)]
pub(super) struct FeedWaker {
    pub(super) pump: Arc<WokenFeeds>,
    pub(super) id: FeedId,
}

impl FeedWaker {
    /// Creates the waker for the first feed of a pump.
    pub(super) fn for_new_pump(number: u64) -> Self {
        let pump = WokenFeeds {
            number,
            state: Mutex::new(WakeState { feed_count: 1, ..WakeState::default() }),
            thread: OnceLock::new(),
            progress: ActorProgress::default(),
        };
        Self { pump: Arc::new(pump), id: 0 }
    }

    /// Marks the feed as woken. Returns the waker of the pump or of its notifier, unless that task has already been
    /// woken. The caller must wake it after releasing its own locks.
    #[must_use]
    pub(super) fn mark(&self) -> Option<Waker> {
        let state = &mut *lock(&self.pump.state);
        state.woken.push(self.id);

        // On the notifier's thread, a sleeping pump is woken through the notifier.
        if let Some((notifier, notifier_thread)) = &state.notifier
            && state.pump.is_some()
            && *notifier_thread == thread::id()
        {
            let was_notifying = std::mem::replace(&mut state.is_notifying, true);
            return if was_notifying { None } else { Some(notifier.clone()) };
        }
        state.pump.take()
    }

    /// Marks the feed as woken, and wakes its pump.
    pub(super) fn wake_pump(&self) {
        if let Some(waker) = self.mark() {
            waker.wake();
        }
    }
}

impl Wake for FeedWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.wake_pump();
    }
}
