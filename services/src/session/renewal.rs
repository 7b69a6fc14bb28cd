//! Moves a session to a new key.

use std::time::Duration;

use tokio::time::Instant;

use super::error::SessionError;
use super::id::Session;
use super::record::Record;
use super::sessions::Sessions;
use super::stamp::RuleVersion;
use super::state::State;

/// After this time, the revocation of the old key no longer shows when the client gets the new key.
const SLOW_RENEWAL: Duration = Duration::from_secs(1);

pub(super) struct Renewal {
    pub(super) old: Session,
    /// The record from which the application has derived the new state.
    pub(super) base: Option<Record>,
    /// Whether the same request has ended the old lineage, and now logs its client in again.
    pub(super) is_new_lineage: bool,
    /// The rules that the same request has added.
    pub(super) exemptions: Vec<RuleVersion>,
    /// When the old key was revoked.
    pub(super) began: Option<Instant>,
}

impl Renewal {
    pub(super) fn of(old: Session, base: Option<Record>) -> Self {
        Self { old, base, is_new_lineage: false, exemptions: Vec::new(), began: None }
    }

    /// Returns a renewal that counts as a new login.
    pub(super) fn after_ending(old: Session) -> Self {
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

        // In this order, a search always finds the session.
        sessions.insert(new, record)?;
        sessions.remove(self.old.key, false);

        let (stored, announced) = tokio::join!(sessions.confirm_records(), self.announce(sessions));
        stored.and(announced).map(|()| true)
    }

    /// Tells the replicas that the client is getting a new key, unless the old key's revocation shows that.
    async fn announce(&self, sessions: &Sessions) -> Result<(), SessionError> {
        // If another task has revoked the key, only the revocation shows when.
        let age = self.began.map(|time| time.elapsed()).or_else(|| {
            let revocation = sessions.revocations.of_session(self.old.id.session)?;
            Some(Duration::from_micros(sessions.now().abs_diff(revocation.time())))
        });
        if self.is_new_lineage || age > Some(SLOW_RENEWAL) {
            sessions.announce_new_key(&self.old).await?;
        }
        Ok(())
    }
}
