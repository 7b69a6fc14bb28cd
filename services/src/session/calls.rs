//! The calls that every web framework makes to its store: load, create and delete. An adapter for a framework
//! converts only keys, states and errors.
//!
//! If one of this library's middlewares serves the current task, each call also reads and updates the [`Request`]. The
//! request's *own* session is that of its cookie.

use std::time::Duration;

use super::ending::Ending;
use super::error::SessionError;
use super::id::{Hash, Session};
use super::lookup::{Key, Status};
use super::record::Record;
use super::request::{Intent, Plan, Request, SavedKey};
use super::sessions::{Origin, Sessions};
use super::state::State;
use super::store::ClusterSessionStore;
use super::stored::Stored;

/// A store, as the adapters of the frameworks use it.
pub(super) struct Calls<'s> {
    pub(super) store: &'s ClusterSessionStore,
    pub(super) sessions: &'s Sessions,
    /// False if the caller is known not to be the middleware of the current request.
    follows_request: bool,
}

impl<'s> Calls<'s> {
    pub(super) fn new(store: &'s ClusterSessionStore) -> Self {
        Self { store, sessions: &store.sessions, follows_request: true }
    }

    pub(super) fn without_request(store: &'s ClusterSessionStore) -> Self {
        Self { follows_request: false, ..Self::new(store) }
    }

    /// Calls `access` with the current request. Outside a request, does nothing and returns `None`.
    pub(super) fn with_request<R>(&self, access: impl FnOnce(&mut Request) -> R) -> Option<R> {
        if self.follows_request { Request::with(self.sessions, access) } else { None }
    }

    /// Returns whether there is a current request, and it satisfies `condition`.
    pub(super) fn request_satisfies(&self, condition: impl FnOnce(&Request) -> bool) -> bool {
        self.with_request(|request| condition(request)).unwrap_or(false)
    }

    pub(super) fn is_in_request(&self) -> bool {
        self.request_satisfies(|_| true)
    }

    /// Returns the status of the request's own session, if that has been loaded.
    fn own_status(&self) -> Option<Status> {
        self.with_request(|request| request.status).flatten()
    }

    /// Logs an error. If another replica could serve the request, the middleware responds with status 503.
    pub(super) fn report(&self, error: SessionError) -> SessionError {
        let error = self.store.report(error);
        if error.is_specific_to_replica() {
            self.with_request(|request| request.failure = Some(error.clone()));
        }
        error
    }

    /// Fails unless this replica is synced. Within a request, this does not wait for the sync, because another
    /// replica can serve the request. The only replica waits, because it becomes ready just before it is synced.
    pub(super) async fn ensure_synced(&self) -> Result<(), SessionError> {
        match self.store.check_synced() {
            Err(_) if !self.is_in_request() || self.store.is_only_ready_replica() => {
                self.store.wait_until_synced().await
            }
            result => result,
        }
    }

    /// Returns the session of a key with its record, if the session is valid.
    pub(super) async fn find_valid(&self, key: &impl Key) -> Result<Option<(Session, Record)>, SessionError> {
        self.ensure_synced().await?;
        match self.sessions.look_up(key).await? {
            (Status::Valid(session), Some(stored)) => Ok(Some((session, stored.record))),
            _ => Ok(None),
        }
    }

    /// Reads a session for the application. The first session that a request loads counts as its own.
    pub(super) async fn load(&self, key: &impl Key) -> Result<(Status, Option<Stored>), SessionError> {
        let is_first_load = self.request_satisfies(|request| request.status.is_none());
        if is_first_load { self.load_own(key).await } else { self.load_any(key).await }
    }

    /// Reads a session and marks it as used, without recording the load in the request.
    pub(super) async fn load_any(&self, key: &impl Key) -> Result<(Status, Option<Stored>), SessionError> {
        self.ensure_synced().await?;
        let found = self.sessions.look_up(key).await?;
        if let (Status::Valid(session), Some(stored)) = &found {
            self.sessions.mark_used(session, stored);
        }
        Ok(found)
    }

    /// Reads the session of a request's cookie, which must not be replaced or removed while it may be valid.
    pub(super) async fn load_own(&self, key: &impl Key) -> Result<(Status, Option<Stored>), SessionError> {
        let mut found = self.load_any(key).await?;
        if let (Status::Missing(session), _) = found {
            found = Box::pin(self.fetch_and_load(key, session)).await?;
        }
        let (status, stored) = found;
        let status = self.status_for_cookie(status);

        // Outside a request, the load is recorded for the current task instead.
        let recorded_in_request = self.with_request(|request| request.record_load(status, stored.as_ref()));
        if recorded_in_request.is_none()
            && let Status::Valid(session) = status
        {
            self.sessions.other_tasks.record_load(session);
        }
        Ok((status, stored))
    }

    /// Asks the peers for a missing session, and then looks it up again.
    async fn fetch_and_load(
        &self,
        key: &impl Key,
        session: Session,
    ) -> Result<(Status, Option<Stored>), SessionError> {
        let sessions = self.sessions;
        let has_arrived = || sessions.has_entries(session.key);
        sessions.catch_up.fetch(&sessions.local_copy, session.id.created, has_arrived).await;
        self.load_any(key).await
    }

