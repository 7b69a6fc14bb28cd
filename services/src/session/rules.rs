//! The rules that make `end_where` final. A rule ends the matching sessions that the call could not see, unless their
//! [`Stamp`] shows a later login. All times are microseconds since 1970.
//!
//! A rule holds the name of the field and a hash of the value. It is kept for `max_lifetime`, plus the
//! store's TTL and an hour. Each session has a *stamp*, which records when its fields got their values, and
//! which rules the replica knew then. Renewals inherit the stamp.

use std::collections::BTreeMap;
use std::sync::{RwLock, RwLockReadGuard};

use actix_memberlist::internal::{LocalCopy, ignore_poison, tolerating_lag};
use actix_memberlist::{MapEvent, MapEvents, ShareError, SharedMap};
use futures_util::FutureExt;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use siphasher::sip128::SipHasher24;
use tokio::task::unconstrained;

use super::id::Hash;
use super::options::MAX_CLOCK_SKEW;
use super::record::Record;
use super::stamp::{RuleVersion, Stamp};
use super::state::{State, field_of, pointer_to};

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
}

/// Finds the rules for a session without reading all of them.
struct Index {
    /// The times of the rules, by their field, and then by their value and ID.
    fields: BTreeMap<String, BTreeMap<(Hash, u64), u64>>,
    /// The revision of the map that `fields` reflects.
    revision: u64,
    changes: MapEvents<Rule>,
}

/// A rule whose value a session has.
struct Match {
    pointer: String,
    rule: RuleVersion,
}

impl Rules {
    pub(super) fn new(map: SharedMap<Rule, u64>) -> Self {
        Self { copy: LocalCopy::of_map(&map), index: RwLock::new(Index::of(&map)), map }
    }

    pub(super) fn add(&self, field: &str, value: &Value) -> Result<RuleVersion, ShareError> {
        let value = hash_of(value);
        let id = SipHasher24::new_with_key(&value).hash(field.as_bytes()).h1 ^ self.copy.id();
        let rule = Rule { field: field.to_owned(), value, id };

        // The lock gives concurrent calls increasing times.
        let _index = ignore_poison(self.index.write());
        let earliest = self.map.get(&rule).map_or(0, |time| time.saturating_add(1));
        let time = self.copy.now().max(earliest);
        self.map.insert(rule, time)?;
        Ok(RuleVersion { id, time })
    }

    /// Returns whether a rule has ended the session that has this record.
    pub(super) fn have_ended(&self, record: &Record) -> bool {
        self.have_ended_except(record, &[])
    }

    pub(super) fn have_ended_except(&self, record: &Record, ignored: &[RuleVersion]) -> bool {
        let mut matches = self.matches(&record.state);
        matches.retain(|found| !ignored.contains(&found.rule));
        if matches.is_empty() {
            return false;
        }

        let stamp = self.stamp_of(record);
        matches.iter().any(|found| !stamp.is_exempt(&found.pointer, found.rule))
    }

    /// Returns the stamp for a state that the application has derived from the record `base`, or from nothing.
    pub(super) fn stamp(&self, base: Option<&Record>, state: &State, now: u64) -> Stamp {
        let mut stamp = Stamp::new(now);
        if let Some(base) = base {
            stamp = self.stamp_of(base);
            stamp.record_changes(&base.state, state, now);
        }

        for Match { pointer, rule } in self.matches(state) {
            let old_value = base.and_then(|base| field_of(&base.state, &pointer));
            if old_value != field_of(state, &pointer) && !stamp.is_exempt(&pointer, rule) {
                stamp.exempt(rule);
            }
        }
        stamp
    }

    fn stamp_of(&self, record: &Record) -> Stamp {
        if let Some(stamp) = record.stamp.as_deref().and_then(Stamp::decode) {
            return stamp;
        }

        // Version 0.1.4 erases stamps. Its records are exempt unless they are certainly older than the rule.
        let mut stamp = Stamp::new(record.changed);
        for Match { pointer, rule } in self.matches(&record.state) {
            let may_be_later = record.changed.saturating_add(MAX_CLOCK_SKEW) >= rule.time;
            if may_be_later && !stamp.is_exempt(&pointer, rule) {
                stamp.exempt(rule);
            }
        }
        stamp
    }

    fn matches(&self, state: &State) -> Vec<Match> {
        let mut matches = Vec::new();
        for (field, rules) in &self.index().fields {
            let Some(value) = field_of(state, field).map(hash_of) else { continue };
            for (&(_, id), &time) in rules.range((value, 0)..=(value, u64::MAX)) {
                let pointer = if state.contains_key(field) { pointer_to("", field) } else { field.clone() };
                matches.push(Match { pointer, rule: RuleVersion { id, time } });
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
        let mut index = Self { fields: BTreeMap::new(), revision: 0, changes: tolerating_lag(map.events()) };
        for (rule, time) in map.to_vec() {
            index.insert(rule, time);
        }
        index
    }

    fn update(&mut self, map: &SharedMap<Rule, u64>, revision: u64) {
        while let Some(Some(event)) = unconstrained(self.changes.recv()).now_or_never() {
            let (MapEvent::Written(rule) | MapEvent::Removed(rule) | MapEvent::Expired(rule)) = event else {
                *self = Self::of(map);
                break;
            };
            match map.get(&rule) {
                Some(time) => self.insert(rule, time),
                None => self.remove(&rule),
            }
        }
        self.revision = self.revision.max(revision);
    }

    fn insert(&mut self, Rule { field, value, id }: Rule, time: u64) {
        self.fields.entry(field).or_default().insert((value, id), time);
    }

    fn remove(&mut self, rule: &Rule) {
        let Some(rules) = self.fields.get_mut(&rule.field) else { return };
        rules.remove(&(rule.value, rule.id));
        if rules.is_empty() {
            self.fields.remove(&rule.field);
        }
    }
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
