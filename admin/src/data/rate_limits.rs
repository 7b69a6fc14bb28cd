//! Shows and resets the keys of the rate limiters that the application has exposed to operators.

use std::collections::BTreeMap;

use actix_memberlist::internal::lock;
use actix_memberlist_services::internal::allowance;
use actix_memberlist_services::rate_limit::RateLimiter;
use serde::Serialize;

use super::error::DataError;
use super::handle::ClusterData;
use super::map_file::quoted;

/// The allowance of one key of a rate limiter, according to the key's owner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct RateLimitStatus {
    /// The number of requests that would be allowed now.
    pub remaining: u32,
    /// The time until the next request would be allowed, in seconds, rounded up.
    pub retry_after_seconds: u64,
}

impl ClusterData {
    /// Returns the names of this node's rate limiters, each with whether it is exposed.
    pub fn rate_limiters(&self) -> BTreeMap<String, bool> {
        let mut is_exposed_by_name = BTreeMap::new();
        for started_name in self.node.metrics().rate_limits.into_keys() {
            is_exposed_by_name.insert(started_name.to_string(), false);
        }
        for exposed_name in lock(&self.rate_limiters).keys() {
            is_exposed_by_name.insert(exposed_name.clone(), true);
        }
        is_exposed_by_name
    }

    /// Returns what `key` has left, without counting a request. An unknown key has its whole burst. A limiter stores
    /// only hashes, so it cannot list its keys.
    ///
    /// # Errors
    /// Returns a [`DataError`] if the limiter is not exposed, or if the key's owner does not respond in two seconds.
    pub async fn rate_limit(&self, name: &str, key: &str) -> Result<RateLimitStatus, DataError> {
        let limiter = self.exposed_limiter(name)?;
        let Some(allowance) = allowance(&limiter, key).await else {
            return Err(DataError::Refused("the owner of the key did not answer; try again".to_owned()));
        };
        let retry_after_seconds = allowance.retry_after.as_secs_f64().ceil() as u64;
        Ok(RateLimitStatus { remaining: allowance.remaining, retry_after_seconds })
    }

    /// Calls [`RateLimiter::reset`].
    ///
    /// # Errors
    /// Returns a [`DataError`] if the limiter is not exposed, or if the key may still be limited.
    pub async fn reset_rate_limit(&self, name: &str, key: &str) -> Result<(), DataError> {
        let limiter = self.exposed_limiter(name)?;
        limiter.reset(key).await.map_err(DataError::from)
    }

    fn exposed_limiter(&self, name: &str) -> Result<RateLimiter, DataError> {
        if let Some(limiter) = lock(&self.rate_limiters).get(name) {
            return Ok(limiter.clone());
        }

        let is_started = self.node.metrics().rate_limits.contains_key(name);
        let name = quoted(name);
        if is_started {
            let message =
                format!("the rate limiter {name} is not exposed; see `ClusterData::expose_rate_limiter`");
            return Err(DataError::NotExposed(message));
        }
        Err(DataError::NotFound(format!(
            "this node has no rate limiter {name}; see `memberlist rate-limits`"
        )))
    }
}
