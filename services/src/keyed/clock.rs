//! The clock for leases, which keeps running while the machine is suspended.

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

/// Reads this clock together with the monotonic clock.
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

    // The two clocks are not read atomically, so a sample can be too low. Keep the highest sample.
    static MILLISECONDS: AtomicU64 = AtomicU64::new(0);
    thread_local! {
        /// The boot time of this thread's last sample.
        static SAMPLED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    }
    let read = |clock: ClockId| clock.now().map_or(Duration::ZERO, Duration::from);
    let boot = read(ClockId::CLOCK_BOOTTIME);
    let known = MILLISECONDS.load(Relaxed);
    // A suspension advances the boot time, so none has happened since a sample that is this recent.
    if boot < SAMPLED.get() + Duration::from_millis(1) {
        return Duration::from_millis(known);
    }
    SAMPLED.set(boot);
    let now = boot.saturating_sub(read(ClockId::CLOCK_MONOTONIC)).as_millis() as u64;
    // A difference of 1 ms is a rounding error, and would make runs in virtual time nondeterministic.
    if now <= known + 1 {
        return Duration::from_millis(known);
    }
    Duration::from_millis(now.max(MILLISECONDS.fetch_max(now, Relaxed)))
}

#[cfg(not(target_os = "linux"))]
fn suspended() -> Duration {
    Duration::ZERO
}
