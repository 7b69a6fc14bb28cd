//! The implementation of `SessionStore`.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use actix_memberlist::{Cluster, Json, ReadinessCheck, SendError, ShareError, SharedSet, SyncState};
use actix_session::SessionMiddleware;
use actix_session::config::{BrowserSession, SessionMiddlewareBuilder};
use actix_session::storage::{LoadError, SaveError, SessionKey, SessionStore, UpdateError};
use actix_web::cookie::Key;
use actix_web::cookie::time::Duration as Ttl;
use tokio::time::timeout;

use super::confirmation::confirm;
use super::cookie_key::CookieKey;
use super::error::ErrorLog;
use super::key::{self, SessionId};
use super::record::{Record, Records, SLOTS, Slot, State};
use super::revocations::{PendingDeletion, Revocation};
use super::{SessionError, SessionOptions};

/// A [`SessionStore`] that keeps a copy of all sessions on each replica. The [module](super) describes its guarantees
/// and limits.
///
/// Open the store once at startup, and clone it for each worker. Like a [`Cluster`], it keeps the node running.
#[derive(Clone)]
pub struct ClusterSessionStore {
    node: Cluster,
    options: Arc<SessionOptions>,
    sessions: Records,
    revoked: SharedSet<Revocation>,
    /// Tracks the most recently deleted session, to detect session renewals. Set only in the clone of the
    /// store that the middleware uses. In other clones, a `save` after a `delete` is treated as an unrelated
    /// login.
    deletion: Option<Arc<PendingDeletion>>,
    cookie_key: Arc<CookieKey>,
    errors: Arc<ErrorLog>,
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
    /// # Errors
    /// - [`SessionError::Options`] if the options are invalid.
    /// - [`SessionError::Open`] if the node has stopped, or the name is in use with other types or options.
    pub async fn open_with(node: &Cluster, options: SessionOptions) -> Result<Self, SessionError> {
        options.check()?;
        let revoked_name = format!("{}.revoked", options.name);
        let (sessions, revoked, cookie_key) = tokio::try_join!(
            node.shared_map_with(&options.name, options.for_sessions()),
            node.shared_set_with(&revoked_name, options.for_revocations()),
            CookieKey::open(node, &options.name, now(node)),
        )
        .map_err(SessionError::Open)?;
        Ok(Self {
            node: node.clone(),
            options: Arc::new(options),
            sessions,
            revoked,
            deletion: None,
            cookie_key: Arc::new(cookie_key),
            errors: Arc::default(),
        })
    }

    /// Returns a session middleware builder that uses the store's TTL and a [cookie key](super#cookie-key)
    /// shared by all replicas. All other settings are the defaults of `actix-session`, so browsers send the
    /// cookie only over HTTPS.
    pub fn middleware(&self) -> SessionMiddlewareBuilder<Self> {
        self.middleware_with_key(self.cookie_key.get())
    }

    /// Returns a builder like [`middleware`](Self::middleware), with your own cookie key. Pass the same key on every
    /// replica.
    pub fn middleware_with_key(&self, key: Key) -> SessionMiddlewareBuilder<Self> {
        let ttl = Ttl::try_from(self.options.ttl).unwrap_or(Ttl::MAX);
        let store = Self { deletion: Some(PendingDeletion::new(self.revoked.clone())), ..self.clone() };
        SessionMiddleware::builder(store, key).session_lifecycle(BrowserSession::default().state_ttl(ttl))
    }

    /// Returns whether this replica has the sessions, the revocations and the cookie key of its peers.
    pub fn sync_state(&self) -> SyncState {
        let states = [self.sessions.sync_state(), self.revoked.sync_state(), self.cookie_key.sync_state()];
        [SyncState::Unsynced, SyncState::First]
            .into_iter()
            .find(|state| states.contains(state))
            .unwrap_or(SyncState::Synced)
    }

    /// Waits until the local copy of the sessions is synced with the peers. With an incomplete copy, the
    /// store could accept a session that was logged out. It could also cause the middleware to replace a
    /// valid cookie.
    async fn wait_until_synced(&self) -> Result<(), SessionError> {
        if !self.node.is_running() || self.node.view().local().state.is_gone() {
            return Err(SessionError::Stopped);
        }
        if self.sessions.sync_state().is_synced() && self.revoked.sync_state().is_synced() {
            return Ok(());
        }
        let synced = async { tokio::try_join!(self.sessions.synced(), self.revoked.synced()) };
        let synced = timeout(self.options.timeout, synced).await.map_err(|_| SessionError::Unsynced)?;
        synced.map(drop).map_err(|_| SessionError::Stopped)
    }

