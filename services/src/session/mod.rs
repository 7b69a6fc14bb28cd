//! A store for [`actix_session`] that replicates sessions to all replicas. Requires the feature `session`.
//!
//! ```no_run
//! use actix_memberlist::Cluster;
//! use actix_memberlist_services::session::ClusterSessionStore;
//! use actix_web::{App, HttpServer};
//!
//! async fn serve(node: &Cluster) -> Result<(), Box<dyn std::error::Error>> {
//!     let store = ClusterSessionStore::open(node).await?;
//!     node.add_readiness_check(&store);
//!     let server = HttpServer::new(move || App::new().wrap(store.middleware().build()));
//!     server.bind(("127.0.0.1", 8080))?.run().await?;
//!     Ok(())
//! }
//! ```
//!
//! Stop the HTTP server before the node leaves, as [`GracefulShutdown`](actix_memberlist::GracefulShutdown)
//! does, because a node that is leaving refuses writes.
//!
//! # Guarantees
//!
//! - When `save`, `update` or `delete` returns `Ok`, every reachable, synced replica has the change. A replica
//!   is unreachable if the failure detector suspects it or has declared it dead. A replica is also unreachable
//!   if it has left a write unconfirmed for five seconds, until it has caught up. `update_ttl` waits for the
//!   other replicas in only two cases: the call shortens the TTL, or the session expires within
//!   [`SessionOptions::timeout`].
//! - A logout by [`Session::purge`](actix_session::Session::purge) is final. It is recorded in a set of
//!   revocations that outlives every session. Therefore, no `update` or `update_ttl` revives the session, on
//!   any replica or after a partition. Such a call returns `Ok` and has no effect, as if it had come just
//!   before the logout. `Session::clear` and `Session::remove` are ordinary updates, which a concurrent
//!   update can undo.
//! - Of two concurrent updates, the later one replaces the whole state. `update_ttl` does not undo a
//!   concurrent update, unless a partition separates the two for longer than [`SessionOptions::ttl`].
//! - A session expires after the TTL of its last write. Expiry is checked against
//!   [`Cluster::now`](actix_memberlist::Cluster::now) on the replica that reads it. A TTL of zero or less
//!   expires the session immediately. A TTL above [`SessionOptions::ttl`] is an error.
//! - A session key is valid for at most [`SessionOptions::max_lifetime`], however often its TTL is extended.
//!   After that time, the session behaves as if it was logged out.
//! - If a session expires during a request, `update` saves the state under a new key, as the stores of
//!   `actix-session` do. `update_ttl` leaves the session expired.
//! - Replicas store and send only hashes of session keys. Logs, errors and `Debug` contain no key and no
//!   state.
//!
//! # Failures
//!
//! - **Deploy:** no session is lost, provided that one replica runs at all times.
//! - **Crash:** acknowledged changes survive on the other reachable replicas. Writes wait until the failure
//!   detector suspects the crashed replica, which usually takes one to three seconds.
//! - **Partition or pause:** each side continues with its own copy. A login is unknown on the other side, and
//!   a session that was logged out **remains usable there**. This lasts until the copies merge, shortly after
//!   the partition heals. If all replicas of one side stop before that, the logins and logouts of that side
//!   are lost. A logout also revokes a key that was issued on the other side within the last
//!   [`SessionOptions::ttl`], if the middleware comes from [`middleware`](ClusterSessionStore::middleware).
//! - **Broken link between two replicas:** the failure detector suspects neither, because probes pass through
//!   a third replica. On both, the first login and the first logout wait for five seconds. All writes succeed,
//!   and reach the other replica through the periodic repair of shared maps.
//! - **Slow replica:** each write takes one round trip to that replica.
//! - **Replica with a smaller budget or a wrong clock:** when it cannot accept the sessions of its peers, it is
//!   unsynced. Writes on the other replicas do not wait for it.
//! - **All replicas stop:** all sessions are lost, because the store has no file.
//! - **Unsynced replica:** every call waits for the local copy to sync, and fails after
//!   [`SessionOptions::timeout`]. Pass the store to
//!   [`Cluster::add_readiness_check`](actix_memberlist::Cluster::add_readiness_check).
//! - **Full store:** writes that need more memory fail, and no session is evicted. An extension of the TTL is
//!   skipped instead, so users stay logged in until their sessions expire.
//! - **Full set of revocations:** revocations have a [separate budget](SessionOptions::max_revocation_bytes).
//!   If that budget is exhausted, `delete` still removes the session. It returns an error, because a
//!   concurrent update could restore the session. Renewals then fail too, including a login that renews an
//!   existing session.
//!
//! The middleware turns each error into status 500, and the store logs one error every ten seconds at most.
//! After [`SessionError::Unconfirmed`], the change continues to replicate. The clocks of the replicas must
//! differ by less than an hour, and by much less than the TTL.
//!
//! # Renewal
//!
//! [`Session::renew`](actix_session::Session::renew) reaches a store as a `delete` and a `save`. If a renewal
//! ran concurrently with a logout, the `save` could keep the session alive under a new key. Inside a
//! middleware from [`middleware`](ClusterSessionStore::middleware), the store therefore treats a `save` as a
//! renewal if it directly follows a `delete` in the same task. Every other `delete` is a logout. A logout
//! also revokes all keys that concurrent renewals have issued, unless a partition hides it for longer than
//! `max_lifetime`. The limits are:
//!
//! - If you pass the store to `SessionMiddleware::builder` yourself, each renewal is a logout and an
//!   unrelated login, as with Redis. A concurrent logout does not revoke its new key.
//! - The revocation of renewed keys is sent just after `delete` has returned. Such a key can work until it
//!   arrives, and remains valid if the replica crashes or leaves at that moment.
//! - If a logout arrives with a key that was already replaced, the middleware finds no session and does not
//!   call the store. The new key remains valid.
//! - If one task handles a logout and then a login without yielding, as a test or HTTP pipelining can, the
//!   pair counts as a renewal. The old key is still revoked.
//!
//! # Cookie key
//!
//! The first replica derives the cookie key from the cluster key with HKDF-SHA256, and shares the result.
//! Later replicas adopt that cookie key, so a rotation of the cluster key ends no session. The cookie key
//! changes only after all replicas have stopped.
//!
//! Without a cluster key, the cookie key depends only on the store's name and is not secret. Sessions still
//! cannot be forged, because the cookie holds only a session key with 178 random bits.
//!
//! A replica that builds its middleware while it is cut off from its peers cannot adopt their cookie key. If
//! the cluster key has changed since the first replica started, the replica derives the wrong cookie key. The
//! replica then logs an error, and [`sync_state`](ClusterSessionStore::sync_state) returns `Unsynced` until
//! you restart that replica.
//!
//! To manage the key yourself, use [`middleware_with_key`](ClusterSessionStore::middleware_with_key).

mod confirmation;
mod cookie_key;
mod error;
mod key;
mod options;
mod record;
mod revocations;
mod store;
#[cfg(test)]
mod tests;

pub use self::error::SessionError;
pub use self::options::SessionOptions;
pub use self::store::ClusterSessionStore;
