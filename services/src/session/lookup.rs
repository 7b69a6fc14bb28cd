//! Finds out what a client's key stands for. A session that is not on this replica has not necessarily ended.

use serde::{Deserialize, Serialize};

use super::error::SessionError;
use super::id::{Hash, Id, Session};
use super::sessions::Sessions;
use super::stored::Stored;

/// A session key in the format of one framework.
pub(super) trait Key {
    fn hash(&self) -> Hash;

    /// Returns what the key itself says about its session, or `None` if this store has not issued the key.
    fn id(&self, sessions: &Sessions) -> Option<Id>;

    /// Returns whether the key shows that its session has expired unless it was extended.
    fn is_past_first_ttl(&self, _: &Sessions) -> bool {
        false
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Status {
    Valid(Session),
    /// The session may be valid on another replica.
    Missing(Session),
    /// The session has expired, unless another replica has extended it.
    Expired(Session),
    /// Another request has just replaced the key, so the client may already have a newer cookie.
    Replaced,
    /// The session has ended, or has never existed.
    Invalid(Id),
}

impl Sessions {
    /// Returns the status of a key, with the entries of its session if that is valid.
    pub(super) async fn look_up(&self, key: &impl Key) -> Result<(Status, Option<Stored>), SessionError> {
        let hash = key.hash();
        let found = self.find(hash).await;
        let stored_id = found.as_ref().ok().and_then(|stored| stored.as_ref()?.record.id);
        let expired_id = || self.record(hash)?.id;
        let Some(id) = stored_id.or_else(expired_id).or_else(|| key.id(self)) else {
            return found.map(|_| (self.status_of_ended(&Id::first(hash, 0)), None));
        };

        let session = Session { key: hash, id };
        if self.has_ended(&session) {
            return Ok((self.status_of_ended(&id), None));
        }

        Ok(match found? {
            Some(stored) if !self.rules.have_ended(&stored.record) => (Status::Valid(session), Some(stored)),
            Some(_) => (self.status_of_ended(&id), None),
            None if self.was_removed(hash) => (self.status_of_ended(&id), None),
            None if self.has_entries(hash) || !self.may_recreate(&session) || key.is_past_first_ttl(self) => {
                (Status::Expired(session), None)
            }
            None => (Status::Missing(session), None),
        })
    }

    fn status_of_ended(&self, id: &Id) -> Status {
        if self.revocations.was_just_renewed(id) { Status::Replaced } else { Status::Invalid(*id) }
    }

    fn was_removed(&self, key: Hash) -> bool {
        self.entries(key).any(|write| write.value().is_none()) || self.revocations.of_session(key).is_some()
    }
}
