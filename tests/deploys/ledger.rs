//! The record of a run, which is kept outside the replicas.

use std::collections::BTreeMap;
use std::time::SystemTime;

/// A cart that was created without a predecessor's state. Its number stays the same when it moves.
pub struct CartRecord {
    pub key: String,
    /// The items whose addition was acknowledged.
    pub items: Vec<u64>,
    pub alarm_due: SystemTime,
    pub alarms: u32,
}

#[derive(Default)]
pub struct Ledger {
    pub carts: Vec<CartRecord>,
    pub running_jobs: u32,
    pub job_starts: u32,
    /// The keys of the carts that the last comparison did not find.
    pub lost_keys: Vec<String>,
    pub failed_requests: Vec<String>,
    pub violations: Vec<String>,
}

impl Ledger {
    /// Compares the carts that exist at the end, by number, with the record. Returns the number of lost carts.
    pub fn compare(&mut self, survivors: &BTreeMap<u64, Vec<u64>>, now: SystemTime) -> u64 {
        self.lost_keys.clear();
        for (number, CartRecord { key, items, alarm_due, alarms }) in (0..).zip(&self.carts) {
            let Some(actual) = survivors.get(&number) else {
                self.lost_keys.push(key.clone());
                continue;
            };
            for item in items.iter().filter(|item| actual.iter().filter(|other| other == item).count() != 1) {
                self.violations.push(format!("item {item} is not exactly once in {key}"));
            }
            if *alarm_due < now && *alarms != 1 {
                self.violations.push(format!("the timer of {key} fired {alarms} times"));
            }
        }
        self.lost_keys.len() as u64
    }
}
