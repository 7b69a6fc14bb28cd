//! Sessions for `tower-sessions` 0.15, which axum and `axum-login` 0.19 use. Requires the feature
//! `tower-sessions-0_15`.
//!
//! With the feature `axum`, `ClusterSessionStore::layer` returns the complete layer. Otherwise, pass a
//! [`ClusterSessionStore`] to `SessionManagerLayer::new`, and add a [`ClusterSessionLayer`] around that layer.
//!
//! - `create` always chooses a new ID.
//! - For the request's own ID, `load` returns an empty record if the session may be valid on another replica, or has
//!   just got a new ID. If you call `load` for that ID yourself, check the record's data, and ignore the record's ID.
//!   With a `ClusterSessionLayer` alone, the first ID that a request loads counts as its own.
//! - `save` changes only a valid session. As with Redis, it ignores an ID that is unknown, expired or deleted.
//! - A `save` with an unchanged state, as with `with_always_save`, only extends the session. It neither waits for the
//!   other replicas nor undoes a concurrent change.
//!
//! An ID of `tower-sessions` has 88 random bits, and encodes its creation time and its first TTL. If you sign
//! or encrypt the cookie, a session that replaces a missing session keeps the old ID, so always call
//! `cycle_id` at a login.

use std::future::pending;
use std::time::Duration;

use async_trait::async_trait;
use time::OffsetDateTime;
use tower_sessions_core::session::{Id as SessionId, Record};
use tower_sessions_core::session_store::{Error, SessionStore};

#[cfg(feature = "axum")]
pub use self::complete_layer::CompleteSessionLayer;
#[cfg(feature = "axum")]
pub use self::early_load::EarlyLoad;
pub use self::layer::{ClusterSessionLayer, ClusterSessionService};
use super::calls::{Calls, log_discarded_write};
use super::error::SessionError;
use super::lookup::{Key, Status};
use super::progress::Stage;
use super::request::{Intent, Plan, Request};
use super::state::State;
use super::store::ClusterSessionStore;

#[cfg(feature = "axum")]
mod complete_layer;
#[cfg(feature = "axum")]
mod early_load;
mod ids;
mod layer;

/// Sorts the fields, because their order in the record is random, and a `State` may preserve it.
fn state_of(record: &Record) -> State {
    let mut state: State = record.data.iter().map(|(field, value)| (field.clone(), value.clone())).collect();
    state.sort_keys();
    state
}

/// Returns the ID of the empty record that stands in for a missing or replaced session, or the reverse.
/// `cycle_id` deletes the record's ID, whereas `flush` deletes the cookie's, so the difference tells them apart.
fn stand_in(id: SessionId) -> SessionId {
    SessionId(!id.0)
}

/// Like [`stand_in`], but for the record of a valid session that is loaded before the handler. The two differ, so that
/// a save of an empty record cannot overwrite a session that has arrived since.
fn alias(id: SessionId) -> SessionId {
    SessionId(id.0 ^ i128::MAX)
}