    /// Corrects the status of an expired or invalid session whose client may still have a valid cookie.
    fn status_for_cookie(&self, status: Status) -> Status {
        match status {
            // The other side of a partition may have extended the session.
            Status::Expired(session) if self.store.has_unreachable_peers() => Status::Missing(session),
            // The key may have been valid when the request began.
            Status::Invalid(id)
                if self.request_satisfies(Request::is_slow)
                    && self.sessions.revocations.was_replaced(&id) =>
            {
                Status::Replaced
            }
            status => status,
        }
    }

    /// Returns whether the request has loaded this key, and has found its session missing.
    ///
    /// The application then has an empty state. Without any state, the framework would forget the key, and
    /// would not pass a logout on to the store.
    pub(super) fn is_missing(&self, key: &impl Key) -> bool {
        matches!(self.own_status(), Some(Status::Missing(session)) if session.key == key.hash())
    }

    /// Returns the record that the application has received for `key`, if that is the request's own key.
    pub(super) fn base(&self, key: Hash) -> Option<Record> {
        self.with_request(|request| if request.owns(key) { request.base() } else { None }).flatten()
    }

    /// Keeps the response from setting the request's key again, because its session has expired or ended since
    /// the load.
    pub(super) fn invalidate_saved_key(&self, key: &impl Key) {
        self.with_request(|request| {
            if request.session().is_some_and(|session| session.key == key.hash()) {
                request.saved_key = SavedKey::Invalid;
            }
        });
    }

    /// Decides what to do with a state that the framework saves under a new key.
    pub(super) fn plan(&self) -> Plan {
        self.with_request(|request| request.plan()).unwrap_or(Plan::Create(Origin::Visit))
    }

    /// Like [`plan`](Self::plan), but discards an empty state that would replace the cookie of a missing or
    /// replaced session.
    pub(super) fn plan_for(&self, state: &State) -> Plan {
        let may_have_valid_cookie = matches!(self.own_status(), Some(Status::Missing(_) | Status::Replaced));
        if state.is_empty() && may_have_valid_cookie { Plan::Discard } else { self.plan() }
    }

    /// Stores a state under a new key, and returns that key, even if the state was discarded.
    ///
    /// `issue_key` creates the key. It receives the session whose lineage the key must continue, if any.
    pub(super) async fn create<K>(
        &self,
        plan: Plan,
        state: State,
        ttl: Duration,
        issue_key: impl FnOnce(Option<&Session>) -> (K, Session),
    ) -> Result<K, SessionError> {
        let sessions = self.sessions;
        sessions.check_size(&state)?;
        self.ensure_synced().await?;

        let parent = match &plan {
            Plan::Renew(renewal) if !renewal.is_new_lineage => Some(&renewal.old),
            _ => None,
        };
        let (key, session) = issue_key(parent);

        let is_stored = match &plan {
            Plan::Create(origin) => sessions.create(&session, None, state, ttl, *origin).await?,
            Plan::Renew(renewal) => renewal.store(sessions, &session, state, ttl).await?,
            Plan::Replace(old) => {
                let ended = sessions.end(old, Ending::Renewal).await;
                sessions.tolerate_non_final(ended)?;
                sessions.create(&session, None, state, ttl, Origin::Renewal).await?
            }
            Plan::Discard => false,
        };

        // A renewal announces its new key itself. But a request that logs out between `end_where` and its login creates
        // a session instead. Requests with the old key must leave the new cookie alone in that case too.
        if matches!(plan, Plan::Create(_))
            && let Some(old) = self.with_request(|request| request.ended_own_session()).flatten()
        {
            sessions.announce_new_key(&old).await?;
        }

        self.with_request(|request| {
            request.record_new_key(is_stored);
            if is_stored && request.intent == Intent::Renew {
                request.record_renewal(session);
            }
        });
        if !is_stored {
            log_discarded_write();
        }
        Ok(key)
    }

    /// Deletes a key, which may be a logout or the first step of a renewal.
    pub(super) async fn delete(&self, key: &impl Key) -> Result<(), SessionError> {
        let key_hash = key.hash();
        let Some((status, intent)) = self.with_request(|request| (request.status, request.intent)) else {
            let result = self.delete_outside_request(key).await;
            return self.sessions.tolerate_non_final(result);
        };

        // `status` describes the request's own session, which need not be the session of `key`.
        let result = match status {
            Some(Status::Valid(session)) if session.key == key_hash => self.delete_own(session, intent).await,
            // The application may also delete the sessions of other clients.
            Some(Status::Valid(_)) => {
                let result = self.log_out(key).await;
                return self.sessions.tolerate_non_final(result);
            }
            // The key ends only if the renewal turns out to have a state.
            Some(Status::Missing(_)) if intent == Intent::Renew => Ok(()),
            // Any other deletion of the request's own missing session is a logout.
            Some(Status::Missing(session)) if session.key == key_hash => {
                self.delete_own(session, Intent::LogOut).await
            }
            // The request has no valid session that it could renew.
            _ => {
                self.with_request(|request| request.record_deletion(key_hash));
                self.log_out(key).await
            }
        };

        match result {
            // The request fails later, after its handler has run.
            Err(error) if error.leaves_session_ended() => {
                self.with_request(|request| request.fail(error));
                Ok(())
            }
            result => result,
        }
    }

