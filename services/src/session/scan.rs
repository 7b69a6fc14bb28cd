//! Operations on all sessions. They yield after each page of the local copy, so they stall no thread.

use actix_memberlist::internal::Write;
use actix_memberlist::{MapEvent, ShareError};
use futures_util::FutureExt;
use serde_json::Value;
use tokio::task::{unconstrained, yield_now};

use super::confirmation::confirm;
use super::error::SessionError;
use super::id::{Hash, Id, Session};
use super::record::Record;
use super::request::Request;
use super::revocations::Revocation;
use super::sessions::Sessions;
use super::stamp::RuleVersion;
use super::state::{State, field_of};

/// How often a search starts over because it has missed changes.
const MAX_ATTEMPTS: usize = 3;

impl Sessions {
    /// Calls `visit` with the key and one entry of each session. The entry is not a tombstone.
    pub(super) async fn scan(&self, mut visit: impl FnMut(Hash, &Write)) {
        let (mut after, mut last) = (None, None);
        loop {
            let page = self.copy.page(after.as_deref());
            for write in page.writes.iter().filter(|write| write.value().is_some()) {
                // The two entries of a session are adjacent.
                if let Some(key) = write.key().first_chunk().copied().filter(|key| last != Some(*key)) {
                    last = Some(key);
                    visit(key, write);
                }
            }
            after = page.next;
            if after.is_none() {
                return;
            }
            yield_now().await;
        }
    }

    pub(super) async fn count(&self) -> usize {
        let mut count = 0;
        let is_valid = |key, record: Record| {
            self.now() < record.expires
                && !self.revocations.has_ended(key, record.id.as_ref())
                && !self.rules.have_ended(&record)
        };
        self.scan(|key, _| {
            count += usize::from(self.record(key).is_some_and(|record| is_valid(key, record)))
        })
        .await;
        count
    }

    /// Calls `visit` with the key of each session, including the keys that renewals issue in the meantime. Returns
    /// false if some of those were missed.
    async fn search(&self, mut visit: impl FnMut(Hash)) -> bool {
        let (mut events, mut is_complete) = (self.records.events(), true);
        let mut visit_with_changes = |key: Option<Hash>| {
            key.into_iter().for_each(&mut visit);
            while let Some(Some(event)) = unconstrained(events.recv()).now_or_never() {
                match event {
                    MapEvent::Written((key, _)) => visit(key),
                    MapEvent::Lagged { .. } => is_complete = false,
                    _ => {}
                }
            }
        };
        self.scan(|key, _| visit_with_changes(Some(key))).await;
        visit_with_changes(None);
        is_complete
    }

    /// Ends the sessions that have `value` under `field`, including those that this replica cannot see.
    pub(super) async fn end_where(&self, field: &str, value: &Value) -> Result<usize, SessionError> {
        // A request whose session another rule has ended must not exempt itself.
        let has_ended = Request::with(self, |request| {
            Some(self.rules.have_ended_except(&request.base()?, &request.rules))
        });
        let added = self.rules.add(field, value);
        if has_ended.flatten() == Some(false)
            && let Ok(rule) = added
        {
            Request::with(self, |request| request.rules.push(rule));
        }

        let timeout = self.options.timeout;
        let rule = added.clone().ok();
        let (confirmed, count) = tokio::join!(
            confirm(timeout, self.rules.map.flush(timeout)),
            self.end_matching(rule, |state| field_of(state, field) == Some(value)),
        );

        added.map_err(|error| match error {
            ShareError::Full { .. } => SessionError::Rule(error),
            _ => SessionError::of_write(error),
        })?;
        confirmed?.map_or(count, |error| Err(SessionError::Unsaved(error)))
    }

    /// Ends the valid sessions whose state matches, and returns their number. `rule` belongs to the same call.
    pub(super) async fn end_matching(
        &self,
        rule: Option<RuleVersion>,
        mut matches: impl FnMut(&State) -> bool,
    ) -> Result<usize, SessionError> {
        let (mut count, mut revoked, mut is_complete) = (0, Ok(()), false);
        let mut visit = |key| {
            let Some(record) = self.record(key) else { return };
            // During a renewal, the old entries are the only trace of the session.
            let is_renewing = || record.id.is_some_and(|id| self.revocations.may_be_renewing(&id));
            if !matches(&record.state)
                || self.revocations.has_ended(key, record.id.as_ref()) && !is_renewing()
            {
                return;
            }
            // An expired session is ended too, because the other side of a partition may have extended it.
            let was_valid =
                self.now() < record.expires && !self.rules.have_ended_except(&record, rule.as_slice());
            count += usize::from(was_valid);
            revoked = revoked.clone().and(self.end_found(key, record.id));
        };
        for _ in 0..MAX_ATTEMPTS {
            is_complete = is_complete || self.search(&mut visit).await;
        }
        let (records, revocations) = tokio::join!(self.confirm_records(), self.confirm_revocations());
        records.and(revoked).and(revocations)?;
        if is_complete && !self.copy.may_lack_entries(true) {
            Ok(count)
        } else {
            Err(SessionError::Incomplete)
        }
    }

    fn end_found(&self, key: Hash, id: Option<Id>) -> Result<(), SessionError> {
        // The caller may log its own client in again.
        let is_own = |own: Session| own.key == key || id.is_some_and(|id| id.lineage == own.id.lineage);
        let recorded =
            Request::with(self, |request| request.has_ended_itself |= request.session().is_some_and(is_own));
        if recorded.is_none() {
            self.other_tasks.record_ending(key);
        }

        let revoked = match id {
            Some(id) => self.revoke_lineage(&Session { key, id }),
            None => self.revoke(Revocation::Session(key)),
        };
        self.remove(key, true);
        revoked
    }
}
