//! Tells a slow handler from a stuck one. Paused senders keep waiting only for a handler that makes progress.
//!
//! The handlers of one actor share its mailbox. A handler therefore also makes progress while its actor works
//! through the messages of other types that are ahead of its own.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

use super::window::Woken;

/// The messages of all handlers of one actor.
#[derive(Default)]
pub(super) struct ActorProgress {
    taken: AtomicU64,
    finished: AtomicU64,
}

#[derive(Default)]
pub(super) struct HandlerProgress {
    finished: AtomicU64,
    /// The actor's count of finished messages at which no other type is ahead any more.
    turn_at: AtomicU64,
    /// Shows the progress of a synchronous handler, while that handler keeps the pump from running.
    pub(super) uncollected: OnceLock<Arc<Woken>>,
}

impl HandlerProgress {
    /// Records that a feed has taken and finished further messages, and now has `unfinished` messages.
    #[inline]
    pub(super) fn record(&self, actor: &ActorProgress, taken: usize, finished: usize, unfinished: usize) {
        add(&self.finished, finished);
        add(&actor.finished, finished);
        add(&actor.taken, taken);
        self.turn_at.store(actor.taken.load(Relaxed) - unfinished as u64, Relaxed);
    }

    /// Returns a number that changes while the handler makes progress.
    pub(super) fn read(&self, actor: &ActorProgress) -> u64 {
        let uncollected = self.uncollected.get().map_or(0, |woken| woken.count());
        let of_other_types = actor.finished.load(Relaxed).min(self.turn_at.load(Relaxed));
        self.finished.load(Relaxed) + u64::from(uncollected) + of_other_types
    }
}

/// Only the actor's pump writes the counters, so this needs no atomic addition.
#[inline]
fn add(counter: &AtomicU64, count: usize) {
    counter.store(counter.load(Relaxed) + count as u64, Relaxed);
}
