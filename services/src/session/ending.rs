//! Ends single sessions, for a logout or a renewal.

use actix_memberlist::internal::Write;
use actix_memberlist::{MissingReason, ShareError};

use super::confirmation::confirm;
use super::error::SessionError;
use super::id::{Hash, Session};
use super::record::{SLOTS, Summary};
use super::revocations::Revocation;
use super::sessions::Sessions;

/// Why a session ends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Ending {
    /// A new key replaces the session's key, or may replace it.
    Renewal,
    Logout,
}

impl Sessions {
    /// Ends a session on all reachable replicas.
    ///
    /// After [`SessionError::Revoke`] and [`SessionError::Unsaved`], the session has ended too, but not for certain
    /// for good. Pass the result to [`tolerate`](Self::tolerate) unless the request is known to be a logout.
    pub(super) async fn end(&self, session: &Session, ending: Ending) -> Result<(), SessionError> {
        let mut revoked = match ending {
            Ending::Renewal => self.revoke(Revocation::Session(session.id.session)),
            Ending::Logout => self.revoke_lineage(session),
        };
        // An entry of version 0.1.3 has no ID, so only this revocation identifies it if it comes back.
        let lacks_id =
            |write: Write| write.value().and_then(Summary::of).is_some_and(|summary| summary.id.is_none());
        if self.entries(session.key).any(lacks_id) {
            revoked = revoked.and(self.revoke(Revocation::Session(session.key)));
        }
        // A renewal keeps the old entries until the new entry exists, so that a search always finds the session.
        if ending == Ending::Logout {
            self.remove(session.key, false);
        }
        let result = match revoked {
            Ok(()) => self.confirm_revocations().await,
            Err(error) => Err(error),
        };
        if let Err(SessionError::Revoke(_) | SessionError::Unconfirmed { reason: MissingReason::Full, .. }) =
            result
        {
            self.remove(session.key, true);
            self.confirm_records().await?;
        }
        result
    }

    pub(super) fn revoke_lineage(&self, Session { key, id }: &Session) -> Result<(), SessionError> {
        self.revoke(Revocation::Lineage(id.lineage))?;

        // Only the entries of a session of `tower-sessions` show its lineage. Without them, it is taken to be the key.
        if *key != id.session {
            Ok(())
        } else if !self.has_entries(*key) {
            self.revoke(Revocation::Session(*key))
        } else if *key != id.lineage {
            self.revoke(Revocation::Lineage(*key))
        } else {
            Ok(())
        }
    }

    /// Turns an [`Ending::Renewal`] that no new key has followed into a logout, without waiting for the replicas.
    pub(super) fn complete_logout(&self, Session { key, id }: &Session) -> Result<(), SessionError> {
        self.remove(*key, false);
        self.revoke(Revocation::Lineage(id.lineage))?;

        if *key == id.session && *key != id.lineage {
            // The lineage is unknown once the entries are gone, so the key would look as if it had been renewed.
            let _ = self.revocations.set.remove(&Revocation::Session(*key));
        }
        Ok(())
    }

    /// Keeps requests with the `old` key from touching the client's new cookie.
    pub(super) async fn announce_new_key(&self, old: &Session) -> Result<(), SessionError> {
        let announced = async {
            self.revoke(Revocation::notice_of_new_key(&old.id))?;
            self.confirm_revocations().await
        };
        self.tolerate(announced.await)
    }

    /// Turns the errors of [`end`](Self::end) that must not fail a login into a log line.
    pub(super) fn tolerate(&self, result: Result<(), SessionError>) -> Result<(), SessionError> {
        match result {
            Err(error) if error.leaves_session_ended() => {
                self.errors.log(&error);
                Ok(())
            }
            result => result,
        }
    }

    pub(super) fn revoke(&self, revocation: Revocation) -> Result<(), SessionError> {
        self.revocations.set.insert(revocation).map_err(|error| match error {
            ShareError::Full { .. } => SessionError::Revoke(error),
            _ => SessionError::of_write(error),
        })
    }

    pub(super) async fn confirm_revocations(&self) -> Result<(), SessionError> {
        let save_error =
            confirm(self.options.timeout, self.revocations.set.flush(self.options.timeout)).await?;
        save_error.map_or(Ok(()), |error| Err(SessionError::Unsaved(error)))
    }

    /// Removes the entries of a session. With `even_absent`, this also overrides entries that have not arrived yet.
    pub(super) fn remove(&self, key: Hash, even_absent: bool) {
        for entry in SLOTS.map(|slot| (key, slot)) {
            if even_absent || self.records.contains_key(&entry) {
                // This fails only if the node is stopping, which the caller learns from its other writes.
                let _ = self.records.remove(&entry);
            }
        }
    }
}
