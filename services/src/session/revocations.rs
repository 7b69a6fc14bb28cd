//! The record of deleted sessions, and the distinction between a logout and a renewal.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, ThreadId};

use actix_memberlist::SharedSet;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::task;

use super::key::{Hash, SessionId};

#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Revocation {
    /// A session was deleted, by a logout or a renewal.
    Session(Hash),
    /// A session of this lineage was logged out.
    Lineage(Hash),
}

/// The future of `block_on` has no task id.
type Caller = (ThreadId, Option<task::Id>);

/// The deletions that may still turn out to be renewals.
///
/// To renew a session, the middleware calls `save` in the same poll in which `delete` returns. If the caller yields
/// first, the deletion was a logout, and the whole lineage is revoked.
pub(super) struct PendingDeletions {
    revoked: SharedSet<Revocation>,
    sessions: Mutex<HashMap<Caller, SessionId>>,
}

impl PendingDeletions {
    pub(super) fn new(revoked: SharedSet<Revocation>) -> Arc<Self> {
        Arc::new(Self { revoked, sessions: Mutex::default() })
    }

    /// Records that `delete` is about to return to the current task.
    pub(super) fn add(self: &Arc<Self>, session: SessionId) {
        self.finish_logout();
        let guard = LogoutGuard { deletions: self.clone(), caller: caller() };
        self.sessions.lock().unwrap_or_else(PoisonError::into_inner).insert(guard.caller, session);
        // The workers of actix-web are single-threaded, so this task runs only after the caller has yielded.
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(async move { drop(guard) });
        }
    }

    /// Returns the session that the current task is renewing, if any.
    pub(super) fn take_renewal(&self) -> Option<SessionId> {
        self.take(caller())
    }

    /// Treats a pending deletion of the current task as a logout, because the task has moved on to another request.
    pub(super) fn finish_logout(&self) {
        self.revoke_lineage(caller());
    }

    fn take(&self, caller: Caller) -> Option<SessionId> {
        self.sessions.lock().unwrap_or_else(PoisonError::into_inner).remove(&caller)
    }

    fn revoke_lineage(&self, caller: Caller) {
        if let Some(session) = self.take(caller)
            && let Err(error) = self.revoked.insert(Revocation::Lineage(session.lineage_hash()))
        {
            tracing::warn!(%error, "a session was logged out, but its concurrent renewals cannot be revoked");
        }
    }
}

/// Completes a logout on drop, which also happens if the runtime stops first.
struct LogoutGuard {
    deletions: Arc<PendingDeletions>,
    caller: Caller,
}

impl Drop for LogoutGuard {
    fn drop(&mut self) {
        self.deletions.revoke_lineage(self.caller);
    }
}

fn caller() -> Caller {
    (thread::current().id(), task::try_id())
}
