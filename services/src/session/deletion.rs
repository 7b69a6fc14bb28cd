//! Tells logouts apart from renewals, for the plain middleware of `actix-session`.
//!
//! That middleware calls `delete` both for a logout and for a renewal. It does not tell the store which of the two it
//! is doing. For a renewal, however, it calls `save` in the same poll in which `delete` returns. If anything else
//! happens first, the deletion was a logout. The session's original key and all its renewed keys are then revoked.

use std::sync::{Arc, Mutex};

use actix_memberlist::internal::lock;
use tokio::runtime::Handle;
use tokio::task;

use super::ending::Ending;
use super::error::SessionError;
use super::id::Session;
use super::key::KeyPrefix;
use super::renewal::Renewal;
use super::sessions::Sessions;

/// Holds a middleware's latest deletion until it is known to be a logout or a renewal. Only one deletion can be
/// pending, because a middleware runs on one thread.
pub(super) struct PendingDeletion {
    sessions: Arc<Sessions>,
    pending: Mutex<Option<DeletedSession>>,
}

pub(super) struct DeletedSession {
    /// The task that has deleted the session, or `None` inside `block_on`.
    task: Option<task::Id>,
    /// The prefix of the deleted key, which a renewal continues.
    pub(super) prefix: KeyPrefix,
    /// The renewal that may follow.
    pub(super) renewal: Renewal,
}

impl PendingDeletion {
    pub(super) fn new(sessions: Arc<Sessions>) -> Arc<Self> {
        Arc::new(Self { sessions, pending: Mutex::default() })
    }

    /// Ends the session's key as for a renewal, and leaves the deletion pending.
    pub(super) async fn delete(
        self: &Arc<Self>,
        session: Session,
        prefix: KeyPrefix,
    ) -> Result<(), SessionError> {
        let sessions = &self.sessions;
        // After `end_where` in this task, the old session is over, so a renewal is a new login.
        let renewal = if sessions.other_tasks.was_ended_by_this_task(session.key) {
            Renewal::as_new_login(session)
        } else {
            Renewal::of(session, sessions.record(session.key))
        };

        let ended = sessions.end(&session, Ending::Renewal).await;
        let result = sessions.tolerate_non_final(ended);

        self.leave_pending(DeletedSession { task: task::try_id(), prefix, renewal });
        if result.is_err() {
            // The middleware calls no `save` after an error.
            self.finish_logout();
        }
        result
    }

    /// Keeps a deletion pending until the current task yields.
    fn leave_pending(self: &Arc<Self>, deleted: DeletedSession) {
        // No `save` has followed an earlier deletion that is still pending.
        self.finish_logout();
        *lock(&self.pending) = Some(deleted);

        let guard = LogoutGuard { deletion: self.clone() };
        // The workers of actix-web are single-threaded, so this task runs only after the caller has yielded.
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(async move { drop(guard) });
        }
    }

    /// Returns the session that the current task is renewing, if any.
    pub(super) fn take_renewal(&self) -> Option<DeletedSession> {
        lock(&self.pending).take_if(|deleted| deleted.task == task::try_id())
    }

    /// Treats the pending deletion, if there is one, as a logout.
    pub(super) fn finish_logout(&self) {
        let Some(deleted) = lock(&self.pending).take() else { return };
        if let Err(error) = self.sessions.complete_logout(&deleted.renewal.old) {
            self.sessions.errors.log(&error);
        }
    }
}

/// A guard that treats the pending deletion as a logout when dropped. This works even if the runtime stops
/// before the guard's task runs.
struct LogoutGuard {
    deletion: Arc<PendingDeletion>,
}

impl Drop for LogoutGuard {
    fn drop(&mut self) {
        self.deletion.finish_logout();
    }
}