/// Returns whether the framework has an empty record for the request's cookie, and so still knows the cookie's ID.
fn has_stand_in(request: &Request) -> bool {
    request.progress.cookie.is_some() && matches!(request.own, Some(Status::Missing(_) | Status::Replaced))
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

    fn is_cookie(&self, id: SessionId) -> bool {
        self.0.request(|request| request.progress.cookie).flatten() == Some(id.0)
    }

    /// Returns the ID whose [`alias`] is `id`, if there is one. The request may have ended already.
    async fn original(&self, id: SessionId) -> Result<Option<SessionId>, SessionError> {
        let sessions = self.0.sessions;
        let original = alias(id);
        if self.is_cookie(original) {
            return Ok(Some(original));
        }
        if sessions.has_entries(id.hash()) {
            return Ok(None);
        }

        let key = original.hash();
        let exists = sessions.has_entries(key) || sessions.find(key).await?.is_some();
        Ok(exists.then_some(original))
    }

    async fn load(&self, id: SessionId) -> Result<Option<Record>, SessionError> {
        let progress = self.0.request(|request| {
            if request.progress.stage == Stage::BeforeHandler {
                request.progress.cookie.get_or_insert(id.0);
            }
            (request.progress.stage, request.progress.cookie)
        });
        let (stage, cookie) = progress.unwrap_or_default();

        let result = self.read(id, stage, cookie.map(SessionId)).await;
        if stage == Stage::EarlyLoad && !matches!(result, Ok(Some(_))) {
            // The framework would log this result and remove the cookie, even if the handler ignores the session.
            self.0.request(|request| request.progress.is_load_abandoned = true);
            return pending().await;
        }
        result
    }

    async fn read(
        &self,
        id: SessionId,
        stage: Stage,
        cookie: Option<SessionId>,
    ) -> Result<Option<Record>, SessionError> {
        let key = self.resolve(id);
        let is_cookie = cookie == Some(id);
        let (_, stored) = if is_cookie || cookie.is_none() {
            self.0.load(&key).await?
        } else {
            self.0.synced().await?;
            Calls::without_request(self.0.store).load(&key).await?
        };

        let now = OffsetDateTime::now_utc();
        let Some(stored) = stored else {
            let keeps_id = match stage {
                Stage::Unknown => self.0.is_missing(&id),
                _ => is_cookie && self.0.request(|request| has_stand_in(request)) == Some(true),
            };
            return Ok(keeps_id.then(|| Record {
                id: stand_in(id),
                data: Default::default(),
                expiry_date: now,
            }));
        };

        let is_early = is_cookie && matches!(stage, Stage::BeforeHandler | Stage::EarlyLoad);
        let id = if is_early { alias(id) } else { id };
        let ttl = Duration::from_micros(stored.record.expires.saturating_sub(self.0.sessions.now()));
        let expiry_date = now.saturating_add(ttl.try_into().unwrap_or(time::Duration::MAX));
        Ok(Some(Record { id, data: stored.record.state.into_iter().collect(), expiry_date }))
    }

    /// Finds out why the framework needs a new ID for a record.
    fn plan(&self, record: &Record) -> Plan {
        let id = if self.is_cookie(alias(record.id)) { alias(record.id) } else { record.id };
        let key = self.resolve(id).hash();
        let is_unused = self.0.request(|request| {
            request.infer_intent(key);

            // Only `cycle_id` and `flush` take the ID from a stand-in, possibly in another task.
            let session = request.progress.session.as_ref();
            if has_stand_in(request) && session.is_some_and(|session| session.id().is_none()) {
                request.intent = Intent::Renew;
            }
            request.cookie.substitution.take_if(|_| request.intent != Intent::Keep);

            request.progress.stage == Stage::AfterHandler
                && session.is_some_and(|session| !session.is_modified())
        });

        // `with_always_save` replaces an invalid cookie with an empty session, which could overwrite a new login.
        if is_unused == Some(true) && record.data.is_empty() {
            return Plan::Discard;
        }

        self.detect_password_change(record);
        self.0.plan()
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
        let given = self.original(record.id).await?.unwrap_or(record.id);
        let id = self.resolve(given);
        if self.0.is_missing(&stand_in(id)) {
            return self.substitute(stand_in(id), record).await;
        }

        let sessions = self.0.sessions;
        let state = state_of(record);
        sessions.check_size(&state)?;
        let Some((session, old)) = self.0.find(&id).await? else {
            return self.save_invalid(given, record).await;
        };

        // Another task may have created the session that goes into the cookie.
        self.0.request(|request| {
            let current = request.progress.session.as_ref().and_then(|session| session.id());
            if current == Some(given) && request.progress.cookie != Some(given.0) {
                request.has_new_key = Some(true);
            }
        });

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
            let has_called = request.has_ended_itself || !request.rules.own.is_empty();
            let is_change = has_called
                && request.base().is_some_and(|base| has_new_password(&base.state, &state_of(record)));
            request.has_ended_itself |= is_change;
            is_change
        });
        detected == Some(true)
    }

    async fn save_invalid(&self, id: SessionId, record: &Record) -> Result<(), SessionError> {
        // After `clear`, the framework saves a session without loading it.
        if self.0.request(|request| request.own.is_none()) == Some(true) {
            self.0.load(&id).await?;
        }
        if self.0.is_missing(&id) {
            return self.substitute(id, record).await;
        }

        if self.detect_password_change(record) {
            self.0.request(|request| request.intent = Intent::Renew);
            return self.substitute(id, record).await;
        }

        self.0.record_loss(&id);
        log_discarded_write();
        Ok(())
    }

    async fn delete(&self, id: SessionId) -> Result<(), SessionError> {
        match self.original(id).await? {
            Some(id) => self.0.cycle(&self.resolve(id)).await,
            None => self.0.delete(&self.resolve(id)).await,
        }
    }
}

#[async_trait]
impl SessionStore for ClusterSessionStore {
    async fn create(&self, record: &mut Record) -> Result<(), Error> {
        let adapter = Adapter::of(self);
        let plan = adapter.plan(record);
        record.id = adapter.create(plan, record).await.map_err(|error| adapter.report(error))?;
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
        adapter.delete(*id).await.map_err(|error| adapter.report(error))
    }
}
