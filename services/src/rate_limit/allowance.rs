//! Shows operators what a key has left.
//!
//! Applications do not get this, because a test before the count would let concurrent requests pass the limit.

use std::time::Duration;

use super::limiter::{RateLimiter, new_check};
use super::messages::{Check, Checked};

/// An operator can wait longer than a client.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The allowance of a key, according to its owner.
#[derive(Clone, Copy, Debug)]
pub struct Allowance {
    /// The number of requests that would be allowed now.
    pub remaining: u32,
    /// The time until the next request would be allowed.
    pub retry_after: Duration,
}

/// Asks the key's owner, without counting a request. Returns `None` if the owner does not respond.
pub async fn allowance(limiter: &RateLimiter, key: &str) -> Option<Allowance> {
    // A cost of 0 counts nothing.
    let mut response = ask_owner(limiter, new_check(key, 0)).await?;
    if matches!(response, Checked::Allowed { remaining: 0 }) {
        // The wait follows from the key's debt, which only a refusal contains. The highest cost provokes a refusal.
        response = ask_owner(limiter, new_check(key, u32::MAX)).await?;
    }

    match response {
        Checked::Allowed { remaining } => Some(Allowance { remaining, retry_after: Duration::ZERO }),
        Checked::Refused { remaining, debt, limit, .. } => {
            // The response's own retry time is for the highest cost. This is the time for a cost of 1.
            let excess = debt.saturating_add(limit.interval).saturating_sub(limit.window);
            Some(Allowance { remaining, retry_after: Duration::from_nanos(excess) })
        }
        Checked::Elsewhere(_) | Checked::Gone => None,
    }
}

async fn ask_owner(limiter: &RateLimiter, check: Check) -> Option<Checked> {
    let state = &limiter.0.state;
    let owner = state.owners().of(check.slot).cloned();
    match owner {
        Some(owner) => limiter.send_check(&owner, check, state.now(), TIMEOUT).await,
        None => Some(state.respond(check)),
    }
}
