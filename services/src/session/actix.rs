//! The methods of the `SessionStore` trait of `actix-session`.
//!
//! `actix-session` renews a session with a `delete` that a `save` follows. The store's [`Caller`] decides how the
//! adapter tells such a renewal from a logout.

use std::time::Duration;

use actix_session::storage::{LoadError, SaveError, SessionKey, SessionStore, UpdateError};
use actix_web::cookie::time::Duration as Ttl;

use super::calls::{Calls, log_discarded_write};
use super::ending::Ending;
use super::error::SessionError;
use super::id::{Hash, Id, Session, hash};
use super::key::KeyPrefix;
use super::lookup::{Key, Status};
use super::options::microseconds;
use super::request::Plan;
use super::sessions::{Origin, Sessions};
use super::state::State;
use super::store::{Caller, ClusterSessionStore};

mod cookies;
pub(super) mod middleware;

// The writes are boxed, because the middleware allocates and copies the largest of these futures for every request.
impl SessionStore for ClusterSessionStore {
    async fn load(&self, key: &SessionKey) -> Result<Option<State>, LoadError> {
        let adapter = Adapter::of(self);
        let result = adapter.load(key.as_ref()).await;
        result.map_err(|error| LoadError::Other(adapter.report(error)))
    }

    async fn save(&self, state: State, ttl: &Ttl) -> Result<SessionKey, SaveError> {
        let adapter = Adapter::of(self);
        let result = Box::pin(adapter.save(state, ttl)).await;
        let new_key = result.map_err(|error| SaveError::Other(adapter.report(error)))?;
        SessionKey::try_from(new_key).map_err(|error| SaveError::Other(error.into()))
    }

    async fn update(&self, key: SessionKey, state: State, ttl: &Ttl) -> Result<SessionKey, UpdateError> {
        let adapter = Adapter::of(self);
        let result = Box::pin(adapter.update(key.into(), state, ttl)).await;
        let new_key = result.map_err(|error| UpdateError::Other(adapter.report(error)))?;
        SessionKey::try_from(new_key).map_err(|error| UpdateError::Other(error.into()))
    }

    async fn update_ttl(&self, key: &SessionKey, ttl: &Ttl) -> anyhow::Result<()> {
        let adapter = Adapter::of(self);
        let result = Box::pin(adapter.update_ttl(key.as_ref(), ttl)).await;
        result.map_err(|error| adapter.report(error))
    }

    async fn delete(&self, key: &SessionKey) -> anyhow::Result<()> {
        let adapter = Adapter::of(self);
        let result = Box::pin(adapter.delete(key.as_ref())).await;
        result.map_err(|error| adapter.report(error))
    }
}

impl Key for &str {
    fn hash(&self) -> Hash {
        hash(self)
    }

    fn encoded_id(&self, _: &Sessions) -> Option<Id> {
        Some(KeyPrefix::of(self)?.id())
    }
}

/// A negative TTL counts as zero.
fn to_duration(ttl: &Ttl) -> Duration {
    Duration::try_from(*ttl).unwrap_or_default()
}

/// A clone of the store, as `actix-session` uses it.
struct Adapter<'s> {
    calls: Calls<'s>,
}

impl<'s> Adapter<'s> {
    fn of(store: &'s ClusterSessionStore) -> Self {
        let calls = match store.caller {
            Caller::ClusterMiddleware => Calls::new(store),
            Caller::PlainMiddleware { .. } | Caller::CompleteLayer { .. } | Caller::Unknown => {
                Calls::without_request(store)
            }
        };
        Self { calls }
    }

    fn report(&self, error: SessionError) -> anyhow::Error {
        self.calls.report(error).into()
    }

    async fn load(&self, key: &str) -> Result<Option<State>, SessionError> {
        // A load does not continue a renewal, so a deletion that is still pending was a logout.
        if let Caller::PlainMiddleware { pending_deletion, .. } = &self.calls.store.caller {
            pending_deletion.finish_logout();
        }

        let (status, stored) = self.calls.load(&key).await?;
        match stored {
            Some(stored) => Ok(Some(stored.record.state)),
            // With an empty state, unlike with `None`, the middleware keeps the key.
            None if self.should_keep_key(status) => Ok(Some(State::new())),
            None => Ok(None),
        }
    }

    /// Returns whether the middleware should keep a key for which this replica has no valid session.
    fn should_keep_key(&self, status: Status) -> bool {
        let sessions = self.calls.sessions;
        match (status, &self.calls.store.caller) {
            // A write through the plain middleware continues the session's lifetime, so the session must be young.
            (Status::Missing(session), Caller::PlainMiddleware { .. }) => {
                let age = sessions.now().saturating_sub(session.id.created);
                age < microseconds(sessions.options.ttl)
            }
            // Without a key, a logout would not reach the store.
            (Status::Missing(_) | Status::Replaced, Caller::ClusterMiddleware) => true,
            _ => false,
        }
    }

