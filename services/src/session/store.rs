//! The public handle of the store. The adapters implement the traits of the web frameworks for it.

use std::fmt;
use std::sync::Arc;

use actix_memberlist::internal::{open_with_check, with_view};
use actix_memberlist::shared_values::SyncState;
use actix_memberlist::{Cluster, MemberState, ReadinessCheck, SendError};
use serde::Serialize;
use serde_json::{Map, Value};
use tokio::time::timeout;

use super::confirmation::confirm;
use super::cookie_key::Secret;
use super::deletion::PendingDeletion;
use super::error::SessionError;
use super::options::SessionOptions;
use super::sessions::Sessions;
use super::upkeep;

/// A session store that keeps a copy of all sessions on each replica. The [module](super) shows how to use it with
/// each web framework.
///
/// Open the store once at startup, and clone it for each worker. Like a [`Cluster`], it keeps the node running.
///
/// A login, a change or a logout waits for every reachable, synced replica. A replica is unreachable if it is
/// suspect or dead, or has left a write unconfirmed for five seconds.
///
/// - Each write takes one round trip to the slowest replica.
/// - With a broken link, the first login and the first logout wait for five seconds, and later writes arrive
///   through a third replica.
/// - A replica whose clock differs from those of most replicas by over an hour becomes unsynced, and the
///   other replicas do not wait for it.
///
/// Replicas send only hashes of session keys to each other.
///
/// A release with another budget, a shorter TTL or a wrong clock does not fail the logins on other replicas, and does
/// not shorten their sessions.
#[derive(Clone)]
pub struct ClusterSessionStore {
    node: Cluster,
    pub(super) sessions: Arc<Sessions>,
    pub(super) caller: Caller,
}

/// The middleware that uses a clone of the store. `actix-session` passes no request to its store, so each middleware
/// needs its own way to tell a logout from a renewal, which is a `delete` that a `save` follows.
#[derive(Clone)]
pub(super) enum Caller {
    /// The application has passed the store to a framework itself. A `save` after a `delete` is an unrelated login.
    Unknown,
    /// The plain middleware of `actix-session`, from `ClusterSessionStore::middleware`.
    PlainMiddleware {
        pending_deletion: Arc<PendingDeletion>,
        /// The secret of the middleware's cookie key, unless the application has its own key.
        secret: Option<Arc<Secret>>,
    },
    /// A `ClusterSessionMiddleware`, which shares the state of each request with the store.
    ClusterMiddleware,
    /// The framework within a `CompleteSessionLayer`, which watches whether this clone still exists.
    CompleteLayer { _presence: Arc<()> },
}

impl ClusterSessionStore {
    /// Opens the store with the default [`SessionOptions`].
    ///
    /// # Errors
    /// The same errors as [`open_with`](Self::open_with).
    pub async fn open(node: &Cluster) -> Result<Self, SessionError> {
        Self::open_with(node, SessionOptions::new()).await
    }

    /// Opens the store with the given options. This waits up to ten seconds for the node to join and to
    /// receive the sessions of its peers. If the wait times out, the store opens
    /// [unsynced](Self::sync_state).
    ///
    /// A replica that has never been ready stays [unready](Cluster::add_readiness_check) until the store is synced,
    /// for as long as it knows a ready peer. A release that cannot take over the sessions therefore stops its rollout.
    /// No check remains if opening fails or is cancelled.
    ///
    /// # Errors
    /// - [`SessionError::Options`] if the options are invalid.
    /// - [`SessionError::Open`] if the node has stopped, the name is in use with other types or options, or the
    ///   store's [files](SessionOptions::persist) are unusable.
    pub async fn open_with(node: &Cluster, options: SessionOptions) -> Result<Self, SessionError> {
        options.validate().map_err(SessionError::Options)?;

        let mode = options.readiness_check;
        let description = options.readiness_description();
        let start = Box::pin(Self::start(node, options));
        open_with_check(node, mode, &description, start, |store| store.into()).await
    }

    async fn start(node: &Cluster, options: SessionOptions) -> Result<Self, SessionError> {
        let sessions = Sessions::open(node, options).await.map_err(SessionError::Open)?;
        let sessions = Arc::new(sessions);

        // The first replica proposes its cookie key now, and saves that key before it issues a cookie.
        if sessions.sync_state() == SyncState::First {
            let has_secret = sessions.cookie_key.current_or_propose().is_some();
            if has_secret {
                sessions.cookie_key.proposals.flush(sessions.options.timeout).await;
            }
        }

        upkeep::start(node, &sessions).map_err(|_| SessionError::Open(SendError::Stopped.into()))?;
        Ok(Self { node: node.clone(), sessions, caller: Caller::Unknown })
    }