    /// Returns whether a session was deleted, or has reached its maximum lifetime.
    fn has_ended(&self, id: &SessionId) -> bool {
        now(&self.node) >= self.end_of_life(id)
            || self.revoked.contains(&Revocation::Session(id.hash()))
            || self.revoked.contains(&Revocation::Lineage(id.lineage_hash()))
    }

    fn end_of_life(&self, id: &SessionId) -> u64 {
        id.created.saturating_add(microseconds(self.options.max_lifetime))
    }

    /// Returns the session that `key` identifies, unless the session has expired, was deleted or has reached
    /// its maximum lifetime.
    fn find(&self, key: &SessionKey) -> Option<(SessionId, Record)> {
        let (id, record) = (SessionId::of(key)?, Record::read(&self.sessions, key::hash(key))?);
        (now(&self.node) < record.expires && !self.has_ended(&id)).then_some((id, record))
    }

    /// Returns whether `key` may belong to a session that was created on the other side of a partition. This
    /// is assumed if both of these conditions hold:
    ///
    /// - This replica has no record of the session.
    /// - The key is so recent that the record cannot have expired.
    fn may_arrive_later(&self, key: &SessionKey) -> bool {
        SessionId::of(key).is_some_and(|id| {
            now(&self.node) < id.created.saturating_add(microseconds(self.options.ttl))
                && !self.has_ended(&id)
                && Record::read(&self.sessions, key::hash(key)).is_none()
        })
    }

    fn check_ttl(&self, ttl: &Ttl) -> Result<Duration, SessionError> {
        let (ttl, max) = (Duration::try_from(*ttl).unwrap_or_default(), self.options.ttl);
        if ttl > max { Err(SessionError::TtlTooLong { ttl, max }) } else { Ok(ttl) }
    }

    fn check_size(&self, state: &State) -> Result<(), SessionError> {
        let json = serde_json::to_vec(state);
        let json = json.map_err(|error| SessionError::Write(SendError::Encode(error.to_string()).into()))?;
        let (len, max) = (json.len(), self.options.max_session_bytes);
        if len > max { Err(SessionError::TooLarge { len, max }) } else { Ok(()) }
    }

    fn expiry(&self, id: &SessionId, ttl: Duration) -> u64 {
        // Use time 0 rather than the current time, so that the session also expires on a replica whose clock
        // is behind.
        if ttl.is_zero() {
            return 0;
        }
        // The expiry is capped at the maximum lifetime here, because a deploy may raise that lifetime after a
        // revocation has expired.
        now(&self.node).saturating_add(microseconds(ttl)).min(self.end_of_life(id))
    }

    fn write(&self, key: &SessionKey, slot: Slot, record: Record) -> Result<(), SessionError> {
        self.sessions.insert((key::hash(key), slot), Json(record)).map_err(write_error)
    }

    async fn confirm_sessions(&self) -> Result<(), SessionError> {
        confirm(&self.node, self.options.timeout, async |within| self.sessions.flush(within).await).await
    }

    /// Writes the state of a session, and returns the session key that the client should use.
    ///
    /// - If `key` is still valid, it is returned.
    /// - If `key` is missing or has expired, a new key is issued.
    /// - If the session was deleted or has reached its maximum lifetime, nothing is written. Any given key is
    ///   returned unchanged.
    async fn store(
        &self,
        id: SessionId,
        key: Option<SessionKey>,
        state: State,
        ttl: &Ttl,
    ) -> Result<SessionKey, SessionError> {
        let ttl = self.check_ttl(ttl)?;
        self.check_size(&state)?;
        self.wait_until_synced().await?;
        let now = now(&self.node);
        let found = key.as_ref().and_then(|key| self.find(key));
        if self.has_ended(&id) {
            tracing::debug!("discarding a write to a session that has ended");
            return Ok(key.unwrap_or_else(|| id.issue_key()));
        }
        // A new key keeps the id, so that a revocation that has not arrived yet applies to it too.
        let (key, written) = match key.zip(found) {
            Some((key, (_, record))) => (key, record.next_write(now)),
            None => (id.issue_key(), now),
        };
        let expires = self.expiry(&id, ttl);
        self.write(&key, Slot::Update, Record { state, changed: written, written, expires })?;
        self.confirm_sessions().await?;
        Ok(key)
    }

