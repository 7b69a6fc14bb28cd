//! Yields to the runtime between handlers that block the thread.
//!
//! tokio polls dozens of ready tasks before it checks timers and sockets. If each of those tasks blocks, a
//! host of keyed actors can neither renew its lease nor leave. This module therefore measures the actors'
//! polls, and pauses the actors when necessary. All hosts on a thread share the measurements, because any
//! actor on the thread blocks every host.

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

#[derive(Clone, Copy)]
struct Period {
    start: Instant,
    end: Instant,
}

thread_local! {
    /// The period after the latest slow poll, during which hosts do not poll actors themselves.
    static AFTER_SLOW_POLL: Cell<Option<Period>> = const { Cell::new(None) };
    /// How long actors have blocked this thread since the last pause.
    static BLOCKED_FOR: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    /// The current pause, during which no actor on this thread is polled. The pause may end early.
    static CURRENT_PAUSE: Cell<Option<Period>> = const { Cell::new(None) };
    /// The number of lease store calls that are in flight on this thread.
    static LEASE_STORE_CALLS: Cell<usize> = const { Cell::new(0) };
}

/// Records the duration of an actor's poll, which has just ended. After a slow poll, [`are_handlers_quick`] is false
/// for a while. If the actors have blocked the thread for a whole `TIME_SLICE`, all of them are paused.
pub(crate) fn record_poll(poll_start: Instant) {
    let now = now();
    if now < poll_start + SLOW_POLL {
        return;
    }

    let duration = now - poll_start;
    AFTER_SLOW_POLL.set(Some(Period { start: now, end: now + duration * SLOW_POLL_FACTOR }));
    if duration < MIN_PAUSE {
        return;
    }

    let blocked_for = BLOCKED_FOR.take() + duration;
    if blocked_for < TIME_SLICE {
        BLOCKED_FOR.set(blocked_for);
    } else {
        CURRENT_PAUSE.set(Some(Period { start: now, end: now + blocked_for }));
    }
}

/// Returns whether the handlers on this thread have recently been so quick that a host may run them in its
/// own task.
pub(crate) fn are_handlers_quick(now: Instant) -> bool {
    let Some(period) = AFTER_SLOW_POLL.get() else { return true };
    if (period.start..period.end).contains(&now) {
        return false;
    }

    AFTER_SLOW_POLL.set(None);
    true
}

/// Returns how long an actor must wait before calling this function again, or `None` if it may run now.
///
/// Actors are paused after they have blocked the thread for too long. The pause continues while a lease store
/// call is in flight, because such a call needs several iterations of the runtime. The pause is never longer
/// than the blocking that caused it, so an unavailable lease store costs at most half of the thread's time.
pub(crate) fn required_pause(now: Instant) -> Option<Duration> {
    let pause = CURRENT_PAUSE.get()?;
    let Some(paused_for) = now.checked_duration_since(pause.start) else {
        // A pause that starts in the future belongs to an earlier test runtime on this thread.
        CURRENT_PAUSE.set(None);
        return None;
    };

    let awaits_lease_store = LEASE_STORE_CALLS.get() > 0 && now < pause.end;
    if paused_for >= MIN_PAUSE && !awaits_lease_store {
        CURRENT_PAUSE.set(None);
        return None;
    }
    // The longer the pause lasts, the less often the actors check for its end.
    Some((paused_for / 2).max(MIN_PAUSE))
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
