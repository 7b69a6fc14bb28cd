//! A rate limit for repeated log lines, for the crates that cannot use the node's own rate-limited log.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use memberlist_protocol::internal::lock;
use memberlist_protocol::util::rate_limit::LogRateLimit;

/// A [`LogRateLimit`] that threads can share, and whose categories have names instead of numbers.
pub struct LogLimiter {
    max_lines: u32,
    state: Mutex<LimiterState>,
}

struct LimiterState {
    /// The names of the categories. The index of a name is the category's number in `rate_limit`.
    categories: Vec<&'static str>,
    rate_limit: LogRateLimit<{ usize::MAX }>,
}

impl LogLimiter {
    /// Allows `max_lines` log lines of each category per `interval`.
    pub fn new(max_lines: u32, interval: Duration) -> Self {
        let state = LimiterState { categories: Vec::new(), rate_limit: LogRateLimit::new(interval) };
        Self { max_lines, state: Mutex::new(state) }
    }

    /// Returns `None` if a line of `category` must be suppressed at `now`. Otherwise returns how many lines of
    /// that category were suppressed since the last one was logged.
    pub fn allow(&self, category: &'static str, now: Instant) -> Option<u64> {
        let mut state = lock(&self.state);
        let number = state.find_or_add(category);
        state.rate_limit.say(number, self.max_lines, now)
    }
}

impl LimiterState {
    /// Returns the number of a category.
    fn find_or_add(&mut self, category: &'static str) -> usize {
        if let Some(number) = self.categories.iter().position(|name| *name == category) {
            return number;
        }
        self.categories.push(category);
        self.categories.len() - 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_category_has_its_own_limit_and_count() {
        let minute = Duration::from_secs(60);
        let (limiter, start) = (LogLimiter::new(2, minute), Instant::now());
        let allowed = ["a", "a", "b", "a", "a"].map(|category| limiter.allow(category, start));
        assert_eq!(allowed, [Some(0), Some(0), Some(0), None, None]);
        assert_eq!(["a", "b"].map(|category| limiter.allow(category, start + minute)), [Some(2), Some(0)]);
    }
}
