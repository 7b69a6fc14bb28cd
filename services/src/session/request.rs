//! The state of the current request, which this library's middlewares share with the store. The state is task-local,
//! because the framework's middleware runs between the two and passes no request to the store.

use std::cell::RefCell;
use std::sync::Arc;

use actix_memberlist::internal::Write;
use tokio::time::Instant;

use super::cookie_key::Secret;
use super::error::SessionError;
use super::id::{Hash, Session};
use super::key::KeyPrefix;
use super::lookup::Status;
use super::other_tasks::Deletion;
use super::record::Record;
use super::renewal::Renewal;
use super::sessions::{Origin, Sessions};
use super::stamp::RuleVersion;
use super::stored::Stored;

tokio::task_local! {
    static CURRENT: RefCell<Option<Request>>;
}

/// The application's action on the session's key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Intent {
    /// No action is known. `tower-sessions` reveals the reason for a deletion only afterwards.
    Keep,
    Renew,
    LogOut,
}

/// The action for a state that the framework saves under a new key.
pub(super) enum Plan {
    Create(Origin),
    Renew(Box<Renewal>),
    /// The client logs in with the key of a session that is missing here.
    Replace(Session),
    Discard,
}

/// The data that the adapters need to write the session's cookie.
#[derive(Default)]
pub(super) struct Cookie {
    /// The secret that encrypts the cookie, unless the application has its own key.
    pub(super) secret: Option<Secret>,
    /// The number of cookies that the application has set. The session's cookie follows them.
    pub(super) position: usize,
    /// The prefix of the deleted key, which a renewal continues.
    pub(super) prefix: Option<KeyPrefix>,
    /// The ID that `tower-sessions` puts into the cookie, and the ID that the client must get instead.
    pub(super) substitution: Option<(i128, i128)>,
}

pub(super) struct Request {
    sessions: Arc<Sessions>,
    /// The first session that the request has loaded, which is its own.
    pub(super) own: Option<Status>,
    /// The entry whose state the application has received.
    loaded: Option<Write>,
    /// The session for which the request follows the deletions of other tasks.
    pub(super) followed: Option<Session>,
    pub(super) intent: Intent,
    /// The key that the request has deleted for a renewal or a logout, and when.
    pub(super) deleted: Option<(Hash, Instant)>,
    /// The rules that the request has added while its session was valid.
    pub(super) rules: Vec<RuleVersion>,
    /// Whether the request has ended its own session with `end_where` or `end_matching`.
    pub(super) has_ended_itself: bool,
    has_saved: bool,
    /// Whether the key that the framework has saved last is valid. That key goes into the cookie.
    pub(super) has_new_key: Option<bool>,
    /// An error that fails the request after its handler has run.
    pub(super) failure: Option<SessionError>,
    pub(super) cookie: Cookie,
}

impl Request {
    /// Runs the framework's middleware for one request, and completes a logout.
    pub(super) async fn serve<T>(sessions: &Arc<Sessions>, inner: impl Future<Output = T>) -> (T, Self) {
        let served = async { (inner.await, CURRENT.with(RefCell::take)) };
        let (output, request) = CURRENT.scope(RefCell::new(Some(Self::new(sessions))), served).await;
        let mut request = request.unwrap_or_else(|| Self::new(sessions));

        if request.complete_logout()
            && let Err(error) = Box::pin(sessions.confirm_revocations()).await
        {
            request.fail(error);
        }
        (output, request)
    }

    fn new(sessions: &Arc<Sessions>) -> Self {
        Self {
            sessions: sessions.clone(),
            own: None,
            loaded: None,
            followed: None,
            intent: Intent::Keep,
            deleted: None,
            rules: Vec::new(),
            has_ended_itself: false,
            has_saved: false,
            has_new_key: None,
            failure: None,
            cookie: Cookie::default(),
        }
    }

    /// Calls `change` with the current request, if a middleware of this store is serving one in this task.
    pub(super) fn with<R>(sessions: &Sessions, change: impl FnOnce(&mut Self) -> R) -> Option<R> {
        Self::with_any(|request| (request.sessions.copy.id() == sessions.copy.id()).then(|| change(request)))?
    }

    /// Calls `change` with the request of the innermost middleware.
    pub(super) fn with_any<R>(change: impl FnOnce(&mut Self) -> R) -> Option<R> {
        CURRENT.try_with(|request| request.borrow_mut().as_mut().map(change)).ok()?
    }

    /// Returns the request's session, if it was valid when it was loaded.
    pub(super) fn session(&self) -> Option<Session> {
        if let Some(Status::Valid(session)) = self.own { Some(session) } else { None }
    }

    /// Returns the record that the application has received. Other requests may have changed the session since.
    pub(super) fn base(&self) -> Option<Record> {
        Stored::merge(&self.sessions.copy, self.loaded.clone()).map(|stored| stored.record)
    }

