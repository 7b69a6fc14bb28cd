//! Tells a pump which of its feeds have work. The cost of a wakeup therefore does not depend on the number of an
//! actor's handlers.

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
    /// The waker of the task that calls [`WokenFeeds::poll_relay`], and that task's thread.
    relay: Option<(Waker, ThreadId)>,
    /// Whether the relay has been woken and has not run yet.
    is_relaying: bool,
    last_id: FeedId,
    /// The number of feeds that have been added and have not finished.
    feeds: usize,
    has_ended: bool,
}

impl WokenFeeds {
    /// Returns the waker for a new feed, or `None` if the pump has ended.
    pub(super) fn add_feed(self: &Arc<Self>) -> Option<FeedWaker> {
        let mut state = lock(&self.state);
        if state.has_ended {
            return None;
        }
        state.feeds += 1;
        state.last_id += 1;
        Some(FeedWaker { pump: self.clone(), id: state.last_id })
    }

    /// Records that a feed has finished. Returns whether it was the last feed, which ends the pump.
    pub(super) fn remove_feed(&self) -> bool {
        let mut state = lock(&self.state);
        state.feeds -= 1;
        state.has_ended = state.feeds == 0;
        state.has_ended
    }

    /// Appends the woken feeds to `woken`. The calling task is woken with the next feed.
    pub(super) fn take(&self, woken: &mut Vec<FeedId>, cx: &Context<'_>) {
        let mut state = lock(&self.state);
        woken.append(&mut state.woken);
        keep_waker(&mut state.pump, cx.waker());
    }

    /// Wakes a pump on another thread for the messages that this thread has queued. Returns `Ready` when the
    /// pump has ended.
    ///
    /// Waking another thread costs more than handling a small message. The task that calls this function runs
    /// only after the reading task has yielded, so it wakes the pump once for a whole batch.
    pub(super) fn poll_relay(&self, cx: &Context<'_>) -> Poll<()> {
        let mut state = lock(&self.state);
        if state.has_ended {
            return Poll::Ready(());
        }
        state.relay.get_or_insert_with(|| (cx.waker().clone(), thread::id()));
        let pump = if std::mem::take(&mut state.is_relaying) { state.pump.take() } else { None };
        drop(state);

        pump.into_iter().for_each(Waker::wake);
        Poll::Pending
    }

    /// Records that the task that calls [`poll_relay`](Self::poll_relay) is gone.
    pub(super) fn end_relay(&self) {
        let mut state = lock(&self.state);
        state.relay = None;
        let pump = state.pump.take();
        drop(state);
        pump.into_iter().for_each(Waker::wake);
    }

    pub(super) fn end_pump(&self) {
        let mut state = lock(&self.state);
        state.has_ended = true;
        state.pump = None;
        let relay = state.relay.take();
        drop(state);
        relay.into_iter().for_each(|(relay, _)| relay.wake());
    }
}

#[derive(Clone)]
pub(super) struct FeedWaker {
    pub(super) pump: Arc<WokenFeeds>,
    pub(super) id: FeedId,
}

impl FeedWaker {
    /// Creates the waker for the first feed of a pump.
    pub(super) fn of_new_pump() -> Self {
        let state = Mutex::new(WakeState { feeds: 1, ..WakeState::default() });
        Self {
            pump: Arc::new(WokenFeeds { state, thread: OnceLock::new(), progress: ActorProgress::default() }),
            id: 0,
        }
    }

    /// Marks the feed as woken. Returns the task that the caller must wake after it has released its locks.
    #[must_use]
    pub(super) fn mark(&self) -> Option<Waker> {
        let state = &mut *lock(&self.pump.state);
        state.woken.push(self.id);
        match &state.relay {
            Some((relay, thread)) if state.pump.is_some() && *thread == thread::id() => {
                (!std::mem::replace(&mut state.is_relaying, true)).then(|| relay.clone())
            }
            _ => state.pump.take(),
        }
    }
}

impl Wake for FeedWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.mark().into_iter().for_each(Waker::wake);
    }
}
