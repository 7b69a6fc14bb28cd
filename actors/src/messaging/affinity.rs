//! Finds the application thread that sends or handles nearly all messages of a link's connection. The
//! connection then runs on that thread, which saves two thread switches per message.
//!
//! That thread is the connection's *preferred thread*. Only one candidate thread is tracked at a time. The candidate's
//! messages raise its score, and all other messages lower the score. When the score is used up, the thread of the
//! latest message becomes the candidate.

use std::thread::ThreadId;

use actix_rt::ArbiterHandle;

/// The score from which a thread is preferred. Each of the thread's messages adds one point.
const MIN_SCORE: u32 = 32;
const MAX_SCORE: u32 = 2 * MIN_SCORE;

/// The points that any other message subtracts. The preferred thread must therefore account for about nine of ten
/// messages, so that few other messages depend on its thread.
const PENALTY: u32 = 8;

/// The size above which a message counts against every thread, in bytes. Such messages are faster if the
/// node's thread copies them while the application's thread does other work.
const MAX_MESSAGE_SIZE: usize = 4096;

/// The number of messages after a backlog during which there is no preferred thread. A handler that has only just
/// caught up would otherwise fall behind again.
const IGNORED_AFTER_BACKLOG: u32 = 8192;

/// Tracks which thread uses a connection most.
#[derive(Default)]
pub(crate) struct ThreadAffinity {
    candidate: Option<ThreadId>,
    score: u32,
    /// The arbiter of the candidate, which is looked up when the candidate becomes the preferred thread.
    arbiter: Option<ArbiterHandle>,
    /// Whether the preferred thread has sent or handled a message since the last call to `take_active`.
    is_active: bool,
    /// The number of messages that are still ignored because of a recent backlog.
    messages_to_ignore: u32,
}

impl ThreadAffinity {
    /// Records a message of `len` bytes that `thread` has sent or will handle. `find_arbiter` returns the arbiter
    /// of that thread, if it has one.
    #[inline]
    pub(crate) fn note(
        &mut self,
        thread: Option<ThreadId>,
        len: usize,
        find_arbiter: impl FnOnce() -> Option<ArbiterHandle>,
    ) {
        if self.has_backlog() {
            self.messages_to_ignore -= 1;
            return;
        }

        // A large message is credited to no thread.
        let thread = if len <= MAX_MESSAGE_SIZE { thread } else { None };
        let is_from_candidate = thread.is_some() && thread == self.candidate;
        if is_from_candidate {
            self.score = (self.score + 1).min(MAX_SCORE);
            // Look the arbiter up only at the moment at which the candidate becomes the preferred thread.
            if self.score == MIN_SCORE && self.arbiter.is_none() {
                self.arbiter = find_arbiter();
            }
            self.is_active = self.score >= MIN_SCORE;
        } else if self.score > PENALTY {
            self.score -= PENALTY;
        } else {
            *self = Self { candidate: thread, ..Self::default() };
        }
    }

    /// Records a message for a handler that has a backlog and no flow control. Such a handler needs its thread
    /// for itself, or else it would fall further behind and lose messages.
    pub(crate) fn note_backlog(&mut self) {
        *self = Self { messages_to_ignore: IGNORED_AFTER_BACKLOG, ..Self::default() };
    }

    /// Returns whether a handler has recently had a backlog.
    pub(crate) fn has_backlog(&self) -> bool {
        self.messages_to_ignore > 0
    }

    /// Returns the preferred thread, if there is one and it has been active since the last call.
    pub(crate) fn take_active(&mut self) -> Option<ThreadId> {
        let thread = self.candidate?;
        let was_active = std::mem::take(&mut self.is_active);
        (was_active && self.arbiter.is_some()).then_some(thread)
    }

    /// Returns the preferred thread and its arbiter.
    pub(crate) fn arbiter(&self) -> Option<(ThreadId, ArbiterHandle)> {
        self.candidate.zip(self.arbiter.clone())
    }

    /// Resets the score, so that a connection with little traffic does not change threads for each message.
    pub(crate) fn reset(&mut self) {
        *self = Self { messages_to_ignore: self.messages_to_ignore, ..Self::default() };
    }
}

#[cfg(test)]
mod tests {
    use actix_rt::Arbiter;

    use super::*;
    use crate::runtime::thread;

    /// Records 1,000 messages, of which every `other_every`th comes from another thread.
    fn preferred_thread_with(other_every: usize, len: usize) -> Option<ThreadId> {
        let other_thread = std::thread::spawn(thread::id).join().unwrap();
        let mut affinity = ThreadAffinity::default();
        for i in 0..1000 {
            let thread = if i % other_every == 0 { other_thread } else { thread::id() };
            affinity.note(Some(thread), len, Arbiter::try_current);
        }

        let preferred = affinity.take_active();
        assert_eq!(affinity.take_active(), None, "no message was recorded since the last call");
        preferred
    }

    #[actix_rt::test]
    async fn preferred_thread_needs_nearly_all_messages_and_small_ones() {
        assert_eq!(preferred_thread_with(20, 64), Some(thread::id()));
        assert_eq!(preferred_thread_with(5, 64), None);
        assert_eq!(preferred_thread_with(20, MAX_MESSAGE_SIZE + 1), None);
    }

    #[test]
    fn thread_without_an_arbiter_is_never_preferred() {
        assert_eq!(preferred_thread_with(20, 64), None);
    }
}
