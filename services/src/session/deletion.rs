//! Tells logouts apart from renewals, for a middleware that reports neither to the store.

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

/// The prefix of a key that was deleted, and the renewal that may follow.
type DeletedKey = (KeyPrefix, Renewal);

/// The session that a middleware deleted most recently. A deletion is either a logout or part of a renewal,
/// and it stays pending until that is known.
///
/// To renew a session, the middleware calls `save` in the same poll in which `delete` returns. If anything
/// else happens first, the deletion was a logout. The session's original key and all its renewed keys are
/// then revoked. Only one deletion can be pending, because a middleware runs on one thread.
pub(super) struct PendingDeletion {
    sessions: Arc<Sessions>,
    /// The deleted session and the ID of the task that deleted it. The task ID is `None` inside `block_on`.
    slot: Mutex<Option<(Option<task::Id>, DeletedKey)>>,
}

impl PendingDeletion {
    pub(super) fn new(sessions: Arc<Sessions>) -> Arc<Self> {
        Arc::new(Self { sessions, slot: Mutex::default() })
    }

    pub(super) async fn delete(
        self: &Arc<Self>,
        session: Session,
        prefix: KeyPrefix,
    ) -> Result<(), SessionError> {
        let sessions = &self.sessions;
        let renewal = if sessions.other_tasks.was_ended_by_this_task(session.key) {
            Renewal::after_ending(session)
        } else {
            Renewal::of(session, sessions.record(session.key))
        };

        let result = sessions.tolerate(sessions.end(&session, Ending::Renewal).await);
        self.set((prefix, renewal));
        result.inspect_err(|_| self.finish_logout())
    }

    /// Records that the current task has deleted `session`. Called just before `delete` returns.
    fn set(self: &Arc<Self>, session: DeletedKey) {
        self.finish_logout();
        *lock(&self.slot) = Some((task::try_id(), session));
        let guard = LogoutGuard(self.clone());
        // The workers of actix-web are single-threaded, so this task runs only after the caller has yielded.
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(async move { drop(guard) });
        }
    }

    /// Returns the session that the current task is renewing, if any.
    pub(super) fn take_renewal(&self) -> Option<DeletedKey> {
        let mut slot = lock(&self.slot);
        slot.take_if(|(task, _)| *task == task::try_id()).map(|(_, session)| session)
    }

    /// Treats the pending deletion as a logout.
    pub(super) fn finish_logout(&self) {
        let Some((_, (_, renewal))) = lock(&self.slot).take() else { return };
        if let Err(error) = self.sessions.complete_logout(&renewal.old) {
            self.sessions.errors.log(&error);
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