    pub(super) fn record_load(&mut self, status: Status, stored: Option<&Stored>) {
        self.own = Some(status);
        self.loaded = stored.map(|stored| stored.source.clone());

        if self.followed.is_none()
            && let Status::Valid(session) = status
        {
            self.sessions.other_tasks.add_request(session.key);
            self.followed = Some(session);
        }
    }

    /// Makes a new session the request's own, because the application may save or delete it again.
    pub(super) fn record_renewal(&mut self, session: Session) {
        let stored = Stored::merge(&self.sessions.copy, self.sessions.entries(session.key));
        self.record_load(Status::Valid(session), stored.as_ref());
        self.intent = Intent::Keep;
        self.deleted = None;
        self.has_ended_itself = false;
    }

    /// Returns whether this is the first write to the session that the request has loaded.
    pub(super) fn record_save(&mut self, session: Session) -> bool {
        let Some(own) = self.session() else { return false };
        if own == session {
            return !std::mem::replace(&mut self.has_saved, true);
        }

        // Another task has renewed and saved the session for this request.
        if self.sessions.has_ended(&own) {
            self.has_new_key = Some(true);
        }
        false
    }

    pub(super) fn fail(&mut self, error: SessionError) {
        self.sessions.errors.log(&error);
        self.failure.get_or_insert(error);
    }

    /// Derives the intent for a framework that reports none. `key` is that of a record that needs a new key. A
    /// renewal has changed it, whereas a logout leaves the deleted key.
    pub(super) fn infer_intent(&mut self, key: Hash) {
        // The request sees no deletion that another task has made for it.
        let ended = || self.session().filter(|own| self.sessions.has_ended(own)).map(|own| own.key);
        if let Some(deleted) = self.deleted.map(|(key, _)| key).or_else(ended) {
            self.intent = if deleted == key { Intent::LogOut } else { Intent::Renew };
        }
    }

    pub(super) fn plan(&self) -> Plan {
        match (self.own, self.intent) {
            (Some(Status::Valid(own)), Intent::Renew) => Plan::Renew(Box::new(self.renewal(own))),

            (Some(Status::Missing(own)), Intent::Renew) => Plan::Replace(own),
            (Some(Status::Missing(own)), Intent::Keep) if self.sessions.has_arrived(own.key) => Plan::Discard,
            (_, Intent::Keep) if self.has_old_key() => Plan::Discard,
            (Some(Status::Missing(_)), _) | (_, Intent::Renew) => Plan::Create(Origin::KnownClient),
            _ => Plan::Create(Origin::FirstVisit),
        }
    }

    fn renewal(&self, old: Session) -> Renewal {
        let by_other_task =
            if self.deleted.is_none() { self.sessions.other_tasks.take_deletion(old.key) } else { None };
        if by_other_task == Some(Deletion::AfterEnding) {
            return Renewal::after_ending(old);
        }

        Renewal {
            old,
            base: self.base(),
            is_new_lineage: self.has_ended_itself,
            exemptions: self.rules.clone(),
            began: self.deleted.map(|(_, time)| time),
        }
    }

    /// Completes a deletion that no renewal has followed, so that it also ends the session's concurrent renewals.
    /// Returns whether there is a new revocation to confirm.
    fn complete_logout(&mut self) -> bool {
        let other_tasks = &self.sessions.other_tasks;
        let by_other_task =
            self.followed.take().filter(|own| other_tasks.remove_request(own.key) == Some(Deletion::Pending));
        let is_pending = self.deleted.is_some() && self.intent != Intent::Renew;
        let Some(session) = self.session().filter(|_| is_pending).or(by_other_task) else { return false };

        self.deleted = None;
        self.sessions.complete_logout(&session).map_err(|error| self.fail(error)).is_ok()
    }

    /// Returns whether the response may set the session's cookie. It must not overwrite a better cookie.
    pub(super) fn may_set_cookie(&self) -> bool {
        match self.own {
            Some(Status::Valid(own)) => self.has_new_key.unwrap_or_else(|| !self.sessions.has_ended(&own)),
            Some(Status::Missing(_)) => self.has_new_key == Some(true),
            _ => self.has_new_key != Some(false) && self.may_remove_cookie(),
        }
    }

    pub(super) fn may_remove_cookie(&self) -> bool {
        self.intent == Intent::LogOut || !(matches!(self.own, Some(Status::Missing(_))) || self.has_old_key())
    }

    /// Returns whether another request has replaced a key that was invalid when this request loaded it.
    fn has_old_key(&self) -> bool {
        match self.own {
            Some(Status::Replaced) => true,
            // A password change ends the session some time before it issues the new key.
            Some(Status::Invalid(id)) => {
                self.deleted.is_none() && self.sessions.revocations.was_just_renewed(&id)
            }
            _ => false,
        }
    }
}

/// A request is cancelled if its client disconnects.
impl Drop for Request {
    fn drop(&mut self) {
        self.complete_logout();
    }
}
