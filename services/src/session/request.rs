//! The state of the current request, which this library's middlewares share with the store. The state is task-local,
//! because the framework's middleware runs between the two and passes no request to the store.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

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
use super::rules::KnownRules;
use super::sessions::{Origin, Sessions};
use super::stored::Stored;

/// The duration of a request from which its browser may have logged in again in the meantime.
const SLOW_REQUEST: Duration = Duration::from_secs(1);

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

/// The source of the state that the application has received.
enum Base {
    /// The entry stays encoded, because only a write needs its record.
    Entry(Write),
    Record(Box<Record>),
}

pub(super) struct Request {
    sessions: Arc<Sessions>,
    /// Whether `ClusterSessionStore::layer` serves the request, so that the store recognizes the framework's calls.
    pub(super) has_complete_layer: bool,
    /// The session of the request's cookie. If the cookie is unknown, this is the first session that was loaded.
    pub(super) own: Option<Status>,
    base: Option<Base>,
    /// The session for which the request follows the deletions of other tasks.
    pub(super) followed: Option<Session>,
    pub(super) intent: Intent,
    /// The key that the request has deleted for a renewal or a logout, and when.
    pub(super) deleted: Option<(Hash, Instant)>,
    /// Whether that deletion is known to come from `cycle_id`.
    pub(super) is_cycled: bool,
    pub(super) began: Instant,
    pub(super) rules: KnownRules,
    /// Whether the request has ended its own session with `end_where` or `end_matching`.
    pub(super) has_ended_itself: bool,
    pub(super) has_saved: bool,
    is_complete: bool,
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
            has_complete_layer: false,
            own: None,
            base: None,
            followed: None,
            intent: Intent::Keep,
            deleted: None,
            is_cycled: false,
            began: Instant::now(),
            rules: sessions.rules.known(),
            has_ended_itself: false,
            has_saved: false,
            is_complete: false,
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
        match self.base.as_ref()? {
            Base::Entry(write) => {
                Stored::merge(&self.sessions.copy, [write.clone()]).map(|stored| stored.record)
            }
            Base::Record(record) => Some(Record::clone(record)),
        }
    }

    pub(super) fn is_slow(&self) -> bool {
        self.began.elapsed() > SLOW_REQUEST
    }

    /// Takes over a load that the complete layer has made for this request in another task.
    pub(super) fn adopt(&mut self, status: Status, base: Option<Record>) {
        self.has_complete_layer = true;
        if self.own.is_none() {
            self.own = Some(status);
            self.base = base.map(|record| Base::Record(Box::new(record)));
        }
    }

    /// Returns whether only the request's own rules have ended the session that it has loaded.
    pub(super) fn has_ended_base(&self) -> bool {
        let rules = &self.sessions.rules;
        self.base()
            .is_some_and(|base| rules.have_ended(&base) && !rules.have_ended_except(&base, &self.rules.own))
    }

    pub(super) fn record_load(&mut self, status: Status, stored: Option<&Stored>) {
        // After a reload, the request must still know the lineage of a session that has ended since the first load.
        if self.session().is_some() && stored.is_none() {
            return;
        }

        self.own = Some(status);
        self.base = stored.map(|stored| Base::Entry(stored.source.clone()));

        if self.followed.is_none()
            && let Status::Valid(session) = status
        {
            self.sessions.other_tasks.add_request(session);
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
        self.is_cycled = false;
    }

    /// Returns whether this is the first write to the session that the request has loaded.
    pub(super) fn record_save(&mut self, session: Session, is_for_cookie: bool) -> bool {
        let own = self.session();
        if own == Some(session) {
            return !std::mem::replace(&mut self.has_saved, true);
        }

        // Another task has renewed and saved the session for this request.
        if is_for_cookie || own.is_some_and(|own| self.sessions.has_ended(&own)) {
            self.has_new_key = Some(true);
        }
        false
    }

    /// Records that the complete layer removes the cookie. If the framework had a record, only a logout leads to that.
    pub(super) fn record_removal(&mut self) {
        if matches!(self.own, Some(Status::Valid(_) | Status::Missing(_) | Status::Replaced)) {
            self.intent = Intent::LogOut;
        }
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
        // With the complete layer, `cycle_id` leaves no pending deletion, so that would be a logout.
        let is_own = |deletion| deletion == Deletion::AfterEnding || !self.has_complete_layer;
        if self.deleted.is_none()
            && self.sessions.other_tasks.take_deletion(old.key, is_own) == Some(Deletion::AfterEnding)
        {
            return Renewal::after_ending(old);
        }

        Renewal {
            old,
            base: self.base(),
            is_new_lineage: self.has_ended_itself,
            exemptions: self.rules.own.clone(),
            began: self.deleted.map(|(_, time)| time),
        }
    }

    /// Completes a deletion that no renewal has followed, so that it also ends the session's concurrent renewals.
    /// Returns whether there is a new revocation to confirm.
    fn complete_logout(&mut self) -> bool {
        if std::mem::replace(&mut self.is_complete, true) {
            return false;
        }

        let other_tasks = &self.sessions.other_tasks;
        let by_other_task =
            self.followed.take().filter(|own| other_tasks.remove_request(own.key) == Some(Deletion::Pending));
        let is_logout = match self.intent {
            Intent::LogOut => true,
            Intent::Renew => false,
            Intent::Keep => self.deleted.is_some() && !self.is_cycled,
        };

        let result = match (self.own, by_other_task) {
            (Some(Status::Valid(own)), _) if is_logout => self.sessions.complete_logout(&own),
            (Some(Status::Missing(own)), _) if self.intent == Intent::LogOut => {
                self.sessions.revoke_lineage(&own)
            }
            (_, Some(own)) => self.sessions.complete_logout(&own),
            _ => return false,
        };
        result.map_err(|error| self.fail(error)).is_ok()
    }

    /// Returns whether the request had an invalid cookie, and has taken so long that the browser may have a new one.
    pub(super) fn may_have_missed_login(&self) -> bool {
        if !self.is_slow() || self.deleted.is_some() {
            return false;
        }

        match self.own {
            Some(Status::Invalid(_) | Status::Expired(_)) => true,
            // Another task has made all calls, and may have logged the browser out.
            None => !self.sessions.other_tasks.has_logout_since(self.began),
            _ => false,
        }
    }

    /// Returns whether the response may set the session's cookie. It must not overwrite a better cookie.
    pub(super) fn may_set_cookie(&self) -> bool {
        match self.own {
            Some(Status::Valid(own)) => self.has_new_key.unwrap_or_else(|| !self.sessions.has_ended(&own)),
            Some(Status::Missing(_)) => self.has_new_key == Some(true),
            Some(Status::Replaced) => self.has_new_key.unwrap_or(self.intent == Intent::LogOut),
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
