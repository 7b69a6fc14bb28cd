//! The rules that make `end_where` and `end_all` final. A rule ends the matching sessions that the call could not see,
//! unless their [`Stamp`] shows a later login. All times are microseconds since 1970.
//!
//! A rule holds the name of the field and a hash of the value. It is kept for `max_lifetime`, plus the
//! store's TTL and an hour. Each session has a *stamp*, which records when its fields got their values, and
//! which rules the replica knew when that request began. Renewals inherit the stamp.

use std::collections::BTreeMap;
use std::sync::{RwLock, RwLockReadGuard};
use std::time::Duration;

use actix_memberlist::internal::{LocalCopy, LogLimiter, ignore_poison, now, tolerating_lag};
use actix_memberlist::{MapEvent, MapEvents, ShareError, SharedMap};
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

/// The field and the value of a rule that matches every session. No value has this hash, so version 0.1.5 replicates and
/// saves such a rule, but ends nothing.
pub(super) const ANY_FIELD: &str = "";
pub(super) const ANY_VALUE: Hash = [0; 16];

const LOG_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Rule {
    field: String,
    value: Hash,
    /// Differs between replicas, so that a rule from a fast clock cannot overwrite a later one.
    id: u64,
}

pub(super) struct Rules {
    /// The time of each rule.
    pub(super) map: SharedMap<Rule, u64>,
    copy: LocalCopy,
    index: RwLock<Index>,
    warnings: LogLimiter,
}

/// The rules from which a request's login is exempt. The request may have checked a password before any other rule.
pub(super) struct KnownRules {
    /// The number of rules that had reached this replica when the request began.
    arrivals: u64,
    /// The rules that the request has added, unless another call came first.
    pub(super) own: Vec<RuleVersion>,
}

impl KnownRules {
    /// Applies if the beginning of the request, or its own rules, are unknown.
    pub(super) fn all() -> Self {
        Self { arrivals: u64::MAX, own: Vec::new() }
    }

    fn contains(&self, entry: Entry) -> bool {
        entry.arrival <= self.arrivals || self.own.contains(&entry.rule)
    }
}

/// The login in progress that a new rule spares.
pub(super) enum Spared<'r> {
    None,
    /// The login of the request that adds the rule.
    OwnLogin(&'r mut KnownRules),
    /// The first matching login on this replica, because the caller may work for a request in another task.
    FirstLogin,
}

/// Finds the rules for a session without reading all of them.
struct Index {
    /// The rules by their field, and then by their value and ID.
    fields: BTreeMap<String, BTreeMap<(Hash, u64), Entry>>,
    arrivals: u64,
    /// The revision of the map that `fields` reflects.
    revision: u64,
    changes: MapEvents<Rule>,
}

#[derive(Clone, Copy)]
struct Entry {
    rule: RuleVersion,
    /// The position in the order in which the rules have reached this replica, from 1.
    arrival: u64,
    /// Set while the rule can spare a [first login](Spared::FirstLogin), whose request must know this number of arrivals.
    spares_from: Option<u64>,
}

/// A rule whose value a session has.
struct Match {
    /// Empty if the rule matches every session.
    pointer: String,
    value: Hash,
    entry: Entry,
    is_hidden_from_0_1_5: bool,
}

impl Rules {
    pub(super) fn new(map: SharedMap<Rule, u64>) -> Self {
        let warnings = LogLimiter::new(1, LOG_INTERVAL);
        Self { copy: LocalCopy::of_map(&map), index: RwLock::new(Index::of(&map)), map, warnings }
    }

    pub(super) fn known(&self) -> KnownRules {
        KnownRules { arrivals: self.index().arrivals, own: Vec::new() }
    }

    pub(super) fn add(
        &self,
        field: &str,
        value: Hash,
        spared: Spared<'_>,
    ) -> Result<RuleVersion, ShareError> {
        let id = SipHasher24::new_with_key(&value).hash(field.as_bytes()).h1 ^ self.copy.id();
        let rule = Rule { field: field.to_owned(), value, id };

        // The lock gives concurrent calls increasing times.
        let mut index = ignore_poison(self.index.write());
        index.update(&self.map, self.copy.revision());
        let replaced = index.get(&rule);
        let earliest = self.map.get(&rule).map_or(0, |time| time.saturating_add(1));
        let time = self.copy.now().max(earliest);
        self.map.insert(rule.clone(), time)?;
        index.insert(rule.clone(), time);

        // An exemption from this rule also covers the rule that it replaces, so the request must know that one too.
        let added = RuleVersion { id, time };
        match (spared, index.get_mut(&rule)) {
            (Spared::OwnLogin(known), _) if replaced.is_none_or(|replaced| known.contains(replaced)) => {
                known.own.push(added);
            }
            (Spared::FirstLogin, Some(entry)) => {
                let required = replaced.map(|replaced| replaced.spares_from.unwrap_or(replaced.arrival));
                entry.spares_from = Some(required.unwrap_or(0));
            }
            _ => {}
        }
        Ok(added)
    }

    /// Returns whether a rule has ended the session that has this record.
    pub(super) fn have_ended(&self, record: &Record) -> bool {
        self.have_ended_except(record, &[])
    }

    pub(super) fn have_ended_except(&self, record: &Record, ignored: &[RuleVersion]) -> bool {
        let mut matches = self.matches(&record.state);
        matches.retain(|found| !ignored.contains(&found.entry.rule));
        if matches.is_empty() {
            return false;
        }

        let stamp = stamp_of(record, &matches);
        matches.iter().any(|found| !stamp.is_exempt(&found.pointer, found.entry.rule))
    }

