//! Moves a session to a new key, as `renew` and `cycle_id` do.
//!
//! The framework first deletes the old key, which the store revokes. It then saves the state, which the store writes
//! under a new key. The new key stays in the session's lineage, so that a concurrent logout ends it too.

use std::time::Duration;

use super::error::SessionError;
use super::id::Session;
use super::record::Record;
use super::revocations::Revocation;
use super::sessions::Sessions;
use super::stamp::RuleVersion;
use super::state::State;

/// If a renewal takes longer than this, the time of the old key's revocation no longer shows when the client
/// gets the new key. In microseconds.
const SLOW_RENEWAL: i128 = 1_000_000;

pub(super) struct Renewal {
    pub(super) old: Session,
    /// The record from which the application has derived the new state.
    pub(super) base: Option<Record>,
    /// Whether the same request has ended the old lineage, and now logs its client in again.
    pub(super) is_new_lineage: bool,
    /// The rules that the same request has added with `end_where` or `end_all`. They do not end the new key.
    pub(super) exemptions: Vec<RuleVersion>,
}

impl Renewal {
    pub(super) fn of(old: Session, base: Option<Record>) -> Self {
        Self { old, base, is_new_lineage: false, exemptions: Vec::new() }
    }

    /// Returns the renewal for a caller that has ended the `old` session, and now logs its client in again.
    pub(super) fn as_new_login(old: Session) -> Self {
        Self { is_new_lineage: true, ..Self::of(old, None) }
    }

    /// Stores the `new` session. Returns false, and stores nothing, if the old session has been ended in the meantime.
    pub(super) async fn store(
        &self,
        sessions: &Sessions,
        new: &Session,
        state: State,
        ttl: Duration,
    ) -> Result<bool, SessionError> {
        let mut stamp = sessions.stamp(self.base.as_ref(), &state, sessions.now());
        for rule in &self.exemptions {
            stamp.exempt(*rule);
        }

        let record = sessions.new_record(new, state, ttl, &stamp);
        if sessions.has_ended(new) || sessions.rules.have_ended(&record) {
            return Ok(false);
        }

        // The old entries go last, so that a concurrent `end_where` finds the session under at least one key.
        sessions.insert(new, record)?;
        sessions.remove_entries(self.old.key);

        let (confirmed, announced) = tokio::join!(sessions.confirm_records(), self.announce(sessions));
        confirmed?;
        announced?;
        Ok(true)
    }

    /// Tells the replicas that the client is getting a new key, unless the old key's revocation shows that.
    async fn announce(&self, sessions: &Sessions) -> Result<(), SessionError> {
        let age = sessions.revocations.age(Revocation::Renewal(self.old.id));
        let is_slow = age.is_some_and(|age| age.abs() > SLOW_RENEWAL);
        if self.is_new_lineage || is_slow {
            sessions.announce_new_key(&self.old).await?;
        }
        Ok(())
    }
}
