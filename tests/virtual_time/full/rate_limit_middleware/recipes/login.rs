use std::time::Duration;

use actix_memberlist_services::Services;
use actix_memberlist_services::rate_limit::{RateLimiter, RateLimiterError};

#[derive(Debug, PartialEq)]
pub enum Login {
    Accepted,
    WrongPassword,
    RetryAfter(Duration),
}

#[derive(Clone)]
pub struct LoginLimits {
    addresses: RateLimiter,
    accounts: RateLimiter,
}

impl LoginLimits {
    pub fn start(services: &Services) -> Result<Self, RateLimiterError> {
        let hour = Duration::from_secs(3600);
        Ok(Self {
            addresses: services.rate_limiter("login-addresses", 100, hour).start()?,
            accounts: services.rate_limiter("login-accounts", 5, hour).start()?,
        })
    }

    /// `verify` checks the password.
    pub async fn attempt(&self, address: &str, account: &str, verify: impl Future<Output = bool>) -> Login {
        // The address comes first, so that a refused address cannot lock further accounts.
        for (limiter, key) in [(&self.addresses, address), (&self.accounts, account)] {
            let decision = limiter.check(key).await;
            if !decision.is_allowed {
                return Login::RetryAfter(decision.retry_after);
            }
        }

        if !verify.await {
            return Login::WrongPassword;
        }
        if let Err(error) = self.accounts.reset(account).await {
            tracing::warn!(%error, "earlier login attempts may still count");
        }
        Login::Accepted
    }
}
