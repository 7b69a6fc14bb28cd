//! Decides when a graceful shutdown ends each of the application's WebSockets and event streams.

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
    Spreading { from: Instant, over: Duration },
    Closed,
}

pub(crate) struct ClientStreams {
    phase: Latest<Phase>,
    last_position: AtomicU32,
}

impl ClientStreams {
    pub(super) fn new() -> Self {
        Self { phase: Latest::new(Phase::Serving), last_position: AtomicU32::new(0) }
    }

    /// Returns a future that completes when a stream that is opened now must end.
    pub(crate) fn closing(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut phase = self.phase.follow();
        // A client that the load balancer sends back to this replica must not reconnect in a loop.
        let is_early = *phase.borrow() == Phase::Serving;
        let fraction = f64::from(self.last_position.fetch_add(GOLDEN_STEP, Relaxed)) / f64::from(u32::MAX);
        async move {
            let _ = phase.until(|phase| *phase != Phase::Serving).await;
            let current = *phase.borrow();
            let closed = phase.until(|phase| *phase == Phase::Closed);
            match current {
                Phase::Spreading { from, over } if is_early => {
                    _ = timeout_at((from + over.mul_f64(fraction)).into(), closed).await;
                }
                _ => _ = closed.await,
            }
        }
    }

    /// Ends the open streams one after the other, so that all are closed at `end`.
    pub(super) fn spread_until(&self, end: Instant) {
        let remaining = end.saturating_duration_since(now());
        if remaining > 2 * CLOSING_TIME {
            let over = remaining - END_MARGIN.min(remaining / 2);
            self.phase.replace(Phase::Spreading { from: now(), over });
        }
    }

    /// Ends the remaining streams, without waiting for them.
    pub(super) fn close_all(&self) {
        self.phase.replace(Phase::Closed);
    }

    /// Ends the remaining streams, and gives them time to close their connections.
    pub(super) async fn close_all_and_wait(&self) {
        let (mut has_streams, deadline) = (self.phase.has_followers(), now() + REACTION_TIMEOUT);
        self.close_all();
        while has_streams && now() < deadline {
            sleep(CLOSING_TIME).await;
            has_streams = self.phase.has_followers();
        }
    }
}
