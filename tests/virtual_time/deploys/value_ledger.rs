//! The record of one shared value in a run, and the rules that its copies must follow.
//!
//! All replicas have the same clock, and no two writes have the same time, so the latest write to a key wins.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

/// A write that returned `Ok`.
#[derive(Clone, Copy, Debug)]
struct Write {
    time: SystemTime,
    /// The index of the copy that made the write.
    writer: usize,
    /// `None` for a removal. For a counter, this is the amount added.
    value: Option<u64>,
}

/// The record of one replica's copy.
#[derive(Debug, Default)]
pub struct CopyRecord {
    pub name: String,
    pub ttl: Option<Duration>,
    /// Writes before this time had expired on all holders when this copy was filled.
    pub filled_after: Option<SystemTime>,
    pub last_write: Option<SystemTime>,
    /// The time of the last write that preceded a complete flush.
    pub flushed_until: Option<SystemTime>,
    pub has_crashed: bool,
    /// For each key, the oldest write that the copy may still show, because it has shown a later state.
    oldest_allowed: BTreeMap<u32, SystemTime>,
    /// The time of the write that each key had at the last lookup.
    shown: BTreeMap<u32, SystemTime>,
    highest_sum: u64,
}

/// The writes that a lookup must reflect.
#[derive(Clone, Copy, Debug)]
pub enum Required {
    Nothing,
    /// The writes that the given copy has flushed.
    FlushedBy(usize),
    Flushed,
    /// All writes, except for the unflushed writes of a crashed replica.
    Acknowledged,
}

#[derive(Default)]
pub struct ValueLedger {
    pub copies: Vec<CopyRecord>,
    /// The shorter TTL of the two releases. Every write lives at least this long.
    pub shortest_ttl: Option<Duration>,
    /// Results that no loss explains. They are collected, because a panic would end only a task of one replica.
    pub violations: Vec<String>,
    /// The writes to each key, oldest first.
    writes: BTreeMap<u32, Vec<Write>>,
}

impl ValueLedger {
    pub fn record(&mut self, writer: usize, key: u32, value: Option<u64>, time: SystemTime) {
        self.writes.entry(key).or_default().push(Write { time, writer, value });
        self.copies[writer].last_write = Some(time);
    }

    pub fn keys(&self) -> Vec<u32> {
        self.writes.keys().copied().collect()
    }

    /// Returns whether the latest write to a key is a removal.
    pub fn is_removed(&self, key: u32) -> bool {
        self.writes.get(&key).and_then(|writes| writes.last()).is_some_and(|write| write.value.is_none())
    }

    /// Returns the time before which all writes have expired on this copy.
    pub fn expired_before(&self, copy: usize, now: SystemTime) -> Option<SystemTime> {
        let copy = &self.copies[copy];
        copy.filled_after.max(copy.ttl.map(|ttl| now - ttl))
    }

    fn is_required(&self, write: &Write, required: Required) -> bool {
        let writer = &self.copies[write.writer];
        let is_flushed = Some(write.time) <= writer.flushed_until;
        match required {
            Required::Nothing => false,
            Required::FlushedBy(copy) => is_flushed && write.writer == copy,
            Required::Flushed => is_flushed,
            Required::Acknowledged => is_flushed || !writer.has_crashed,
        }
    }

    /// Checks the rules that hold even if writes were lost. Returns the time of the write that the copy shows.
    fn check_shown(
        &mut self,
        copy: usize,
        key: u32,
        found: Option<u64>,
        now: SystemTime,
    ) -> Option<SystemTime> {
        let expired_before = self.expired_before(copy, now);
        let writes = self.writes.entry(key).or_default();
        let CopyRecord { name, oldest_allowed, shown, .. } = &mut self.copies[copy];
        let Some(value) = found else {
            if let Some(time) = shown.remove(&key) {
                oldest_allowed.insert(key, time + Duration::from_nanos(1));
            }
            return None;
        };

        let mut report = |problem| {
            let violation = format!("{name} has {problem} under key {key} at {now:?}: {value} of {writes:?}");
            self.violations.push(violation);
        };
        let Some(&Write { time, .. }) = writes.iter().rfind(|write| write.value == found) else {
            report("a value that nobody wrote");
            return None;
        };
        if Some(time) < expired_before {
            report("an expired value");
        }

        let previous_oldest_allowed = oldest_allowed.insert(key, time);
        if Some(time) < previous_oldest_allowed {
            report("a resurrected value");
        }
        shown.insert(key, time);
        Some(time)
    }

    /// Checks a lookup in a map, set or cell. Returns an error if the result does not reflect a required write.
    pub fn check_lookup(
        &mut self,
        copy: usize,
        key: u32,
        found: Option<u64>,
        required: Required,
        now: SystemTime,
    ) -> Result<(), Loss> {
        let shown = self.check_shown(copy, key, found, now);
        let writes = &self.writes[&key];
        let Some(position) = writes.iter().rposition(|write| self.is_required(write, required)) else {
            return Ok(());
        };
        let write = writes[position];
        let has_expired = self.shortest_ttl.is_some_and(|ttl| write.time + ttl <= now);
        let is_reflected = match shown {
            Some(time) => time >= write.time,
            None => has_expired || writes[position..].iter().any(|write| write.value.is_none()),
        };
        let name = &self.copies[copy].name;
        let text = || format!("{name} has {found:?} under key {key} at {now:?}, after {write:?}");
        if is_reflected { Ok(()) } else { Err(Loss { has_expired, text: text() }) }
    }

    /// Checks a counter's sum. Returns an error if the sum lacks a required addition.
    pub fn check_sum(&mut self, copy: usize, sum: u64, required: Required) -> Result<(), Loss> {
        let additions = self.writes.values().flatten();
        let total: u64 = additions.clone().filter_map(|write| write.value).sum();
        let least: u64 =
            additions.filter(|write| self.is_required(write, required)).filter_map(|write| write.value).sum();
        let CopyRecord { name, highest_sum, .. } = &mut self.copies[copy];
        if !(*highest_sum..=total).contains(&sum) {
            self.violations.push(format!("{name} counts {sum} of {total}, after {highest_sum}"));
        }
        *highest_sum = sum;
        let text = || format!("{name} counts {sum}, and must count {least}");
        if sum >= least { Ok(()) } else { Err(Loss { has_expired: false, text: text() }) }
    }
}

/// A write that a copy lacks.
#[derive(Debug)]
pub struct Loss {
    /// Whether the write is older than the shorter TTL. The copy then shows a value that the write had replaced.
    pub has_expired: bool,
    pub text: String,
}
