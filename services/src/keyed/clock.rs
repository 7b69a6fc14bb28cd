//! The clock of leases, which goes on while the machine is suspended.

use std::time::{Duration, Instant};

/// The longest time limit: it is as good as none, and clocks can still add it.
pub(super) const MAX_DURATION: Duration = Duration::from_secs(30 * 365 * 86_400);

/// The time, with what the machine has spent suspended. Compare it only with other times of this
/// clock.
pub(super) fn now() -> Instant {
    crate::state::now() + suspended()
}

/// How long the machine has been suspended since it booted: `Instant` leaves that out on Linux.
#[cfg(target_os = "linux")]
fn suspended() -> Duration {
    use std::sync::atomic::AtomicU64;
    use std::sync::atomic::Ordering::Relaxed;

    use nix::time::ClockId;

    // A reading is too low by the time between its two parts, so the highest one counts.
    static MILLISECONDS: AtomicU64 = AtomicU64::new(0);
    let read = |clock: ClockId| clock.now().map_or(Duration::ZERO, Duration::from);
    let now = read(ClockId::CLOCK_BOOTTIME).saturating_sub(read(ClockId::CLOCK_MONOTONIC)).as_millis() as u64;
    let known = MILLISECONDS.load(Relaxed);
    // A difference of one is rounding, and would keep a run in virtual time from repeating.
    if now <= known + 1 {
        return Duration::from_millis(known);
    }
    Duration::from_millis(now.max(MILLISECONDS.fetch_max(now, Relaxed)))
}

#[cfg(not(target_os = "linux"))]
fn suspended() -> Duration {
    Duration::ZERO
}
