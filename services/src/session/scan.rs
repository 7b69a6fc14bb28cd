//! The operations on all sessions: counting them, and ending those that match a condition. They yield after
//! each page of this replica's copy of the sessions, so they stall no thread.
//!
//! `end_where` and `end_all` also add a [rule](super::rules), which ends the matching sessions that this
//! replica cannot see.

use actix_memberlist::internal::Write;
use actix_memberlist::shared_values::MapEvents;
use actix_memberlist::{MapEvent, ShareError};
use futures_util::FutureExt;
use serde_json::Value;
use tokio::task::{unconstrained, yield_now};

use super::confirmation::confirm;
use super::error::SessionError;
use super::id::{Hash, Id, Session};
use super::record::{Record, Slot};
use super::request::Request;
use super::revocations::Revocation;
use super::rules::{ANY_FIELD, ANY_VALUE, hash_of};
use super::sessions::Sessions;
use super::stamp::RuleVersion;
use super::state::{State, field_of, other_integer_form, unpack};

/// The maximum number of attempts of a search, which starts over if it has missed changes.
const MAX_ATTEMPTS: usize = 3;

impl Sessions {
    /// Calls `visit` with the key and one entry of each session. The entry is not a tombstone.
    pub(super) async fn scan(&self, mut visit: impl FnMut(Hash, &Write)) {
        let mut cursor = None;
        let mut previous_key = None;
        loop {
            let page = self.local_copy.page(cursor.as_deref());
            for write in page.writes.iter().filter(|write| write.value().is_some()) {
                let Some(&key) = write.key().first_chunk() else { continue };
                // The two entries of a session are adjacent.
                if previous_key != Some(key) {
                    previous_key = Some(key);
                    visit(key, write);
                }
            }

            cursor = page.next;
            if cursor.is_none() {
                return;
            }
            yield_now().await;
        }
    }

    /// Returns the number of valid sessions.
    pub(super) async fn count(&self) -> usize {
        let mut count = 0;
        self.scan(|key, _| {
            if self.is_valid(key) {
                count += 1;
            }
        })
        .await;
        count
    }

    fn is_valid(&self, key: Hash) -> bool {
        let Some(record) = self.record(key) else { return false };
        self.now() < record.expires
            && !self.revocations.have_ended(key, record.id.as_ref())
            && !self.rules.have_ended(&record)
    }

    /// Ends the sessions that have `value` under `field`, including those that this replica cannot see.
    pub(super) async fn end_where(&self, field: &str, value: &Value) -> Result<usize, SessionError> {
        // An integer also matches its text. Each form gets a rule of its own, because a rule holds one hash.
        let other_form = other_integer_form(value);
        let forms: Vec<&Value> = [value].into_iter().chain(&other_form).collect();
        let hashes: Vec<Hash> = forms.iter().copied().map(hash_of).collect();

        let matches = |state: &State| field_of(state, field).is_some_and(|stored| forms.contains(&stored));
        self.end_by_rules(field, &hashes, matches).await
    }

    pub(super) async fn end_all(&self) -> Result<usize, SessionError> {
        self.end_by_rules(ANY_FIELD, &[ANY_VALUE], |_| true).await
    }

    /// Adds a rule for each value, and ends the matching sessions that this replica has.
    async fn end_by_rules(
        &self,
        field: &str,
        value_hashes: &[Hash],
        matches: impl FnMut(&State) -> bool,
    ) -> Result<usize, SessionError> {
        let mut new_rules = Vec::new();
        let mut rule_error = None;
        for value_hash in value_hashes {
            match self.add_rule(field, *value_hash) {
                Ok(rule) => new_rules.push(rule),
                Err(error) => rule_error = Some(error),
            }
        }

        // Even without a rule, the sessions that this replica has must end.
        let timeout = self.options.timeout;
        let confirm_rules = confirm(timeout, self.rules.map.flush(timeout));
        let end_sessions = self.end_matching(&new_rules, matches);
        let (confirmation, ended_count) = tokio::join!(confirm_rules, end_sessions);

        match rule_error {
            Some(error @ ShareError::Full { .. }) => Err(SessionError::Rule(error)),
            Some(error) => Err(SessionError::of_write(error)),
            None => confirmation.and(ended_count),
        }
    }

    /// Adds one rule. It spares only the login of the current request, because another task's login may be a thief's.
    fn add_rule(&self, field: &str, value_hash: Hash) -> Result<RuleVersion, ShareError> {
        let added_in_request = Request::with(self, |request| {
            // A request whose session another rule has ended must not exempt itself.
            let own_rules = &request.known_rules.added;
            let has_ended = request.base().is_some_and(|base| self.rules.have_ended_except(&base, own_rules));
            let spared = if has_ended { None } else { Some(&mut request.known_rules) };
            self.rules.add(field, value_hash, spared)
        });
        added_in_request.unwrap_or_else(|| self.rules.add(field, value_hash, None))
    }