    /// Returns whether this replica has the sessions, the revocations and the cookie key of its peers.
    pub fn sync_state(&self) -> SyncState {
        if self.sessions.cookie_key.has_conflict() { SyncState::Unsynced } else { self.sessions.sync_state() }
    }

    /// Returns the [name](SessionOptions::name) of the store.
    pub fn name(&self) -> &str {
        &self.sessions.options.name
    }

    /// Returns the number of sessions that have neither expired nor ended, according to this replica.
    ///
    /// This reads every session on the caller's task, and yields regularly.
    ///
    /// # Errors
    /// Returns [`SessionError::Unsynced`] or [`SessionError::Stopped`].
    pub async fn count(&self) -> Result<usize, SessionError> {
        self.wait_until_synced().await?;
        Ok(self.sessions.count().await)
    }

    /// Ends all sessions whose state has `value` under `field`, for example after a user has changed their password.
    /// Returns the number of ended sessions, which includes the session of the current request.
    ///
    /// The call is final, like a logout. It stores a rule, which also ends the matching sessions that this replica
    /// cannot see. To keep the current client logged in, await this call in the handler's own task, and call `renew` or
    /// `cycle_id`.
    ///
    /// A `field` that starts with `/` is a [JSON pointer](Value::pointer), such as `/axum-login.data/user_id`.
    /// An integer also matches its decimal text, and the reverse, which takes a second rule.
    ///
    /// The call reads all sessions on the caller's task. It affects logins as follows:
    ///
    /// - A renewal in the same request counts as a new login, which a concurrent logout does not end.
    /// - A login in any other request that is in progress ends, because it may have checked the old password.
    /// - A call in a spawned task or an actor spares no login, because it cannot tell which request it works for.
    /// - Two overlapping requests that call this for one user can therefore end each other's login.
    /// - If a replica has not received the rule yet, as in a partition, the rule also ends a login there in
    ///   the hour after the call. That user must log in again.
    /// - A login that changes no value of an existing session does not count as new, so a rule that arrives
    ///   later ends that session.
    ///
    /// ```
    /// # use actix_memberlist_services::session::{ClusterSessionStore, SessionError};
    /// # async fn log_out_everywhere(store: &ClusterSessionStore) -> Result<(), SessionError> {
    /// let ended = store.end_where("user", &"ann").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// - [`SessionError::Rule`] if the budget for rules is full.
    /// - [`SessionError::Write`] if `value` cannot be converted to JSON.
    /// - The errors of [`end_matching`](Self::end_matching).
    #[doc(alias = "log out everywhere")]
    pub async fn end_where<T: Serialize + ?Sized>(
        &self,
        field: &str,
        value: &T,
    ) -> Result<usize, SessionError> {
        let value = serde_json::to_value(value).map_err(SessionError::of_encoding)?;
        self.wait_until_synced().await?;
        self.sessions.end_where(field, &value).await.map_err(|error| self.correct_if_stopped(error))
    }

    /// Ends every session, for example after a leak. Returns the number of ended sessions that this replica had.
    ///
    /// The call is final, so it also ends the sessions of a replica that returns later. It affects logins as
    /// [`end_where`](Self::end_where) does. Users can log in again as soon as the call has returned.
    ///
    /// # Errors
    /// - [`SessionError::Rule`] if the budget for rules is full.
    /// - The errors of [`end_matching`](Self::end_matching).
    #[doc(alias = "clear", alias = "FLUSHDB")]
    pub async fn end_all(&self) -> Result<usize, SessionError> {
        self.wait_until_synced().await?;
        self.sessions.end_all().await.map_err(|error| self.correct_if_stopped(error))
    }

    /// Ends all sessions whose state matches, as if each had been logged out. Returns their number.
    ///
    /// This reads every session on the caller's task, and yields regularly. Unlike [`end_where`](Self::end_where), it
    /// misses the sessions that were evicted, or are only on an unreachable replica.
    ///
    /// Use this only for a condition that `end_where` and [`end_all`](Self::end_all) cannot express.
    ///
    /// # Errors
    /// Some matching sessions may remain valid after an error, so call this method again.
    /// - [`SessionError::Unsynced`] or [`SessionError::Incomplete`] if this replica may not know all sessions.
    /// - [`SessionError::Revoke`], [`SessionError::Unsaved`] or [`SessionError::Unconfirmed`], as for a logout.
    /// - [`SessionError::Stopped`] if the node is leaving or has stopped.
    pub async fn end_matching(
        &self,
        matches: impl FnMut(&Map<String, Value>) -> bool,
    ) -> Result<usize, SessionError> {
        self.wait_until_synced().await?;
        self.sessions.end_matching(&[], matches).await.map_err(|error| self.correct_if_stopped(error))
    }

