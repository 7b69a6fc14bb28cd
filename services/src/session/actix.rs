//! The methods of the `SessionStore` trait of `actix-session`, for all versions of that crate.

use std::time::Duration;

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

pub(super) mod cookies;

impl Key for &str {
    fn hash(&self) -> Hash {
        hash(self)
    }

    fn id(&self, _: &Sessions) -> Option<Id> {
        Some(KeyPrefix::of(self)?.id())
    }
}

/// A negative TTL counts as zero.
fn duration(ttl: &Ttl) -> Duration {
    Duration::try_from(*ttl).unwrap_or_default()
}

/// A clone of the store, as `actix-session` uses it.
pub(super) struct Adapter<'s>(Calls<'s>);

impl<'s> Adapter<'s> {
    pub(super) fn of(store: &'s ClusterSessionStore) -> Self {
        match store.caller {
            Caller::Middleware => Self(Calls::new(store)),
            Caller::Builder(..) | Caller::Layer { .. } | Caller::Unknown => {
                Self(Calls::without_request(store))
            }
        }
    }

    pub(super) fn report(&self, error: SessionError) -> anyhow::Error {
        self.0.report(error).into()
    }

    pub(super) async fn load(&self, key: &str) -> Result<Option<State>, SessionError> {
        let Calls { store, sessions, .. } = self.0;
        if let Caller::Builder(deletion, _) = &store.caller {
            deletion.finish_logout();
        }

        let (status, stored) = self.0.load(&key).await?;
        let keeps_key = match (status, &store.caller) {
            // A write through the plain middleware continues the session's lifetime, so the session must be young.
            (Status::Missing(session), Caller::Builder(..)) => {
                sessions.now().saturating_sub(session.id.created) < microseconds(sessions.options.ttl)
            }
            // Without a key, version 0.11 would not remove the cookie at a logout.
            (Status::Missing(_) | Status::Replaced, Caller::Middleware) => true,
            _ => false,
        };
        Ok(stored.map(|stored| stored.record.state).or_else(|| keeps_key.then(State::new)))
    }

    pub(super) async fn save(&self, state: State, ttl: &Ttl) -> Result<String, SessionError> {
        let Calls { store, sessions, .. } = self.0;
        let mut plan = self.0.plan_for(&state);
        let mut old_prefix = self.0.request(|request| request.cookie.prefix.take()).flatten();
        if let Caller::Builder(deletion, _) = &store.caller
            && let Some((prefix, renewal)) = deletion.take_renewal()
        {
            plan = Plan::Renew(Box::new(renewal));
            old_prefix = Some(prefix);
        }

        self.0.synced().await?;
        self.check_cookie_key()?;
        let issue = |parent: Option<&Session>| {
            let prefix = match parent.and(old_prefix) {
                Some(prefix) => prefix.renewed(sessions.now()),
                None => KeyPrefix::random(&sessions.random, sessions.now()),
            };
            prefix.issue_key(&sessions.random)
        };
        self.0.create(plan, state, duration(ttl), issue).await
    }

    /// Fails if the caller would issue a cookie that the other replicas cannot decrypt.
    fn check_cookie_key(&self) -> Result<(), SessionError> {
        let key = &self.0.sessions.cookie_key;
        let is_usable = match &self.0.store.caller {
            Caller::Builder(_, Some(secret)) => key.current() == Some(**secret),
            _ => self.0.request(|request| request.cookie.secret).flatten().is_none_or(|own| key.accepts(own)),
        };
        if is_usable { Ok(()) } else { Err(SessionError::CookieKey) }
    }

    /// Writes the state of a session, and returns the key that the client should use.
    ///
    /// - If `key` is still valid, it is returned.
    /// - If the session is missing or has expired, a new key is issued.
    /// - If the session may have ended, nothing is written, and `key` is returned.
    pub(super) async fn update(&self, key: String, state: State, ttl: &Ttl) -> Result<String, SessionError> {
        let Some(prefix) = KeyPrefix::of(&key).filter(|_| !self.0.is_missing(&&*key)) else {
            return self.save(state, ttl).await;
        };
        let sessions = self.0.sessions;
        sessions.check_size(&state)?;

        if let Some((session, old)) = self.0.find(&&*key).await? {
            sessions.update(&session, old, self.0.base(session.key), state, duration(ttl)).await?;
            return Ok(key);
        }

        // The new key keeps the ID, so that a revocation that has not arrived yet applies to it too.
        let old = prefix.session(&key);
        let (new_key, new) = prefix.issue_key(&sessions.random);
        let base = self.0.base(old.key).or_else(|| sessions.record(old.key));
        let is_stored = !sessions.has_ended(&old)
            && sessions.may_recreate(&old)
            && sessions.create(&new, base.as_ref(), state, duration(ttl), Origin::KnownClient).await?;

        self.0.request(|request| request.has_new_key = Some(is_stored));
        if is_stored {
            return Ok(new_key);
        }
        log_discarded_write();
        Ok(key)
    }

    pub(super) async fn update_ttl(&self, key: &str, ttl: &Ttl) -> Result<(), SessionError> {
        let Some((session, old)) = self.0.find(&key).await? else {
            self.0.record_loss(&key);
            return Ok(());
        };
        self.0.sessions.extend(&session, old, duration(ttl)).await
    }

    pub(super) async fn delete(&self, key: &str) -> Result<(), SessionError> {
        // No replica can have a session under a key of another format.
        let Some(prefix) = KeyPrefix::of(key) else { return Ok(()) };
        let Calls { store, sessions, .. } = self.0;
        match &store.caller {
            Caller::Middleware => {
                self.0.request(|request| request.cookie.prefix = Some(prefix));
                self.0.delete(&key).await
            }
            Caller::Builder(deletion, _) => deletion.delete(prefix.session(key), prefix).await,
            Caller::Layer { .. } | Caller::Unknown => {
                sessions.tolerate(sessions.end(&prefix.session(key), Ending::Logout).await)
            }
        }
    }
}
