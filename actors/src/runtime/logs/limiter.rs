//! Limits repeated log lines outside the node's own log.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use memberlist_protocol::internal::lock;
use memberlist_protocol::util::rate_limit::LogRateLimit;

/// A [`LogRateLimit`] that threads can share, and whose categories have names instead of numbers.
pub struct LogLimiter {
    lines: u32,
    /// The names of the categories, in the order of their numbers, and their limits.
    state: Mutex<(Vec<&'static str>, LogRateLimit<{ usize::MAX }>)>,
}

impl LogLimiter {
    /// Allows `lines` log lines of each category per `interval`.
    pub fn new(lines: u32, interval: Duration) -> Self {
        Self { lines, state: Mutex::new((Vec::new(), LogRateLimit::new(interval))) }
    }

    /// Returns `None` if a line of `category` must be suppressed at `now`. Otherwise returns how many lines of
    /// that category were suppressed since the last one was logged.
    pub fn allow(&self, category: &'static str, now: Instant) -> Option<u64> {
        let (names, limit) = &mut *lock(&self.state);
        let number = names.iter().position(|name| *name == category).unwrap_or_else(|| {
            names.push(category);
            names.len() - 1
        });
        limit.say(number, self.lines, now)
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
