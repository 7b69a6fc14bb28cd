//! Sessions for `tower-sessions` 0.15, which axum and `axum-login` 0.19 use. Requires the feature
//! `tower-sessions-0_15`.
//!
//! With the feature `axum`, `ClusterSessionStore::layer` returns the complete layer. Otherwise, pass a
//! [`ClusterSessionStore`] to `SessionManagerLayer::new`, and add a [`ClusterSessionLayer`] around that layer.
//!
//! - `create` always chooses a new ID.
//! - `load` returns an empty record if it is the first load of a request, and the session may be valid on another
//!   replica. If you call `load` yourself, check the record's data.
//! - `save` changes only a valid session. As with Redis, it ignores an ID that is unknown, expired or deleted.
//! - A `save` with an unchanged state, as with `with_always_save`, only extends the session. It neither waits for the
//!   other replicas nor undoes a concurrent change.
//!
//! An ID of `tower-sessions` has 88 random bits, and encodes its creation time and its first TTL. If you sign
//! or encrypt the cookie, a session that replaces a missing session keeps the old ID, so always call
//! `cycle_id` at a login.

use std::time::Duration;

use async_trait::async_trait;
use time::OffsetDateTime;
use tower_sessions_core::session::{Id as SessionId, Record};
use tower_sessions_core::session_store::{Error, SessionStore};

#[cfg(feature = "axum")]
pub use self::complete_layer::CompleteSessionLayer;
pub use self::layer::{ClusterSessionLayer, ClusterSessionService};
use super::calls::{Calls, log_discarded_write};
use super::error::SessionError;
use super::lookup::Key;
use super::request::{Intent, Plan};
use super::state::State;
use super::store::ClusterSessionStore;

#[cfg(feature = "axum")]
mod complete_layer;
mod ids;
mod layer;

/// Sorts the fields, because their order in the record is random, and a `State` may preserve it.
fn state_of(record: &Record) -> State {
    let mut state: State = record.data.iter().map(|(field, value)| (field.clone(), value.clone())).collect();
    state.sort_keys();
    state
}

/// Returns the ID of the empty record that stands in for a missing session, or the reverse. `cycle_id` deletes the
/// record's ID, whereas `flush` deletes the cookie's, so the difference tells them apart.
fn stand_in(id: SessionId) -> SessionId {
    SessionId(!id.0)
}

/// Returns whether `axum-login` has logged a user in with a new password. It does not call `cycle_id` for a user who is
/// logged in already.
fn has_new_password(old: &State, new: &State) -> bool {
    old.iter().any(|(field, old)| {
        let hashes = old.get("auth_hash").zip(new.get(field).and_then(|new| new.get("auth_hash")));
        hashes.is_some_and(|(old, new)| old != new)
    })
}

/// A clone of the store, as `tower-sessions` uses it.
struct Adapter<'s>(Calls<'s>);

impl<'s> Adapter<'s> {
    fn of(store: &'s ClusterSessionStore) -> Self {
        Self(Calls::new(store))
    }

    fn report(&self, error: SessionError) -> Error {
        Error::Backend(self.0.report(error).to_string())
    }

    /// `tower-sessions` reads the system clock, whereas the node may have a simulated clock.
    fn ttl_of(&self, record: &Record) -> Duration {
        let ttl: Duration = (record.expiry_date - OffsetDateTime::now_utc()).try_into().unwrap_or_default();
        if !self.0.sessions.random.is_simulated() {
            return ttl;
        }

        // Real time has passed since the date was computed, which would make each run of a test different.
        Duration::from_secs_f64(ttl.as_secs_f64().ceil())
    }

    /// Returns the ID under which the store has the session that the framework calls `id`.
    fn resolve(&self, id: SessionId) -> SessionId {
        match self.0.request(|request| request.cookie.substitution).flatten() {
            Some((old, new)) if old == id.0 || old == stand_in(id).0 => SessionId(new),
            _ => id,
        }
    }

