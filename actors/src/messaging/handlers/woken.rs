//! Records which [places](super::places) have been woken, and wakes the task that polls them.
//!
//! A request's future is polled only after its place has been woken. The cost of a wakeup therefore depends on the
//! number of completed requests, not on the number of pending requests. Each group of 64 places has one bit for each
//! place, and a summary shows which groups have such bits.
//!
//! A `Recipient` reveals neither the thread of its actor nor a panic. Both are therefore observed when the actor wakes
//! a place, because that wakeup runs on the actor's thread.

use std::cell::Cell;
use std::sync::atomic::Ordering::{AcqRel, Relaxed};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::task::{Wake, Waker};
use std::thread::{self, ThreadId};

use actix::Arbiter;
use actix_rt::ArbiterHandle;
use tokio::runtime::Handle;

use crate::runtime;

/// The number of bits in a word, and therefore of places in a group.
pub(super) const GROUP_SIZE: usize = u64::BITS as usize;

thread_local! {
    /// Whether the current thread is running a handler that is not tied to one thread. Such a handler may
    /// process its next message on a different thread.
    static IS_THREAD_UNBOUND: Cell<bool> = const { Cell::new(false) };
}

/// The thread on which an actor runs.
pub(super) enum ActorThread {
    Arbiter(ThreadId, ArbiterHandle),
    /// A thread without a runtime, which only a `SyncArbiter` gives to an actor.
    Blocking,
    /// A runtime without an arbiter, or any thread.
    Other,
}

impl ActorThread {
    fn current() -> Self {
        if IS_THREAD_UNBOUND.get() {
            return Self::Other;
        }
        match Arbiter::try_current() {
            Some(arbiter) => Self::Arbiter(runtime::thread::id(), arbiter),
            None if Handle::try_current().is_err() => Self::Blocking,
            None => Self::Other,
        }
    }
}

/// The wakeups of all places of one window.
pub(super) struct WokenPlaces {
    /// Bit `n` is set if a group has woken places, and its index modulo 64 is `n`.
    summary: AtomicU64,
    pub(super) task: Waker,
    /// Detected the first time that the actor wakes a place.
    actor_thread: OnceLock<ActorThread>,
    /// Whether a place was woken by a panicking thread since the last check.
    has_panicked: AtomicBool,
}

impl WokenPlaces {
    pub(super) fn new(task: Waker) -> Self {
        Self { task, summary: 0.into(), actor_thread: OnceLock::new(), has_panicked: false.into() }
    }

    /// Returns the summary, and clears it.
    #[inline]
    pub(super) fn take_summary(&self) -> u64 {
        self.summary.swap(0, AcqRel)
    }

    /// Returns whether a panic in the actor has failed a message since the last call.
    #[inline]
    pub(super) fn take_panicked(&self) -> bool {
        self.has_panicked.load(Relaxed) && self.has_panicked.swap(false, Relaxed)
    }

    pub(super) fn actor_thread(&self) -> Option<&ActorThread> {
        self.actor_thread.get()
    }

    /// Records the calling thread as the actor's thread, and whether it is panicking.
    #[inline]
    pub(super) fn observe_actor(&self) {
        self.actor_thread.get_or_init(ActorThread::current);
        if thread::panicking() {
            self.has_panicked.store(true, Relaxed);
        }
    }

    /// Marks the place `index` as woken in the bits of its group, and wakes the task.
    #[inline]
    pub(super) fn wake(&self, group_bits: &AtomicU64, index: usize) {
        // If any bit was already set, on either level, the task has already been woken.
        let group_index = index / GROUP_SIZE;
        let is_first = group_bits.fetch_or(1 << (index % GROUP_SIZE), AcqRel) == 0
            && self.summary.fetch_or(1 << (group_index % GROUP_SIZE), AcqRel) == 0;
        if is_first {
            self.task.wake_by_ref();
        }
    }
}

/// Returns the indexes of the bits that are set, from the lowest.
#[inline]
pub(super) fn set_bits(mut bits: u64) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let lowest = (bits != 0).then(|| bits.trailing_zeros() as usize)?;
        bits &= bits - 1;
        Some(lowest)
    })
}

/// The waker for the requests of one place.
pub(super) struct PlaceWaker {
    pub(super) window: Arc<WokenPlaces>,
    /// The woken places of the place's group.
    pub(super) group_bits: Arc<AtomicU64>,
    pub(super) index: usize,
}

impl Wake for PlaceWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.window.observe_actor();
        self.window.wake(&self.group_bits, self.index);
    }
}

/// Calls the closure `wake`, which completes requests for a handler that is not tied to one thread.
///
/// Normally, the task that feeds a handler moves to the arbiter on which the requests complete. For this kind
/// of handler, that arbiter may stop before the handler does. So this function prevents the move.
pub(crate) fn without_arbiter<R>(wake: impl FnOnce() -> R) -> R {
    let was_unbound = IS_THREAD_UNBOUND.replace(true);
    let _guard = RestoreGuard { was_unbound };
    wake()
}

/// Restores [`IS_THREAD_UNBOUND`], even after a panic.
struct RestoreGuard {
    was_unbound: bool,
}

impl Drop for RestoreGuard {
    fn drop(&mut self) {
        IS_THREAD_UNBOUND.set(self.was_unbound);
    }
}
