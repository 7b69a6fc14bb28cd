//! The methods of the `SessionStore` trait of `actix-session`, for all versions of that crate.

use std::time::Duration;

use actix_web::cookie::time::Duration as Ttl;

use self::request::{Intent, Request};
use super::cookie_key::Secret;
use super::error::SessionError;
use super::id::Session;
use super::key::KeyPrefix;
use super::record::{Record, State};
use super::sessions::{Ending, Origin};
use super::store::{Caller, ClusterSessionStore};

pub(super) mod request;

/// A negative TTL counts as zero.
fn duration(ttl: &Ttl) -> Duration {
    Duration::try_from(*ttl).unwrap_or_default()
}

/// A clone of the store, as `actix-session` uses it.
pub(super) struct Calls<'s>(pub(super) &'s ClusterSessionStore);

impl Calls<'_> {
    /// Calls `change` with the current request, if a `ClusterSessionMiddleware` is calling.
    fn request<R>(&self, change: impl FnOnce(&mut Request) -> R) -> Option<R> {
        if matches!(self.0.caller, Caller::Middleware) { Request::with(change) } else { None }
    }

    /// Logs an error, and converts it to the type that `SessionStore` methods return.
    pub(super) fn report(&self, error: SessionError) -> anyhow::Error {
        let error = self.0.report(error);
        self.request(|request| request.is_unavailable |= error.is_local());
        error.into()
    }

    /// Our own middleware responds immediately, because another replica can serve the request.
    async fn synced(&self) -> Result<(), SessionError> {
        if matches!(self.0.caller, Caller::Middleware) {
            self.0.check_synced()
        } else {
            self.0.wait_until_synced().await
        }
    }

    /// Fails if the caller would issue a cookie that the other replicas cannot decrypt.
    fn check_cookie_key(&self) -> Result<(), SessionError> {
        let secret: Option<Secret> = match &self.0.caller {
            Caller::Unknown => None,
            Caller::Builder(_, secret) => secret.as_deref().copied(),
            Caller::Middleware => self.request(|request| request.secret).flatten(),
        };
        if secret.is_none() || secret == self.0.sessions.cookie_key.current() {
            Ok(())
        } else {
            Err(SessionError::CookieKey)
        }
    }

    pub(super) async fn load(&self, key: &str) -> Result<Option<State>, SessionError> {
        if let Caller::Builder(deletion, _) = &self.0.caller {
            deletion.finish_logout();
        }
        self.synced().await?;
        let (sessions, Some(session)) = (&self.0.sessions, KeyPrefix::session_of(key)) else {
            return Ok(None);
        };
        let stored = if sessions.has_ended(&session) { None } else { sessions.find(session.key).await? };
        let state = match stored {
            Some(stored) => {
                sessions.mark(&session, &stored);
                Some(stored.record.state)
            }
            // Without a state, the middleware forgets the key, and would not pass a logout on to the store.
            None => self.may_arrive_later(&session).then(State::new),
        };
        self.request(|request| match state {
            Some(_) => request.loaded = Some(session),
            None => {
                request.has_old_key =
                    sessions.revocations.was_just_renewed(session.id.session, session.id.lineage)
            }
        });
        Ok(state)
    }

    /// Returns whether a session may have been created on the other side of a partition. This is assumed if this
    /// replica has no entry of the session, and the session is younger than the usual TTL.
    fn may_arrive_later(&self, session: &Session) -> bool {
        let sessions = &self.0.sessions;
        let age = Duration::from_micros(sessions.now().saturating_sub(session.id.created));
        !matches!(self.0.caller, Caller::Unknown)
            && age < sessions.options.ttl
            && sessions.entries(session.key).next().is_none()
            && sessions.may_recreate(session)
            && !sessions.has_ended(session)
    }

    pub(super) async fn save(&self, state: State, ttl: &Ttl) -> Result<String, SessionError> {
        let renewed = match &self.0.caller {
            Caller::Builder(deletion, _) => deletion.take_renewal(),
            _ => self.request(|request| request.renewed.take()).flatten(),
        };
        let (intent, has_old_key) =
            self.request(|request| (request.intent, request.has_old_key)).unwrap_or_default();
        let now = self.0.sessions.now();
        let random = &self.0.sessions.random;
        let (prefix, origin) = match renewed {
            Some((old, key)) => (old.renewed(now), Origin::Renewal(key)),
            None if intent == Intent::Renew => (KeyPrefix::random(random, now), Origin::KnownClient),
            None => (KeyPrefix::random(random, now), Origin::FirstVisit),
        };
        self.0.sessions.check_size(&state)?;
        self.synced().await?;
        self.check_cookie_key()?;
        let (key, session) = prefix.issue_key(random);
        // The middleware withholds the cookie of a request that has an old key.
        if self.0.sessions.has_ended(&session) || has_old_key && origin == Origin::FirstVisit {
            discard_write();
        } else {
            self.0.sessions.create(&session, state, duration(ttl), origin).await?;
        }
        Ok(key)
    }

    /// Writes the state of a session, and returns the key that the client should use.
    ///
    /// - If `key` is still valid, it is returned.
    /// - If the session is missing or has expired, a new key is issued.
    /// - If the session may have ended, nothing is written, and `key` is returned.
    pub(super) async fn update(&self, key: String, state: State, ttl: &Ttl) -> Result<String, SessionError> {
        let (sessions, Some(prefix)) = (&self.0.sessions, KeyPrefix::of(&key)) else {
            return self.save(state, ttl).await;
        };
        sessions.check_size(&state)?;
        self.synced().await?;
        let session = prefix.session(&key);
        match self.find(&session).await? {
            Some(old) => sessions.update(&session, old, state, duration(ttl)).await?,
            None if sessions.has_ended(&session) || !sessions.may_recreate(&session) => discard_write(),
            None => {
                // The new key keeps the ID, so that a revocation that has not arrived yet applies to it too.
                let (key, session) = prefix.issue_key(&sessions.random);
                return sessions
                    .create(&session, state, duration(ttl), Origin::KnownClient)
                    .await
                    .map(|()| key);
            }
        }
        Ok(key)
    }

    pub(super) async fn update_ttl(&self, key: &str, ttl: &Ttl) -> Result<(), SessionError> {
        self.synced().await?;
        let Some(session) = KeyPrefix::session_of(key) else { return Ok(()) };
        let Some(old) = self.find(&session).await? else { return Ok(()) };
        self.0.sessions.extend(&session, old, duration(ttl)).await
    }

    async fn find(&self, session: &Session) -> Result<Option<Record>, SessionError> {
        let stored = self.0.sessions.find(session.key).await?;
        Ok(stored.filter(|_| !self.0.sessions.has_ended(session)).map(|stored| stored.record))
    }

    pub(super) async fn delete(&self, key: &str) -> Result<(), SessionError> {
        // No replica can have a session under a key of another format.
        let (sessions, Some(prefix)) = (&self.0.sessions, KeyPrefix::of(key)) else { return Ok(()) };
        let session = prefix.session(key);
        match (&self.0.caller, self.request(|request| request.intent)) {
            (Caller::Builder(deletion, _), _) => {
                let result = sessions.tolerate(sessions.end(&session, Ending::Renewal).await);
                deletion.set((prefix, session.key));
                result.inspect_err(|_| deletion.finish_logout())
            }
            (_, Some(Intent::Renew)) => {
                self.request(|request| request.renewed = Some((prefix, session.key)));
                sessions.tolerate(sessions.end(&session, Ending::Renewal).await)
            }
            (_, Some(_)) => sessions.end(&session, Ending::Logout).await,
            (_, None) => sessions.tolerate(sessions.end(&session, Ending::Logout).await),
        }
    }
}

fn discard_write() {
    tracing::debug!("discarding a write to a session that has ended");
}
