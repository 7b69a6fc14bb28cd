//! Infers from the calls of `tower-sessions` what the application has done with its session.
//!
//! The framework passes neither a request nor a reason to its store. For example, it calls `delete` both for `flush`, a
//! logout, and for `cycle_id`, a renewal. The adapter relies on three things instead:
//!
//! - The complete layer gives the framework a clone of the store of its own. Each call of that clone therefore concerns
//!   a cookie.
//! - `cycle_id` deletes the record's ID, whereas `flush` deletes the cookie's ID. The adapter makes the two
//!   differ: a loaded record gets an [`alias`] or a [`stand_in`] of the cookie's ID.
//! - A record that is loaded outside the request's task carries a [`Note`] about that load.
//!
//! If a session is missing, the application gets an empty record. If it saves a state in that record, the state needs a
//! new ID, which `save` cannot return. The adapter leaves a [`Substitution`], with which the layer corrects the cookie.

use std::time::Duration;

use time::OffsetDateTime;
use tower_sessions_core::session::{Id as SessionId, Record};
use tower_sessions_core::session_store::Error;

use super::ids;
use super::note::{Note, state_of};
use crate::session::calls::{Calls, log_discarded_write};
use crate::session::error::SessionError;
use crate::session::id::Session;
use crate::session::lookup::{Key, Status};
use crate::session::other_tasks::TaskId;
use crate::session::request::{Intent, Plan, Request, SavedKey, Substitution};
use crate::session::state::State;
use crate::session::store::{Caller, ClusterSessionStore};
use crate::session::stored::Stored;

/// Converts the cookie's ID of a valid session to the ID of its record, and back. This flips all bits but the sign,
/// whereas [`stand_in`] flips all bits.
fn alias(id: SessionId) -> SessionId {
    SessionId(id.0 ^ i128::MAX)
}

/// Converts the cookie's ID of a missing or replaced session to the ID of its empty record, and back.
///
/// The result differs from the [`alias`], so that a save of the empty record cannot overwrite a session that
/// has arrived since.
fn stand_in(id: SessionId) -> SessionId {
    SessionId(!id.0)
}

/// A clone of the store, as `tower-sessions` uses it.
pub(super) struct Adapter<'s> {
    calls: Calls<'s>,
}

impl<'s> Adapter<'s> {
    pub(super) fn of(store: &'s ClusterSessionStore) -> Self {
        Self { calls: Calls::new(store) }
    }

    pub(super) fn report(&self, error: SessionError) -> Error {
        let error = self.calls.report(error);
        Error::Backend(error.to_string())
    }

    /// Returns whether the caller is the framework within the complete layer.
    fn is_complete_layer(&self) -> bool {
        matches!(self.calls.store.caller, Caller::CompleteLayer { .. })
    }

    /// Loads a session. The caller is the framework within the complete layer, the application under that layer, or
    /// a framework without that layer. In the last case, the request's first load counts as that of its cookie.
    pub(super) async fn load(&self, id: SessionId) -> Result<Option<Record>, SessionError> {
        if self.is_complete_layer() {
            return self.load_for_cookie(id).await;
        }

        let stored_id = self.apply_substitution(id);
        // The complete layer loads the cookie's session, so this load comes from the application itself.
        if self.calls.request_satisfies(|request| request.has_complete_layer) {
            let (_, stored) = self.calls.load_any(&stored_id).await?;
            return Ok(stored.map(|stored| self.to_record(id, stored)));
        }

        let (_, stored) = self.calls.load(&stored_id).await?;
        match stored {
            Some(stored) => Ok(Some(self.to_record(id, stored))),
            None if self.calls.is_missing(&id) => Ok(Some(empty_record(id))),
            None => Ok(None),
        }
    }

    /// Loads the session of a cookie for the complete layer. The record's ID is an [`alias`] or a [`stand_in`].
    async fn load_for_cookie(&self, cookie_id: SessionId) -> Result<Option<Record>, SessionError> {
        let (status, stored) = self.calls.load_own(&self.apply_substitution(cookie_id)).await?;
        let (mut record, base) = match stored {
            // The request has recorded the load, so the record needs no note.
            Some(stored) if self.calls.is_in_request() => {
                return Ok(Some(self.to_record(alias(cookie_id), stored)));
            }
            Some(stored) => {
                let base = stored.record.clone();
                (self.to_record(alias(cookie_id), stored), Some(base))
            }
            // An empty record always gets a note. Without any field, the framework would take `cycle_id` for a
            // logout.
            None if matches!(status, Status::Missing(_) | Status::Replaced) => {
                (empty_record(cookie_id), None)
            }
            None => return Ok(None),
        };

        let note = Note { status, base, task: TaskId::current() };
        note.attach_to(&mut record);
        Ok(Some(record))
    }

