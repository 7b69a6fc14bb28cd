//! The response headers `RateLimit` and `RateLimit-Policy`, from the IETF's draft-ietf-httpapi-ratelimit-headers.

use super::gcra::{Decision, Limit, Nanos};
use super::limiter::RateLimiter;

const SECOND: Nanos = 1_000_000_000;

/// Formats the headers of one limiter.
pub(super) struct ResponseHeaders {
    name: String,
    policy: String,
    /// The time in which a key regains one request, rounded up.
    interval_seconds: u64,
}

impl ResponseHeaders {
    pub(super) fn new(limiter: &RateLimiter) -> Self {
        let state = &limiter.0.state;
        let Limit { interval, window } = state.settings.rules.limit;
        let burst = window / interval;

        // Each interval was rounded up by less than a nanosecond, which must not add a second to the window.
        let seconds = (window - burst + 1).div_ceil(SECOND);
        // A window that is extended to whole seconds has room for more than the burst.
        let quota = burst.max(seconds * SECOND / interval);

        let name = quote(&state.name);
        let policy = format!("{name};q={quota};w={seconds}");
        Self { name, policy, interval_seconds: interval.div_ceil(SECOND) }
    }

    /// Returns the names and values of the headers. Both are lists, so nested limiters each append their own.
    pub(super) fn of<V: TryFrom<String>>(
        &self,
        decision: Decision,
    ) -> impl Iterator<Item = (&'static str, V)> {
        let seconds =
            if decision.is_allowed { self.interval_seconds } else { decision.retry_after_seconds() };
        let usage = format!("{};r={};t={seconds}", self.name, decision.remaining);

        // The conversion cannot fail, because the values are printable ASCII.
        let headers = [("ratelimit-policy", self.policy.clone()), ("ratelimit", usage)];
        headers.into_iter().filter_map(|(name, value)| Some((name, value.try_into().ok()?)))
    }
}

/// A string in a structured header is limited to printable ASCII, so other bytes are percent-encoded.
fn quote(name: &str) -> String {
    let mut quoted = String::from('"');
    for byte in name.bytes() {
        if byte.is_ascii_graphic() && !b"\"\\%".contains(&byte) {
            quoted.push(byte.into());
        } else {
            quoted += &format!("%{byte:02X}");
        }
    }
    quoted + "\""
}
