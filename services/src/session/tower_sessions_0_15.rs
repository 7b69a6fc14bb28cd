//! Sessions for `tower-sessions` 0.15, which axum and `axum-login` 0.19 use. Requires the feature
//! `tower-sessions-0_15`.
//!
//! Pass a [`ClusterSessionStore`] to `SessionManagerLayer::new`, and add a [`ClusterSessionLayer`] around that layer.
//!
//! - `create` always chooses a new ID.
//! - `save` changes only a valid session. As with Redis, it ignores an ID that is unknown, expired or deleted.
//! - A `save` with an unchanged state, as with `with_always_save`, only extends the session. It neither waits for the
//!   other replicas nor undoes a concurrent change.

use std::time::Duration;

use async_trait::async_trait;
use time::OffsetDateTime;
use tower_sessions_core::session::{Id as SessionId, Record};
use tower_sessions_core::session_store::{Error, SessionStore};

pub use self::layer::{ClusterSessionLayer, ClusterSessionService};
use self::request::{Deleted, Request};
use super::error::SessionError;
use super::id::{Hash, Id, Session, hash};
use super::record::{State, Stored};
use super::sessions::{Ending, Origin};
use super::store::ClusterSessionStore;

mod layer;
mod request;

fn key_of(id: &SessionId) -> Hash {
    hash(id.0.to_le_bytes())
}

/// Returns the session that has this key if it was never renewed.
fn first_session(key: Hash, created: u64) -> Session {
    Session { key, id: Id { session: key, lineage: key, created } }
}

fn state_of(record: &Record) -> State {
    record.data.iter().map(|(field, value)| (field.clone(), value.clone())).collect()
}

/// `tower-sessions` reads the system clock, whereas the node may have a simulated clock.
fn ttl_of(record: &Record) -> Duration {
    (record.expiry_date - OffsetDateTime::now_utc()).try_into().unwrap_or_default()
}

/// A clone of the store, as `tower-sessions` uses it.
struct Calls<'s>(&'s ClusterSessionStore);

impl Calls<'_> {
    fn request<R>(&self, change: impl FnOnce(&mut Request) -> R) -> Option<R> {
        Request::with(&self.0.sessions, change)
    }

    fn report(&self, error: SessionError) -> Error {
        let error = self.0.report(error);
        self.request(|request| request.is_unavailable |= error.is_local());
        Error::Backend(error.to_string())
    }

    /// Our own layer responds immediately, because another replica can serve the request.
    async fn synced(&self) -> Result<(), SessionError> {
        if self.request(|_| ()).is_some() { self.0.check_synced() } else { self.0.wait_until_synced().await }
    }

    async fn find(&self, key: Hash) -> Result<Option<(Session, Stored)>, SessionError> {
        self.synced().await?;
        let found = self
            .0
            .sessions
            .find(key)
            .await?
            .and_then(|stored| Some((Session { key, id: stored.record.id? }, stored)));
        Ok(found.filter(|(session, _)| !self.0.sessions.has_ended(session)))
    }

    async fn load(&self, id: &SessionId) -> Result<Option<Record>, SessionError> {
        let (sessions, key) = (&self.0.sessions, key_of(id));
        let Some((session, stored)) = self.find(key).await? else {
            self.request(|request| request.has_old_key |= sessions.revocations.was_just_renewed(key, key));
            return Ok(None);
        };
        sessions.mark(&session, &stored);
        self.request(|request| request.record_load(session, &stored.record.state));
        let ttl = Duration::from_micros(stored.record.expires.saturating_sub(sessions.now()));
        let expiry_date =
            OffsetDateTime::now_utc().saturating_add(ttl.try_into().unwrap_or(time::Duration::MAX));
        Ok(Some(Record { id: *id, data: stored.record.state.into_iter().collect(), expiry_date }))
    }

    async fn create(&self, record: &mut Record) -> Result<(), SessionError> {
        let (sessions, state, old_key) = (&self.0.sessions, state_of(record), key_of(&record.id));
        sessions.check_size(&state)?;
        self.synced().await?;
        // The given ID may come from the client's cookie.
        record.id = SessionId(i128::from_le_bytes(sessions.random.bytes()));
        let mut session = first_session(key_of(&record.id), sessions.now());
        // `cycle_id` gives the record another ID, whereas `flush` leaves the deleted one.
        let renewed = self.request(|request| request.take_renewed(old_key)).flatten();
        let origin = match renewed {
            Some(Deleted { session: old, is_pending: true, .. }) => {
                session.id.lineage = old.id.lineage;
                Origin::Renewal(old.key)
            }
            Some(_) => Origin::KnownClient,
            None => Origin::FirstVisit,
        };
        if sessions.has_ended(&session) || self.request(|request| request.is_discarded()) == Some(true) {
            tracing::debug!("discarding a write to a session that has ended");
            return Ok(());
        }
        sessions.create(&session, state, ttl_of(record), origin).await
    }

    async fn save(&self, record: &Record) -> Result<(), SessionError> {
        let (sessions, state) = (&self.0.sessions, state_of(record));
        sessions.check_size(&state)?;
        let Some((session, Stored { record: old, .. })) = self.find(key_of(&record.id)).await? else {
            tracing::debug!("discarding a write to a session that has ended");
            return Ok(());
        };
        // Compare with the state that this request has loaded, because a concurrent request may have changed it.
        let is_unchanged =
            self.request(|request| request.take_loaded_state(&session).as_ref() == Some(&state));
        if is_unchanged == Some(true) || state == old.state {
            sessions.extend(&session, old, ttl_of(record)).await
        } else {
            sessions.update(&session, old, state, ttl_of(record)).await
        }
    }

    async fn delete(&self, id: &SessionId) -> Result<(), SessionError> {
        let (sessions, key) = (&self.0.sessions, key_of(id));
        let loaded = self.request(|request| request.loaded).flatten().filter(|loaded| loaded.key == key);
        let (session, ending) = match loaded {
            // Only the end of the request shows whether the request's own session was renewed or logged out.
            Some(session) => (session, Ending::Renewal),
            None => match self.find(key).await? {
                Some((session, _)) => (session, Ending::Logout),
                // The ID may have been renewed, or belong to the other side of a partition. Its lineage is unknown.
                None => (first_session(key, 0), Ending::Renewal),
            },
        };
        let result = sessions.end(&session, ending).await;
        let problem = result.clone().err().filter(SessionError::leaves_session_ended);
        self.request(|request| {
            request.record_deletion(Deleted { session, is_pending: loaded.is_some(), problem })
        });
        sessions.tolerate(result)
    }
}

#[async_trait]
impl SessionStore for ClusterSessionStore {
    async fn create(&self, record: &mut Record) -> Result<(), Error> {
        Calls(self).create(record).await.map_err(|error| Calls(self).report(error))
    }

    async fn save(&self, record: &Record) -> Result<(), Error> {
        Calls(self).save(record).await.map_err(|error| Calls(self).report(error))
    }

    async fn load(&self, id: &SessionId) -> Result<Option<Record>, Error> {
        Calls(self).load(id).await.map_err(|error| Calls(self).report(error))
    }

    async fn delete(&self, id: &SessionId) -> Result<(), Error> {
        Calls(self).delete(id).await.map_err(|error| Calls(self).report(error))
    }
}
