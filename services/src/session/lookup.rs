//! Finds out what a client's key stands for. A session that is not on this replica has not necessarily ended.

use serde::{Deserialize, Serialize};

use super::error::SessionError;
use super::id::{Hash, Id, Session};
use super::sessions::Sessions;
use super::stored::Stored;

/// A session key in the format of one framework.
pub(super) trait Key {
    fn hash(&self) -> Hash;

    /// Returns the ID that the key itself encodes, or `None` if this store has not issued the key.
    fn encoded_id(&self, sessions: &Sessions) -> Option<Id>;

    /// Returns whether the key shows that its session has expired unless it was extended.
    fn is_past_first_ttl(&self, _: &Sessions) -> bool {
        false
    }
}

/// The status of a key's session, as far as this replica knows.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Status {
    Valid(Session),
    /// The session may be valid on another replica.
    Missing(Session),
    /// The session has expired, unless another replica has extended it, or has a slower clock.
    Expired(Session),
    /// Another request has just replaced the key, so the client may already have a newer cookie.
    Replaced,
    /// The session has ended, or has never existed.
    Invalid(Id),
}

impl Sessions {
    /// Returns the status of a key, with the entries of its session if that is valid.
    pub(super) async fn look_up(&self, key: &impl Key) -> Result<(Status, Option<Stored>), SessionError> {
        let key_hash = key.hash();
        // An error of this search is ignored if the session is known to have ended.
        let mut found = self.find(key_hash).await;
        if self.clock.was_set(self.now()) && self.depends_on_clock(key, &found) {
            self.clock.compare(&self.local_copy, self.options.timeout).await?;
            // The comparison may have fetched the session.
            found = self.find(key_hash).await;
        }

        let stored_id = match &found {
            Ok(Some(stored)) => stored.record.id,
            _ => None,
        };
        let Some(id) = stored_id.or_else(|| self.id_of_absent(key, key_hash)) else {
            // Without an ID, the key counts as made up, unless the search has failed.
            found?;
            let placeholder_id = Id::first(key_hash, 0);
            return Ok((self.status_of_ended(&placeholder_id), None));
        };

        let session = Session { key: key_hash, id };
        if self.revocations.have_ended(key_hash, Some(&id)) {
            return Ok((self.status_of_ended(&id), None));
        }

        match found? {
            Some(stored) if self.rules.have_ended(&stored.record) => Ok((self.status_of_ended(&id), None)),
            Some(stored) if !self.is_past_lifetime(&id) => Ok((Status::Valid(session), Some(stored))),
            _ => Ok((self.status_of_absent(key, session), None)),
        }
    }

    /// Returns whether a session that is not revoked looks expired or unknown, which a wrong clock can cause.
    fn depends_on_clock(&self, key: &impl Key, found: &Result<Option<Stored>, SessionError>) -> bool {
        if let Ok(Some(stored)) = found {
            return stored.record.id.is_some_and(|id| self.is_past_lifetime(&id));
        }
        let id = self.id_of_absent(key, key.hash());
        !self.revocations.have_ended(key.hash(), id.as_ref())
    }

    /// Returns the ID of a session from its expired record, or else from its key.
    fn id_of_absent(&self, key: &impl Key, key_hash: Hash) -> Option<Id> {
        let expired_id = self.record(key_hash).and_then(|record| record.id);
        expired_id.or_else(|| key.encoded_id(self))
    }

    /// Returns the status of a session for which this replica has no unexpired record.
    fn status_of_absent(&self, key: &impl Key, session: Session) -> Status {
        let was_removed = self.has_tombstone(session.key) || self.revocations.has_key(session.key);
        if was_removed {
            return self.status_of_ended(&session.id);
        }

        // Any remaining entries have expired. Without entries, only the age of the key can show an expiry.
        let has_expired = self.has_entries(session.key)
            || self.is_past_lifetime(&session.id)
            || !self.may_recreate(&session)
            || key.is_past_first_ttl(self);
        if has_expired { Status::Expired(session) } else { Status::Missing(session) }
    }

    fn status_of_ended(&self, id: &Id) -> Status {
        if self.revocations.was_just_replaced(id) { Status::Replaced } else { Status::Invalid(*id) }
    }
}
