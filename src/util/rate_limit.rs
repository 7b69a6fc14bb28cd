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
const BUCKET_CAPACITY: Duration = Duration::from_secs(1);

impl TokenBucket {
    /// Creates a bucket that allows `rate` events per second. A rate of 0 is treated as 1.
    pub fn new(rate: usize) -> Self {
        let rate = u32::try_from(rate.max(1)).unwrap_or(u32::MAX);
        Self { refill_interval: Duration::from_secs(1) / rate, full_at: None }
    }

    /// Takes a token at `now`, and returns whether a token was available.
    pub fn take(&mut self, now: Instant) -> bool {
        // Each token that is taken postpones the time at which the bucket is full again.
        let full_at = self.full_at.map_or(now, |full_at| full_at.max(now));
        let postponed = full_at + self.refill_interval;
        let is_allowed = postponed <= now + BUCKET_CAPACITY;
        if is_allowed {
            self.full_at = Some(postponed);
        }
        is_allowed
    }
}

/// Maximum number of keys that a keyed rate limit tracks. At the limit, events for new keys are denied until
/// the oldest key expires.
const MAX_KEYS: usize = 1024;

/// A rate limit that allows each key at most one event per interval.
#[derive(Debug)]
pub struct KeyedRateLimit<K> {
    interval: Duration,
    /// The time of each key's last event. The queue's "next due" time is therefore that of the oldest event.
    last: TimerQueue<K>,
}

impl<K: Ord + Clone> KeyedRateLimit<K> {
    /// Creates a rate limit that allows each key at most one event per `interval`.
    pub fn new(interval: Duration) -> Self {
        Self { interval, last: TimerQueue::default() }
    }

    /// Returns whether an event for `key` is allowed at `now`.
    pub fn allows(&self, key: &K, now: Instant) -> bool {
        match self.last.get(key) {
            Some(last_event) => self.has_expired(last_event, now),
            None => self.last.len() < MAX_KEYS || self.has_expired_key(now),
        }
    }

    /// Records an event for `key` at `now`. Further events for that key are denied until the interval has
    /// elapsed.
    pub fn note(&mut self, key: K, now: Instant) {
        while self.has_expired_key(now) {
            self.last.pop();
        }
        self.last.set(key, now);
    }

    fn has_expired_key(&self, now: Instant) -> bool {
        self.last.next_due().is_some_and(|oldest_event| self.has_expired(oldest_event, now))
    }

    fn has_expired(&self, event_time: Instant, now: Instant) -> bool {
        now.saturating_duration_since(event_time) >= self.interval
    }
}

/// The rate-limiting state of one log category during the current interval.
#[derive(Clone, Copy, Debug, Default)]
struct LogWindow {
    /// The end of the rate-limiting interval. An interval starts when its first line is logged.
    until: Option<Instant>,
    /// Number of lines that were logged in the interval.
    logged: u32,
    /// Number of suppressed lines that have not been reported yet.
    left_out: u64,
}

impl LogWindow {
    #[inline]
    fn has_ended(&self, now: Instant) -> bool {
        self.until.is_none_or(|until| until <= now)
    }

    fn has_suppressed_lines(&self) -> bool {
        self.left_out > 0
    }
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

    /// Decides whether a line in `category` may be logged at `now`, given a limit of `max_lines` lines per
    /// interval.
    ///
    /// Returns `None` if the line must be suppressed. Otherwise, returns the number of previously suppressed
    /// lines that have not been reported yet.
    #[doc(alias = "allow")]
    pub fn say(&mut self, category: usize, max_lines: u32, now: Instant) -> Option<u64> {
        if category >= N {
            return None;
        }

        let window = self.windows.entry(category).or_default();
        if window.has_ended(now) {
            let suppressed = window.left_out;
            *window = LogWindow { until: Some(now + self.interval), logged: 1, left_out: 0 };
            Some(suppressed)
        } else if window.logged < max_lines {
            window.logged += 1;
            Some(0)
        } else {
            window.left_out += 1;
            None
        }
    }

    /// Returns `true` if `category` has no active rate-limiting interval at `now`. In that case, the next
    /// line in the category starts a new interval.
    pub fn is_over(&self, category: usize, now: Instant) -> bool {
        self.windows.get(&category).is_none_or(|window| window.has_ended(now))
    }

    /// Returns the number of lines in `category` that were suppressed and have not been reported yet.
    #[doc(alias = "suppressed")]
    pub fn unsaid(&self, category: usize) -> u64 {
        self.windows.get(&category).map_or(0, |window| window.left_out)
    }

    /// Returns the earliest time at which [`LogRateLimit::left_out`] will have suppressed lines to report.
    /// Returns `None` if there are no such lines.
    pub fn due(&self) -> Option<Instant> {
        let unreported = self.windows.values().filter(|window| window.has_suppressed_lines());
        unreported.filter_map(|window| window.until).min()
    }

    /// Finds a log category that has suppressed lines and whose rate-limiting interval has ended. Returns the
    /// category and the number of suppressed lines, so that a summary can be logged.
    ///
    /// The summary is treated as the first line of a new interval, so a continuing flood is reported once per
    /// interval.
    pub fn left_out(&mut self, now: Instant) -> Option<(usize, u64)> {
        let (&category, _) =
            self.windows.iter().find(|(_, window)| window.has_suppressed_lines() && window.has_ended(now))?;
        // The first line of an interval is allowed whatever the limit is.
        let suppressed = self.say(category, 0, now)?;
        Some((category, suppressed))
    }

    /// Finds a log category that has unreported suppressed lines. Returns the category and the number of
    /// those lines, and resets that count.
    ///
    /// This method does not wait for the rate-limiting interval to end. It is used for the final report at
    /// shutdown.
    #[doc(alias = "flush")]
    pub fn last_words(&mut self) -> Option<(usize, u64)> {
        let (category, window) = self.windows.iter_mut().find(|(_, window)| window.has_suppressed_lines())?;
        let suppressed = std::mem::take(&mut window.left_out);
        Some((*category, suppressed))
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
