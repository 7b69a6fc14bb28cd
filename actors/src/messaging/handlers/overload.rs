//! Decides which waiting requests to drop while their handler is overloaded.
//!
//! Under a lasting overload, the oldest request in a queue is always about to expire. A handler that took that
//! request would be busy all the time, and respond to nothing in time. After a request has expired, the handler
//! therefore counts as overloaded for a while, and a request may then spend only half of its timeout in the queue.

use std::time::{Duration, Instant};

/// The time at which a request entered a queue, and its deadline.
#[derive(Clone, Copy)]
pub(super) struct RequestTimes {
    pub(super) queued_at: Instant,
    pub(super) deadline: Instant,
}

impl RequestTimes {
    pub(super) fn timeout(self) -> Duration {
        self.deadline.saturating_duration_since(self.queued_at)
    }
}

/// The overload of one handler. It lasts for one timeout after the latest expiry.
#[derive(Default)]
pub(super) struct Overload {
    ends_at: Option<Instant>,
    /// The timeout of the request that has expired.
    expired_timeout: Duration,
}

impl Overload {
    /// Records that a request with this `timeout` has expired, which starts or prolongs the overload.
    pub(super) fn note_expiry(&mut self, timeout: Duration, now: Instant) {
        let Some(ends_at) = now.checked_add(timeout) else { return };
        let is_later = self.ends_at.is_none_or(|current_end| ends_at > current_end);
        if is_later {
            *self = Self { ends_at: Some(ends_at), expired_timeout: timeout };
        }
    }

    #[inline]
    pub(super) fn is_active(&self, now: Instant) -> bool {
        self.ends_at.is_some_and(|ends_at| now < ends_at)
    }

    /// Returns the time by which a request must leave its queue. Without an overload, that is the request's deadline.
    /// During an overload, the request may spend only half of its timeout in the queue.
    #[inline]
    pub(super) fn start_by(&self, request: RequestTimes, now: Instant) -> Instant {
        if !self.is_active(now) {
            return request.deadline;
        }

        // The expiry of a short timeout must not cost a request with a long timeout much of its time.
        let timeout = self.expired_timeout.min(request.timeout());
        request.deadline - timeout / 2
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

        let longest_wait = |queued_after, timeout| {
            let queued_at = start + secs(queued_after);
            let request = RequestTimes { queued_at, deadline: queued_at + secs(timeout) };
            let start_by = overload.start_by(request, queued_at);
            (start_by - queued_at).as_secs()
        };
        assert_eq!([4, 10, 100].map(|timeout| longest_wait(9, timeout)), [2, 5, 95]);
        assert_eq!([4, 10, 100].map(|timeout| longest_wait(10, timeout)), [4, 10, 100]);
    }
}
