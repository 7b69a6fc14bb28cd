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
use super::rules::{ANY_FIELD, ANY_VALUE, Spared, hash_of};
use super::sessions::Sessions;
use super::stamp::RuleVersion;
use super::state::{State, field_of, other_form, unpack};

/// How often a search starts over because it has missed changes.
const MAX_ATTEMPTS: usize = 3;

/// Whether a call that is made outside a request's task may work for a request that then logs its user in.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum OtherTask {
    MayLogIn,
    Unrelated,
}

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
    pub(super) async fn end_where(
        &self,
        field: &str,
        value: &Value,
        task: OtherTask,
    ) -> Result<usize, SessionError> {
        // Each form gets a rule of its own, because version 0.1.5 matches only the exact value.
        let other = other_form(value);
        let values = Vec::from_iter([value].into_iter().chain(&other));
        let hashes = Vec::from_iter(values.iter().copied().map(hash_of));
        let matches = |state: &State| field_of(state, field).is_some_and(|found| values.contains(&found));
        self.end_by_rules(field, &hashes, task, matches).await
    }

    pub(super) async fn end_all(&self) -> Result<usize, SessionError> {
        self.end_by_rules(ANY_FIELD, &[ANY_VALUE], OtherTask::Unrelated, |_| true).await
    }

    fn add_rule(&self, field: &str, value: Hash, task: OtherTask) -> Result<RuleVersion, ShareError> {
        let added = Request::with(self, |request| {
            // A request whose session another rule has ended must not exempt itself.
            let has_ended =
                request.base().is_some_and(|base| self.rules.have_ended_except(&base, &request.rules.own));
            let spared = if has_ended { Spared::None } else { Spared::OwnLogin(&mut request.rules) };
            self.rules.add(field, value, spared)
        });

        added.unwrap_or_else(|| {
            let spared = if task == OtherTask::MayLogIn { Spared::FirstLogin } else { Spared::None };
            self.rules.add(field, value, spared)
        })
    }

    /// Adds a rule for each value, and ends the matching sessions that this replica has.
    async fn end_by_rules(
        &self,
        field: &str,
        values: &[Hash],
        task: OtherTask,
        matches: impl FnMut(&State) -> bool,
    ) -> Result<usize, SessionError> {
        let mut rules = Vec::new();
        let mut added = Ok(());
        for value in values {
            match self.add_rule(field, *value, task) {
                Ok(rule) => rules.push(rule),
                Err(error) => added = Err(error),
            }
        }

        let timeout = self.options.timeout;
        let (confirmed, count) =
            tokio::join!(confirm(timeout, self.rules.map.flush(timeout)), self.end_matching(&rules, matches));

        added.map_err(|error| match error {
            ShareError::Full { .. } => SessionError::Rule(error),
            _ => SessionError::of_write(error),
        })?;
        confirmed?.map_or(count, |error| Err(SessionError::Unsaved(error)))
    }

    /// Ends the valid sessions whose state matches, and returns their number. `rules` belong to the same call.
    pub(super) async fn end_matching(
        &self,
        rules: &[RuleVersion],
        mut matches: impl FnMut(&State) -> bool,
    ) -> Result<usize, SessionError> {
        let (mut count, mut revoked, mut is_complete) = (0, Ok(()), false);
        let mut visit = |key| {
            let Some(record) = self.record(key) else { return };
            // During a renewal, the old entries are the only trace of the session.
            let is_renewing = || record.id.is_some_and(|id| self.revocations.may_be_renewing(&id));
            let is_match =
                matches(&record.state) || unpack(&record.state).is_some_and(|state| matches(&state));
            if !is_match || self.revocations.has_ended(key, record.id.as_ref()) && !is_renewing() {
                return;
            }
            // An expired session is ended too, because the other side of a partition may have extended it.
            let was_valid = self.now() < record.expires && !self.rules.have_ended_except(&record, rules);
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
            self.other_tasks.record_ending(key, id);
        }

        let revoked = match id {
            Some(id) => self.revoke_lineage(&Session { key, id }),
            None => self.revoke(Revocation::Session(key)),
        };
        self.remove(key, true);
        revoked
    }
}