    /// Stores a record, and always gives it a new ID, because its ID may come from the client.
    pub(super) async fn create(&self, record: &mut Record) -> Result<(), SessionError> {
        let state = state_of(record);
        let Some(note) = Note::of(record) else {
            let plan = self.plan_without_note(record.id, &state);
            record.id = self.store_under_new_id(plan, state, self.ttl_of(record)).await?;
            return Ok(());
        };

        // `flush` removes a note with all other fields, so this is a renewal.
        if self.calls.is_in_request() {
            self.begin_renewal(note);
            return self.renew(self.calls.plan_for(&state), state, record).await;
        }

        // The application saves in a spawned task, so the renewal needs a `Request` of its own. Even an empty
        // state is stored, because the application may fill the session afterwards.
        let renewal = async {
            self.begin_renewal(note);
            self.renew(self.calls.plan(), state, record).await
        };
        let (result, _) = Request::serve(&self.calls.store.sessions, Box::pin(renewal)).await;
        result
    }

    /// Finds out why the framework needs a new ID for a record, and decides what to do with its state.
    fn plan_without_note(&self, record_id: SessionId, state: &State) -> Plan {
        let cookie_id = if self.is_known_alias(record_id) { alias(record_id) } else { record_id };
        let key = self.apply_substitution(cookie_id).hash();
        self.calls.with_request(|request| {
            request.infer_intent(key);
            // After a renewal or a logout, the cookie no longer gets the ID that a substitution would replace.
            if request.intent != Intent::Keep {
                request.cookie.substitution = None;
            }
        });

        // `with_always_save` replaces an invalid cookie with an empty session, which must not undo a newer login.
        let may_have_missed_login = self
            .calls
            .request_satisfies(|request| request.status.is_some() && request.may_have_missed_login());
        if state.is_empty() && may_have_missed_login {
            return Plan::Discard;
        }

        // This must precede the plan, because it makes a renewal after a password change count as a new login.
        self.record_password_change(state);
        self.calls.plan()
    }

    /// Records in the request that it renews the session from a note.
    fn begin_renewal(&self, Note { status, base, .. }: Note) {
        self.calls.with_request(|request| {
            request.adopt_load(status, base);
            request.intent = Intent::Renew;
            request.cookie.substitution = None;
            // `end_where` may have run before the request knew its session.
            request.has_ended_own_session |= request.is_ended_by_own_rules();
        });
    }

    /// Carries out `plan` for a record that has a [`Note`], and gives the record its new ID.
    async fn renew(&self, plan: Plan, state: State, record: &mut Record) -> Result<(), SessionError> {
        record.id = self.store_under_new_id(plan, state, self.ttl_of(record)).await?;

        // If nothing was stored, the note keeps the next save from treating the record as a new login.
        let is_stored = self.calls.request_satisfies(|request| request.saved_key == SavedKey::Valid);
        if is_stored {
            Note::remove_from(record);
        }
        Ok(())
    }

    async fn store_under_new_id(
        &self,
        plan: Plan,
        state: State,
        ttl: Duration,
    ) -> Result<SessionId, SessionError> {
        let issue_id = |parent: Option<&Session>| ids::issue(self.calls.sessions, parent, ttl);
        self.calls.create(plan, state, ttl, issue_id).await
    }

