//! The validity period of this node's certificate, and the warnings about it.

use std::time::Duration;

/// A validity period. All times are since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Lifetime {
    pub(super) from: Duration,
    pub(super) until: Duration,
}

/// Maximum time before a certificate's expiry at which warnings begin.
const MAX_WARNING_PERIOD: Duration = Duration::from_secs(30 * 24 * 3600);

/// Restricts expiry warnings to the last fifth of a certificate's validity period. Automatic renewal normally
/// happens after two thirds of the period, so a certificate that is renewed on time causes no warning.
const WARNING_PERIOD_DIVISOR: u32 = 5;

impl Lifetime {
    pub(super) fn contains(self, now: Duration) -> bool {
        (self.from..=self.until).contains(&now)
    }

    /// Returns a warning if the certificate is invalid at `now` or expires soon.
    pub(super) fn warning(self, now: Duration) -> Option<String> {
        if now > self.until {
            let elapsed = format_duration(now - self.until);
            return Some(format!("this node's certificate expired {elapsed} ago, so peers reject it"));
        }
        if now < self.from {
            let wait = format_duration(self.from - now);
            return Some(format!(
                "this node's certificate is not valid for another {wait}, so peers reject it; check the clock"
            ));
        }

        let remaining = self.until - now;
        if remaining >= self.warning_period() {
            return None;
        }
        let remaining = format_duration(remaining);
        Some(format!("this node's certificate expires in {remaining}, after which peers will reject it"))
    }

    /// Returns how long before the expiry the warnings begin.
    fn warning_period(self) -> Duration {
        let validity = self.until.saturating_sub(self.from);
        MAX_WARNING_PERIOD.min(validity / WARNING_PERIOD_DIVISOR)
    }
}

/// Formats a duration in the largest unit of which it has at least two.
fn format_duration(duration: Duration) -> String {
    let minutes = duration.as_secs() / 60;
    let hours = minutes / 60;
    let days = hours / 24;
    if days >= 2 {
        format!("{days} days")
    } else if hours >= 2 {
        format!("{hours} h")
    } else {
        format!("{minutes} min")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3600;
    const DAY: u64 = 24 * HOUR;

    /// Returns the warning, or an empty string if there is none. All times are in seconds.
    fn warning(from: u64, until: u64, now: u64) -> String {
        let lifetime = Lifetime { from: Duration::from_secs(from), until: Duration::from_secs(until) };
        lifetime.warning(Duration::from_secs(now)).unwrap_or_default()
    }

    #[test]
    fn certificate_warning_begins_with_the_last_part_of_its_validity() {
        // Certificates valid for a year, for a day and for decades.
        assert_eq!(warning(0, 365 * DAY, 330 * DAY), "");
        assert!(warning(0, 365 * DAY, 340 * DAY).contains("expires in 25 days"));
        assert_eq!(warning(0, DAY, 18 * HOUR), "");
        assert!(warning(0, DAY, 20 * HOUR).contains("expires in 4 h"));
        assert_eq!(warning(0, 30_000 * DAY, 20_000 * DAY), "");
    }

    #[test]
    fn validity_includes_both_of_its_ends() {
        let lifetime = Lifetime { from: Duration::from_secs(10), until: Duration::from_secs(20) };
        let is_valid = [9, 10, 20, 21].map(|now| lifetime.contains(Duration::from_secs(now)));
        assert_eq!(is_valid, [false, true, true, false]);
    }

    #[test]
    fn certificate_outside_its_validity_causes_a_warning() {
        assert!(warning(0, DAY, DAY + 3 * 60).contains("expired 3 min ago"));
        assert!(warning(10 * DAY, 20 * DAY, 3 * DAY).contains("not valid for another 7 days"));
    }
}
