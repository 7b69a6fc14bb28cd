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
    /// Returns a warning if the certificate is invalid at `now` or expires soon.
    pub(super) fn warning(self, now: Duration) -> Option<String> {
        let soon = MAX_WARNING_PERIOD.min(self.until.saturating_sub(self.from) / WARNING_PERIOD_DIVISOR);
        if let Some(over) = now.checked_sub(self.until).filter(|over| !over.is_zero()) {
            Some(format!("this node's certificate expired {} ago, so peers reject it", format_duration(over)))
        } else if now < self.from {
            let early = format_duration(self.from - now);
            Some(format!(
                "this node's certificate is not valid for another {early}, so peers reject it; check the clock"
            ))
        } else {
            let left = self.until - now;
            (left < soon).then(|| {
                format!(
                    "this node's certificate expires in {}, after which peers will reject it",
                    format_duration(left)
                )
            })
        }
    }
}

fn format_duration(duration: Duration) -> String {
    let minutes = duration.as_secs() / 60;
    match minutes {
        0..120 => format!("{minutes} min"),
        120..2880 => format!("{} h", minutes / 60),
        _ => format!("{} days", minutes / 1440),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_warning_begins_with_the_last_part_of_its_validity() {
        const HOUR: u64 = 3600;
        const DAY: u64 = 24 * HOUR;
        let warning = |from: u64, until: u64, now: u64| {
            let [from, until, now] = [from, until, now].map(Duration::from_secs);
            Lifetime { from, until }.warning(now).unwrap_or_default()
        };
        // Certificates valid for a year, for a day and for decades.
        assert_eq!(warning(0, 365 * DAY, 330 * DAY), "");
        assert!(warning(0, 365 * DAY, 340 * DAY).contains("expires in 25 days"));
        assert_eq!(warning(0, DAY, 18 * HOUR), "");
        assert!(warning(0, DAY, 20 * HOUR).contains("expires in 4 h"));
        assert_eq!(warning(0, 30_000 * DAY, 20_000 * DAY), "");
        assert!(warning(0, DAY, DAY + 3 * 60).contains("expired 3 min ago"));
        assert!(warning(10 * DAY, 20 * DAY, 3 * DAY).contains("not valid for another 7 days"));
    }
}
