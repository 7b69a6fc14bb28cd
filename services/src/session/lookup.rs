//! Finds out what a client's key stands for. A session that is not on this replica has not necessarily ended.

use super::error::SessionError;
use super::id::{Hash, Id, Session};
use super::record::Stored;
use super::sessions::Sessions;

/// A session key in the format of one framework.
pub(super) trait Key {
    fn hash(&self) -> Hash;

    /// Returns what the key itself says about its session, or `None` if no replica is expected to have that session.
    fn id(&self, sessions: &Sessions) -> Option<Id>;
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Status {
    Valid(Session),
    /// The session may be valid on another replica.
    Missing(Session),
    /// Another request has just replaced the key, so the client may already have a newer cookie.
    Replaced,
    /// The session has ended or expired, or has never existed.
    Invalid,
}

impl Sessions {
    /// Returns the status of a key, with the entries of its session if that is valid.
    pub(super) async fn look_up(&self, key: &impl Key) -> Result<(Status, Option<Stored>), SessionError> {
        let hash = key.hash();
        let found = self.find(hash).await;
        let stored_id = found.as_ref().ok().and_then(|stored| stored.as_ref()?.record.id);
        let Some(id) = stored_id.or_else(|| key.id(self)) else {
            return found.map(|_| (self.status_of_ended(&Id::first(hash, 0)), None));
        };

        let session = Session { key: hash, id };
        if self.has_ended(&session) {
            return Ok((self.status_of_ended(&id), None));
        }

        Ok(match found? {
            Some(stored) if !self.rules.have_ended(&stored.record) => (Status::Valid(session), Some(stored)),
            None if self.has_no_trace_of(&session) => (Status::Missing(session), None),
            _ => (Status::Invalid, None),
        })
    }

    fn status_of_ended(&self, id: &Id) -> Status {
        if self.revocations.was_just_renewed(id) { Status::Replaced } else { Status::Invalid }
    }

    fn has_no_trace_of(&self, session: &Session) -> bool {
        !self.has_entries(session.key)
            && self.may_recreate(session)
            && self.revocations.of_session(session.key).is_none()
    }
}
