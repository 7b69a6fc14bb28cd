//! Tells a slow handler from a stuck one. Paused senders keep waiting only for a handler that makes progress.
//!
//! The handlers of one actor share its mailbox. A handler therefore also makes progress while its actor works
//! through the messages of other types that are ahead of its own.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// Counts the messages of all handlers of one actor.
#[derive(Default)]
pub(super) struct ActorProgress {
    /// The number of messages that have been taken from the handlers' queues.
    taken: AtomicU64,
    finished: AtomicU64,
}

/// Counts the messages of one handler.
#[derive(Default)]
pub(super) struct HandlerProgress {
    finished: AtomicU64,
    /// The value that the actor's `finished` has once no message of another type is ahead of this handler's messages.
    /// Beyond this value, the actor's progress no longer counts as progress of this handler.
    max_actor_progress: AtomicU64,
}

impl HandlerProgress {
    /// Records that further messages of this handler have been `taken` from its queue or have `finished`. `unfinished`
    /// is the total number of its messages that have been taken and have not finished.
    #[inline]
    pub(super) fn record(&self, actor: &ActorProgress, taken: usize, finished: usize, unfinished: usize) {
        add(&self.finished, finished);
        add(&actor.finished, finished);
        add(&actor.taken, taken);

        // Every other message that has been taken for the actor may be ahead of this handler's unfinished messages.
        let max_actor_progress = actor.taken.load(Relaxed) - unfinished as u64;
        self.max_actor_progress.store(max_actor_progress, Relaxed);
    }

    /// Returns a number that changes while the handler makes progress.
    pub(super) fn read(&self, actor: &ActorProgress) -> u64 {
        let actor_finished = actor.finished.load(Relaxed);
        let actor_progress = actor_finished.min(self.max_actor_progress.load(Relaxed));
        self.finished.load(Relaxed) + actor_progress
    }
}

/// Only one task, the actor's pump, writes the counters, so this needs no atomic addition.
#[inline]
fn add(counter: &AtomicU64, count: usize) {
    counter.store(counter.load(Relaxed) + count as u64, Relaxed);
}
