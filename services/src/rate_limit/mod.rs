//! A rate limiter whose limit holds across all replicas, with middleware for actix-web and tower.
//!
//! Start with [`Services::rate_limiter`](crate::Services::rate_limiter). The
//! [manual](https://github.com/actix-memberlist/actix-memberlist/blob/main/docs/rate-limits.md) has examples, and
//! lists the guarantees.

#[cfg(feature = "rate-limit-actix-web")]
mod actix;
pub(crate) mod allowance;
#[cfg(feature = "axum")]
mod axum;
mod builder;
mod client_address;
mod gcra;
mod limiter;
mod messages;
mod owners;
mod proxy_warning;
#[cfg(test)]
pub(crate) mod released;
mod reset;
#[cfg(any(feature = "rate-limit-actix-web", feature = "rate-limit-tower"))]
mod response_headers;
mod shard;
mod slot_set;
mod state;
mod table;
#[cfg(feature = "rate-limit-tower")]
mod tower;
mod upkeep;

pub use self::builder::{RateLimiterBuilder, RateLimiterError};
pub use self::client_address::{ClientAddress, InvalidAddressHeader, InvalidProxy};
pub use self::gcra::Decision;
pub use self::limiter::RateLimiter;
pub use self::reset::ResetError;
#[cfg(feature = "rate-limit-tower")]
pub use self::tower::{AsyncKey, RateLimitLayer, RateLimitService};
pub(crate) use self::upkeep::NodeLimiters;
