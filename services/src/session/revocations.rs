//! The record of deleted sessions, and the distinction between a logout and a renewal.

use std::sync::{Arc, Mutex, PoisonError};

use actix_memberlist::SharedSet;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::task;

use super::key::{Hash, SessionId};

#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Revocation {
    /// The middleware has deleted a session, for a logout or a renewal.
    Session(Hash),
    /// A session of this lineage was logged out.
    Lineage(Hash),
}

/// The last deletion of one middleware, while it may still turn out to be a renewal.
///
/// To renew a session, the middleware calls `save` in the same poll in which `delete` returns. If anything else happens
/// first, the deletion was a logout, and the whole lineage is revoked. One slot is enough, because a middleware runs on
/// one thread.
pub(super) struct PendingDeletion {
    revoked: SharedSet<Revocation>,
    /// The future of `block_on` has no task id.
    slot: Mutex<Option<(Option<task::Id>, SessionId)>>,
}

impl PendingDeletion {
    pub(super) fn new(revoked: SharedSet<Revocation>) -> Arc<Self> {
        Arc::new(Self { revoked, slot: Mutex::default() })
    }

    /// Records that `delete` is about to return to the current task.
    pub(super) fn set(self: &Arc<Self>, session: SessionId) {
        self.finish_logout();
        *self.slot.lock().unwrap_or_else(PoisonError::into_inner) = Some((task::try_id(), session));
        let guard = LogoutGuard(self.clone());
        // The workers of actix-web are single-threaded, so this task runs only after the caller has yielded.
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(async move { drop(guard) });
        }
    }

    /// Returns the session that the current task is renewing, if any.
    pub(super) fn take_renewal(&self) -> Option<SessionId> {
        let mut slot = self.slot.lock().unwrap_or_else(PoisonError::into_inner);
        slot.take_if(|(task, _)| *task == task::try_id()).map(|(_, session)| session)
    }

    /// Treats the pending deletion as a logout.
    pub(super) fn finish_logout(&self) {
        let pending = self.slot.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some((_, session)) = pending
            && let Err(error) = self.revoked.insert(Revocation::Lineage(session.lineage_hash()))
        {
            tracing::warn!(%error, "a session was logged out, but its concurrent renewals cannot be revoked");
        }
    }
}

/// Completes a logout on drop, which also happens if the runtime stops first.
struct LogoutGuard(Arc<PendingDeletion>);

impl Drop for LogoutGuard {
    fn drop(&mut self) {
        self.0.finish_logout();
    }
}