    async fn extend(&self, key: &SessionKey, ttl: &Ttl) -> Result<(), SessionError> {
        let ttl = self.check_ttl(ttl)?;
        self.wait_until_synced().await?;
        let Some((id, record)) = self.find(key) else { return Ok(()) };
        let (now, expires) = (now(&self.node), self.expiry(&id, ttl));
        // Most requests need not wait, because the session stays valid on all replicas while the extension is
        // being replicated.
        let is_urgent = expires < record.expires
            || record.expires.saturating_sub(now) < microseconds(self.options.timeout);
        let is_longer = expires >= record.expires;
        match self.write(key, Slot::Extension, Record { written: record.next_write(now), expires, ..record })
        {
            // An error would fail every request of the users who are logged in.
            Err(SessionError::Write(ShareError::Full { .. })) if is_longer => {
                tracing::debug!("skipping the extension of a session because the store is full");
                Ok(())
            }
            Ok(()) if is_urgent => self.confirm_sessions().await,
            result => result,
        }
    }

    async fn revoke(&self, revocation: Revocation, key: &SessionKey) -> Result<(), SessionError> {
        let revoked = self.revoked.insert(revocation);
        for entry in SLOTS.map(|slot| (key::hash(key), slot)) {
            if self.sessions.contains_key(&entry) {
                // The removal only frees memory, unless the revocation has failed, which is reported below.
                let _ = self.sessions.remove(&entry);
            }
        }
        revoked.map_err(|error| match error {
            ShareError::Full { .. } => SessionError::Revoke(error),
            _ => write_error(error),
        })?;
        confirm(&self.node, self.options.timeout, async |within| self.revoked.flush(within).await).await
    }
}

impl SessionStore for ClusterSessionStore {
    async fn load(&self, key: &SessionKey) -> Result<Option<State>, LoadError> {
        if let Some(deletion) = &self.deletion {
            deletion.finish_logout();
        }
        self.wait_until_synced().await.map_err(|error| LoadError::Other(self.errors.report(error)))?;
        let state = self.find(key).map(|(_, record)| record.state);
        // Without a state, the middleware forgets the key, and would not pass a logout on to the store.
        Ok(state.or_else(|| (self.deletion.is_some() && self.may_arrive_later(key)).then(State::new)))
    }

    async fn save(&self, state: State, ttl: &Ttl) -> Result<SessionKey, SaveError> {
        let now = now(&self.node);
        // Logs a conflict that has appeared after the readiness check passed.
        self.cookie_key.sync_state();
        let renewed = self.deletion.as_ref().and_then(|deletion| deletion.take_renewal());
        let id = renewed.map_or_else(|| SessionId::random(now), |old| old.renewed(now));
        self.store(id, None, state, ttl).await.map_err(|error| SaveError::Other(self.errors.report(error)))
    }

    async fn update(&self, key: SessionKey, state: State, ttl: &Ttl) -> Result<SessionKey, UpdateError> {
        let id = SessionId::of(&key).unwrap_or_else(|| SessionId::random(now(&self.node)));
        self.store(id, Some(key), state, ttl)
            .await
            .map_err(|error| UpdateError::Other(self.errors.report(error)))
    }

    async fn update_ttl(&self, key: &SessionKey, ttl: &Ttl) -> anyhow::Result<()> {
        self.extend(key, ttl).await.map_err(|error| self.errors.report(error))
    }

    async fn delete(&self, key: &SessionKey) -> anyhow::Result<()> {
        // No replica can have a session under a key of another format.
        let Some(id) = SessionId::of(key) else { return Ok(()) };
        let Some(deletion) = &self.deletion else {
            let result = self.revoke(Revocation::Lineage(id.lineage_hash()), key).await;
            return result.map_err(|error| self.errors.report(error));
        };
        let result = self.revoke(Revocation::Session(id.hash()), key).await;
        deletion.set(id);
        if result.is_err() {
            deletion.finish_logout();
        }
        result.map_err(|error| self.errors.report(error))
    }
}

/// Creates a readiness check that passes when the store is [synced](ClusterSessionStore::sync_state).
impl From<&ClusterSessionStore> for ReadinessCheck {
    fn from(store: &ClusterSessionStore) -> Self {
        let parts = [Self::from(&store.sessions), Self::from(&store.revoked)];
        // The node keeps its checks, so a strong reference to the store's handles would keep the node running.
        let cookie_key = Arc::downgrade(&store.cookie_key);
        Self::new(format!("the session store {:?}", store.options.name), move || {
            parts.iter().all(Self::passes)
                && cookie_key.upgrade().is_none_or(|key| key.sync_state().is_synced())
        })
    }
}

impl fmt::Debug for ClusterSessionStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterSessionStore").field("options", &self.options).finish_non_exhaustive()
    }
}

fn write_error(error: ShareError) -> SessionError {
    match error {
        ShareError::Send(SendError::Leaving | SendError::Stopped) => SessionError::Stopped,
        _ => SessionError::Write(error),
    }
}

/// Returns the node's wall-clock time, in microseconds since 1970.
fn now(node: &Cluster) -> u64 {
    microseconds(node.now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default())
}

fn microseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
