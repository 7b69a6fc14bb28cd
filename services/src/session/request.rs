//! The state of the current request, which this library's middlewares share with the store. The state is
//! task-local, because the framework's middleware runs between the two and passes no request to the store.
//!
//! A framework deletes a session's key both for a logout and for a renewal. A [`Request`] collects the framework's
//! calls, so that the store can decide:
//!
//! - what to do with a state that the framework saves under a new key (a [`Plan`]),
//! - whether a deletion was a logout, and
//! - whether the response may set or remove the cookie, which a concurrent request may have replaced.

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
use super::record::Record;
use super::renewal::Renewal;
use super::rules::KnownRules;
use super::sessions::{Origin, Sessions};
use super::stored::Stored;

/// If a request takes longer than this, its browser may have logged in again in the meantime.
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
    /// Start a new session.
    Create(Origin),
    /// Move the request's session to the new key.
    Renew(Box<Renewal>),
    /// End this session, which is missing on this replica, and start a new session.
    Replace(Session),
    /// Store nothing, so that the client keeps its cookie.
    Discard,
}

/// The validity of the key that the framework has saved last. That key goes into the cookie.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SavedKey {
    /// No key has been issued, and no write has been discarded.
    Unchanged,
    Valid,
    /// The store has discarded the write.
    Invalid,
}

/// The data that the adapters need to write the session's cookie.
#[derive(Default)]
pub(super) struct Cookie {
    /// The secret that encrypts the cookie, unless the application has its own key.
    pub(super) secret: Option<Secret>,
    /// The number of cookies that the application has set. The session's cookie follows them.
    pub(super) application_cookies: usize,
    /// The prefix of the deleted key, which a renewal continues.
    pub(super) deleted_prefix: Option<KeyPrefix>,
    pub(super) substitution: Option<Substitution>,
}

/// Tells the layer to replace the session ID that `tower-sessions` puts into the cookie.
#[derive(Clone, Copy)]
pub(super) struct Substitution {
    pub(super) old_id: i128,
    pub(super) new_id: i128,
}

/// The stored record whose state the application has received.
enum Base {
    /// The entry stays encoded, because only a write needs its record.
    Entry(Write),
    Record(Box<Record>),
}

pub(super) struct Request {
    sessions: Arc<Sessions>,
    pub(super) began: Instant,
    /// Whether the complete layer serves the request, so that the store recognizes the framework's calls.
    pub(super) has_complete_layer: bool,

    /// The status of the request's own session, once that has been loaded. The own session is that of the
    /// cookie. If the cookie is unknown, it is the first session that was loaded.
    pub(super) status: Option<Status>,
    base: Option<Base>,
    /// The first valid session that the request has loaded. It is registered in `other_tasks`, through which the
    /// request learns if a spawned task deletes it.
    followed: Option<Session>,
    pub(super) known_rules: KnownRules,

    pub(super) intent: Intent,
    /// The key that the request has deleted, for a renewal or a logout.
    deleted: Option<Hash>,
    /// Whether the deletion is known to come from `cycle_id`, the renewal of `tower-sessions`.
    pub(super) is_cycled: bool,
    /// Whether the request has ended its own session with `end_where` or `end_matching`.
    pub(super) has_ended_own_session: bool,
    /// Whether the request's own session has been saved since its load.
    pub(super) has_saved: bool,
    pub(super) saved_key: SavedKey,

    /// Whether [`finish`](Self::finish) has run.
    is_finished: bool,
    /// An error that fails the request after its handler has run.
    pub(super) failure: Option<SessionError>,
    pub(super) cookie: Cookie,
}

impl Request {
    /// Runs the framework's middleware for one request, and completes a logout. Returns the middleware's
    /// output, and the final state of the request.
    pub(super) async fn serve<T>(sessions: &Arc<Sessions>, middleware: impl Future<Output = T>) -> (T, Self) {
        // The scope drops its value when it ends, so the request is taken out just before.
        let run_middleware = async {
            let output = middleware.await;
            let request = CURRENT.with(RefCell::take);
            (output, request)
        };
        let current = RefCell::new(Some(Self::new(sessions)));
        let (output, request) = CURRENT.scope(current, run_middleware).await;
        let mut request = request.unwrap_or_else(|| Self::new(sessions));

        let has_new_revocation = request.finish();
        if has_new_revocation && let Err(error) = Box::pin(sessions.confirm_revocations()).await {
            request.fail(error);
        }
        (output, request)
    }

