//! Infers from the calls of `tower-sessions` what the application has done with its session.
//!
//! The framework passes neither a request nor a reason to its store. The adapter relies on three things instead:
//!
//! - `ClusterSessionStore::layer` gives the framework a clone of its own, so each call of that clone concerns a cookie.
//! - `cycle_id` deletes the record's ID, whereas `flush` deletes the cookie's. The record therefore gets an [`alias`] or a
//!   [`stand_in`] as its ID.
//! - A record that is loaded outside the request's task carries a [`Note`].

use std::time::Duration;

use time::OffsetDateTime;
use tower_sessions_core::session::{Id as SessionId, Record};
use tower_sessions_core::session_store::Error;

use super::ids;
use super::note::{Note, state_of};
use crate::session::calls::{Calls, log_discarded_write};
use crate::session::error::SessionError;
use crate::session::lookup::{Key, Status};
use crate::session::other_tasks::TaskId;
use crate::session::renewal::Renewal;
use crate::session::request::{Intent, Plan, Request};
use crate::session::state::State;
use crate::session::store::{Caller, ClusterSessionStore};
use crate::session::stored::Stored;

/// Returns the ID of the record of a valid session, or the reverse.
fn alias(id: SessionId) -> SessionId {
    SessionId(id.0 ^ i128::MAX)
}

/// Returns the ID of the empty record for a missing or replaced session, or the reverse. It differs from the [`alias`],
/// so that a save of that record cannot overwrite a session that has arrived since.
fn stand_in(id: SessionId) -> SessionId {
    SessionId(!id.0)
}

fn empty_record(id: SessionId) -> Record {
    Record { id: stand_in(id), data: Default::default(), expiry_date: OffsetDateTime::now_utc() }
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
pub(super) struct Adapter<'s>(Calls<'s>);

impl<'s> Adapter<'s> {
    pub(super) fn of(store: &'s ClusterSessionStore) -> Self {
        Self(Calls::new(store))
    }

    pub(super) fn report(&self, error: SessionError) -> Error {
        Error::Backend(self.0.report(error).to_string())
    }

