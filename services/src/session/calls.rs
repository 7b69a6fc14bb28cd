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
        match self.request(|_| ()) {
            Some(()) => self.store.check_synced(),
            None => self.store.wait_until_synced().await,
        }
    }

    /// Returns a session unless it is invalid or missing.
    pub(super) async fn find(&self, key: &impl Key) -> Result<Option<(Session, Record)>, SessionError> {
        self.synced().await?;
        match self.sessions.look_up(key).await? {
            (Status::Valid(session), Some(stored)) => Ok(Some((session, stored.record))),
            _ => Ok(None),
        }
    }

    /// Reads a session for the application.
    pub(super) async fn load(&self, key: &impl Key) -> Result<(Status, Option<Stored>), SessionError> {
        self.synced().await?;
        let sessions = self.sessions;
        let is_own = self.request(|request| request.own.is_none()) == Some(true);

        let mut found = sessions.look_up(key).await?;
        if is_own && let (Status::Missing(session), _) = found {
            found = Box::pin(self.fetch(key, session)).await?;
        }

        // The other side of a partition may have extended the session.
        if is_own
            && let (Status::Expired(session), _) = found
            && self.store.has_unreachable_peers()
        {
            found.0 = Status::Missing(session);
        }

        if let (Status::Valid(session), Some(stored)) = &found {
            sessions.mark(session, stored);
        }
        if is_own {
            self.request(|request| request.record_load(found.0, found.1.as_ref()));
        }
        Ok(found)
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
        sessions.look_up(key).await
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

    pub(super) fn plan(&self) -> Plan {
        self.request(|request| request.plan()).unwrap_or(Plan::Create(Origin::FirstVisit))
    }

    /// Like [`plan`](Self::plan), but an empty state is not worth the cookie of a missing session.
    pub(super) fn plan_for(&self, state: &State) -> Plan {
        let own = self.request(|request| request.own).flatten();
        if state.is_empty() && matches!(own, Some(Status::Missing(_))) { Plan::Discard } else { self.plan() }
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

        if other_tasks.was_ended_by_this_task(key.hash()) {
            other_tasks.record_deletion(key.hash(), Deletion::AfterEnding);
        }
        self.log_out(key).await
    }

    async fn log_out(&self, key: &impl Key) -> Result<(), SessionError> {
        self.synced().await?;
        let sessions = self.sessions;

        match sessions.look_up(key).await?.0 {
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