    /// Ends the request's own session. Unless this is known to be a logout, only the session's current key ends.
    async fn delete_own(&self, session: Session, intent: Intent) -> Result<(), SessionError> {
        let deleted_before = self.with_request(|request| request.record_deletion(session.key));
        // A renewal changes the key, so a second deletion of the same key is a logout.
        let is_logout = intent == Intent::LogOut || deleted_before == Some(true);
        if is_logout {
            self.with_request(|request| request.status = Some(Status::Invalid(session.id)));
            return self.sessions.end(&session, Ending::Logout).await;
        }

        // If no new key follows, the request completes the logout when it finishes.
        let result = self.sessions.end(&session, Ending::Renewal).await;
        self.sessions.tolerate_non_final(result)
    }

    /// Deletes a key outside a request. If a request in another task has loaded the session, the current task may work
    /// for it. Only the key ends then, and that request decides whether the deletion was a logout.
    async fn delete_outside_request(&self, key: &impl Key) -> Result<(), SessionError> {
        if let Some((session, _)) = self.find_valid(key).await? {
            let is_loaded_by_request = self.sessions.other_tasks.set_deleted(session.key, true);
            if is_loaded_by_request {
                return self.sessions.end(&session, Ending::Renewal).await;
            }
        }

        // No request will continue this deletion, so it is a logout.
        self.log_out(key).await
    }

    /// Ends a key for `cycle_id`, the renewal of `tower-sessions`. Concurrent renewals of the key stay valid
    /// even if no new key follows.
    pub(super) async fn cycle(&self, key: &impl Key) -> Result<(), SessionError> {
        if self.own_status().is_some() {
            self.with_request(|request| request.is_cycled = true);
            return self.delete(key).await;
        }

        // No request in this task has loaded the session, so the key must be looked up.
        self.ensure_synced().await?;
        let sessions = self.sessions;
        let (status, _) = sessions.look_up(key).await?;
        match status {
            Status::Valid(session) | Status::Missing(session) | Status::Expired(session) => {
                let result = sessions.end(&session, Ending::Renewal).await;
                sessions.tolerate_non_final(result)
            }
            Status::Replaced | Status::Invalid(_) => Ok(()),
        }
    }

    /// Ends a session for `flush`, the logout of `tower-sessions`. This includes the renewals that are in
    /// progress, or have followed the load of the session.
    pub(super) async fn flush(&self, key: &impl Key) -> Result<(), SessionError> {
        if self.request_satisfies(|request| request.session().is_some()) {
            return self.delete(key).await;
        }

        self.ensure_synced().await?;
        let sessions = self.sessions;
        let key_hash = key.hash();

        // The request has not loaded a valid session, but a concurrent renewal may just have revoked the key.
        if self.is_in_request() {
            if let Some(session) = self.session_in_renewal(key_hash) {
                sessions.end(&session, Ending::Logout).await?;
            }
            return self.delete(key).await;
        }

        // Outside a request, an earlier load reveals the lineage even if the key has been replaced since.
        let loaded = sessions.other_tasks.loaded_session(key_hash);
        let Some(session) = loaded.or_else(|| self.session_in_renewal(key_hash)) else {
            return self.log_out(key).await;
        };
        sessions.other_tasks.record_logout();
        sessions.end(&session, Ending::Logout).await
    }

    /// Returns the session of `key`, if a renewal has revoked that key and may not have stored the new key yet.
    fn session_in_renewal(&self, key: Hash) -> Option<Session> {
        // The entries of a replaced key remain until the new key exists.
        let id = self.sessions.record(key)?.id?;
        self.sessions.revocations.may_be_renewing(&id).then_some(Session { key, id })
    }

    /// Looks up the session of `key`, and ends its whole lineage.
    async fn log_out(&self, key: &impl Key) -> Result<(), SessionError> {
        self.ensure_synced().await?;
        let sessions = self.sessions;

        let (status, _) = sessions.look_up(key).await?;
        // A request for which this task works must still be able to remove its cookie.
        if !self.is_in_request() && !matches!(status, Status::Invalid(_)) {
            sessions.other_tasks.record_logout();
        }

        match status {
            Status::Valid(session) | Status::Missing(session) => sessions.end(&session, Ending::Logout).await,
            Status::Expired(session) if sessions.has_entries(session.key) => {
                sessions.end(&session, Ending::Logout).await
            }
            // An earlier logout may not be confirmed yet.
            _ if sessions.has_entries(key.hash()) => sessions.confirm_revocations().await,
            // A made-up key costs neither a revocation nor a wait.
            _ => Ok(()),
        }
    }
}

pub(super) fn log_discarded_write() {
    tracing::debug!("discarding a write to a session that has ended or is missing");
}
