//! Ends single sessions, for a logout or a renewal.
//!
//! A session ends through a [`Revocation`], which also applies to the writes that arrive later.

use actix_memberlist::ShareError;
use actix_memberlist::internal::Write;
use actix_memberlist::shared_values::MissingReason;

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
    /// After [`SessionError::Revoke`] and [`SessionError::Unsaved`], the session has ended too, but it could
    /// come back. Pass the result to [`tolerate_non_final`](Self::tolerate_non_final) unless the request is
    /// known to be a logout.
    pub(super) async fn end(&self, session: &Session, ending: Ending) -> Result<(), SessionError> {
        // A failure to revoke is handled only below, because a logout must remove the entries in any case.
        let revoked = self.add_revocations(session, ending);
        // A renewal keeps the old entries until the new entry exists, so that a search always finds the session.
        if ending == Ending::Logout {
            self.remove_entries(session.key);
        }

        let result = match revoked {
            Ok(()) => self.confirm_revocations().await,
            Err(error) => Err(error),
        };

        // If a replica has no room for the revocation, only tombstones can end the session there.
        let is_budget_full = matches!(
            result,
            Err(SessionError::Revoke(_) | SessionError::Unconfirmed { reason: MissingReason::Full, .. })
        );
        if is_budget_full {
            self.write_tombstones(session.key);
            self.confirm_records().await?;
        }
        result
    }

    /// Adds all revocations that `ending` needs, even if one of them fails. Returns the first error.
    fn add_revocations(&self, session: &Session, ending: Ending) -> Result<(), SessionError> {
        let revoked = match ending {
            Ending::Renewal => self.revoke(Revocation::Renewal(session.id)),
            Ending::Logout => self.revoke_lineage(session),
        };
        if !self.entries(session.key).any(|write| lacks_id(&write)) {
            return revoked;
        }

        // An entry of version 0.1.3 has no ID, so only a revocation of its key identifies it if it comes back.
        let key_revoked = self.revoke(Revocation::Key(session.key));
        revoked.and(key_revoked)
    }

    /// Revokes a session and all its renewals.
    pub(super) fn revoke_lineage(&self, session: &Session) -> Result<(), SessionError> {
        let Session { key, id } = *session;
        self.revoke(Revocation::Logout(id.lineage))?;
        if session.has_lineage_in_key() {
            return Ok(());
        }

        // Only the session's entries show its lineage. A replica without them guesses that the key is the lineage.
        if !self.has_entries(key) {
            // `id.lineage` may be such a guess, which would not match the entries on other replicas.
            self.revoke(Revocation::Key(key))?;
        } else if key != id.lineage {
            // This replica knows the real lineage, and also revokes the one that other replicas would guess.
            self.revoke(Revocation::Logout(key))?;
        }
        Ok(())
    }

    /// Turns an [`Ending::Renewal`] that no new key has followed into a logout, without waiting for the replicas.
    pub(super) fn complete_logout(&self, session: &Session) -> Result<(), SessionError> {
        let Session { key, id } = *session;
        self.remove_entries(key);
        self.revoke(Revocation::Logout(id.lineage))?;

        if !session.has_lineage_in_key() && key != id.lineage {
            // The lineage is unknown once the entries are gone, so the key's own revocation would look like a
            // renewal. A tombstone in its place still ends the key.
            let _ = self.revocations.set.remove(&Revocation::Key(key).element());
        }
        Ok(())
    }

    /// Notifies the replicas that the client of `old` is getting a new key, so that requests with the old key do
    /// not touch the new cookie.
    pub(super) async fn announce_new_key(&self, old: &Session) -> Result<(), SessionError> {
        let result = match self.revoke(Revocation::NewKey(old.id)) {
            Ok(()) => self.confirm_revocations().await,
            Err(error) => Err(error),
        };
        self.tolerate_non_final(result)
    }

    /// Logs and drops an error of [`end`](Self::end) after which the session has ended, but could come back.
    /// Such an error must not fail a login.
    pub(super) fn tolerate_non_final(&self, result: Result<(), SessionError>) -> Result<(), SessionError> {
        match result {
            Err(error) if error.leaves_session_ended() => {
                self.errors.log(&error);
                Ok(())
            }
            result => result,
        }
    }

    /// Adds a revocation, without waiting for the replicas.
    pub(super) fn revoke(&self, revocation: Revocation) -> Result<(), SessionError> {
        self.revocations.insert(revocation).map_err(|error| match error {
            ShareError::Full { .. } => SessionError::Revoke(error),
            _ => SessionError::of_write(error),
        })
    }

    /// Waits until the reachable replicas have this replica's revocations.
    pub(super) async fn confirm_revocations(&self) -> Result<(), SessionError> {
        let timeout = self.options.timeout;
        confirm(timeout, self.revocations.set.flush(timeout)).await
    }

    /// Removes those entries of a session that this replica has.
    pub(super) fn remove_entries(&self, key: Hash) {
        for slot in SLOTS {
            if self.records.contains_key(&(key, slot)) {
                // This fails only if the node is stopping, which the caller learns from its other writes.
                let _ = self.records.remove(&(key, slot));
            }
        }
    }

    /// Like [`remove_entries`](Self::remove_entries), but also overrides the entries that have not arrived yet.
    pub(super) fn write_tombstones(&self, key: Hash) {
        for slot in SLOTS {
            let _ = self.records.remove(&(key, slot));
        }
    }
}

fn lacks_id(write: &Write) -> bool {
    let summary = write.value().and_then(Summary::of);
    summary.is_some_and(|summary| summary.id.is_none())
}