    async fn load(&self, id: SessionId) -> Result<Option<Record>, SessionError> {
        let (_, stored) = self.0.load(&self.resolve(id)).await?;
        let now = OffsetDateTime::now_utc();
        let Some(stored) = stored else {
            let empty = || Record { id: stand_in(id), data: Default::default(), expiry_date: now };
            return Ok(self.0.is_missing(&id).then(empty));
        };

        let ttl = Duration::from_micros(stored.record.expires.saturating_sub(self.0.sessions.now()));
        let expiry_date = now.saturating_add(ttl.try_into().unwrap_or(time::Duration::MAX));
        Ok(Some(Record { id, data: stored.record.state.into_iter().collect(), expiry_date }))
    }

    /// Stores a record under a new ID, because the record's ID may come from the client.
    async fn create(&self, plan: Plan, record: &Record) -> Result<SessionId, SessionError> {
        let state = state_of(record);
        let ttl = self.ttl_of(record);
        self.0.create(plan, state, ttl, |parent| ids::issue(self.0.sessions, parent, ttl)).await
    }

    /// Stores a record under a new ID although `save` cannot return one. The layer puts it into the cookie.
    async fn substitute(&self, old: SessionId, record: &Record) -> Result<(), SessionError> {
        let new = self.create(self.0.plan_for(&state_of(record)), record).await?;
        self.0.request(|request| {
            request.cookie.substitution = (request.has_new_key == Some(true)).then_some((old.0, new.0));
        });
        Ok(())
    }

    async fn save(&self, record: &Record) -> Result<(), SessionError> {
        let id = self.resolve(record.id);
        if self.0.is_missing(&stand_in(id)) {
            return self.substitute(stand_in(id), record).await;
        }

        let sessions = self.0.sessions;
        let state = state_of(record);
        sessions.check_size(&state)?;
        let Some((session, old)) = self.0.find(&id).await? else {
            return self.save_invalid(record).await;
        };

        // Compare with the state that this request has loaded, because a concurrent request may have changed it.
        let base = self.0.base(session.key);
        let is_first_save = self.0.request(|request| request.record_save(session)) == Some(true);
        if state == old.state || is_first_save && base.as_ref().is_some_and(|base| base.state == state) {
            sessions.extend(&session, old, self.ttl_of(record)).await
        } else {
            sessions.update(&session, old, base, state, self.ttl_of(record)).await
        }
    }

    /// Returns whether the request has changed the password with `axum-login`, and has ended the user's sessions.
    fn detect_password_change(&self, record: &Record) -> bool {
        let detected = self.0.request(|request| {
            // Between these steps, `axum-login` logs the session out in any parallel request.
            let has_called = request.has_ended_itself || !request.rules.is_empty();
            let is_change = has_called
                && request.base().is_some_and(|base| has_new_password(&base.state, &state_of(record)));
            request.has_ended_itself |= is_change;
            is_change
        });
        detected == Some(true)
    }

    async fn save_invalid(&self, record: &Record) -> Result<(), SessionError> {
        // After `clear`, the framework saves a session without loading it.
        if self.0.request(|request| request.own.is_none()) == Some(true) {
            self.0.load(&record.id).await?;
        }
        if self.0.is_missing(&record.id) {
            return self.substitute(record.id, record).await;
        }

        if self.detect_password_change(record) {
            self.0.request(|request| request.intent = Intent::Renew);
            return self.substitute(record.id, record).await;
        }

        log_discarded_write();
        Ok(())
    }
}

#[async_trait]
impl SessionStore for ClusterSessionStore {
    async fn create(&self, record: &mut Record) -> Result<(), Error> {
        let adapter = Adapter::of(self);
        let key = adapter.resolve(record.id).hash();
        adapter.0.request(|request| {
            request.infer_intent(key);
            request.cookie.substitution.take_if(|_| request.intent != Intent::Keep);
        });

        adapter.detect_password_change(record);
        record.id = adapter.create(adapter.0.plan(), record).await.map_err(|error| adapter.report(error))?;
        Ok(())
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
        adapter.0.delete(&adapter.resolve(*id)).await.map_err(|error| adapter.report(error))
    }
}