    fn new(sessions: &Arc<Sessions>) -> Self {
        Self {
            sessions: sessions.clone(),
            began: Instant::now(),
            has_complete_layer: false,
            status: None,
            base: None,
            followed: None,
            known_rules: sessions.rules.known(),
            intent: Intent::Keep,
            deleted: None,
            is_cycled: false,
            has_ended_own_session: false,
            has_saved: false,
            saved_key: SavedKey::Unchanged,
            is_finished: false,
            failure: None,
            cookie: Cookie::default(),
        }
    }

    /// Calls `access` with the current request, if a middleware of this store is serving one in this task.
    pub(super) fn with<R>(sessions: &Sessions, access: impl FnOnce(&mut Self) -> R) -> Option<R> {
        let result = Self::with_innermost(|request| {
            let is_same_store = request.sessions.local_copy.id() == sessions.local_copy.id();
            if is_same_store { Some(access(request)) } else { None }
        });
        result.flatten()
    }

    /// Calls `access` with the request of the innermost middleware in this task, whichever store it has.
    pub(super) fn with_innermost<R>(access: impl FnOnce(&mut Self) -> R) -> Option<R> {
        let result = CURRENT.try_with(|current| {
            let mut current = current.borrow_mut();
            let request = current.as_mut()?;
            Some(access(request))
        });
        result.ok().flatten()
    }

    /// Returns the request's own session, if it was valid when it was loaded.
    pub(super) fn session(&self) -> Option<Session> {
        match self.status {
            Some(Status::Valid(session)) => Some(session),
            _ => None,
        }
    }

    /// Returns whether `key` belongs to the request's own [`session`](Self::session).
    pub(super) fn owns(&self, key: Hash) -> bool {
        self.session().is_some_and(|session| session.key == key)
    }

    /// Returns the record that the application has received. Other requests may have changed the session since.
    pub(super) fn base(&self) -> Option<Record> {
        match self.base.as_ref()? {
            Base::Entry(write) => {
                let stored = Stored::merge(&self.sessions.local_copy, [write.clone()])?;
                Some(stored.record)
            }
            Base::Record(record) => Some(Record::clone(record)),
        }
    }

    pub(super) fn is_slow(&self) -> bool {
        self.began.elapsed() > SLOW_REQUEST
    }

    /// Returns the session that the request has loaded, and has then ended with `end_where` or `end_matching`.
    pub(super) fn ended_own_session(&self) -> Option<Session> {
        if self.has_ended_own_session { self.followed } else { None }
    }

    /// Returns whether the request's own rules, and no others, have ended the session that it has loaded.
    pub(super) fn is_ended_by_own_rules(&self) -> bool {
        let Some(base) = self.base() else { return false };
        let rules = &self.sessions.rules;
        rules.have_ended(&base) && !rules.have_ended_except(&base, &self.known_rules.added)
    }

    /// Records the result of loading the request's own session, and starts to follow the first valid session.
    pub(super) fn record_load(&mut self, status: Status, stored: Option<&Stored>) {
        // If a reload finds that the session has ended, the request must still know the session's lineage.
        if self.session().is_some() && stored.is_none() {
            return;
        }

        self.status = Some(status);
        self.base = stored.map(|stored| Base::Entry(stored.source.clone()));

        if self.followed.is_none()
            && let Status::Valid(session) = status
        {
            self.sessions.other_tasks.add_request(session);
            self.followed = Some(session);
        }
    }

    /// Takes over a load that the complete layer has made for this request in another task.
    pub(super) fn adopt_load(&mut self, status: Status, base: Option<Record>) {
        self.has_complete_layer = true;
        if self.status.is_none() {
            self.status = Some(status);
            self.base = base.map(|record| Base::Record(Box::new(record)));
        }
    }