    /// Replaces the key that encrypts the cookies of `actix-session` with a random key, on all replicas. Existing
    /// cookies stop working, so **every user must log in again**. Use this after the cluster key has leaked. With
    /// `tower-sessions`, it ends no session; call [`end_all`](Self::end_all) instead.
    ///
    /// A replica that does not use `ClusterSessionMiddleware` cannot adopt the new key, and is unready until it
    /// restarts.
    ///
    /// # Errors
    /// - [`SessionError::CookieKey`] if this replica is such a replica. The key is then unchanged.
    /// - [`SessionError::Unconfirmed`] or [`SessionError::Unsaved`] if a replica may still have the old key.
    /// - [`SessionError::Unsynced`] or [`SessionError::Stopped`].
    pub async fn replace_cookie_key(&self) -> Result<(), SessionError> {
        self.wait_until_synced().await?;
        let cookie_key = &self.sessions.cookie_key;
        if cookie_key.is_pinned() {
            return Err(SessionError::CookieKey);
        }

        let secret = self.sessions.random.bytes();
        cookie_key.replace(secret).map_err(SessionError::of_write)?;

        let timeout = self.sessions.options.timeout;
        let confirmed = confirm(timeout, cookie_key.proposals.flush(timeout)).await;
        confirmed.map_err(|error| self.correct_if_stopped(error))
    }

    pub(super) fn has_unreachable_peers(&self) -> bool {
        with_view(&self.node, |view| view.count(MemberState::Suspect) + view.count(MemberState::Dead) > 0)
    }

    pub(super) fn with_caller(&self, caller: Caller) -> Self {
        Self { node: self.node.clone(), sessions: self.sessions.clone(), caller }
    }

    pub(super) fn is_only_ready_replica(&self) -> bool {
        self.node.view().alive_count() == 1 && self.node.readiness().is_ready()
    }

    /// Fails unless the local copy of the sessions is synced with the peers. With an incomplete copy, the store could
    /// accept a session that was logged out. It could also cause the middleware to replace a valid cookie.
    pub(super) fn check_synced(&self) -> Result<(), SessionError> {
        let has_stopped =
            !self.node.is_running() || with_view(&self.node, |view| view.local().state.is_gone());
        if has_stopped {
            Err(SessionError::Stopped)
        } else if self.sessions.sync_state().is_synced() {
            Ok(())
        } else {
            Err(SessionError::Unsynced)
        }
    }

    /// Like [`check_synced`](Self::check_synced), but waits for the sync.
    pub(super) async fn wait_until_synced(&self) -> Result<(), SessionError> {
        match self.check_synced() {
            Err(SessionError::Unsynced) => {
                let synced = Box::pin(timeout(self.sessions.options.timeout, self.sessions.synced()));
                synced.await.map_err(|_| SessionError::Unsynced)?
            }
            result => result,
        }
    }

    /// Corrects the error of a call during which the node has stopped.
    fn correct_if_stopped(&self, error: SessionError) -> SessionError {
        if error == SessionError::Unsynced && !self.node.is_running() { SessionError::Stopped } else { error }
    }

    /// Logs the error of a call from a middleware, which reports only an HTTP status.
    pub(super) fn report(&self, error: SessionError) -> SessionError {
        let error = self.correct_if_stopped(error);
        self.sessions.errors.log(&error);
        error
    }
}

/// Creates a readiness check that passes when the store is [synced](ClusterSessionStore::sync_state).
impl From<&ClusterSessionStore> for ReadinessCheck {
    fn from(store: &ClusterSessionStore) -> Self {
        let sessions = store.sessions.clone();
        let description = sessions.options.readiness_description();
        let is_ready = move || sessions.sync_state().is_synced() && !sessions.cookie_key.has_conflict();
        Self::new(description, is_ready)
    }
}

impl fmt::Debug for ClusterSessionStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterSessionStore").field("options", &self.sessions.options).finish_non_exhaustive()
    }
}