    /// Returns the stamp for a state that the application has derived from the record `base`, or from nothing.
    pub(super) fn stamp(
        &self,
        base: Option<&Record>,
        state: &State,
        time: u64,
        known: &mut KnownRules,
    ) -> Stamp {
        // In this order, a rule that arrives in between cannot make an unchanged value look like a login.
        let matches = self.matches(state);
        let inherited = base.map(|base| self.matches(&base.state)).unwrap_or_default();
        let mut stamp = Stamp::new(time);
        if let Some(base) = base {
            stamp = stamp_of(base, &inherited);
            let [old, new] = [&base.state, state].map(unpack);
            stamp.record_changes(old.as_ref().unwrap_or(&base.state), new.as_ref().unwrap_or(state), time);
        } else {
            stamp.exempt(AFTER_0_1_5);
        }

        for Match { pointer, value, entry, .. } in matches {
            let is_login = !inherited.iter().any(|old| old.entry.rule.id == entry.rule.id);
            if !is_login || stamp.is_exempt(&pointer, entry.rule) {
                continue;
            }

            if !known.contains(entry) && self.spare_first_login(value, entry, known) {
                known.own.push(entry.rule);
            }
            if known.contains(entry) {
                stamp.exempt(entry.rule);
            } else if let Some(left_out) = self.warnings.allow("login", now()) {
                tracing::warn!(logins = left_out + 1, "end_where or end_all has ended a login in progress");
            }
        }
        stamp
    }

    /// Returns whether a login may be that of the request for which another task has added the rule of `found`.
    fn spare_first_login(&self, value: Hash, found: Entry, known: &KnownRules) -> bool {
        let mut index = ignore_poison(self.index.write());
        let entry = index.fields.values_mut().find_map(|rules| rules.get_mut(&(value, found.rule.id)));
        entry.and_then(|entry| entry.spares_from.take_if(|arrivals| known.arrivals >= *arrivals)).is_some()
    }

    fn matches(&self, state: &State) -> Vec<Match> {
        let mut matches = Vec::new();
        let index = self.index();
        if index.fields.is_empty() {
            return matches;
        }

        let unpacked = unpack(state);
        for (field, rules) in &index.fields {
            let stored = field_of(state, field).map(hash_of);
            let packed = unpacked.as_ref().and_then(|state| field_of(state, field)).map(hash_of);
            let any = (field == ANY_FIELD).then_some(ANY_VALUE);

            for value in [stored, packed.filter(|_| packed != stored), any].into_iter().flatten() {
                for (_, &entry) in rules.range((value, 0)..=(value, u64::MAX)) {
                    let is_name = value != ANY_VALUE && state.contains_key(field);
                    let pointer = if is_name { pointer_to("", field) } else { field.clone() };
                    matches.push(Match {
                        pointer,
                        value,
                        entry,
                        is_hidden_from_0_1_5: Some(value) != stored,
                    });
                }
            }
        }
        matches
    }

    fn index(&self) -> RwLockReadGuard<'_, Index> {
        let revision = self.copy.revision();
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
        let mut index = Self { fields: BTreeMap::new(), arrivals: 0, revision: 0, changes };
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

    fn update(&mut self, map: &SharedMap<Rule, u64>, revision: u64) {
        while let Some(Some(event)) = unconstrained(self.changes.recv()).now_or_never() {
            let (MapEvent::Written(rule) | MapEvent::Removed(rule) | MapEvent::Expired(rule)) = event else {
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

    fn get(&self, rule: &Rule) -> Option<Entry> {
        self.fields.get(&rule.field)?.get(&(rule.value, rule.id)).copied()
    }

    fn get_mut(&mut self, rule: &Rule) -> Option<&mut Entry> {
        self.fields.get_mut(&rule.field)?.get_mut(&(rule.value, rule.id))
    }

    fn insert(&mut self, rule: Rule, time: u64) {
        if self.get(&rule).is_some_and(|entry| entry.rule.time == time) {
            return;
        }

        self.arrivals += 1;
        let entry =
            Entry { rule: RuleVersion { id: rule.id, time }, arrival: self.arrivals, spares_from: None };
        self.fields.entry(rule.field).or_default().insert((rule.value, rule.id), entry);
    }

    fn remove(&mut self, rule: &Rule) {
        let Some(rules) = self.fields.get_mut(&rule.field) else { return };
        rules.remove(&(rule.value, rule.id));
        if rules.is_empty() {
            self.fields.remove(&rule.field);
        }
    }
}

/// Returns the stamp of a record, with the exemptions from its `matches` that an older version could not record.
fn stamp_of(record: &Record, matches: &[Match]) -> Stamp {
    let stored = record.stamp.as_deref().and_then(Stamp::decode);
    let is_erased = stored.is_none();
    let mut stamp = stored.unwrap_or_else(|| Stamp::new(record.changed));

    for Match { pointer, entry, is_hidden_from_0_1_5, .. } in matches {
        let is_later = if is_erased {
            // Version 0.1.4 erases stamps. Its records are exempt unless they are certainly older than the rule.
            record.changed.saturating_add(MAX_CLOCK_SKEW) >= entry.rule.time
        } else {
            *is_hidden_from_0_1_5 && stamp.is_later_login_on_0_1_5(pointer, entry.rule)
        };
        if is_later && !stamp.is_exempt(pointer, entry.rule) {
            stamp.exempt(entry.rule);
        }
    }
    stamp
}

/// Each read of a session hashes a value, for which SHA-256 would be too slow.
pub(super) fn hash_of(value: &Value) -> Hash {
    let hash = |kind, text: &str| SipHasher24::new_with_keys(kind, 0).hash(text.as_bytes()).as_bytes();
    if let Value::String(text) = value {
        return hash(0, text);
    }

    // Equal objects can have their fields in different orders.
    let mut sorted = value.clone();
    sorted.sort_all_objects();
    hash(1, &sorted.to_string())
}
