//! The lease clock, which keeps running while the machine is suspended.
//!
//! A lease expires for the peers even while its holder is suspended, but the monotonic clock of Linux stops
//! during that time. The lease clock is the monotonic clock plus the total time spent suspended.

use std::time::{Duration, Instant};

use actix_memberlist::internal;

/// The maximum timeout. It is effectively infinite, but can be added to an `Instant` without overflow.
pub(crate) const MAX_DURATION: Duration = Duration::from_secs(30 * 365 * 86_400);

/// The maximum time between two ticks of a host. An idle host ticks too, because its watchdog needs the heartbeat. Such a
/// tick must [visit no slot](super::slot_table).
pub(crate) const TICK_INTERVAL: Duration = Duration::from_millis(250);

/// One point in time on both clocks.
#[derive(Clone, Copy)]
pub(crate) struct Reading {
    pub(crate) monotonic: Instant,
    pub(crate) lease: Instant,
}

/// Reads the lease clock together with the monotonic clock.
pub(crate) fn read() -> Reading {
    let monotonic = internal::now();
    Reading { monotonic, lease: monotonic + suspended() }
}

/// Returns the current time, including time spent suspended. Compare the result only with other values from
/// this clock.
pub(crate) fn now() -> Instant {
    read().lease
}

/// Returns the time `age` before `now`, or `now` if the platform cannot represent that time.
pub(crate) fn before(now: Instant, age: Duration) -> Instant {
    now.checked_sub(age.min(MAX_DURATION)).unwrap_or(now)
}

/// Returns how long the machine has been suspended since boot, which `Instant` excludes on Linux.
#[cfg(target_os = "linux")]
fn suspended() -> Duration {
    use std::cell::Cell;
    use std::sync::atomic::AtomicU64;
    use std::sync::atomic::Ordering::Relaxed;

    use nix::time::ClockId;

    /// The minimum time between two samples on one thread.
    const SAMPLE_INTERVAL: Duration = Duration::from_millis(1);
    /// The highest sample so far. A sample can be too low, because the two clocks are not read atomically.
    static SUSPENDED_MILLIS: AtomicU64 = AtomicU64::new(0);
    thread_local! {
        /// The time since boot at which this thread took its last sample.
        static LAST_SAMPLED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    }

    let read_clock = |clock: ClockId| clock.now().map_or(Duration::ZERO, Duration::from);
    let since_boot = read_clock(ClockId::CLOCK_BOOTTIME);
    let known_millis = SUSPENDED_MILLIS.load(Relaxed);
    // A suspension advances the boot time, so none has happened since a sample that is this recent.
    if since_boot < LAST_SAMPLED.get() + SAMPLE_INTERVAL {
        return Duration::from_millis(known_millis);
    }

    LAST_SAMPLED.set(since_boot);
    let awake = read_clock(ClockId::CLOCK_MONOTONIC);
    let sampled_millis = since_boot.saturating_sub(awake).as_millis() as u64;
    // A difference of 1 ms is a rounding error, and would make runs in virtual time nondeterministic.
    if sampled_millis <= known_millis + 1 {
        return Duration::from_millis(known_millis);
    }

    let previous_millis = SUSPENDED_MILLIS.fetch_max(sampled_millis, Relaxed);
    Duration::from_millis(sampled_millis.max(previous_millis))
}

#[cfg(not(target_os = "linux"))]
fn suspended() -> Duration {
    Duration::ZERO
}
