//! Decides whether the next request goes to its handler, waits for a turn, or is dropped.
//!
//! [`Shedding`] drops requests while a handler is overloaded or stuck. [`BatchSize`] limits how many messages a handler
//! gets before its responses are sent.

use std::time::{Duration, Instant};

use super::deadline::{is_late, last_late_deadline};
use super::overload::{Overload, RequestTimes};

/// The maximum number of messages that one pass hands to an actor, which then gets a turn.
pub(super) const MAX_BATCH_SIZE: usize = 64;

/// Expired requests stay in the mailbox of a stuck actor. Once they have this size, the actor gets only single
/// requests, called probes, until it returns a result.
const MAX_ABANDONED_BYTES: usize = 256 << 20;

/// The minimum size with which a request counts towards [`MAX_ABANDONED_BYTES`].
const MIN_BYTES_PER_REQUEST: usize = 4096;

/// The time between two probes, unless the first probe expires earlier.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The probes stay in the mailbox too. Each time that they have added this size, the time between them doubles.
const BYTES_PER_DOUBLING: usize = 32 << 20;

/// If a batch takes this long, the handler may be one that blocks its thread.
const SLOW_BATCH_THRESHOLD: Duration = Duration::from_millis(5);

/// Drops the requests that the handler would not respond to in time.
#[derive(Default)]
pub(super) struct Shedding {
    pub(super) overload: Overload,
    /// The size of the requests that have expired in the actor's mailbox since the handler's last result.
    abandoned_bytes: usize,
    /// The earliest time at which a stuck actor gets its next probe.
    next_probe: Option<Instant>,
}

impl Shedding {
    /// Returns a time such that any request with a later deadline may start without a call to [`admit`](Self::admit).
    /// Returns `None` if the handler is overloaded or stuck.
    pub(super) fn admits_all_after(&self, now: Instant) -> Option<Instant> {
        let is_healthy = !self.overload.is_active(now) && self.abandoned_bytes < MAX_ABANDONED_BYTES;
        is_healthy.then(|| last_late_deadline(now))
    }

    /// Returns the time by which the handler must start a request, or `None` if the request must be dropped. If the
    /// actor is stuck, an admitted request is its probe, and the following requests are dropped until the next probe.
    pub(super) fn admit(&mut self, request: RequestTimes, now: Instant) -> Option<Instant> {
        let start_by = self.overload.start_by(request, now);
        if is_late(start_by, now) {
            return None;
        }

        let is_stuck = self.abandoned_bytes >= MAX_ABANDONED_BYTES;
        if is_stuck {
            if self.next_probe.is_some_and(|next_probe| now < next_probe) {
                return None;
            }
            self.next_probe = Some(match (self.abandoned_bytes - MAX_ABANDONED_BYTES) / BYTES_PER_DOUBLING {
                0 => request.deadline.min(now + PROBE_INTERVAL),
                doublings => now + PROBE_INTERVAL * 2_u32.saturating_pow(doublings as u32),
            });
        }
        Some(start_by)
    }

    /// Records that a request of `len` bytes has expired, and may still be in the actor's mailbox.
    pub(super) fn note_cancelled(&mut self, len: usize) {
        self.abandoned_bytes = self.abandoned_bytes.saturating_add(len.max(MIN_BYTES_PER_REQUEST));
    }

    /// Records that the handler has returned a result, and is therefore not stuck.
    #[inline]
    pub(super) fn note_result(&mut self) {
        self.abandoned_bytes = 0;
        self.next_probe = None;
    }
}

/// Limits the messages that an actor on the pump's thread gets in one turn.
///
/// An actor empties its mailbox before the pump can send any response. With a slow synchronous handler, the first
/// caller would wait for 63 other messages. So batches start small, and grow while they are quick.
#[derive(Default)]
pub(super) struct BatchSize {
    size: usize,
    /// The time from which the current batch counts as slow.
    slow_from: Option<Instant>,
}

impl BatchSize {
    /// Returns the size of the batch that begins now.
    pub(super) fn next(&mut self, now: Instant) -> usize {
        let was_quick = self.slow_from.is_some_and(|slow_from| now < slow_from);
        self.slow_from = Some(now + SLOW_BATCH_THRESHOLD);

        self.size = if was_quick { MAX_BATCH_SIZE.min(self.size * 2) } else { 1 };
        self.size
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::now;

    #[test]
    fn stuck_handler_gets_only_probes_until_it_returns_a_result() {
        let start = now();
        let admits = |shedding: &mut Shedding, millis| {
            let queued_at = start + Duration::from_millis(millis);
            let request = RequestTimes { queued_at, deadline: queued_at + 10 * PROBE_INTERVAL };
            shedding.admit(request, queued_at).is_some()
        };
        let mut shedding = Shedding::default();

        shedding.note_cancelled(MAX_ABANDONED_BYTES - MIN_BYTES_PER_REQUEST);
        assert_eq!([0, 0].map(|at| admits(&mut shedding, at)), [true, true]);

        assert!(shedding.admits_all_after(start).is_some());
        shedding.note_cancelled(1);
        assert!(shedding.admits_all_after(start).is_none());
        assert_eq!([0, 999, 1000, 1001].map(|at| admits(&mut shedding, at)), [true, false, true, false]);

        shedding.note_result();
        assert!(admits(&mut shedding, 1002));
    }

    #[test]
    fn probes_of_an_impatient_caller_stay_small_over_a_day() {
        const SIZE: usize = 1 << 20;
        let start = now();
        let mut shedding = Shedding::default();
        for tenths in 0..24 * 36_000 {
            let queued_at = start + Duration::from_millis(100) * tenths;
            let request = RequestTimes { queued_at, deadline: queued_at + Duration::from_millis(100) };
            if shedding.admit(request, queued_at).is_some() {
                shedding.note_cancelled(SIZE);
            }
        }
        assert!(shedding.abandoned_bytes < 3 * MAX_ABANDONED_BYTES, "{}", shedding.abandoned_bytes);
    }

    #[test]
    fn batches_grow_until_one_is_slow() {
        let start = now();
        let mut batch = BatchSize::default();
        let sizes =
            [0, 4, 8, 8, 8, 8, 8, 8, 13].map(|millis| batch.next(start + Duration::from_millis(millis)));
        assert_eq!(sizes, [1, 2, 4, 8, 16, 32, 64, 64, 1]);
    }
}
