//! Rate limits for events that untrusted peers can trigger repeatedly.
//!
//! | limit | allows |
//! |---|---|
//! | [`TokenBucket`] | a fixed number of events per second |
//! | [`KeyedRateLimit`] | one event per key and interval |
//! | [`LogRateLimit`] | a few log lines per category and interval, and counts the suppressed lines |

use std::time::{Duration, Instant};

use crate::internal::SortedMap;
use crate::util::timer_queue::TimerQueue;

/// A token bucket that allows a fixed number of events per second, with bursts of up to one second's worth.
#[derive(Clone, Copy, Debug)]
pub struct TokenBucket {
    /// The time needed to refill one token.
    refill_interval: Duration,
    /// The instant at which the bucket is full again.
    full_at: Option<Instant>,
}

/// The capacity of a token bucket, expressed as the time needed to refill an empty bucket.
const SECOND: Duration = Duration::from_secs(1);

impl TokenBucket {
    /// Creates a bucket that allows `rate` events per second. A rate of 0 is treated as 1.
    pub fn new(rate: usize) -> Self {
        Self { refill_interval: SECOND / u32::try_from(rate.max(1)).unwrap_or(u32::MAX), full_at: None }
    }

    /// Takes a token at `now`, and returns whether a token was available.
    pub fn take(&mut self, now: Instant) -> bool {
        let full_at = self.full_at.map_or(now, |full_at| full_at.max(now)) + self.refill_interval;
        let allowed = full_at <= now + SECOND;
        if allowed {
            self.full_at = Some(full_at);
        }
        allowed
    }
}

/// Maximum number of keys that a keyed rate limit tracks. At the limit, events for new keys are denied until
/// the oldest key expires.
const MAX_KEYS: usize = 1024;

/// A rate limit that allows each key at most one event per interval.
#[derive(Debug)]
pub struct KeyedRateLimit<K> {
    interval: Duration,
    /// The time of each key's last event.
    last: TimerQueue<K>,
}

impl<K: Ord + Clone> KeyedRateLimit<K> {
    /// Creates a rate limit that allows each key at most one event per `interval`.
    pub fn new(interval: Duration) -> Self {
        Self { interval, last: TimerQueue::default() }
    }

    /// Returns whether an event for `key` is allowed at `now`.
    pub fn allows(&self, key: &K, now: Instant) -> bool {
        let is_over = |last| now.saturating_duration_since(last) >= self.interval;
        match self.last.get(key) {
            Some(last) => is_over(last),
            None => self.last.len() < MAX_KEYS || self.last.next_due().is_some_and(is_over),
        }
    }

    /// Records an event for `key` at `now`. Further events for that key are denied until the interval has
    /// elapsed.
    pub fn note(&mut self, key: K, now: Instant) {
        while self.last.next_due().is_some_and(|last| now.saturating_duration_since(last) >= self.interval) {
            self.last.pop();
        }
        self.last.set(key, now);
    }
}

/// The rate-limiting state of one log category during the current interval.
#[derive(Clone, Copy, Debug, Default)]
struct LogWindow {
    /// The end of the rate-limiting interval. An interval starts when its first line is logged.
    until: Option<Instant>,
    logged: u32,
    left_out: u64,
}

/// A rate limiter for log lines, with a separate limit for each of `N` log categories.
///
/// Allows a few lines per category in each interval and counts the suppressed lines, so that a flood is
/// reported without filling the log. Categories are numbered from 0 to `N - 1`. Lines with any other category
/// number are always suppressed.
#[derive(Clone, Debug)]
pub struct LogRateLimit<const N: usize> {
    interval: Duration,
    /// The rate-limiting state of each log category. This is a map rather than an array, because most
    /// categories are never logged.
    windows: SortedMap<usize, LogWindow>,
}

impl<const N: usize> LogRateLimit<N> {
    /// Creates a rate limiter with the given interval length. Each log category has its own interval, which
    /// starts when the first line in that category is logged.
    pub fn new(interval: Duration) -> Self {
        Self { interval, windows: SortedMap::new() }
    }

    /// Decides whether a line in log category `kind` may be logged at `now`, given a limit of `most` lines
    /// per interval.
    ///
    /// Returns `None` if the line must be suppressed. Otherwise, returns the number of previously suppressed
    /// lines that have not been reported yet.
    #[doc(alias = "allow")]
    pub fn say(&mut self, kind: usize, most: u32, now: Instant) -> Option<u64> {
        let interval = self.interval;
        if kind >= N {
            return None;
        }
        let window = self.windows.entry(kind).or_default();
        if window.until.is_none_or(|until| until <= now) {
            let left_out = window.left_out;
            *window = LogWindow { until: Some(now + interval), logged: 1, left_out: 0 };
            return Some(left_out);
        }
        if window.logged < most {
            window.logged += 1;
            return Some(0);
        }
        window.left_out += 1;
        None
    }

    /// Returns `true` if log category `kind` has no active rate-limiting interval at `now`. In that case, the
    /// next line in the category starts a new interval.
    pub fn is_over(&self, kind: usize, now: Instant) -> bool {
        let until = self.windows.get(&kind).and_then(|window| window.until);
        until.is_none_or(|until| until <= now)
    }