    /// Ends the sessions whose state matches. Returns how many of them were valid before the same call added
    /// `new_rules`.
    pub(super) async fn end_matching(
        &self,
        new_rules: &[RuleVersion],
        mut matches: impl FnMut(&State) -> bool,
    ) -> Result<usize, SessionError> {
        let mut count = 0;
        let mut first_error = None;
        let mut end_if_matching = |key| {
            let Some(record) = self.record(key) else { return };
            let is_match =
                matches(&record.state) || unpack(&record.state).is_some_and(|state| matches(&state));
            if !is_match || self.is_already_ended(key, &record) {
                return;
            }

            let was_valid = self.now() < record.expires && !self.rules.have_ended_except(&record, new_rules);
            if was_valid {
                count += 1;
            }

            // An expired session is ended too, because the other side of a partition may have extended it.
            if let Err(error) = self.end_found(key, record.id) {
                first_error.get_or_insert(error);
            }
        };

        // A repeated search counts no session twice, because it skips those that have already ended.
        let mut is_complete = false;
        for _ in 0..MAX_ATTEMPTS {
            is_complete = self.search(&mut end_if_matching).await;
            if is_complete {
                break;
            }
        }

        // The sessions that were ended are replicated even after an error, so the errors are returned only afterwards.
        let (records_confirmed, revocations_confirmed) =
            tokio::join!(self.confirm_records(), self.confirm_revocations());
        records_confirmed?;
        if let Some(error) = first_error {
            return Err(error);
        }
        revocations_confirmed?;

        // Unprotected sessions have had no login, so their eviction does not fail the call.
        let protected_only = true;
        if !is_complete || self.local_copy.may_lack_entries(protected_only) {
            return Err(SessionError::Incomplete);
        }
        Ok(count)
    }

    /// Returns whether a search can skip a session, because it is revoked. A key that is being renewed is not skipped,
    /// because its entries are the only trace of the session until the new key exists.
    fn is_already_ended(&self, key: Hash, record: &Record) -> bool {
        if !self.revocations.have_ended(key, record.id.as_ref()) {
            return false;
        }
        let is_renewing = record.id.is_some_and(|id| self.revocations.may_be_renewing(&id));
        !is_renewing
    }

    /// Calls `visit` with the key of each session, including the keys that renewals issue during the search.
    /// Returns false if some of the new keys were missed.
    async fn search(&self, mut visit: impl FnMut(Hash)) -> bool {
        let mut events = self.records.events();
        let mut is_complete = true;
        // The events are read after every session, so that their queue does not overflow.
        self.scan(|key, _| {
            visit(key);
            is_complete &= visit_written_keys(&mut events, &mut visit);
        })
        .await;

        is_complete &= visit_written_keys(&mut events, &mut visit);
        is_complete
    }

    /// Ends a session that a search has found, without waiting for the other replicas.
    fn end_found(&self, key: Hash, id: Option<Id>) -> Result<(), SessionError> {
        self.record_ending_for_caller(key, id);

        let revoked = match id {
            Some(id) => self.revoke_lineage(&Session { key, id }),
            None => self.revoke(Revocation::Key(key)),
        };
        // The tombstones end the session even if the revocation has failed.
        self.write_tombstones(key);
        revoked
    }

    /// Records which sessions the current request or task has ended, because it may log its own client in again.
    fn record_ending_for_caller(&self, key: Hash, id: Option<Id>) {
        let is_ended_session =
            |session: Session| session.key == key || id.is_some_and(|id| id.lineage == session.id.lineage);
        let recorded_in_request = Request::with(self, |request| {
            if request.session().is_some_and(is_ended_session) {
                request.has_ended_own_session = true;
            }
        });

        if recorded_in_request.is_none() {
            self.other_tasks.record_ending(key);
        }
    }
}

/// Calls `visit` with the session key of each write that is waiting in `events`. Returns false if events were
/// lost.
fn visit_written_keys(events: &mut MapEvents<(Hash, Slot)>, visit: &mut impl FnMut(Hash)) -> bool {
    let mut is_complete = true;
    // Without `unconstrained`, Tokio's task budget could make a waiting event look absent.
    while let Some(event) = unconstrained(events.recv()).now_or_never().flatten() {
        match event {
            MapEvent::Written((key, _)) => visit(key),
            MapEvent::Lagged { .. } => is_complete = false,
            _ => {}
        }
    }
    is_complete
}
