//! Detects a main connection that has silently stopped working, for example because a NAT gateway has forgotten it.
//!
//! The keepalive needs 15 s for that. This watch is quicker, but runs only while the link waits for the peer.
//!
//! The timeout doubles whenever a new connection stalls too, until the keepalive's 15 s are the shorter limit. During a
//! handshake, or if only the bulk connection is silent, the limit is `tcp_timeout`.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The silence after which a connection without latency is replaced. The ping follows the first silent interval, which
/// leaves TCP a second for two retransmissions.
const MIN_TIMEOUT: Duration = Duration::from_millis(1500);

/// The number of round trips that are added to [`MIN_TIMEOUT`].
const ROUND_TRIPS: u32 = 3;

/// The state of the connection in one check interval.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Activity {
    /// Data has arrived.
    Active,
    /// No data has arrived, but the timeout has not been reached yet.
    Silent,
    /// No data has arrived for so long that the connection must be replaced.
    Stalled,
}

pub(super) struct StallWatch {
    timer: Pin<Box<Sleep>>,
    is_running: bool,
    /// Whether data has arrived in the current interval.
    has_received: bool,
    /// The silence is measured in checks, so that a pause of this process counts as one interval.
    silent_checks: u32,
    shortest_round_trip: Duration,
    /// Lengthens the timeout if replacing earlier connections has not helped, because the path may just be slow.
    timeout_factor: u32,
}

impl StallWatch {
    /// Creates a running watch. The duration of the `handshake` serves as the first round-trip time.
    pub(super) fn new(handshake: Duration, timeout_factor: u32) -> Self {
        Self {
            timer: Box::pin(sleep(CHECK_INTERVAL)),
            is_running: true,
            has_received: false,
            silent_checks: 0,
            shortest_round_trip: handshake,
            timeout_factor,
        }
    }

    /// Starts the watch, unless it is already running.
    pub(super) fn start(&mut self) {
        if self.is_running {
            return;
        }

        self.is_running = true;
        self.has_received = false;
        self.silent_checks = 0;
        self.next_interval();
    }

    pub(super) fn stop(&mut self) {
        self.is_running = false;
    }

    pub(super) fn note_received(&mut self) {
        self.has_received = true;
    }

    pub(super) fn note_round_trip(&mut self, round_trip: Duration) {
        self.shortest_round_trip = self.shortest_round_trip.min(round_trip);
    }

    /// Returns to the usual timeout if a resent message has shown that the path is not slow.
    pub(super) fn note_resend_duration(&mut self, duration: Duration) {
        if duration < CHECK_INTERVAL {
            self.timeout_factor = 1;
        }
    }

    /// Waits for the end of the current interval. The caller must then [`stop`](Self::stop) the watch, or
    /// [continue](Self::next_interval) it.
    pub(super) fn poll_check(&mut self, cx: &mut Context<'_>) -> Poll<Activity> {
        if !self.is_running {
            return Poll::Pending;
        }
        ready!(self.timer.as_mut().poll(cx));

        if std::mem::take(&mut self.has_received) {
            self.silent_checks = 0;
            return Poll::Ready(Activity::Active);
        }
        self.silent_checks += 1;

        let usual_timeout = MIN_TIMEOUT + self.shortest_round_trip * ROUND_TRIPS;
        let timeout = usual_timeout.saturating_mul(self.timeout_factor);
        // Round to the nearest check, so that the latency of a LAN does not add a whole interval.
        let silence = CHECK_INTERVAL * self.silent_checks + CHECK_INTERVAL / 2;
        Poll::Ready(if silence >= timeout { Activity::Stalled } else { Activity::Silent })
    }

    pub(super) fn next_interval(&mut self) {
        self.timer.as_mut().reset(Instant::now() + CHECK_INTERVAL);
    }
}
