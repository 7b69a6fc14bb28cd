//! Decides which waiting requests to drop while their handler is overloaded.
//!
//! Under a lasting overload, the oldest request in a queue is always about to expire. A handler that took that
//! request would be busy all the time, and answer nothing. So after an expiry, requests must start early.

use std::time::{Duration, Instant};

/// The time at which a request entered a queue, and its deadline.
#[derive(Clone, Copy)]
pub(crate) struct RequestTimes {
    pub(crate) since: Instant,
    pub(crate) until: Instant,
}

impl RequestTimes {
    pub(crate) fn timeout(self) -> Duration {
        self.until.saturating_duration_since(self.since)
    }
}

/// The overload of one handler. It lasts for one timeout after the latest expiry.
#[derive(Default)]
pub(crate) struct Overload {
    end: Option<Instant>,
    /// The timeout of the expired request. An impatient caller must not cost patient callers much of their time.
    timeout: Duration,
}

impl Overload {
    pub(crate) fn note_expiry(&mut self, timeout: Duration, now: Instant) {
        let end = now.checked_add(timeout);
        if end > self.end {
            *self = Self { end, timeout };
        }
    }

    #[inline]
    pub(crate) fn is_active(&self, now: Instant) -> bool {
        self.end.is_some_and(|end| now < end)
    }

    /// Returns the time by which a request must leave a queue, in which it may spend `1 / divisor` of its timeout.
    #[inline]
    pub(crate) fn start_by(&self, request: RequestTimes, divisor: u32, now: Instant) -> Instant {
        if !self.is_active(now) {
            return request.until;
        }
        let timeout = self.timeout.min(request.timeout());
        request.until - (timeout - timeout / divisor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiry_shortens_the_wait_for_one_timeout_and_spares_patient_callers() {
        let secs = Duration::from_secs;
        let start = crate::runtime::now();
        let mut overload = Overload::default();
        overload.note_expiry(secs(10), start);
        overload.note_expiry(secs(2), start);

        let longest_wait = |at, timeout| {
            let since = start + secs(at);
            (overload.start_by(RequestTimes { since, until: since + secs(timeout) }, 2, since) - since)
                .as_secs()
        };
        assert_eq!([4, 10, 100].map(|timeout| longest_wait(9, timeout)), [2, 5, 95]);
        assert_eq!([4, 10, 100].map(|timeout| longest_wait(10, timeout)), [4, 10, 100]);
    }
}
