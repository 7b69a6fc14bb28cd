//! Sessions for `tower-sessions` 0.15, which axum and `axum-login` 0.19 use. Requires the feature
//! `tower-sessions-0_15`.
//!
//! With the feature `axum`, `ClusterSessionStore::layer` returns the complete layer. Otherwise, pass a
//! [`ClusterSessionStore`] to `SessionManagerLayer::new`, and add a [`ClusterSessionLayer`] around that layer.
//!
//! - `create` always chooses a new ID.
//! - `load` returns `None` for a session that this replica does not have. Within a [`ClusterSessionLayer`] that
//!   you add yourself, the first load of a request returns an empty record instead, if the session may be valid
//!   on another replica.
//! - `save` changes only a valid session. As with Redis, it ignores an ID that is unknown, expired or deleted.
//! - A `save` with an unchanged state, as with `with_always_save`, only extends the session. It neither waits for the
//!   other replicas nor undoes a concurrent change.
//!
//! An ID of `tower-sessions` has 88 random bits, and encodes its creation time and its first TTL. If you sign
//! or encrypt the cookie, a session that replaces a missing session keeps the old ID, so always call
//! `cycle_id` at a login.

use async_trait::async_trait;
use tower_sessions_core::session::{Id as SessionId, Record};
use tower_sessions_core::session_store::{Error, SessionStore};

use self::adapter::Adapter;
#[cfg(feature = "axum")]
pub use self::complete_layer::CompleteSessionLayer;
pub use self::layer::{ClusterSessionLayer, ClusterSessionService};
use super::store::ClusterSessionStore;

mod adapter;
#[cfg(feature = "axum")]
mod complete_layer;
mod ids;
mod layer;
mod note;

#[async_trait]
impl SessionStore for ClusterSessionStore {
    async fn create(&self, record: &mut Record) -> Result<(), Error> {
        let adapter = Adapter::of(self);
        adapter.create(record).await.map_err(|error| adapter.report(error))
    }

    async fn save(&self, record: &Record) -> Result<(), Error> {
        let adapter = Adapter::of(self);
        adapter.save(record).await.map_err(|error| adapter.report(error))
    }

    async fn load(&self, id: &SessionId) -> Result<Option<Record>, Error> {
        let adapter = Adapter::of(self);
        adapter.load(*id).await.map_err(|error| adapter.report(error))
    }

    async fn delete(&self, id: &SessionId) -> Result<(), Error> {
        let adapter = Adapter::of(self);
        adapter.delete(*id).await.map_err(|error| adapter.report(error))
    }
}