    /// Changes or extends the session of a record.
    pub(super) async fn save(&self, record: &Record) -> Result<(), SessionError> {
        if let Some(note) = Note::of(record) {
            self.adopt_note_for_save(note);
        }

        let state = state_of(record);
        let ttl = self.ttl_of(record);

        // The record's ID may be an alias of the cookie's ID, which may in turn have been substituted.
        let cookie_id = self.cookie_id_of_alias(record.id).await?.unwrap_or(record.id);
        let stored_id = self.apply_substitution(cookie_id);

        // If this is the empty record of a missing session, `stand_in` converts its ID back to the cookie's ID.
        let is_record_of_missing_session = self.calls.is_missing(&stand_in(stored_id));
        if is_record_of_missing_session {
            return self.store_with_substitution(stand_in(stored_id), state, ttl).await;
        }

        let sessions = self.calls.sessions;
        sessions.check_size(&state)?;
        let Some((session, current)) = self.calls.find_valid(&stored_id).await? else {
            return self.save_invalid(cookie_id, state, ttl).await;
        };

        // Compare with the state that this request has loaded, because a concurrent request may have changed it.
        let base = self.calls.base(session.key);
        let is_for_cookie = self.is_complete_layer();
        // After an earlier save, a state that equals the loaded state may be a deliberate change back.
        let is_first_save =
            self.calls.with_request(|request| request.record_save(session, is_for_cookie)).unwrap_or(false);
        let is_unchanged_since_load = is_first_save && base.as_ref().is_some_and(|base| base.state == state);

        if is_unchanged_since_load || state == current.state {
            sessions.extend(&session, current, ttl).await
        } else {
            sessions.update(&session, current, base, state, ttl).await
        }
    }

    /// Passes the load in `note` on to the current request. Outside a request, records the save instead, so that
    /// the request does not take its own save for the first.
    fn adopt_note_for_save(&self, note: Note) {
        let Note { status, base, task } = note;
        let saved_by_other_tasks = &self.calls.sessions.other_tasks.saved;
        let task_and_key = match status {
            Status::Valid(session) => Some((task, session.key)),
            _ => None,
        };

        if self.calls.is_in_request() {
            let was_saved = task_and_key.is_some_and(|load| saved_by_other_tasks.contains(load));
            self.calls.with_request(|request| {
                request.adopt_load(status, base);
                request.has_saved |= was_saved;
            });
        } else if let Some(load) = task_and_key {
            saved_by_other_tasks.insert(load);
        }
    }

    /// Handles a save for an ID without a valid session. The state gets a new ID if it replaces a missing
    /// session, or follows a password change. Otherwise, it is discarded.
    async fn save_invalid(&self, mut id: SessionId, state: State, ttl: Duration) -> Result<(), SessionError> {
        // After `clear`, the framework saves a session without loading it, or without its note. The decisions below
        // need the status of the cookie's session, so it is loaded now. Under the complete layer, a call from the
        // application itself does not concern the cookie.
        let needs_load = self.calls.request_satisfies(|request| {
            let may_be_for_cookie = self.is_complete_layer() || !request.has_complete_layer;
            request.status.is_none() && may_be_for_cookie
        });
        if needs_load {
            if self.is_stand_in(id).await? {
                id = stand_in(id);
            }
            self.calls.load_own(&id).await?;
        }

        // An explicit save may have been discarded only because the session was still empty.
        let was_discarded = self.calls.request_satisfies(|request| {
            request.saved_key == SavedKey::Invalid && request.session().is_none()
        });
        let is_filled_after_discard = self.is_complete_layer() && was_discarded && !state.is_empty();
        if self.calls.is_missing(&id) || is_filled_after_discard {
            return self.store_with_substitution(id, state, ttl).await;
        }

        let is_password_change = self.record_password_change(&state);
        if is_password_change {
            self.calls.with_request(|request| request.intent = Intent::Renew);
            return self.store_with_substitution(id, state, ttl).await;
        }

        self.calls.invalidate_saved_key(&id);
        log_discarded_write();
        Ok(())
    }

    /// Stores a state under a new ID, which the layer then puts into the cookie in place of `old_id`.
    async fn store_with_substitution(
        &self,
        old_id: SessionId,
        state: State,
        ttl: Duration,
    ) -> Result<(), SessionError> {
        let plan = self.calls.plan_for(&state);
        let new_id = self.store_under_new_id(plan, state, ttl).await?;

        let substitution = Substitution { old_id: old_id.0, new_id: new_id.0 };
        self.calls.with_request(|request| {
            let is_stored = request.saved_key == SavedKey::Valid;
            request.cookie.substitution = is_stored.then_some(substitution);
        });
        Ok(())
    }

    /// Returns whether the request has changed the password with `axum-login`, and has ended the user's sessions.
    /// If so, this records that the request has ended its own session.
    fn record_password_change(&self, state: &State) -> bool {
        let is_change = self.calls.with_request(|request| {
            // The request may not have found its own session, because `axum-login` logs that session out in any
            // parallel request once the password has changed.
            let has_ended_sessions = request.has_ended_own_session || !request.known_rules.added.is_empty();
            let is_change =
                has_ended_sessions && request.base().is_some_and(|base| has_new_password(&base.state, state));
            if is_change {
                request.has_ended_own_session = true;
            }
            is_change
        });
        is_change.unwrap_or(false)
    }

