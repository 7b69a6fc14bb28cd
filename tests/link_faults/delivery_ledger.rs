//! Records the outcome and the deliveries of every message, and checks that they are consistent.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use actix_memberlist::{Cause, NodeId};
use tokio::time::Instant;

/// The outcome reported to the sender of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The message is in the handler's queue, or the request was answered.
    Done,
    /// Not delivered.
    Never(Cause),
    /// Delivery unknown.
    Unknown(Cause),
    /// The request timed out, or its handler is gone.
    Unanswered,
}

/// The record of one message.
pub struct Entry {
    pub from: NodeId,
    pub to: NodeId,
    /// Messages with the same kind and lane keep their order.
    pub kind: &'static str,
    pub bulk: bool,
    pub size: usize,
    pub taken: Instant,
    pub outcome: Option<Outcome>,
    pub received: usize,
}

/// All messages, and the violations found so far.
#[derive(Default)]
pub struct Ledger {
    /// Messages in send order.
    pub entries: Vec<Entry>,
    /// The last delivered message, keyed by sender, handler, kind and use of the bulk lane.
    last: BTreeMap<(NodeId, usize, &'static str, bool), usize>,
    /// Number of handlers started so far.
    pub recorders: usize,
    /// Instances that have stopped, or whose handler has stopped.
    pub stopped: BTreeSet<NodeId>,
    /// Empty messages carry no number, so they are only counted.
    pub empties_sent: usize,
    pub empties_done: usize,
    pub empties_received: usize,
    /// Invariant violations.
    pub faults: Vec<String>,
}

pub type SharedLedger = Rc<RefCell<Ledger>>;

impl Ledger {
    /// Records that handler `recorder` on node `at` received a message.
    pub fn received(&mut self, number: usize, at: &NodeId, recorder: usize) {
        let Some(entry) = self.entries.get_mut(number) else {
            return self.faults.push(format!("{at} received {number}, which was never sent"));
        };
        entry.received += 1;
        if entry.received > 1 {
            self.faults.push(format!("duplicate: {at} received {number} again: {entry:?}"));
        }
        if entry.to != *at {
            self.faults.push(format!("wrong receiver: {at} received {number}: {entry:?}"));
        }
        if let Some(Outcome::Never(_)) = entry.outcome {
            self.faults
                .push(format!("{at} received {number}, which was reported as not delivered: {entry:?}"));
        }
        let key = (entry.from.clone(), recorder, entry.kind, entry.bulk);
        let before = self.last.insert(key, number);
        if before.is_some_and(|before| before > number) {
            self.faults.push(format!("out of order: {at} received {number} after {before:?}: {entry:?}"));
        }
    }

    /// Records the outcome reported to the sender of a message.
    pub fn ended(&mut self, number: usize, outcome: Outcome) {
        let entry = &mut self.entries[number];
        if let Outcome::Never(_) = outcome
            && entry.received > 0
        {
            self.faults.push(format!("{number} was received, and then reported as {outcome:?}: {entry:?}"));
        }
        entry.outcome = Some(outcome);
    }

    /// Returns the number of messages without an outcome.
    pub fn open(&self) -> usize {
        self.entries.iter().filter(|entry| entry.outcome.is_none()).count()
    }

    /// Returns all invariant violations. Call this when no message is in flight.
    pub fn audit(&mut self) -> Vec<String> {
        let mut faults = std::mem::take(&mut self.faults);
        for (number, entry) in self.entries.iter().enumerate() {
            match entry.outcome {
                None => faults.push(format!("{number} has no outcome: {entry:?}")),
                Some(Outcome::Done) if entry.received != 1 && !self.stopped.contains(&entry.to) => {
                    faults.push(format!(
                        "{number} was reported as delivered, but received {} times: {entry:?}",
                        entry.received
                    ));
                }
                Some(_) => {}
            }
        }
        let (sent, done, received) = (self.empties_sent, self.empties_done, self.empties_received);
        if received > sent || (received < done && self.stopped.is_empty()) {
            faults.push(format!("empty messages: {sent} sent, {done} acknowledged, {received} received"));
        }
        faults
    }

    /// Returns the number of messages per outcome.
    pub fn outcomes(&self) -> BTreeMap<String, usize> {
        let mut counts = BTreeMap::new();
        for entry in &self.entries {
            let word = entry.outcome.map_or_else(|| "none".into(), |outcome| format!("{outcome:?}"));
            *counts.entry(word).or_default() += 1;
        }
        counts
    }
}

impl std::fmt::Debug for Entry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { from, to, kind, bulk, size, taken, outcome, received } = self;
        let ago: Duration = taken.elapsed();
        write!(
            f,
            "{from} to {to}, {kind:?}, bulk {bulk}, {size} bytes, {ago:?} ago, received {received} \
                times, {outcome:?}"
        )
    }
}
