//! Decides when a graceful shutdown ends each of the application's WebSockets and event streams.
//!
//! The streams are closed at different times during the drain delay, which is the period in which the server keeps
//! serving after the shutdown has begun. Otherwise all clients would reconnect at the same moment.

use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use tokio::time::{sleep, timeout_at};

use crate::runtime::{Latest, now};

/// The time that a stream needs to send its last frame.
const CLOSING_TIME: Duration = Duration::from_millis(100);

/// How long before the end of the drain delay the last stream is closed. actix-web waits a second for a client that
/// does not close its side, and any open connection delays its stop by another second.
const END_MARGIN: Duration = Duration::from_millis(1200);

/// The maximum time for which the server keeps running for streams that do not react.
const REACTION_TIMEOUT: Duration = Duration::from_millis(500);

/// 2^32 divided by the golden ratio. Its multiples are spread evenly over the range of `u32`, for any number of
/// streams.
const GOLDEN_STEP: u32 = 0x9e37_79b9;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Serving,
    /// The open streams are closed one after the other, within `duration` after `start`.
    Spreading {
        start: Instant,
        duration: Duration,
    },
    Closed,
}

pub(crate) struct ClientStreams {
    /// Each open stream follows this value, so followers indicate open streams.
    phase: Latest<Phase>,
    /// The point within the spreading period at which the next stream will be closed, scaled to the range of `u32`.
    next_position: AtomicU32,
}

impl ClientStreams {
    pub(super) fn new() -> Self {
        Self { phase: Latest::new(Phase::Serving), next_position: AtomicU32::new(0) }
    }

    /// Returns a future that completes when a stream that is opened now must end.
    pub(crate) fn closing(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut phase = self.phase.follow();
        let is_opened_before_shutdown = *phase.borrow() == Phase::Serving;
        // Each stream gets its own point within the spreading period. The addition wraps around.
        let position = self.next_position.fetch_add(GOLDEN_STEP, Relaxed);
        let fraction = f64::from(position) / f64::from(u32::MAX);

        async move {
            let _ = phase.until(|phase| *phase != Phase::Serving).await;

            let current_phase = *phase.borrow();
            let all_closed = phase.until(|phase| *phase == Phase::Closed);
            if let Phase::Spreading { start, duration } = current_phase
                && is_opened_before_shutdown
            {
                let closing_time = start + duration.mul_f64(fraction);
                let _ = timeout_at(closing_time.into(), all_closed).await;
            } else {
                // A stream that was opened during the shutdown stays open to the end. Otherwise a client that the load
                // balancer sends back to this replica would reconnect in a loop.
                let _ = all_closed.await;
            }
        }
    }

    /// Ends the open streams one after the other, so that all are closed at `end`. If too little time remains, this
    /// does nothing, and the streams end together in [`close_all`](Self::close_all).
    pub(super) fn spread_until(&self, end: Instant) {
        let remaining = end.saturating_duration_since(now());
        if remaining > 2 * CLOSING_TIME {
            let margin = END_MARGIN.min(remaining / 2);
            self.phase.replace(Phase::Spreading { start: now(), duration: remaining - margin });
        }
    }

    /// Ends the remaining streams, without waiting for them.
    pub(super) fn close_all(&self) {
        self.phase.replace(Phase::Closed);
    }

    /// Ends the remaining streams, and gives them time to close their connections.
    pub(super) async fn close_all_and_wait(&self) {
        // A stream stops following as soon as it is told to end, so check first. Each stream then gets at least
        // `CLOSING_TIME`.
        let mut has_streams = self.phase.has_followers();
        let deadline = now() + REACTION_TIMEOUT;
        self.close_all();

        while has_streams && now() < deadline {
            sleep(CLOSING_TIME).await;
            has_streams = self.phase.has_followers();
        }
    }
}
