//! The rules that make `end_where` and `end_all` final. All times are microseconds since 1970.
//!
//! Each such call adds a *rule* to a shared map. The rule holds the name of a field and a hash of a value, and
//! ends the matching sessions that the call could not see. It is kept for `max_lifetime`, plus the store's TTL
//! and an hour.
//!
//! The user must be able to log in again, so a later login is exempt from the rule. Each session therefore has a
//! [`Stamp`], which records when its fields got their values, and which rules the replica knew when that request began.
//! Renewals inherit the stamp. A *login* here is any write that makes a session match a rule.

use std::collections::BTreeMap;
use std::sync::{RwLock, RwLockReadGuard};
use std::time::Duration;

use actix_memberlist::internal::{LocalCopy, LogLimiter, ignore_poison, now, tolerating_lag};
use actix_memberlist::shared_values::MapEvents;
use actix_memberlist::{MapEvent, ShareError, SharedMap};
use futures_util::FutureExt;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use siphasher::sip128::SipHasher24;
use tokio::task::unconstrained;

use super::id::Hash;
use super::options::MAX_CLOCK_SKEW;
use super::record::Record;
use super::stamp::{AFTER_0_1_5, RuleVersion, Stamp};
use super::state::{State, field_of, pointer_to, unpack};

/// The field and the value of a rule that matches every session. No value has this hash.
pub(super) const ANY_FIELD: &str = "";
pub(super) const ANY_VALUE: Hash = [0; 16];

const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The keys of [`hash_of`], which keep a string apart from the JSON text of another value.
const STRING_HASH_KEY: u64 = 0;
const JSON_HASH_KEY: u64 = 1;

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Rule {
    /// The name of a field, or a JSON pointer.
    field: String,
    value: Hash,
    /// Differs between replicas, so that a rule from a fast clock cannot overwrite a later one.
    id: u64,
}

pub(super) struct Rules {
    /// The time of each rule.
    pub(super) map: SharedMap<Rule, u64>,
    local_copy: LocalCopy,
    index: RwLock<Index>,
    warnings: LogLimiter,
}

/// The rules from which a request's login is exempt. The request may have checked a password before any other rule.
pub(super) struct KnownRules {
    /// The number of rules that had reached this replica when the request began.
    arrival_count: u64,
    /// The rules that the request has added, unless another call came first.
    pub(super) added: Vec<RuleVersion>,
}

impl KnownRules {
    /// Treats every rule as known. This applies if the beginning of the request, or its own rules, are unknown.
    pub(super) fn all() -> Self {
        Self { arrival_count: u64::MAX, added: Vec::new() }
    }

    fn contains(&self, rule: IndexedRule) -> bool {
        rule.arrival <= self.arrival_count || self.added.contains(&rule.version)
    }
}

/// Finds the rules for a session without reading all of them.
struct Index {
    /// The rules by their field, and then by their value and ID.
    fields: BTreeMap<String, BTreeMap<(Hash, u64), IndexedRule>>,
    /// The number of rules that have reached this replica.
    arrival_count: u64,
    /// The revision of the map that `fields` reflects.
    revision: u64,
    changes: MapEvents<Rule>,
}

#[derive(Clone, Copy)]
struct IndexedRule {
    version: RuleVersion,
    /// The position in the order in which the rules have reached this replica, from 1.
    arrival: u64,
}

/// A rule whose value a session has.
struct Match {
    /// The JSON pointer of the matching field, or an empty string if the rule matches every session.
    pointer: String,
    rule: IndexedRule,
    /// The stamps of version 0.1.5 record no exemption from a rule for every session, or for a field in raw JSON text.
    is_hidden_from_0_1_5: bool,
}

impl Rules {
    pub(super) fn new(map: SharedMap<Rule, u64>) -> Self {
        let warnings = LogLimiter::new(1, LOG_INTERVAL);
        let local_copy = LocalCopy::of_map(&map);
        let index = RwLock::new(Index::of(&map));
        Self { map, local_copy, index, warnings }
    }

    /// Returns the rules that a request knows if it begins now.
    pub(super) fn known(&self) -> KnownRules {
        KnownRules { arrival_count: self.index().arrival_count, added: Vec::new() }
    }

