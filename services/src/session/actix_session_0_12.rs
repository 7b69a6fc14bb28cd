//! Sessions for `actix-session` 0.12. Requires the feature `actix-session-0_12`, which `session` enables.
//!
//! The application must use `actix-session` 0.12 too, or `actix-identity` 0.10. With another version, it compiles, but
//! a login sets no cookie.
//!
//! `visit_deadline` of `actix-identity` stores the time of each request, which makes every page a write that waits for
//! all replicas. For an idle timeout, prefer a TTL with `TtlExtensionPolicy::OnEveryRequest`.
//!
//! ```no_run
//! use actix_memberlist::Cluster;
//! use actix_memberlist_services::prelude::*;
//! use actix_web::{App, HttpServer};
//!
//! async fn serve(node: &Cluster) -> Result<(), Box<dyn std::error::Error>> {
//!     let store = ClusterSessionStore::open(node).await?;
//!     let server = HttpServer::new(move || App::new().wrap(ClusterSessionMiddleware::new(&store)));
//!     server.bind(("127.0.0.1", 8080))?.run().await?;
//!     Ok(())
//! }
//! ```

use std::sync::Arc;

use actix_session::config::SessionMiddlewareBuilder;
use actix_web::cookie::Key;

use super::actix::middleware;
pub use super::actix::middleware::ClusterSessionMiddleware;
use super::cookie_key::Secret;
use super::deletion::PendingDeletion;
use super::store::{Caller, ClusterSessionStore};

impl ClusterSessionStore {
    /// Returns a builder for the middleware of `actix-session` 0.12, with the store's TTL and the cluster's cookie key.
    ///
    /// Use this only if other code requires the type `SessionMiddleware`. Otherwise, use
    /// [`ClusterSessionMiddleware`], because the plain middleware has these limits:
    ///
    /// - It cannot change its cookie key. If it was built before the replica learned the key, and the cluster key has
    ///   changed since the first replica started, then its key is wrong. The replica then logs an error, refuses
    ///   logins, and is unready until all middlewares have been built again, as in a restart.
    /// - On an unsynced replica, a request waits for [`SessionOptions::timeout`](super::SessionOptions::timeout), and
    ///   fails with status 500.
    /// - A request that changes a session during its renewal sets the old cookie again, which logs the user out.
    /// - The store treats a `save` as a renewal if it directly follows a `delete` in the same task. A logout therefore
    ///   revokes the keys of concurrent renewals only just after it has returned.
    pub fn middleware(&self) -> SessionMiddlewareBuilder<Self> {
        let secret = self.sessions.cookie_key.pin_secret();
        self.builder(Key::derive_from(&*secret), Some(secret))
    }

    /// Returns a builder like [`middleware`](Self::middleware), with your own cookie key. Pass the same key on every
    /// replica.
    ///
    /// Unless other code requires the type `SessionMiddleware`, use [`ClusterSessionMiddleware::cookie_key`].
    pub fn middleware_with_key(&self, key: Key) -> SessionMiddlewareBuilder<Self> {
        self.builder(key, None)
    }

    fn builder(&self, key: Key, secret: Option<Arc<Secret>>) -> SessionMiddlewareBuilder<Self> {
        let pending_deletion = PendingDeletion::new(self.sessions.clone());
        let store = self.with_caller(Caller::PlainMiddleware { pending_deletion, secret });
        middleware::builder(store, key)
    }
}
