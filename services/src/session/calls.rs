//! The calls that every framework makes to its store. An adapter converts only keys, states and errors.

use std::time::Duration;

use tokio::time::Instant;

use super::ending::Ending;
use super::error::SessionError;
use super::id::{Hash, Session};
use super::lookup::{Key, Status};
use super::other_tasks::Deletion;
use super::record::Record;
use super::request::{Intent, Plan, Request};
use super::sessions::{Origin, Sessions};
use super::state::State;
use super::store::ClusterSessionStore;
use super::stored::Stored;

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

    pub(super) fn request<R>(&self, change: impl FnOnce(&mut Request) -> R) -> Option<R> {
        if self.follows_request { Request::with(self.sessions, change) } else { None }
    }

    pub(super) fn is_in_request(&self) -> bool {
        self.request(|_| ()).is_some()
    }

    /// Logs an error. If another replica could serve the request, the middleware responds with status 503.
    pub(super) fn report(&self, error: SessionError) -> SessionError {
        let error = self.store.report(error);
        if error.is_local() {
            self.request(|request| request.failure = Some(error.clone()));
        }
        error
    }

    /// This library's middlewares respond immediately, because another replica can serve the request.
    pub(super) async fn synced(&self) -> Result<(), SessionError> {
        if self.is_in_request() { self.store.check_synced() } else { self.store.wait_until_synced().await }
    }

    /// Returns a session unless it is invalid or missing.
    pub(super) async fn find(&self, key: &impl Key) -> Result<Option<(Session, Record)>, SessionError> {
        self.synced().await?;
        match self.sessions.look_up(key).await? {
            (Status::Valid(session), Some(stored)) => Ok(Some((session, stored.record))),
            _ => Ok(None),
        }
    }

    /// Reads a session for the application. The first session that a request loads counts as its own.
    pub(super) async fn load(&self, key: &impl Key) -> Result<(Status, Option<Stored>), SessionError> {
        if self.request(|request| request.own.is_none()) == Some(true) {
            self.load_own(key).await
        } else {
            self.load_other(key).await
        }
    }

    pub(super) async fn load_other(&self, key: &impl Key) -> Result<(Status, Option<Stored>), SessionError> {
        self.synced().await?;
        let found = self.sessions.look_up(key).await?;
        if let (Status::Valid(session), Some(stored)) = &found {
            self.sessions.mark(session, stored);
        }
        Ok(found)
    }

    /// Reads the session of a request's cookie, which must not be replaced or removed while it may be valid.
    pub(super) async fn load_own(&self, key: &impl Key) -> Result<(Status, Option<Stored>), SessionError> {
        let mut found = self.load_other(key).await?;
        if let (Status::Missing(session), _) = found {
            found = Box::pin(self.fetch(key, session)).await?;
        }

        let (status, stored) = found;
        let is_late = || self.request(|request| request.is_slow()) == Some(true);
        let status = match status {
            // The other side of a partition may have extended the session.
            Status::Expired(session) if self.store.has_unreachable_peers() => Status::Missing(session),
            // The key may have been valid when the request began.
            Status::Invalid(id) if is_late() && self.sessions.revocations.was_renewed(&id) => {
                Status::Replaced
            }
            status => status,
        };

        let recorded = self.request(|request| request.record_load(status, stored.as_ref()));
        if recorded.is_none()
            && let Status::Valid(session) = status
        {
            self.sessions.other_tasks.record_load(session);
        }
        Ok((status, stored))
    }

    /// Looks a missing session up again after asking the peers for it.
    async fn fetch(
        &self,
        key: &impl Key,
        session: Session,
    ) -> Result<(Status, Option<Stored>), SessionError> {
        let sessions = self.sessions;
        let has_arrived = || sessions.has_entries(session.key);
        sessions.catch_up.fetch(&sessions.copy, session.id.created, has_arrived).await;
        self.load_other(key).await
    }

    /// Returns whether the request has loaded this key, and this replica lacked its session. The application then has
    /// an empty state. Without a state, the framework would forget the key, and would not pass a logout on.
    pub(super) fn is_missing(&self, key: &impl Key) -> bool {
        let own = self.request(|request| request.own).flatten();
        matches!(own, Some(Status::Missing(own)) if own.key == key.hash())
    }

    /// Returns the record from which the application has derived its state of a session.
    pub(super) fn base(&self, key: Hash) -> Option<Record> {
        self.request(|request| request.session().filter(|own| own.key == key).and_then(|_| request.base()))?
    }

    /// Keeps the response from setting the request's key again, because its session has expired or ended since.
    pub(super) fn record_loss(&self, key: &impl Key) {
        self.request(|request| {
            if request.session().is_some_and(|own| own.key == key.hash()) {
                request.has_new_key = Some(false);
            }
        });
    }

    pub(super) fn plan(&self) -> Plan {
        self.request(|request| request.plan()).unwrap_or(Plan::Create(Origin::FirstVisit))
    }

    /// Like [`plan`](Self::plan), but an empty state is not worth the cookie of a missing or replaced session.
    pub(super) fn plan_for(&self, state: &State) -> Plan {
        let own = self.request(|request| request.own).flatten();
        if state.is_empty() && matches!(own, Some(Status::Missing(_) | Status::Replaced)) {
            Plan::Discard
        } else {
            self.plan()
        }
    }

    /// Stores a state under a new key. `issue` creates that key, in the lineage of the session that it gets.
    pub(super) async fn create<K>(
        &self,
        plan: Plan,
        state: State,
        ttl: Duration,
        issue: impl FnOnce(Option<&Session>) -> (K, Session),
    ) -> Result<K, SessionError> {
        let sessions = self.sessions;
        sessions.check_size(&state)?;
        self.synced().await?;

        let (key, session) = match &plan {
            Plan::Renew(renewal) if !renewal.is_new_lineage => issue(Some(&renewal.old)),
            _ => issue(None),
        };
        let is_stored = match &plan {
            Plan::Create(origin) => sessions.create(&session, None, state, ttl, *origin).await?,
            Plan::Renew(renewal) => renewal.store(sessions, &session, state, ttl).await?,
            Plan::Replace(old) => {
                sessions.tolerate(sessions.end(old, Ending::Renewal).await)?;
                sessions.create(&session, None, state, ttl, Origin::KnownClient).await?
            }
            Plan::Discard => false,
        };

        // A request can also log out between `end_where` and its login.
        let ended = self.request(|request| request.followed.filter(|_| request.has_ended_itself)).flatten();
        if matches!(plan, Plan::Create(_))
            && let Some(old) = ended
        {
            sessions.announce_new_key(&old).await?;
        }

        self.request(|request| {
            request.has_new_key = Some(is_stored);
            if is_stored && request.intent == Intent::Renew {
                request.record_renewal(session);
            }
        });
        if !is_stored {
            log_discarded_write();
        }
        Ok(key)
    }

    pub(super) async fn delete(&self, key: &impl Key) -> Result<(), SessionError> {
        let hash = key.hash();
        let Some((own, intent)) = self.request(|request| (request.own, request.intent)) else {
            return self.sessions.tolerate(self.delete_detached(key).await);
        };

        let result = match own {
            Some(Status::Valid(own)) if own.key == hash => self.delete_own(own, intent).await,
            // The application may also delete the sessions of other clients.
            Some(Status::Valid(_)) => return self.sessions.tolerate(self.log_out(key).await),
            // The key ends only if the renewal turns out to have a state.
            Some(Status::Missing(_)) if intent == Intent::Renew => Ok(()),
            Some(Status::Missing(own)) if own.key == hash => self.delete_own(own, Intent::LogOut).await,
            _ => {
                self.request(|request| request.deleted = Some((hash, Instant::now())));
                self.log_out(key).await
            }
        };

        match result {
            Err(error) if error.leaves_session_ended() => {
                self.request(|request| request.fail(error));
                Ok(())
            }
            result => result,
        }
    }

    async fn delete_own(&self, own: Session, intent: Intent) -> Result<(), SessionError> {
        let earlier = self.request(|request| request.deleted.replace((own.key, Instant::now()))).flatten();
        // A renewal changes the key, so only a logout can precede a second deletion.
        if intent == Intent::LogOut || earlier.is_some() {
            self.request(|request| request.own = Some(Status::Invalid(own.id)));
            return self.sessions.end(&own, Ending::Logout).await;
        }

        // If no new key follows, the request completes the logout.
        self.sessions.tolerate(self.sessions.end(&own, Ending::Renewal).await)
    }

    /// Ends a session outside a request. The task may work for a request, which then looks for this deletion.
    async fn delete_detached(&self, key: &impl Key) -> Result<(), SessionError> {
        let other_tasks = &self.sessions.other_tasks;
        if let Some((session, _)) = self.find(key).await?
            && other_tasks.record_deletion(session.key, Deletion::Pending)
        {
            return self.sessions.end(&session, Ending::Renewal).await;
        }

        other_tasks.record_cycle(key.hash());
        self.log_out(key).await
    }

    /// Ends a key for `cycle_id`. Its concurrent renewals stay valid even if no new key follows.
    pub(super) async fn cycle(&self, key: &impl Key) -> Result<(), SessionError> {
        if self.request(|request| request.own.is_some()) == Some(true) {
            self.request(|request| request.is_cycled = true);
            return self.delete(key).await;
        }

        self.synced().await?;
        let sessions = self.sessions;
        sessions.other_tasks.record_cycle(key.hash());
        match sessions.look_up(key).await?.0 {
            Status::Valid(session) | Status::Missing(session) | Status::Expired(session) => {
                sessions.tolerate(sessions.end(&session, Ending::Renewal).await)
            }
            Status::Replaced | Status::Invalid(_) => Ok(()),
        }
    }

    /// Ends a session for `flush`, including the renewals that are in progress or have followed its load.
    pub(super) async fn flush(&self, key: &impl Key) -> Result<(), SessionError> {
        if self.request(|request| request.session()).flatten().is_some() {
            return self.delete(key).await;
        }

        self.synced().await?;
        let sessions = self.sessions;
        let hash = key.hash();
        let loaded = || sessions.other_tasks.loaded_session(hash);
        // The entries of a replaced key remain until the new key exists.
        let renewing = || {
            let id = sessions.record(hash)?.id?;
            sessions.revocations.may_be_renewing(&id).then_some(Session { key: hash, id })
        };

        if self.is_in_request() {
            if let Some(session) = renewing() {
                sessions.end(&session, Ending::Logout).await?;
            }
            return self.delete(key).await;
        }

        let Some(session) = loaded().or_else(renewing) else { return self.log_out(key).await };
        sessions.other_tasks.record_logout();
        sessions.end(&session, Ending::Logout).await
    }

    async fn log_out(&self, key: &impl Key) -> Result<(), SessionError> {
        self.synced().await?;
        let sessions = self.sessions;
        let (status, _) = sessions.look_up(key).await?;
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