    /// Returns whether the caller is the framework within `ClusterSessionStore::layer`.
    fn is_layer(&self) -> bool {
        matches!(self.0.store.caller, Caller::Layer { .. })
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

    fn record_of(&self, id: SessionId, stored: Stored) -> Record {
        let ttl = Duration::from_micros(stored.record.expires.saturating_sub(self.0.sessions.now()));
        let ttl = ttl.try_into().unwrap_or(time::Duration::MAX);
        let expiry_date = OffsetDateTime::now_utc().saturating_add(ttl);
        Record { id, data: stored.record.state.into_iter().collect(), expiry_date }
    }

    /// Returns the ID under which the store has the session that the framework calls `id`.
    fn resolve(&self, id: SessionId) -> SessionId {
        match self.0.request(|request| request.cookie.substitution).flatten() {
            Some((old, new)) if old == id.0 || old == stand_in(id).0 => SessionId(new),
            _ => id,
        }
    }

    /// Returns whether `id` is the [`alias`] of a session that this replica or the request has.
    fn is_known_alias(&self, id: SessionId) -> bool {
        if !self.is_layer() {
            return false;
        }

        let key = alias(id).hash();
        let own = self.0.request(|request| request.session()).flatten();
        own.is_some_and(|own| own.key == key) || self.0.sessions.has_entries(key)
    }

    /// Returns the ID whose [`alias`] is `id`, if there is one. The request may have ended already.
    async fn original(&self, id: SessionId) -> Result<Option<SessionId>, SessionError> {
        if self.is_known_alias(id) {
            return Ok(Some(alias(id)));
        }

        let sessions = self.0.sessions;
        if !self.is_layer() || sessions.has_entries(id.hash()) {
            return Ok(None);
        }

        // This replica may have evicted the session.
        self.0.synced().await?;
        let stored = sessions.find(alias(id).hash()).await?;
        Ok(stored.map(|_| alias(id)))
    }

    pub(super) async fn load(&self, id: SessionId) -> Result<Option<Record>, SessionError> {
        if self.is_layer() {
            return self.load_cookie(id).await;
        }

        let key = self.resolve(id);
        if self.0.request(|request| request.has_complete_layer) == Some(true) {
            let (_, stored) = self.0.load_other(&key).await?;
            return Ok(stored.map(|stored| self.record_of(id, stored)));
        }

        Ok(match self.0.load(&key).await? {
            (_, Some(stored)) => Some(self.record_of(id, stored)),
            (_, None) => self.0.is_missing(&id).then(|| empty_record(id)),
        })
    }

    async fn load_cookie(&self, id: SessionId) -> Result<Option<Record>, SessionError> {
        let (status, stored) = self.0.load_own(&self.resolve(id)).await?;
        let (mut record, base) = match (status, stored) {
            (_, Some(stored)) if self.0.is_in_request() => {
                return Ok(Some(self.record_of(alias(id), stored)));
            }
            (_, Some(stored)) => {
                let base = stored.record.clone();
                (self.record_of(alias(id), stored), Some(base))
            }
            // Without any field, even a note, the framework would take `cycle_id` for a logout.
            (Status::Missing(_) | Status::Replaced, None) => (empty_record(id), None),
            _ => return Ok(None),
        };

        Note { status, base, task: TaskId::current() }.attach_to(&mut record);
        Ok(Some(record))
    }

    /// Gives the record a new ID, because its ID may come from the client.
    pub(super) async fn create(&self, record: &mut Record) -> Result<(), SessionError> {
        let state = state_of(record);
        let Some(note) = Note::of(record) else {
            let plan = self.plan(record.id, &state);
            record.id = self.store_new(plan, state, self.ttl_of(record)).await?;
            return Ok(());
        };

        // `flush` removes a note with all other fields, so this is a renewal.
        if self.0.is_in_request() {
            let plan = self.plan_renewal(note, || self.0.plan_for(&state));
            return self.renew(plan, state, record).await;
        }

        // The application saves in a spawned task, and may fill an empty session afterwards.
        let renewal = async {
            let plan = self.plan_renewal(note, || self.0.plan());
            self.renew(plan, state, record).await
        };
        Request::serve(&self.0.store.sessions, Box::pin(renewal)).await.0
    }

    fn plan_renewal(&self, note: Note, usual_plan: impl FnOnce() -> Plan) -> Plan {
        self.0.request(|request| {
            request.adopt(note.status, note.base);
            request.intent = Intent::Renew;
            request.cookie.substitution = None;
            // `end_where` may have run before the request knew its session.
            request.has_ended_itself |= request.has_ended_base();
        });

        match (note.status, note.task) {
            (Status::Valid(own), Some(task)) if self.0.sessions.other_tasks.was_ended_by(task, own) => {
                Plan::Renew(Box::new(Renewal::after_ending(own)))
            }
            _ => usual_plan(),
        }
    }

    async fn renew(&self, plan: Plan, state: State, record: &mut Record) -> Result<(), SessionError> {
        record.id = self.store_new(plan, state, self.ttl_of(record)).await?;

        // If nothing was stored, the note keeps the next save from treating the record as a new login.
        if self.0.request(|request| request.has_new_key == Some(true)) == Some(true) {
            Note::remove_from(record);
        }
        Ok(())
    }

    /// Finds out why the framework needs a new ID for the record `id`.
    fn plan(&self, id: SessionId, state: &State) -> Plan {
        let id = if self.is_known_alias(id) { alias(id) } else { id };
        let key = self.resolve(id).hash();
        let is_late_cleanup = self.0.request(|request| {
            request.infer_intent(key);
            request.cookie.substitution.take_if(|_| request.intent != Intent::Keep);
            request.own.is_some() && request.may_have_missed_login()
        });

        // `with_always_save` replaces an invalid cookie with an empty session.
        if state.is_empty() && is_late_cleanup == Some(true) {
            return Plan::Discard;
        }

        self.detect_password_change(state);
        self.0.plan()
    }

    async fn store_new(&self, plan: Plan, state: State, ttl: Duration) -> Result<SessionId, SessionError> {
        self.0.create(plan, state, ttl, |parent| ids::issue(self.0.sessions, parent, ttl)).await
    }

    /// Stores a state under a new ID although `save` cannot return one. The layer puts it into the cookie.
    async fn substitute(&self, old: SessionId, state: State, ttl: Duration) -> Result<(), SessionError> {
        let new = self.store_new(self.0.plan_for(&state), state, ttl).await?;
        self.0.request(|request| {
            request.cookie.substitution = (request.has_new_key == Some(true)).then_some((old.0, new.0));
        });
        Ok(())
    }

    pub(super) async fn save(&self, record: &Record) -> Result<(), SessionError> {
        if let Some(note) = Note::of(record) {
            self.adopt_for_save(note);
        }

        let state = state_of(record);
        let ttl = self.ttl_of(record);
        let cookie = self.original(record.id).await?.unwrap_or(record.id);
        let id = self.resolve(cookie);
        if self.0.is_missing(&stand_in(id)) {
            return self.substitute(stand_in(id), state, ttl).await;
        }

        let sessions = self.0.sessions;
        sessions.check_size(&state)?;
        let Some((session, old)) = self.0.find(&id).await? else {
            return self.save_invalid(cookie, state, ttl).await;
        };

        // Compare with the state that this request has loaded, because a concurrent request may have changed it.
        let base = self.0.base(session.key);
        let is_first_save = self.0.request(|request| request.record_save(session, self.is_layer()));
        let is_unchanged =
            is_first_save == Some(true) && base.as_ref().is_some_and(|base| base.state == state);
        if is_unchanged || state == old.state {
            sessions.extend(&session, old, ttl).await
        } else {
            sessions.update(&session, old, base, state, ttl).await
        }
    }

    fn adopt_for_save(&self, note: Note) {
        let other_tasks = &self.0.sessions.other_tasks;
        let load = if let Status::Valid(own) = note.status { Some((note.task, own.key)) } else { None };
        let adopted = self.0.request(|request| {
            request.adopt(note.status, note.base);
            request.has_saved |= load.is_some_and(|load| other_tasks.saved.contains(load));
        });

        if adopted.is_none()
            && let Some(load) = load
        {
            other_tasks.saved.insert(load);
        }
    }

    /// Returns whether the request has changed the password with `axum-login`, and has ended the user's sessions.
    fn detect_password_change(&self, state: &State) -> bool {
        let detected = self.0.request(|request| {
            // Between these steps, `axum-login` logs the session out in any parallel request.
            let has_called = request.has_ended_itself || !request.rules.own.is_empty();
            let is_change =
                has_called && request.base().is_some_and(|base| has_new_password(&base.state, state));
            request.has_ended_itself |= is_change;
            is_change
        });
        detected == Some(true)
    }

    async fn save_invalid(&self, mut id: SessionId, state: State, ttl: Duration) -> Result<(), SessionError> {
        // After `clear`, the framework saves a session without loading it, or without its note.
        let may_be_own = |request: &mut Request| self.is_layer() || !request.has_complete_layer;
        if self.0.request(|request| request.own.is_none() && may_be_own(request)) == Some(true) {
            let is_stand_in =
                self.is_layer() && !matches!(self.0.load_other(&stand_in(id)).await?.0, Status::Invalid(_));
            id = if is_stand_in { stand_in(id) } else { id };
            self.0.load_own(&id).await?;
        }

        // An explicit save may have been discarded only because the session was still empty.
        let was_discarded =
            self.0.request(|request| request.has_new_key == Some(false) && request.session().is_none());
        if self.0.is_missing(&id) || self.is_layer() && was_discarded == Some(true) && !state.is_empty() {
            return self.substitute(id, state, ttl).await;
        }

        if self.detect_password_change(&state) {
            self.0.request(|request| request.intent = Intent::Renew);
            return self.substitute(id, state, ttl).await;
        }

        self.0.record_loss(&id);
        log_discarded_write();
        Ok(())
    }

    pub(super) async fn delete(&self, id: SessionId) -> Result<(), SessionError> {
        match self.original(id).await? {
            Some(cookie) => self.0.cycle(&self.resolve(cookie)).await,
            None if self.is_layer() => self.0.flush(&self.resolve(id)).await,
            None => self.0.delete(&self.resolve(id)).await,
        }
    }
}
