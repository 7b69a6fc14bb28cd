//! A session store that replicates sessions to all replicas. Each web framework has a feature and a module:
//!
//! | framework | feature | module |
//! |---|---|---|
//! | `actix-session` 0.12 | `actix-web`, `session`, or `actix-session-0_12` | `actix_session_0_12` |
//! | `actix-session` 0.11, and `actix-identity` 0.9 | `actix-session-0_11` | `actix_session_0_11` |
//! | `tower-sessions` 0.15, and `axum-login` 0.19 | `axum`, or `tower-sessions-0_15` | `tower_sessions_0_15` |
//!
//! Open a [`ClusterSessionStore`] at startup, with [`SessionOptions::with_readiness_check`],
//! and give it to the middleware of
//! that module. Stop the HTTP server before the node leaves, as
//! [`GracefulShutdown`](actix_memberlist::GracefulShutdown) does, because a node that is leaving refuses writes.
//!
//! The [manual](https://github.com/actix-memberlist/actix-memberlist/blob/main/docs/sessions.md) has an example for
//! each framework, and describes the guarantees, the capacity, and what happens in deploys, crashes and partitions.

// Each framework uses only a part of the core.
#![cfg_attr(not(all(feature = "actix-session-0_12", feature = "tower-sessions-0_15")), allow(dead_code))]

#[cfg(any(feature = "actix-session-0_11", feature = "actix-session-0_12"))]
mod actix;
#[cfg(feature = "actix-session-0_11")]
pub mod actix_session_0_11;
#[cfg(feature = "actix-session-0_12")]
pub mod actix_session_0_12;
mod allow_lists;
mod calls;
mod catch_up;
mod confirmation;
mod cookie_key;
mod deletion;
mod ending;
mod error;
mod eviction;
mod files;
mod id;
mod key;
mod layout;
mod lookup;
mod options;
mod other_tasks;
mod random;
mod recent;
mod record;
#[cfg(test)]
mod released;
mod renewal;
mod request;
mod revocations;
mod rules;
mod scan;
mod sessions;
mod stamp;
mod state;
mod store;
mod stored;
#[cfg(test)]
mod tests;
#[cfg(feature = "tower-sessions-0_15")]
pub mod tower_sessions_0_15;
mod upkeep;

#[cfg(feature = "actix-session-0_12")]
pub use self::actix_session_0_12::ClusterSessionMiddleware;
pub use self::error::SessionError;
pub use self::options::SessionOptions;
pub(crate) use self::state::field_of;
pub use self::store::ClusterSessionStore;
