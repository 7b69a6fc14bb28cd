//! Elapsed time for `Display` and JSON output.
//!
//! The protocol logic takes the current time as an argument. Formatting traits cannot, so they read the clock
//! here. No protocol decision depends on this module.

use std::time::{Duration, Instant};

/// Returns the time elapsed since `since`, or zero if `since` is in the future, as can happen with a
/// simulated clock.
fn elapsed(since: Instant) -> Duration {
    Instant::now().saturating_duration_since(since)
}

/// Returns the elapsed time in seconds, with millisecond precision.
pub(crate) fn elapsed_seconds(since: Instant) -> f64 {
    elapsed(since).as_millis() as f64 / 1000.0
}

/// Formats the elapsed time, such as `2m 10s`.
pub(crate) fn format_elapsed(since: Instant) -> String {
    format_two_units(elapsed(since))
}

/// Formats the two largest units of a duration. Milliseconds are shown only below one second.
fn format_two_units(duration: Duration) -> String {
    let truncated = match duration.as_secs() {
        0 => Duration::from_millis(duration.subsec_millis().into()),
        seconds => Duration::from_secs(seconds),
    };
    let all_units = humantime::format_duration(truncated).to_string();
    let largest_units: Vec<_> = all_units.split(' ').take(2).collect();
    largest_units.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_shows_two_largest_units() {
        for (millis, expected) in [
            (0, "0s"),
            (350, "350ms"),
            (1_999, "1s"),
            (130_200, "2m 10s"),
            (3_600_000, "1h"),
            (2 * 86_400_000 + 3_723_000, "2days 1h"),
        ] {
            assert_eq!(format_two_units(Duration::from_millis(millis)), expected);
        }
    }

    #[test]
    fn future_instant_has_zero_elapsed_time() {
        let later = Instant::now() + Duration::from_secs(3600);
        assert_eq!((format_elapsed(later).as_str(), elapsed_seconds(later)), ("0s", 0.0));
    }
}
