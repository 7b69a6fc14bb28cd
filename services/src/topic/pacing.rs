//! Decides when the publishers of a topic must wait for its local subscribers. This module reads no clock.
//!
//! Publishers wait while many subscribers are behind and are catching up quickly. They wait neither for a few slow
//! subscribers among many, nor for subscribers that make little progress.

use std::time::Duration;

use super::backlog::{Amount, Backlog, Cursor};

/// How often a topic that has a backlog checks the progress of its subscribers.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Publishers wait only if the subscribers that are behind get this many messages in total between two checks.
const MIN_PROGRESS: usize = 500;

/// Publishers wait only for at least one in this many subscribers.
const BEHIND_DIVISOR: usize = 8;

/// Publishers pause when enough subscribers are more than this far behind.
const PAUSE_BEHIND: Amount = Amount { events: 1024, bytes: 4 << 20 };

/// Publishers resume when too few subscribers are still more than this far behind.
const RESUME_BEHIND: Amount = Amount { events: 768, bytes: 3 << 20 };

/// A subscriber that is further behind than this misses the oldest messages.
const MAX_BACKLOG: Amount = Amount { events: 4096, bytes: 16 << 20 };

/// Replaces `MAX_BACKLOG` during a pause, because each publisher may have a full queue in flight.
const MAX_PAUSED_BACKLOG: Amount = Amount { events: 65_536, bytes: 64 << 20 };

#[derive(Default)]
pub(super) struct Pacing {
    is_paused: bool,
    /// Whether publishers have been paused for the whole time since the last check.
    was_always_paused: bool,
    /// Whether publishers were paused at any time since the last check.
    was_ever_paused: bool,
    /// The number of subscribers that are behind, including those that were overtaken.
    behind_count: usize,
    /// How many of those subscribers are known to be too slow to wait for.
    slow_count: usize,
    /// The number of messages that the subscribers that are behind have got since the last check.
    progress: usize,
}

impl Pacing {
    /// Records that subscribers at `cursor` have got `count` messages.
    pub(super) fn record_progress<T: Clone>(&mut self, backlog: &Backlog<T>, cursor: Cursor, count: usize) {
        if backlog.is_behind(cursor, RESUME_BEHIND) {
            self.progress += count;
        }
    }

    /// Estimates how many subscribers are too slow to wait for. Call this once per [`CHECK_INTERVAL`].
    pub(super) fn check(&mut self) {
        let has_progressed = self.progress >= MIN_PROGRESS;
        if self.was_always_paused && !has_progressed {
            // Waiting has not helped any of the subscribers that are behind.
            self.slow_count = self.behind_count;
        } else if has_progressed && !self.was_ever_paused {
            // The slow subscribers have recovered, for example because their thread has a CPU again.
            self.slow_count = 0;
        }

        self.progress = 0;
        self.was_always_paused = self.is_paused;
        self.was_ever_paused = self.is_paused;
    }

    /// Returns whether the publishers must pause. `count_stuck` returns the number of subscribers that have had a full
    /// mailbox for a whole [`CHECK_INTERVAL`].
    pub(super) fn update<T: Clone>(
        &mut self,
        backlog: &Backlog<T>,
        subscribers: usize,
        count_stuck: impl FnOnce() -> usize,
    ) -> bool {
        let overtaken = backlog.overtaken();
        let beyond_resume_limit = backlog.count_behind(RESUME_BEHIND);
        self.behind_count = overtaken + beyond_resume_limit;
        self.slow_count = self.slow_count.min(self.behind_count);

        // `beyond_limit` excludes the overtaken subscribers. Those are probably the slow ones, so only the remaining
        // slow subscribers are subtracted from it.
        let beyond_limit =
            if self.is_paused { beyond_resume_limit } else { backlog.count_behind(PAUSE_BEHIND) };
        let min_catching_up = (subscribers / BEHIND_DIVISOR).max(1);
        let is_worth_waiting = |slow_count: usize| {
            let remaining_slow = slow_count.saturating_sub(overtaken);
            let catching_up = beyond_limit.saturating_sub(remaining_slow);
            catching_up >= min_catching_up
        };

        // Before a pause begins, count the stuck subscribers as slow too.
        if !self.is_paused && is_worth_waiting(self.slow_count) {
            self.slow_count = self.slow_count.max(count_stuck());
        }

        self.is_paused = is_worth_waiting(self.slow_count);
        self.was_always_paused &= self.is_paused;
        self.was_ever_paused |= self.is_paused;
        self.is_paused
    }

    pub(super) fn max_backlog(&self) -> Amount {
        if self.is_paused { MAX_PAUSED_BACKLOG } else { MAX_BACKLOG }
    }
}
