//! Records deleted sessions, and tells logouts apart from renewals.

use std::sync::{Arc, Mutex};

use actix_memberlist::SharedSet;
use actix_memberlist::internal::lock;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::task;

use super::key::{Hash, SessionId};

#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Revocation {
    /// The middleware has deleted a session, for a logout or a renewal.
    Session(Hash),
    /// A session was logged out, which revokes all keys in its lineage (the original key and its renewals).
    Lineage(Hash),
}

/// The session that a middleware deleted most recently. A deletion is either a logout or part of a renewal,
/// and it stays pending until that is known.
///
/// To renew a session, the middleware calls `save` in the same poll in which `delete` returns. If anything
/// else happens first, the deletion was a logout. The session's original key and all its renewed keys are
/// then revoked. Only one deletion can be pending, because a middleware runs on one thread.
pub(super) struct PendingDeletion {
    revoked: SharedSet<Revocation>,
    /// The deleted session and the ID of the task that deleted it. The task ID is `None` inside `block_on`.
    slot: Mutex<Option<(Option<task::Id>, SessionId)>>,
}

impl PendingDeletion {
    pub(super) fn new(revoked: SharedSet<Revocation>) -> Arc<Self> {
        Arc::new(Self { revoked, slot: Mutex::default() })
    }

    /// Records that the current task has deleted `session`. Called just before `delete` returns.
    pub(super) fn set(self: &Arc<Self>, session: SessionId) {
        self.finish_logout();
        *lock(&self.slot) = Some((task::try_id(), session));
        let guard = LogoutGuard(self.clone());
        // The workers of actix-web are single-threaded, so this task runs only after the caller has yielded.
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(async move { drop(guard) });
        }
    }

    /// Returns the session that the current task is renewing, if any.
    pub(super) fn take_renewal(&self) -> Option<SessionId> {
        let mut slot = lock(&self.slot);
        slot.take_if(|(task, _)| *task == task::try_id()).map(|(_, session)| session)
    }

    /// Treats the pending deletion as a logout.
    pub(super) fn finish_logout(&self) {
        let pending = lock(&self.slot).take();
        if let Some((_, session)) = pending
            && let Err(error) = self.revoked.insert(Revocation::Lineage(session.lineage_hash()))
        {
            tracing::warn!(%error, "a session was logged out, but its concurrent renewals cannot be revoked");
        }
    }
}

/// A guard that treats the pending deletion as a logout when dropped. This works even if the runtime stops
/// before the guard's task runs.
struct LogoutGuard(Arc<PendingDeletion>);

impl Drop for LogoutGuard {
    fn drop(&mut self) {
        self.0.finish_logout();
    }
}