    /// Adds a rule, which replaces this replica's earlier rule for the same field and value. The login of the
    /// request that has the rules `spared` is exempt from it.
    pub(super) fn add(
        &self,
        field: &str,
        value_hash: Hash,
        spared: Option<&mut KnownRules>,
    ) -> Result<RuleVersion, ShareError> {
        // The ID depends only on the field, the value and this replica, so a repeated call has the same key.
        let condition_hash = SipHasher24::new_with_key(&value_hash).hash(field.as_bytes());
        let id = condition_hash.h1 ^ self.local_copy.id();
        let rule = Rule { field: field.to_owned(), value: value_hash, id };

        // The lock gives concurrent calls increasing times.
        let mut index = ignore_poison(self.index.write());
        index.update(&self.map, self.local_copy.revision());
        let replaced = index.get(&rule);

        let earliest_time = self.map.get(&rule).map_or(0, |time| time.saturating_add(1));
        let time = self.local_copy.now().max(earliest_time);
        self.map.insert(rule.clone(), time)?;
        index.insert(rule, time);

        let version = RuleVersion { id, time };
        // The exemption also covers the replaced version, so it requires that this would not end the login either.
        if let Some(known) = spared
            && replaced.is_none_or(|replaced| known.contains(replaced))
        {
            known.added.push(version);
        }
        Ok(version)
    }

    /// Returns whether a rule has ended the session that has this record.
    pub(super) fn have_ended(&self, record: &Record) -> bool {
        self.have_ended_except(record, &[])
    }

    pub(super) fn have_ended_except(&self, record: &Record, ignored: &[RuleVersion]) -> bool {
        let mut matches = self.matches(&record.state);
        matches.retain(|matched| !ignored.contains(&matched.rule.version));
        if matches.is_empty() {
            return false;
        }

        let stamp = stamp_of(record, &matches);
        matches.iter().any(|matched| !stamp.is_exempt(&matched.pointer, matched.rule.version))
    }

    /// Returns the stamp for a state that the application has derived at `time`, from the record `base` or from
    /// nothing. If the state is a login, the stamp includes its exemptions.
    pub(super) fn stamp(&self, base: Option<&Record>, state: &State, time: u64, known: &KnownRules) -> Stamp {
        // A rule that matches `state` but not `base` indicates a login. `base` is matched second, so that a rule
        // which arrives between the two calls cannot make an unchanged value look like a login.
        let matches = self.matches(state);
        let base_matches = base.map_or_default(|base| self.matches(&base.state));

        let mut stamp = match base {
            Some(base) => inherited_stamp(base, &base_matches, state, time),
            None => first_stamp(time),
        };

        for matched in matches {
            let version = matched.rule.version;
            let was_matching = base_matches.iter().any(|old| old.rule.version.id == version.id);
            if !was_matching && !stamp.is_exempt(&matched.pointer, version) {
                self.exempt_login(&mut stamp, matched.rule, known);
            }
        }
        stamp
    }

    /// Exempts a login from a rule that its request knows. Otherwise, the rule ends the login.
    fn exempt_login(&self, stamp: &mut Stamp, rule: IndexedRule, known: &KnownRules) {
        if known.contains(rule) {
            stamp.exempt(rule.version);
        } else if let Some(suppressed) = self.warnings.allow("login", now()) {
            tracing::warn!(logins = suppressed + 1, "end_where or end_all has ended a login in progress");
        }
    }

    /// Returns the rules whose value `state` has, including those from which the session is exempt.
    fn matches(&self, state: &State) -> Vec<Match> {
        let mut matches = Vec::new();
        let index = self.index();
        if index.fields.is_empty() {
            return matches;
        }

        let unpacked = unpack(state);
        for (field, rules) in &index.fields {
            // A rule can match the stored value, a different value within raw JSON text, or every session.
            let stored_hash = field_of(state, field).map(hash_of);
            let unpacked_value = unpacked.as_ref().and_then(|unpacked| field_of(unpacked, field));
            let unpacked_hash = unpacked_value.map(hash_of).filter(|hash| Some(*hash) != stored_hash);
            let any_hash = (field == ANY_FIELD).then_some(ANY_VALUE);

            for value_hash in [stored_hash, unpacked_hash, any_hash].into_iter().flatten() {
                let all_ids = (value_hash, 0)..=(value_hash, u64::MAX);
                for (_, &rule) in rules.range(all_ids) {
                    // A rule's field is either a name or already a JSON pointer. `ANY_FIELD` is the empty pointer.
                    let is_plain_name = value_hash != ANY_VALUE && state.contains_key(field);
                    let pointer = if is_plain_name { pointer_to("", field) } else { field.clone() };
                    let is_hidden_from_0_1_5 = Some(value_hash) != stored_hash;
                    matches.push(Match { pointer, rule, is_hidden_from_0_1_5 });
                }
            }
        }
        matches
    }

    /// Returns the index, after updating it if the map has changed.
    fn index(&self) -> RwLockReadGuard<'_, Index> {
        let revision = self.local_copy.revision();
        let index = ignore_poison(self.index.read());
        if index.revision >= revision {
            return index;
        }

        drop(index);
        ignore_poison(self.index.write()).update(&self.map, revision);
        ignore_poison(self.index.read())
    }
}