    /// Returns the number of lines in log category `kind` that were suppressed and have not been reported
    /// yet.
    #[doc(alias = "suppressed")]
    pub fn unsaid(&self, kind: usize) -> u64 {
        self.windows.get(&kind).map_or(0, |window| window.left_out)
    }

    /// Returns the earliest time at which [`LogRateLimit::left_out`] will have suppressed lines to report.
    /// Returns `None` if there are no such lines.
    pub fn due(&self) -> Option<Instant> {
        self.windows.values().filter(|window| window.left_out > 0).filter_map(|window| window.until).min()
    }

    /// Finds a log category that has suppressed lines and whose rate-limiting interval has ended. Returns the
    /// category and the number of suppressed lines, so that a summary can be logged.
    ///
    /// The summary is treated as the first line of a new interval, so a continuing flood is reported once per
    /// interval.
    pub fn left_out(&mut self, now: Instant) -> Option<(usize, u64)> {
        let over = |window: &LogWindow| window.left_out > 0 && window.until.is_none_or(|until| until <= now);
        let (&kind, _) = self.windows.iter().find(|(_, window)| over(window))?;
        Some((kind, self.say(kind, 0, now)?))
    }

    /// Finds a log category that has unreported suppressed lines. Returns the category and the number of
    /// those lines, and resets that count.
    ///
    /// This method does not wait for the rate-limiting interval to end. It is used for the final report at
    /// shutdown.
    #[doc(alias = "flush")]
    pub fn last_words(&mut self) -> Option<(usize, u64)> {
        let (kind, window) = self.windows.iter_mut().find(|(_, window)| window.left_out > 0)?;
        Some((*kind, std::mem::take(&mut window.left_out)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_bucket_allows_its_rate_and_saves_up_one_second() {
        let (mut bucket, start) = (TokenBucket::new(100), Instant::now());
        let taken = |bucket: &mut TokenBucket, now| (0..1000).filter(|_| bucket.take(now)).count();
        assert_eq!(taken(&mut bucket, start), 100);
        assert_eq!(taken(&mut bucket, start + Duration::from_millis(250)), 25);
        assert_eq!(taken(&mut bucket, start + Duration::from_secs(60)), 100);
        assert_eq!(taken(&mut bucket, start + Duration::from_secs(60)), 0);
        assert_eq!(taken(&mut TokenBucket::new(1), start), 1);
    }

    #[test]
    fn keys_are_limited_per_interval_and_bounded() {
        let (mut limiter, now) = (KeyedRateLimit::new(Duration::from_secs(1)), Instant::now());
        limiter.note(1, now);
        assert!(!limiter.allows(&1, now + Duration::from_millis(999)));
        assert!(limiter.allows(&1, now + Duration::from_secs(1)));
        assert!(limiter.allows(&2, now));
        for key in 0..MAX_KEYS {
            limiter.note(key, now);
        }
        assert!(!limiter.allows(&9999, now));
        assert!(limiter.allows(&9999, now + Duration::from_secs(1)), "the oldest has expired");
        limiter.note(9999, now + Duration::from_secs(1));
        assert_eq!(limiter.last.len(), 1);
    }

    const MINUTE: Duration = Duration::from_secs(60);

    #[test]
    fn flood_is_logged_once_and_summarized_each_interval() {
        let (mut throttle, start) = (LogRateLimit::<2>::new(MINUTE), Instant::now());
        let logged = (0..10_000).filter_map(|_| throttle.say(0, 1, start)).count();
        assert_eq!(logged, 1);
        assert_eq!(throttle.due(), Some(start + MINUTE));
        assert_eq!(throttle.left_out(start + MINUTE - Duration::from_nanos(1)), None);
        assert_eq!(throttle.left_out(start + MINUTE), Some((0, 9_999)));
        assert_eq!((throttle.left_out(start + MINUTE), throttle.due()), (None, None));
        // The flood continues. The report counted as the first line of the new interval.
        assert_eq!(throttle.say(0, 1, start + MINUTE), None);
        assert_eq!(throttle.left_out(start + 2 * MINUTE), Some((0, 1)));
    }

    #[test]
    fn kind_is_logged_at_once_after_a_quiet_interval() {
        let (mut throttle, start) = (LogRateLimit::<1>::new(MINUTE), Instant::now());
        assert_eq!(throttle.say(0, 1, start), Some(0));
        assert_eq!(throttle.due(), None, "nothing was suppressed");
        assert_eq!(throttle.say(0, 1, start + MINUTE), Some(0));
        assert_eq!(throttle.say(0, 1, start + MINUTE), None);
        assert_eq!(
            throttle.say(0, 1, start + 3 * MINUTE),
            Some(1),
            "the suppressed line was not reported yet"
        );
    }

    #[test]
    fn kinds_have_separate_limits() {
        let (mut throttle, start) = (LogRateLimit::<2>::new(MINUTE), Instant::now());
        for logged in [Some(0), Some(0), Some(0), None] {
            assert_eq!(throttle.say(1, 3, start), logged);
        }
        assert_eq!(throttle.say(0, 1, start), Some(0));
        assert_eq!(throttle.say(2, 1, start), None, "there is no such kind");
        assert_eq!((throttle.last_words(), throttle.last_words()), (Some((1, 1)), None));
    }
}
