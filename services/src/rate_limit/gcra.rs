//! The generic cell rate algorithm (GCRA), without a clock.
//!
//! Each request adds its cost, times the interval between two requests, to the *debt* of its key. Time repays the debt,
//! so the debt states the key's usage as the time that must pass until the key has its whole burst again. A request is
//! allowed if the debt then stays within the time that a whole burst takes to repay.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// A time or a duration, in nanoseconds.
pub(super) type Nanos = u64;

/// The result of a [check](super::RateLimiter::check).
///
/// Each replica remembers a refusal until its retry time.
/// A remembered refusal does not know of cheaper requests that other replicas have allowed since, so its
/// `remaining` and `retry_after` can be optimistic. The same is true of `remaining` for a cost above the
/// burst, which a replica refuses without asking the owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[must_use = "the request is limited only if you act on the decision"]
pub struct Decision {
    /// Whether the request is within the limit. A refused request is not counted, unless the key's owner became late
    /// while that request was in flight.
    pub is_allowed: bool,
    /// The number of further requests with a cost of 1 that would be allowed now.
    pub remaining: u32,
    /// The time until a refused request can be allowed. Zero if the request is allowed, and [`Duration::MAX`] if its
    /// cost exceeds the burst. At most one second if the request was refused because the key's owner did not respond.
    pub retry_after: Duration,
}

impl Decision {
    /// Returns [`retry_after`](Self::retry_after) in whole seconds, rounded up, for the header `Retry-After`.
    pub fn retry_after_seconds(&self) -> u64 {
        let seconds = self.retry_after.as_secs();
        if self.retry_after.subsec_nanos() > 0 { seconds.saturating_add(1) } else { seconds }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Limit {
    /// The debt of a request with a cost of 1. It is not zero.
    pub(super) interval: Nanos,
    /// The maximum debt, which is the debt of a whole burst.
    pub(super) window: Nanos,
}

impl Limit {
    /// Returns the decision for a key with this debt, and the debt afterwards.
    pub(super) fn decide(self, debt: Nanos, cost: u32) -> (Decision, Nanos) {
        let price = self.interval.saturating_mul(cost.into());
        let excess = debt.saturating_add(price).saturating_sub(self.window);
        let is_allowed = excess == 0;
        let new_debt = if is_allowed { debt + price } else { debt };

        let remaining = self.window.saturating_sub(new_debt) / self.interval;
        let remaining = remaining.try_into().unwrap_or(u32::MAX);
        let retry_after = if price > self.window { Duration::MAX } else { Duration::from_nanos(excess) };
        (Decision { is_allowed, remaining, retry_after }, new_debt)
    }

    /// Returns the limit of one of `hosts` replicas that decide independently. Its burst has room for at least one
    /// request of this cost, because such requests would otherwise all be refused.
    pub(super) fn share(self, hosts: u64, cost: u32) -> Self {
        let interval = self.interval.saturating_mul(hosts.max(1));
        let price = interval.saturating_mul(cost.into());
        Self { interval, window: self.window.max(price).min(MAX_DEBT) }
    }

    /// Returns a limit with the same burst, and with the rate of one of `hosts` replicas.
    pub(super) fn share_of_rate(self, hosts: u64) -> Self {
        // Stretching both times keeps the burst, which is their ratio. The window must not exceed `MAX_DEBT`.
        let divisor = hosts.min(MAX_DEBT / self.window).max(1);
        Self { interval: self.interval * divisor, window: self.window * divisor }
    }

    /// Converts a debt under an `other` limit into the debt for the same number of requests. The result is at most
    /// two windows, so that a wrong number cannot lock a key out for long.
    pub(super) fn convert(self, debt: Nanos, other: Self) -> Nanos {
        let converted = u128::from(debt) * u128::from(self.interval) / u128::from(other.interval.max(1));
        // Under a lowered limit, earlier requests must not count for more than one burst.
        let max = if other == self { 2 * self.window } else { self.window };
        converted.min(max.into()) as Nanos
    }
}

/// The longest window, which is ten years. Sums of a few windows and a time do not overflow.
pub(super) const MAX_DEBT: Nanos = 10 * 365 * 86_400 * 1_000_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Limit = Limit { interval: 100, window: 500 };

    #[test]
    fn burst_is_allowed_and_a_refusal_names_the_time_until_the_cost_fits() {
        let decide = |debt, cost| {
            let (decision, debt) = LIMIT.decide(debt, cost);
            (decision.is_allowed, decision.remaining, decision.retry_after.as_nanos(), debt)
        };
        assert_eq!(decide(0, 1), (true, 4, 0, 100));
        assert_eq!(decide(0, 5), (true, 0, 0, 500));
        assert_eq!(decide(401, 1), (false, 0, 1, 401));
        assert_eq!(decide(250, 3), (false, 2, 50, 250));
        assert_eq!(decide(250, 0), (true, 2, 0, 250));
        assert_eq!(LIMIT.decide(0, 6).0.retry_after_seconds(), u64::MAX);
        assert_eq!(LIMIT.decide(401, 1).0.retry_after_seconds(), 1);
    }

    #[test]
    fn changed_limit_keeps_the_number_of_used_requests_up_to_one_burst() {
        let convert = |debt, interval, window| LIMIT.convert(debt, Limit { interval, window });
        assert_eq!([30, 90, u64::MAX].map(|debt| convert(debt, 10, 500)), [300, 500, 500]);
        assert_eq!([700, u64::MAX].map(|debt| convert(debt, 100, 500)), [700, 1000]);
        assert_eq!([convert(700, 100, 900), convert(1, 0, 0)], [500, 100]);
    }
}