    /// Records that the request has deleted `key`. Returns whether it had already deleted a key.
    pub(super) fn record_deletion(&mut self, key: Hash) -> bool {
        self.deleted.replace(key).is_some()
    }

    /// Records whether a state was stored under the new key that the framework has received.
    pub(super) fn record_new_key(&mut self, is_stored: bool) {
        self.saved_key = if is_stored { SavedKey::Valid } else { SavedKey::Invalid };
    }

    /// Makes a new session the request's own, because the application may save or delete it again.
    pub(super) fn record_renewal(&mut self, session: Session) {
        let stored = self.sessions.stored(session.key);
        self.record_load(Status::Valid(session), stored.as_ref());

        self.intent = Intent::Keep;
        self.deleted = None;
        self.has_ended_own_session = false;
        self.is_cycled = false;
    }

    /// Records a save of `session`. Returns whether it is the first save of the session that the request has loaded.
    /// A save of another session may instead allow the response to set the cookie.
    ///
    /// `is_for_cookie` is true if the session is known to be the one whose key goes into the cookie.
    pub(super) fn record_save(&mut self, session: Session, is_for_cookie: bool) -> bool {
        let own_session = self.session();
        if own_session == Some(session) {
            let is_first_save = !self.has_saved;
            self.has_saved = true;
            return is_first_save;
        }

        // The saved session is not the loaded one. If a spawned task has renewed it, the cookie may get its key.
        let is_renewed_by_other_task =
            is_for_cookie || own_session.is_some_and(|loaded| self.sessions.has_ended(&loaded));
        if is_renewed_by_other_task {
            self.saved_key = SavedKey::Valid;
        }
        false
    }

    /// Records that the complete layer removes the cookie. If the framework had a record, only a logout leads
    /// to that.
    pub(super) fn record_cookie_removal(&mut self) {
        let had_record =
            matches!(self.status, Some(Status::Valid(_) | Status::Missing(_) | Status::Replaced));
        if had_record {
            self.intent = Intent::LogOut;
        }
    }

    /// Logs an error, and makes the request fail with its first error.
    pub(super) fn fail(&mut self, error: SessionError) {
        self.sessions.errors.log(&error);
        self.failure.get_or_insert(error);
    }

    /// Derives the intent for a framework that reports none, from the current key of a record that needs a new
    /// key. A renewal has already changed the record's key, whereas a logout leaves the deleted key.
    pub(super) fn infer_intent(&mut self, record_key: Hash) {
        let deleted_key = match (self.deleted, self.session()) {
            (Some(key), _) => key,
            // The request sees no deletion that another task has made for it.
            (None, Some(session)) if self.sessions.has_ended(&session) => session.key,
            (None, _) => return,
        };
        self.intent = if deleted_key == record_key { Intent::LogOut } else { Intent::Renew };
    }

    /// Decides what to do with a state that the framework saves under a new key.
    pub(super) fn plan(&self) -> Plan {
        match (self.status, self.intent) {
            (Some(Status::Valid(session)), Intent::Renew) => Plan::Renew(Box::new(self.renewal(session))),
            (Some(Status::Missing(session)), Intent::Renew) => Plan::Replace(session),

            // In these two cases, a new key would overwrite a valid cookie.
            (Some(Status::Missing(session)), Intent::Keep) if self.sessions.has_arrived(session.key) => {
                Plan::Discard
            }
            (_, Intent::Keep) if self.has_replaced_key() => Plan::Discard,

            (_, Intent::Renew) => Plan::Create(Origin::Renewal),
            _ => Plan::Create(Origin::Visit),
        }
    }

    /// Plans the renewal of `old`. Takes over a deletion that another task has made for this renewal, so that
    /// the deletion does not become a logout.
    fn renewal(&self, old: Session) -> Renewal {
        // If the request has not deleted the old key, then another task may have done so for the request.
        // With the complete layer, `cycle_id` leaves no pending deletion, so such a deletion is a logout.
        if self.deleted.is_none() && !self.has_complete_layer {
            self.sessions.other_tasks.set_deleted(old.key, false);
        }

        Renewal {
            old,
            base: self.base(),
            is_new_lineage: self.has_ended_own_session,
            exemptions: self.known_rules.added.clone(),
        }
    }

