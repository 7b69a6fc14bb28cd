//! The state of the current request, which `ClusterSessionLayer` shares with the store. The state is task-local,
//! because the layer of `tower-sessions` runs between the two and passes no request to the store.

use std::cell::RefCell;
use std::sync::Arc;

use crate::session::error::SessionError;
use crate::session::id::{Hash, Session};
use crate::session::record::State;
use crate::session::revocations::Revocation;
use crate::session::sessions::Sessions;

tokio::task_local! {
    static CURRENT: RefCell<Option<Request>>;
}

/// A session that the request has deleted, with `cycle_id` or for a logout.
pub(super) struct Deleted {
    pub(super) session: Session,
    /// Whether a logout still has to revoke the lineage, and to remove the entries.
    pub(super) is_pending: bool,
    /// An error that fails the request only if the request is a logout.
    pub(super) problem: Option<SessionError>,
}

pub(super) struct Request {
    sessions: Arc<Sessions>,
    /// The first session that the request has loaded, which is its own.
    pub(super) loaded: Option<Session>,
    loaded_state: Option<State>,
    /// Whether another request has just replaced the ID of this request.
    pub(super) has_old_key: bool,
    deleted: Option<Deleted>,
    has_deleted: bool,
    /// Whether a call has failed that another replica could serve.
    pub(super) is_unavailable: bool,
}

impl Request {
    /// Runs the layer of `tower-sessions` for one request.
    pub(super) async fn serve<T>(
        sessions: Arc<Sessions>,
        inner: impl Future<Output = T>,
    ) -> (T, Option<Self>) {
        let request = Self {
            sessions,
            loaded: None,
            loaded_state: None,
            has_old_key: false,
            deleted: None,
            has_deleted: false,
            is_unavailable: false,
        };
        CURRENT.scope(RefCell::new(Some(request)), async { (inner.await, CURRENT.with(RefCell::take)) }).await
    }

    /// Calls `change` with the current request, if the layer of this store is serving one.
    pub(super) fn with<R>(sessions: &Arc<Sessions>, change: impl FnOnce(&mut Self) -> R) -> Option<R> {
        let is_own = |request: &&mut Self| Arc::ptr_eq(&request.sessions, sessions);
        CURRENT.try_with(|request| request.borrow_mut().as_mut().filter(is_own).map(change)).ok()?
    }

    pub(super) fn record_load(&mut self, session: Session, state: &State) {
        if self.loaded.is_none() {
            (self.loaded, self.loaded_state) = (Some(session), Some(state.clone()));
        }
    }

    /// Returns the state that the request has loaded, unless the request has saved the session since.
    pub(super) fn take_loaded_state(&mut self, session: &Session) -> Option<State> {
        self.loaded_state.take_if(|_| self.loaded == Some(*session))
    }

    pub(super) fn record_deletion(&mut self, deleted: Deleted) {
        // The application may also delete the sessions of other clients.
        if self.loaded.is_none_or(|own| own.key == deleted.session.key) {
            (self.deleted, self.has_deleted) = (Some(deleted), true);
        }
    }

    /// Returns the session that a new session replaces, unless the new session's record still has the deleted `key`.
    pub(super) fn take_renewed(&mut self, key: Hash) -> Option<Deleted> {
        self.deleted.take_if(|deleted| deleted.session.key != key)
    }

    /// Returns whether the client may already have a newer cookie, which the response would overwrite or remove.
    pub(super) fn is_outdated(&self) -> bool {
        !self.has_deleted
            && (self.has_old_key || self.loaded.is_some_and(|session| self.sessions.has_ended(&session)))
    }

    /// Returns whether a new session would never reach the client, because the layer withholds its cookie.
    pub(super) fn is_discarded(&self) -> bool {
        self.has_old_key && !self.has_deleted
    }

    /// Completes a deletion that no renewal has followed: a logout also ends the session's concurrent renewals.
    pub(super) async fn finish_logout(&mut self) -> Result<(), SessionError> {
        if self.revoke_lineage()? { self.sessions.confirm_revocations().await } else { Ok(()) }
    }

    /// Returns whether a revocation was added.
    fn revoke_lineage(&mut self) -> Result<bool, SessionError> {
        let Some(Deleted { session, is_pending, problem }) = self.deleted.take() else { return Ok(false) };
        if !is_pending {
            return problem.map_or(Ok(false), Err);
        }
        self.sessions.remove(session.key, false);
        self.sessions.revoke(Revocation::Lineage(session.id.lineage))?;
        if session.id.lineage != session.id.session {
            // The lineage is unknown once the entries are gone, so the ID would look as if it had been renewed.
            let _ = self.sessions.revocations.set.remove(&Revocation::Session(session.id.session));
        }
        Ok(true)
    }
}

/// A request is cancelled if its client disconnects.
impl Drop for Request {
    fn drop(&mut self) {
        if let Err(error) = self.revoke_lineage() {
            self.sessions.errors.log(&error);
        }
    }
}
