//! Yields to the runtime between handlers that block the thread.
//!
//! tokio polls dozens of ready tasks before it checks timers and sockets. If each of those tasks blocks, a
//! host can neither renew its lease nor leave. All hosts on a thread share this state, because any actor on
//! the thread blocks every host.

use std::cell::Cell;
use std::time::{Duration, Instant};

use actix_memberlist::internal::now;

/// How long actors may block the thread before they must yield.
pub(crate) const TIME_SLICE: Duration = Duration::from_millis(20);

/// The minimum time for which actors are paused after they have blocked the thread. It equals the resolution
/// of tokio's timers. A poll that takes less time than this is not treated as blocking, so ordinary actors
/// are never delayed.
const MIN_PAUSE: Duration = Duration::from_millis(1);

/// A poll that takes at least this long is slow. After a slow poll, the host stops polling actors itself for
/// `SLOW_POLL_FACTOR` times as long. Otherwise a single poll of the host could run dozens of slow handlers.
const SLOW_POLL: Duration = Duration::from_micros(50);
const SLOW_POLL_FACTOR: u32 = 8;

thread_local! {
    /// The start and the end of the period after the latest slow poll.
    static AFTER_SLOW_POLL: Cell<Option<(Instant, Instant)>> = const { Cell::new(None) };
    static BLOCKED_FOR: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    /// The start time and the latest possible end time of the current pause, during which no actor on this
    /// thread is polled.
    static CURRENT_PAUSE: Cell<Option<(Instant, Instant)>> = const { Cell::new(None) };
    static LEASE_STORE_CALLS: Cell<usize> = const { Cell::new(0) };
}

/// Records the duration of an actor's poll, which started at `began`. Pauses all actors on this thread if
/// they have blocked the thread for too long.
pub(crate) fn record_poll(began: Instant) {
    let now = now();
    if now < began + SLOW_POLL {
        return;
    }

    let took = now - began;
    AFTER_SLOW_POLL.set(Some((now, now + took * SLOW_POLL_FACTOR)));
    if took >= MIN_PAUSE {
        let blocked_for = BLOCKED_FOR.take() + took;
        if blocked_for < TIME_SLICE {
            BLOCKED_FOR.set(blocked_for)
        } else {
            CURRENT_PAUSE.set(Some((now, now + blocked_for)))
        }
    }
}

/// Returns whether the handlers on this thread have recently been so quick that a host may run them in its
/// own task.
pub(crate) fn are_handlers_quick(now: Instant) -> bool {
    let period = AFTER_SLOW_POLL.get().filter(|(start, end)| (*start..*end).contains(&now));
    AFTER_SLOW_POLL.set(period);
    period.is_none()
}

/// Returns how long an actor must wait before calling this function again, or `None` if it may run now.
///
/// Actors are paused after they have blocked the thread for too long. The pause continues while a lease store
/// call is in flight, because such a call needs several iterations of the runtime. The pause is never longer
/// than the blocking that caused it, so an unavailable lease store costs at most half of the thread's time.
pub(crate) fn pause(now: Instant) -> Option<Duration> {
    let (began, latest_end) = CURRENT_PAUSE.get()?;
    // A pause that starts in the future belongs to an earlier test runtime on this thread.
    let paused_for = now.checked_duration_since(began);
    let paused_for = paused_for
        .filter(|paused_for| *paused_for < MIN_PAUSE || LEASE_STORE_CALLS.get() > 0 && now < latest_end);
    if paused_for.is_none() {
        CURRENT_PAUSE.set(None);
    }
    paused_for.map(|paused_for| (paused_for / 2).max(MIN_PAUSE))
}

/// A guard that marks a lease store call as in flight.
pub(crate) struct LeaseStoreCall(());

impl LeaseStoreCall {
    pub(crate) fn begin() -> Self {
        LEASE_STORE_CALLS.set(LEASE_STORE_CALLS.get() + 1);
        Self(())
    }
}

impl Drop for LeaseStoreCall {
    fn drop(&mut self) {
        LEASE_STORE_CALLS.set(LEASE_STORE_CALLS.get() - 1);
    }
}
