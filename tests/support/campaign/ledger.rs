//! The record of a campaign's writes, which is kept outside the replicas.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Debug;

use super::Arena;

/// The properties that a ledger checks.
#[derive(Debug)]
enum Check {
    /// Every acknowledged write has taken effect.
    NoLoss,
    /// No write takes effect twice, or although it was reported as not executed.
    NoSurplus,
}

/// The result of a write, as its caller has seen it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Acknowledged,
    NotExecuted,
    /// The write may have taken effect. That includes a write whose caller is still waiting, or has stopped.
    Unknown,
}

/// Records the writes to the keys of type `K`, and reports violations to the arena.
pub struct Ledger<K> {
    arena: Arena,
    /// By number.
    writes: RefCell<Vec<Write<K>>>,
    /// The latest total that an audit has read for each key, with the number of writes that had begun by then.
    audited: RefCell<BTreeMap<K, (usize, usize)>>,
}

struct Write<K> {
    key: K,
    outcome: Outcome,
    has_run: bool,
}

impl<K: Clone + Debug + Ord> Ledger<K> {
    pub fn new(arena: Arena) -> Self {
        Self { arena, writes: RefCell::default(), audited: RefCell::default() }
    }

    /// Records that a write is about to be sent, and returns its number.
    pub fn begin(&self, key: K) -> usize {
        let mut writes = self.writes.borrow_mut();
        writes.push(Write { key, outcome: Outcome::Unknown, has_run: false });
        writes.len() - 1
    }

    pub fn end(&self, number: usize, outcome: Outcome) {
        self.arena.count(format!("{outcome:?} writes"));
        self.writes.borrow_mut()[number].outcome = outcome;
    }

    /// Records that a handler for `key` has run a write. This is for applications whose writes carry their numbers.
    pub fn note_run(&self, number: usize, key: &K) {
        let write = &mut self.writes.borrow_mut()[number];
        if write.has_run || write.key != *key {
            self.arena
                .fail(Check::NoSurplus, format!("write {number} for {:?} ran again, on {key:?}", write.key));
        }
        write.has_run = true;
    }

    /// Compares the outcomes with the runs that [`note_run`](Self::note_run) has recorded.
    pub fn audit_runs(&self) {
        for (number, Write { key, outcome, has_run }) in self.writes.borrow().iter().enumerate() {
            let check = match (outcome, has_run) {
                (Outcome::Acknowledged, false) => Check::NoLoss,
                (Outcome::NotExecuted, true) => Check::NoSurplus,
                _ => continue,
            };
            self.arena.fail(check, format!("write {number} for {key:?} is {outcome:?}"));
        }
    }

    /// Compares the number of writes that a key shows with their outcomes. No write of that key may be in flight.
    ///
    /// The next audit continues from `total`, so that an old unknown outcome cannot hide a new loss.
    pub fn audit_total(&self, key: &K, total: usize) {
        let writes = self.writes.borrow();
        let previous_audit = self.audited.borrow_mut().insert(key.clone(), (total, writes.len()));
        let (previous_total, first_new) = previous_audit.unwrap_or_default();
        let count = |writes: &[Write<K>], outcome| {
            writes.iter().filter(|write| write.key == *key && write.outcome == outcome).count()
        };

        let min = previous_total + count(&writes[first_new..], Outcome::Acknowledged);
        let max = count(&writes, Outcome::Acknowledged) + count(&writes, Outcome::Unknown);
        if !(min..=max).contains(&total) {
            let check = if total < min { Check::NoLoss } else { Check::NoSurplus };
            self.arena.fail(check, format!("{key:?} shows {total} writes instead of {min} to {max}"));
        }
    }
}
