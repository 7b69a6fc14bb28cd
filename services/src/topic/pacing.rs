//! Decides when the publishers of a topic must wait for its local subscribers. This module reads no clock.
//!
//! Publishers wait while many subscribers are behind and are catching up quickly. They wait neither for a few slow
//! subscribers among many, nor for subscribers that make little progress.

use std::time::Duration;

use super::backlog::{Amount, Backlog, Cursor};

/// How often a hub that has a backlog checks the progress of its subscribers.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The number of messages that the subscribers that are behind must get between two checks, all together.
const MIN_PROGRESS: usize = 500;

/// Publishers pause when this fraction of the subscribers is more than `PAUSE_BEHIND` behind. They resume when
/// fewer are more than `RESUME_BEHIND` behind.
const BEHIND_DIVISOR: usize = 8;
const PAUSE_BEHIND: Amount = Amount { events: 1024, bytes: 4 << 20 };
const RESUME_BEHIND: Amount = Amount { events: 768, bytes: 3 << 20 };

/// A subscriber that is further behind misses the oldest messages.
const MAX_BACKLOG: Amount = Amount { events: 4096, bytes: 16 << 20 };

/// Replaces `MAX_BACKLOG` during a pause, because each publisher may have a full queue in flight.
const MAX_PAUSED_BACKLOG: Amount = Amount { events: 65_536, bytes: 64 << 20 };

#[derive(Default)]
pub(super) struct Pacing {
    is_paused: bool,
    /// Whether the pause has lasted since the last check.
    is_long_pause: bool,
    /// Whether publishers were paused at any time since the last check.
    has_paused: bool,
    /// The number of subscribers that are behind, including those that were overtaken.
    behind: usize,
    /// How many of those subscribers are known to be too slow to wait for.
    slow: usize,
    progress: usize,
}

impl Pacing {
    /// Records that subscribers at `cursor` have got `count` messages.
    pub(super) fn record<T: Clone>(&mut self, backlog: &Backlog<T>, cursor: Cursor, count: usize) {
        if backlog.is_behind(cursor, RESUME_BEHIND) {
            self.progress += count;
        }
    }

    /// Call this once per [`CHECK_INTERVAL`].
    pub(super) fn check(&mut self) {
        let is_quick = std::mem::take(&mut self.progress) >= MIN_PROGRESS;
        if self.is_long_pause && !is_quick {
            self.slow = self.behind;
        } else if is_quick && !self.has_paused {
            // The slow subscribers have recovered, for example because their thread has a CPU again.
            self.slow = 0;
        }
        (self.is_long_pause, self.has_paused) = (self.is_paused, self.is_paused);
    }

    /// Returns whether the publishers must pause. `stuck` returns the number of subscribers that have had a full
    /// mailbox for a whole [`CHECK_INTERVAL`].
    pub(super) fn update<T: Clone>(
        &mut self,
        backlog: &Backlog<T>,
        subscribers: usize,
        stuck: impl FnOnce() -> usize,
    ) -> bool {
        let (overtaken, not_resumed) = (backlog.overtaken(), backlog.count_behind(RESUME_BEHIND));
        self.behind = overtaken + not_resumed;
        self.slow = self.slow.min(self.behind);
        let behind = if self.is_paused { not_resumed } else { backlog.count_behind(PAUSE_BEHIND) };
        // The slow subscribers are probably those that were overtaken.
        let are_many = |slow: usize| {
            behind.saturating_sub(slow.saturating_sub(overtaken)) >= (subscribers / BEHIND_DIVISOR).max(1)
        };
        if !self.is_paused && are_many(self.slow) {
            self.slow = self.slow.max(stuck());
        }
        self.is_paused = are_many(self.slow);
        self.is_long_pause &= self.is_paused;
        self.has_paused |= self.is_paused;
        self.is_paused
    }

    pub(super) fn max_backlog(&self) -> Amount {
        if self.is_paused { MAX_PAUSED_BACKLOG } else { MAX_BACKLOG }
    }
}