    /// Deletes an ID. With the complete layer, the ID shows whether the caller is `cycle_id` or `flush`.
    pub(super) async fn delete(&self, id: SessionId) -> Result<(), SessionError> {
        match self.cookie_id_of_alias(id).await? {
            Some(cookie_id) => self.calls.cycle(&self.apply_substitution(cookie_id)).await,
            None if self.is_complete_layer() => self.calls.flush(&self.apply_substitution(id)).await,
            None => self.calls.delete(&self.apply_substitution(id)).await,
        }
    }

    /// Returns the ID under which the store has the session that the framework calls `id`.
    fn apply_substitution(&self, id: SessionId) -> SessionId {
        let substitution = self.calls.with_request(|request| request.cookie.substitution).flatten();
        let Some(Substitution { old_id, new_id }) = substitution else { return id };

        let old_id = SessionId(old_id);
        if old_id == id || old_id == stand_in(id) { SessionId(new_id) } else { id }
    }

    /// If `id` is an [`alias`], returns the cookie's ID. This also works after the request has ended.
    async fn cookie_id_of_alias(&self, id: SessionId) -> Result<Option<SessionId>, SessionError> {
        if self.is_known_alias(id) {
            return Ok(Some(alias(id)));
        }

        // Only the complete layer issues aliases, and an ID under which a session is stored is not one.
        let sessions = self.calls.sessions;
        if !self.is_complete_layer() || sessions.has_entries(id.hash()) {
            return Ok(None);
        }

        // This replica may have evicted the session, in which case `find` asks a peer.
        self.calls.ensure_synced().await?;
        let stored = sessions.find(alias(id).hash()).await?;
        Ok(stored.is_some().then_some(alias(id)))
    }

    /// Returns whether `id` is the [`alias`] of a session that the request or this replica has.
    fn is_known_alias(&self, id: SessionId) -> bool {
        if !self.is_complete_layer() {
            return false;
        }

        let key = alias(id).hash();
        self.calls.request_satisfies(|request| request.owns(key)) || self.calls.sessions.has_entries(key)
    }

    /// Returns whether `id` is the [`stand_in`] for a session that may exist.
    async fn is_stand_in(&self, id: SessionId) -> Result<bool, SessionError> {
        if !self.is_complete_layer() {
            return Ok(false);
        }

        let (status, _) = self.calls.load_any(&stand_in(id)).await?;
        Ok(!matches!(status, Status::Invalid(_)))
    }

    /// Converts a record's expiry date to a TTL. `tower-sessions` reads the system clock, whereas the node may
    /// have a simulated clock.
    fn ttl_of(&self, record: &Record) -> Duration {
        let remaining = record.expiry_date - OffsetDateTime::now_utc();
        let ttl = Duration::try_from(remaining).unwrap_or_default();
        if !self.calls.sessions.random.is_simulated() {
            return ttl;
        }

        // Real time has passed since the date was computed, which would make each run of a test different.
        Duration::from_secs_f64(ttl.as_secs_f64().ceil())
    }

    /// Converts a stored session to the framework's record.
    fn to_record(&self, id: SessionId, stored: Stored) -> Record {
        let remaining_micros = stored.record.expires.saturating_sub(self.calls.sessions.now());
        let ttl = Duration::from_micros(remaining_micros).try_into().unwrap_or(time::Duration::MAX);
        let expiry_date = OffsetDateTime::now_utc().saturating_add(ttl);
        Record { id, data: stored.record.state.into_iter().collect(), expiry_date }
    }
}

fn empty_record(cookie_id: SessionId) -> Record {
    Record { id: stand_in(cookie_id), data: Default::default(), expiry_date: OffsetDateTime::now_utc() }
}

/// Returns whether `axum-login` has logged a user in with a new password. It does not call `cycle_id` for a user
/// who is logged in already.
fn has_new_password(old_state: &State, new_state: &State) -> bool {
    old_state.iter().any(|(field, old_value)| {
        let old_hash = old_value.get("auth_hash");
        let new_hash = new_state.get(field).and_then(|new_value| new_value.get("auth_hash"));
        old_hash.is_some() && new_hash.is_some() && old_hash != new_hash
    })
}