impl Index {
    fn of(map: &SharedMap<Rule, u64>) -> Self {
        let changes = tolerating_lag(map.events());
        let mut index = Self { fields: BTreeMap::new(), arrival_count: 0, revision: 0, changes };
        index.reload(map);
        index
    }

    /// Reads all rules. Those that have not changed keep their order of arrival.
    fn reload(&mut self, map: &SharedMap<Rule, u64>) {
        self.fields.retain(|field, rules| {
            rules.retain(|&(value, id), _| map.contains_key(&Rule { field: field.clone(), value, id }));
            !rules.is_empty()
        });

        for (rule, time) in map.to_vec() {
            self.insert(rule, time);
        }
    }

    /// Applies the changes of the map that are waiting, which must include all changes up to `revision`.
    fn update(&mut self, map: &SharedMap<Rule, u64>, revision: u64) {
        // Without `unconstrained`, Tokio's task budget could make a waiting event look absent.
        while let Some(event) = unconstrained(self.changes.recv()).now_or_never().flatten() {
            let (MapEvent::Written(rule) | MapEvent::Removed(rule) | MapEvent::Expired(rule)) = event else {
                // Changes may have been lost, so start over.
                self.changes = tolerating_lag(map.events());
                self.reload(map);
                break;
            };

            match map.get(&rule) {
                Some(time) => self.insert(rule, time),
                None => self.remove(&rule),
            }
        }
        self.revision = self.revision.max(revision);
    }

    fn get(&self, rule: &Rule) -> Option<IndexedRule> {
        self.fields.get(&rule.field)?.get(&(rule.value, rule.id)).copied()
    }

    /// Adds a rule. A new time for a known rule counts as a new arrival.
    fn insert(&mut self, rule: Rule, time: u64) {
        let is_unchanged = self.get(&rule).is_some_and(|indexed| indexed.version.time == time);
        if is_unchanged {
            return;
        }

        self.arrival_count += 1;
        let version = RuleVersion { id: rule.id, time };
        let indexed = IndexedRule { version, arrival: self.arrival_count };
        let rules = self.fields.entry(rule.field).or_default();
        rules.insert((rule.value, rule.id), indexed);
    }

    fn remove(&mut self, rule: &Rule) {
        let Some(rules) = self.fields.get_mut(&rule.field) else { return };
        rules.remove(&(rule.value, rule.id));
        if rules.is_empty() {
            self.fields.remove(&rule.field);
        }
    }
}

/// Returns the stamp of a session's first state.
fn first_stamp(time: u64) -> Stamp {
    let mut stamp = Stamp::new(time);
    stamp.exempt(AFTER_0_1_5);
    stamp
}

/// Returns the stamp of `base`, in which the fields that `state` changes have the given `time`.
fn inherited_stamp(base: &Record, base_matches: &[Match], state: &State, time: u64) -> Stamp {
    let mut stamp = stamp_of(base, base_matches);

    let old_unpacked = unpack(&base.state);
    let old_state = old_unpacked.as_ref().unwrap_or(&base.state);
    let new_unpacked = unpack(state);
    let new_state = new_unpacked.as_ref().unwrap_or(state);
    stamp.record_changes(old_state, new_state, time);
    stamp
}

/// Returns the stamp of a record, with the exemptions from its `matches` that an older version could not record.
fn stamp_of(record: &Record, matches: &[Match]) -> Stamp {
    let stored = record.stamp.as_deref().and_then(Stamp::decode);
    let is_erased = stored.is_none();
    let mut stamp = stored.unwrap_or_else(|| Stamp::new(record.changed));

    for matched in matches {
        let version = matched.rule.version;
        let is_later_login = if is_erased {
            // A record of version 0.1.4 has no stamp. It is exempt unless it is certainly older than the rule.
            record.changed.saturating_add(MAX_CLOCK_SKEW) >= version.time
        } else {
            matched.is_hidden_from_0_1_5 && stamp.is_later_login_on_0_1_5(&matched.pointer, version)
        };
        if is_later_login && !stamp.is_exempt(&matched.pointer, version) {
            stamp.exempt(version);
        }
    }
    stamp
}

/// Hashes the value of a field. Each read of a session can get here, so SHA-256 would be too slow.
pub(super) fn hash_of(value: &Value) -> Hash {
    if let Value::String(text) = value {
        return sip_hash(STRING_HASH_KEY, text);
    }

    // Equal objects can have their fields in different orders.
    let mut sorted = value.clone();
    sorted.sort_all_objects();
    sip_hash(JSON_HASH_KEY, &sorted.to_string())
}

fn sip_hash(key: u64, text: &str) -> Hash {
    SipHasher24::new_with_keys(key, 0).hash(text.as_bytes()).as_bytes()
}