    /// Treats a deletion that no renewal has followed as a logout, which also ends the session's concurrent
    /// renewals. Returns whether there is a new revocation to confirm. Both `serve` and `Drop` call this, and only the
    /// first call has an effect.
    fn finish(&mut self) -> bool {
        if self.is_finished {
            return false;
        }
        self.is_finished = true;

        let deleted_by_other_task = self.stop_following();
        let result = match (self.status, deleted_by_other_task) {
            (Some(Status::Valid(session)), _) if self.is_logout() => self.sessions.complete_logout(&session),
            // The session may be valid on other replicas.
            (Some(Status::Missing(session) | Status::Expired(session)), _)
                if self.intent == Intent::LogOut =>
            {
                self.sessions.revoke_lineage(&session)
            }
            // Another task has deleted the session, and no request has renewed it.
            (_, Some(session)) => self.sessions.complete_logout(&session),
            (_, None) => return false,
        };

        if let Err(error) = result {
            self.fail(error);
            return false;
        }
        true
    }

    /// Unregisters the followed session. Returns it if another task has deleted it, and no request is left to
    /// renew it.
    fn stop_following(&mut self) -> Option<Session> {
        let session = self.followed.take()?;
        self.sessions.other_tasks.remove_request(session.key).then_some(session)
    }

    /// Returns whether the request has logged its session out. Without a known intent, any deletion is a logout unless
    /// it comes from `cycle_id`.
    fn is_logout(&self) -> bool {
        match self.intent {
            Intent::LogOut => true,
            Intent::Renew => false,
            Intent::Keep => self.deleted.is_some() && !self.is_cycled,
        }
    }

    /// Returns whether the request had an invalid cookie, and has taken so long that the browser may have a
    /// new cookie.
    pub(super) fn may_have_missed_login(&self) -> bool {
        if !self.is_slow() || self.deleted.is_some() {
            return false;
        }

        match self.status {
            Some(Status::Invalid(_) | Status::Expired(_)) => true,
            Some(Status::Valid(_) | Status::Missing(_) | Status::Replaced) => false,
            // Another task has made all calls, and may have logged the browser out.
            None => !self.sessions.other_tasks.has_logout_since(self.began),
        }
    }

    /// Returns whether the response may set the session's cookie. An invalid key must not overwrite a cookie
    /// that may be valid.
    pub(super) fn may_set_cookie(&self) -> bool {
        if self.saved_key == SavedKey::Invalid {
            return false;
        }

        let has_valid_key = self.saved_key == SavedKey::Valid;
        match self.status {
            Some(Status::Valid(session)) => has_valid_key || !self.sessions.has_ended(&session),
            Some(Status::Missing(_)) => has_valid_key,
            Some(Status::Replaced) => has_valid_key || self.intent == Intent::LogOut,
            Some(Status::Invalid(_) | Status::Expired(_)) | None => self.may_remove_cookie(),
        }
    }

    /// Returns whether the response may remove the session's cookie.
    pub(super) fn may_remove_cookie(&self) -> bool {
        if self.intent == Intent::LogOut {
            return true;
        }

        let is_missing = matches!(self.status, Some(Status::Missing(_)));
        !is_missing && !self.has_replaced_key()
    }

    /// Returns whether another request has replaced a key that was invalid when this request loaded it.
    fn has_replaced_key(&self) -> bool {
        match self.status {
            Some(Status::Replaced) => true,
            // A password change ends the session some time before it issues the new key.
            Some(Status::Invalid(id)) => {
                self.deleted.is_none() && self.sessions.revocations.was_just_replaced(&id)
            }
            _ => false,
        }
    }
}

/// Completes the logout of a request that is cancelled because its client has disconnected.
impl Drop for Request {
    fn drop(&mut self) {
        self.finish();
    }
}