    /// Stores a state under a new key, and returns that key.
    async fn save(&self, state: State, ttl: &Ttl) -> Result<String, SessionError> {
        let (plan, deleted_prefix) = self.take_save_plan(&state);
        self.calls.ensure_synced().await?;
        self.check_cookie_key()?;

        let sessions = self.calls.sessions;
        let issue_key = |parent: Option<&Session>| {
            let now = sessions.now();
            let prefix = match deleted_prefix {
                // A renewal continues the deleted key's prefix, so that a logout ends both keys.
                Some(prefix) if parent.is_some() => prefix.renewed(now),
                _ => KeyPrefix::random(&sessions.random, now),
            };
            prefix.issue_key(&sessions.random)
        };
        self.calls.create(plan, state, to_duration(ttl), issue_key).await
    }

    /// Returns what to do with a saved state, and the prefix of the key that the middleware has just deleted. This
    /// consumes the record of that deletion, so that only one save can continue it.
    fn take_save_plan(&self, state: &State) -> (Plan, Option<KeyPrefix>) {
        if let Caller::PlainMiddleware { pending_deletion, .. } = &self.calls.store.caller
            && let Some(deleted) = pending_deletion.take_renewal()
        {
            return (Plan::Renew(Box::new(deleted.renewal)), Some(deleted.prefix));
        }

        let plan = self.calls.plan_for(state);
        let deleted_prefix =
            self.calls.with_request(|request| request.cookie.deleted_prefix.take()).flatten();
        (plan, deleted_prefix)
    }

    /// Fails if the caller would issue a cookie that the other replicas cannot decrypt.
    fn check_cookie_key(&self) -> Result<(), SessionError> {
        let cookie_key = &self.calls.sessions.cookie_key;
        // The plain middleware knows only one secret, which must be the cluster's. `ClusterSessionMiddleware` may
        // use any valid secret. Without a secret, the application manages the key.
        let is_usable = if let Caller::PlainMiddleware { secret: Some(secret), .. } = &self.calls.store.caller
        {
            cookie_key.current_or_propose() == Some(**secret)
        } else {
            let secret = self.calls.with_request(|request| request.cookie.secret).flatten();
            secret.is_none_or(|secret| cookie_key.accepts(secret))
        };
        if is_usable { Ok(()) } else { Err(SessionError::CookieKey) }
    }

    /// Writes the state of a session, and returns the key that the client should use.
    ///
    /// - If `key` is still valid, it is returned.
    /// - If the session is missing or has expired, a new key is issued.
    /// - If the session may have ended, nothing is written, and `key` is returned.
    async fn update(&self, key: String, state: State, ttl: &Ttl) -> Result<String, SessionError> {
        let prefix = match KeyPrefix::of(&key) {
            Some(prefix) if !self.calls.is_missing(&key.as_str()) => prefix,
            // The key has another format, or its session is missing and must not be overwritten.
            _ => return self.save(state, ttl).await,
        };
        let sessions = self.calls.sessions;
        sessions.check_size(&state)?;

        if let Some((session, current)) = self.calls.find_valid(&key.as_str()).await? {
            let base = self.calls.base(session.key);
            sessions.update(&session, current, base, state, to_duration(ttl)).await?;
            return Ok(key);
        }

        // The session is no longer valid. Unless it may have ended, it is recreated under a new key. That key keeps
        // the ID, so that a revocation that has not arrived yet applies to it too.
        let old_session = prefix.session(&key);
        let (new_key, new_session) = prefix.issue_key(&sessions.random);
        let base = self.calls.base(old_session.key).or_else(|| sessions.record(old_session.key));

        let may_recreate = !sessions.has_ended(&old_session) && sessions.may_recreate(&old_session);
        let is_stored = if may_recreate {
            let was_protected = base.as_ref().is_some_and(|base| !base.is_unprotected);
            let origin = if was_protected { Origin::Renewal } else { Origin::Visit };
            sessions.create(&new_session, base.as_ref(), state, to_duration(ttl), origin).await?
        } else {
            false
        };

        self.calls.with_request(|request| request.record_new_key(is_stored));
        if !is_stored {
            log_discarded_write();
            return Ok(key);
        }
        Ok(new_key)
    }

    async fn update_ttl(&self, key: &str, ttl: &Ttl) -> Result<(), SessionError> {
        let Some((session, current)) = self.calls.find_valid(&key).await? else {
            self.calls.invalidate_saved_key(&key);
            return Ok(());
        };
        self.calls.sessions.extend(&session, current, to_duration(ttl)).await
    }

    async fn delete(&self, key: &str) -> Result<(), SessionError> {
        // No replica can have a session under a key of another format.
        let Some(prefix) = KeyPrefix::of(key) else { return Ok(()) };

        match &self.calls.store.caller {
            // The request shows whether this is a renewal or a logout.
            Caller::ClusterMiddleware => {
                self.calls.with_request(|request| request.cookie.deleted_prefix = Some(prefix));
                self.calls.delete(&key).await
            }
            // Only the middleware's next call shows whether this is a renewal.
            Caller::PlainMiddleware { pending_deletion, .. } => {
                pending_deletion.delete(prefix.session(key), prefix).await
            }
            // A renewal cannot be recognized, so the deletion counts as a logout.
            Caller::CompleteLayer { .. } | Caller::Unknown => {
                let sessions = self.calls.sessions;
                let result = sessions.end(&prefix.session(key), Ending::Logout).await;
                sessions.tolerate_non_final(result)
            }
        }
    }
}
