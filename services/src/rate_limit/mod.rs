//! A rate limiter whose limit holds across all replicas, with middleware for actix-web and tower.
//!
//! Start with [`Services::rate_limiter`](crate::Services::rate_limiter). The
//! [manual](https://github.com/actix-memberlist/actix-memberlist/blob/main/docs/services/rate-limits.md) has examples, and the
//! [guarantees](https://github.com/actix-memberlist/actix-memberlist/blob/main/docs/guarantees.md#rate-limits)
//! describe what happens in deploys, crashes and partitions.
//!
//! # Owners
//!
//! The limiter uses the generic cell rate algorithm (GCRA). Each key has one owner among the eligible
//! replicas. A check costs one round trip to the key's owner, unless the key is local. The links to the
//! owners stay open, at the cost of one small request to each owner every 20 seconds. A late owner gets up to
//! ten such requests per second from each replica, until it responds in time. The replicas' clocks do not
//! matter.
//!
//! A flood of refused requests causes almost no traffic, because each replica remembers a refusal until its
//! retry time. A replica does not remember a refusal from an owner with another limit, or one that
//! `refuse_without_owner` has caused.
//!
//! # When the owner changes
//!
//! - In a deploy, the old owner passes the usage to the new owner. A key that is busy in that moment can get
//!   one extra burst for each move. A rolling deploy moves a key about twice, and at most once for each
//!   replica that starts or stops.
//! - Replicas learn of a move within a fraction of a second. Until then, each replica that considers itself
//!   the owner of a key grants that key's limit.
//! - A deploy may change the limit. Each key follows the limit of its current owner, and keeps its number of
//!   used requests, up to one burst. While a deploy raises the burst, an old replica still refuses a cost
//!   above its own burst.
//! - If the owner crashes or loses its machine, each of its keys can get one extra burst.
//! - After a crash, the replicas keep to their [shares](RateLimiterBuilder::timeout) until one second
//!   after they have learned of the crash. In that time, they report to the new owner what they have allowed,
//!   so that no key gets those requests twice. If a replica learns of the crash only after that time, a key can
//!   get that replica's share twice.
//! - In a partition, each side allows the whole limit, and a side that does not have a key's owner starts with a full
//!   burst. When the partition heals, the higher usage counts.
//! - If an owner stalls, each of its keys can get one extra burst. If that owner is declared dead and then resumes, a
//!   busy key can get a second extra burst, because the owner decides before it has received the usage.
//!
//! With `whole_burst_without_owner`, each extra burst becomes one burst for each replica.
//!
//! # `RateLimit` headers
//!
//! Use `middleware_with_headers(key)` in actix-web, or `layer(key).with_headers()` in axum, to let clients
//! slow down before they are refused. The headers follow an IETF draft, draft-ietf-httpapi-ratelimit-headers.
//! For a limiter named `api`, with 100 requests a minute and a burst of 20, they are:
//!
//! ```text
//! RateLimit-Policy: "api";q=20;w=12
//! RateLimit: "api";r=19;t=1
//! ```
//!
//! A key regains `q` requests in `w` seconds. It has `r` requests left, and regains the next one within `t`
//! seconds. In a refusal, `t` equals `Retry-After`. Nested limiters each add their own values. While a key's
//! owner does not respond, `r` and `t` are only estimates.
//!
//! If a script on another origin reads `Retry-After` or `RateLimit`, list them as exposed headers in your
//! CORS settings.
//!
//! # Cargo features
//!
//! The features `actix-web` and `axum` include the middleware. To get it without sessions, enable
//! `rate-limit-actix-web`, or `rate-limit-tower` for any tower server. `rate-limit-tower` has only `layer`
//! and `layer_async`.

// The private modules use these terms. `gcra` defines a key's debt.
//
// - A *host* is a replica that has put an *offer* to own slots into the registry.
// - Keys are hashed to slots. Each slot has one host as its *owner*, which normally decides.
// - An owner is *late* if it does not respond in time. Each replica then decides alone from its *share* of the limit.
//   It records what it allows as *charges*, and passes them to the owner afterwards.
// - A slot is *orphaned* for a short time after its owner has crashed.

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
