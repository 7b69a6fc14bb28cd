//! The record of a run, which is kept outside the replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use actix_memberlist::NodeId;
use tokio::time::Instant;

/// A cart that was created without a predecessor's state. Its number stays the same when it moves.
pub struct CartRecord {
    pub key: String,
    /// The items whose addition was acknowledged, or that a response has shown.
    pub items: BTreeSet<u64>,
    pub alarm_due: SystemTime,
    pub alarms: u32,
    /// Whether any response has come from this cart.
    pub is_seen: bool,
    /// Whether the cart has handled a request to stop. `closed` is the number of the first request after the
    /// response to that request.
    pub may_be_closed: bool,
    pub closed: Option<u64>,
    /// Whether the timer has made the cart's first change in a run whose sides may diverge. The other side may
    /// have had only the untouched state, whose deletion does not outrank that change.
    pub may_come_back: bool,
}

/// A failed request that an actor may have handled.
pub struct UnknownOutcome {
    pub text: String,
    /// The replicas to which the request may have been sent first.
    pub hosts: Vec<NodeId>,
    /// Whether the request was at a replica that was then declared dead. It may have been redirected there.
    pub is_host_dead: bool,
    pub failed_at: Instant,
}

#[derive(Default)]
pub struct Ledger {
    /// Whether a replica may fail. That may repeat a timer, and leave the outcome of a request unknown.
    pub may_fail: bool,
    /// Whether an outage can leave two sides that both change carts.
    pub may_diverge: bool,
    pub carts: Vec<CartRecord>,
    pub running_jobs: u32,
    pub job_starts: u32,
    /// The keys of the carts that the last comparison did not find.
    pub lost_keys: Vec<String>,
    pub failed_requests: Vec<String>,
    /// With `may_fail`, these are kept apart from `failed_requests`.
    pub unknown_outcomes: Vec<UnknownOutcome>,
    /// For each key, the replica that has last begun a slow request for it.
    pub busy_hosts: BTreeMap<String, NodeId>,
    pub violations: Vec<String>,
}

impl UnknownOutcome {
    pub fn was_in_flight_at(&self, faulty: &[NodeId]) -> bool {
        self.hosts.iter().any(|host| faulty.contains(host)) || self.is_host_dead && !faulty.is_empty()
    }
}

impl Ledger {
    /// Records that the cart `number` has responded to `request`, and has shown these items.
    pub fn saw(&mut self, request: u64, number: u64, items: impl IntoIterator<Item = u64>) {
        let cart = &mut self.carts[number as usize];
        cart.is_seen = true;
        cart.items.extend(items);
        if cart.closed.is_some_and(|closed| closed <= request) && !cart.may_come_back {
            self.violations.push(format!("{} has come back after it was stopped", cart.key));
        }
    }

    /// Compares the carts that exist at the end, by number, with the record. Returns the number of lost carts.
    pub fn compare(&mut self, survivors: &BTreeMap<u64, Vec<u64>>, now: SystemTime) -> u64 {
        self.lost_keys.clear();
        for (number, cart) in (0..).zip(&self.carts) {
            let CartRecord { key, items, alarm_due, alarms, .. } = cart;
            let Some(actual) = survivors.get(&number) else {
                if !cart.may_be_closed && cart.is_seen {
                    self.lost_keys.push(key.clone());
                }
                continue;
            };
            if cart.closed.is_some() && cart.may_come_back {
                continue;
            }

            let count = |item: &u64| actual.iter().filter(|other| *other == item).count();
            for item in items.iter().chain(actual).filter(|item| count(item) != 1) {
                self.violations.push(format!("item {item} is {} times in {key}", count(item)));
            }
            if cart.closed.is_some() {
                self.violations.push(format!("{key} has come back after it was stopped"));
            }
            if *alarm_due < now && (*alarms == 0 || *alarms > 1 && !self.may_fail) {
                self.violations.push(format!("the timer of {key} fired {alarms} times"));
            }
        }
        self.lost_keys.len() as u64
    }
}
