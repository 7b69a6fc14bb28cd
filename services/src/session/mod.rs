//! A session store that replicates sessions to all replicas. Each web framework has a feature and a module:
//!
//! | framework | feature | module |
//! |---|---|---|
//! | `actix-session` 0.12, and `actix-identity` 0.10 | `actix-web`, `session`, or `actix-session-0_12` | `actix_session_0_12` |
//! | `tower-sessions` 0.15, and `axum-login` 0.19 | `axum`, or `tower-sessions-0_15` | `tower_sessions_0_15` |
//!
//! Open a [`ClusterSessionStore`] at startup, and give it to the middleware of that module.
//! Stop the HTTP server before the node leaves, as
//! [`GracefulShutdown`](actix_memberlist::GracefulShutdown) does, because a node that is leaving refuses writes.
//!
//! The [manual](https://github.com/actix-memberlist/actix-memberlist/blob/main/docs/services/sessions.md) has an example for
//! each framework, and describes the capacity. The
//! [guarantees](https://github.com/actix-memberlist/actix-memberlist/blob/main/docs/guarantees.md#sessions)
//! describe what happens in deploys, crashes and partitions.
//!
//! # Concurrent requests
//!
//! - An extension of the TTL waits for the other replicas only if it shortens the TTL, or if the session is
//!   about to expire.
//! - An extension does not undo a change, unless a partition separates the two for over an hour.
//! - A logout also ends concurrent renewals.
//! - A renewal ends the old key. For ten seconds, a request that still has the old key does not overwrite the
//!   new cookie, unless it renews or ends the session itself. That request never gets a key for the renewed
//!   state, and a logout with the old key after the renewal only removes the browser's cookie.
//!
//! # A replica that lacks a session
//!
//! After a pause, in a partition or with an old disk, a replica can get a valid cookie before it has the
//! session. If the session is under an hour old, the replica first asks its peers, for about a second. After
//! a failed attempt, the replica does not ask for ten seconds. If the session does not arrive, the request
//! has an empty session:
//!
//! - A request that only reads keeps its cookie, so the user stays logged in.
//! - A logout ends the session when the copies merge. With axum, it misses a renewal that a copy of the
//!   cookie gets in the meantime.
//! - A request that stores something, such as the token of a login form, gets a new session and cookie. The
//!   user must then log in again.
//! - `clear` and `remove` have no effect.
//! - With axum, `Session::id` still returns the cookie's ID, so check the session's fields instead.
//!
//! While a member is suspect or dead, the same applies to a session that appears to have expired, because
//! that member may have extended it. Otherwise, axum removes such a cookie. It also assumes that a missing
//! session has expired after its first TTL.
//!
//! # Without this library's middleware
//!
//! Use the framework's own middleware alone only if other code requires its type. An unsynced replica then
//! waits for ten seconds and responds with status 500. A request in flight during a renewal can log the user
//! out, and with axum, so can a replica that lacks the session. A full store can evict a login as early as a
//! visitor's session. A logout that is not final is only logged.
//!
//! If you pass the store to `SessionMiddleware::builder` yourself, or omit the `ClusterSessionLayer`, neither
//! a logout nor `end_where` ends a concurrent renewal, as with Redis. In these cases, and with
//! `ClusterSessionStore::middleware`, `end_where` also misses a login that is in progress.

// The private modules use these terms:
//
// - A *renewal* (`renew` in `actix-session`, `cycle_id` in `tower-sessions`) moves a session to a new key, and revokes
//   only the old key.
// - A session's *lineage* consists of all its keys, including those of concurrent renewals. A logout revokes the whole
//   lineage.
// - A session is *missing* if this replica lacks it, although it may be valid on another replica.
// - The *complete layer* is the axum layer that `ClusterSessionStore::layer` returns.

// Each framework uses only a part of the core.
#![cfg_attr(not(all(feature = "actix-session-0_12", feature = "axum")), allow(dead_code))]

#[cfg(feature = "actix-session-0_12")]
mod actix;
#[cfg(feature = "actix-session-0_12")]
pub mod actix_session_0_12;
mod allow_lists;
mod calls;
mod catch_up;
mod clock;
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
