//! A bounded table of the keys of one slot that are in debt.
//!
//! It is a sorted list, because that needs 16 bytes for a key, and a slot has only a thousandth of all keys.

use serde::{Deserialize, Serialize};

use super::gcra::Nanos;

/// A hash of a key. Together with the slot it has 74 bits, so a collision with a given key is infeasible to find.
pub(super) type KeyId = u64;

/// The debt of a key at some moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Debt {
    pub(super) key: KeyId,
    pub(super) amount: Nanos,
    /// Whether a request was refused since the key last had no debt. Such a key is never evicted.
    pub(super) was_refused: bool,
}

#[derive(Clone, Copy)]
struct Entry {
    key: KeyId,
    /// The time at which the debt is repaid. The highest bit is [`REFUSED`].
    word: u64,
}

const REFUSED: u64 = 1 << 63;

impl Entry {
    fn new(debt: Debt, now: Nanos) -> Self {
        let flag = if debt.was_refused { REFUSED } else { 0 };
        Self { key: debt.key, word: (now + debt.amount) | flag }
    }

    fn repaid_at(self) -> Nanos {
        self.word & !REFUSED
    }

    fn was_refused(self) -> bool {
        self.word & REFUSED != 0
    }

    fn debt(self, now: Nanos) -> Debt {
        let amount = self.repaid_at().saturating_sub(now);
        Debt { key: self.key, amount, was_refused: amount > 0 && self.was_refused() }
    }

    /// Entries with a lower rank are evicted first. Refused keys rank above all others, because of their highest bit.
    fn eviction_rank(self) -> (u64, KeyId) {
        (self.word, self.key)
    }
}

#[derive(Default)]
pub(super) struct Table {
    entries: Vec<Entry>,
    /// When the debt of the keys without an entry is repaid. They share one debt while refused keys fill the table,
    /// because a client could otherwise switch off the limit of a key by filling its slot.
    overflow: Nanos,
    /// The number of keys that were dropped for lack of room, since the caller last reset it.
    pub(super) forgotten: u64,
}

impl Table {
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    fn find(&self, key: KeyId) -> Result<usize, usize> {
        self.entries.binary_search_by_key(&key, |entry| entry.key)
    }

    /// Returns the key's own debt, or else the shared `overflow` debt, which is normally zero.
    pub(super) fn debt(&self, key: KeyId, now: Nanos) -> Nanos {
        self.own_debt(key, now).unwrap_or(self.overflow.saturating_sub(now))
    }

    /// Returns the debt of a key that has an entry with a debt.
    pub(super) fn own_debt(&self, key: KeyId, now: Nanos) -> Option<Nanos> {
        let index = self.find(key).ok()?;
        let amount = self.entries[index].debt(now).amount;
        (amount > 0).then_some(amount)
    }

    pub(super) fn debts(&self, now: Nanos) -> impl Iterator<Item = Debt> {
        self.entries.iter().map(move |entry| entry.debt(now)).filter(|debt| debt.amount > 0)
    }

    /// Raises the debt of a key to `debt`, but never lowers it. A new key may evict others, because the table holds at
    /// most `capacity` keys.
    pub(super) fn raise(&mut self, debt: Debt, now: Nanos, capacity: usize) {
        if debt.amount == 0 {
            return;
        }

        let mut position = self.find(debt.key);
        if position.is_err() && self.len() >= capacity {
            self.make_room(now, capacity);
            position = self.find(debt.key);
        }

        match position {
            Ok(index) => {
                let old = self.entries[index].debt(now);
                let amount = old.amount.max(debt.amount);
                let was_refused = old.was_refused || debt.was_refused;
                self.entries[index] = Entry::new(Debt { amount, was_refused, ..debt }, now);
            }
            // No key could be evicted.
            Err(_) if self.len() >= capacity => self.overflow = self.overflow.max(now + debt.amount),
            Err(index) => {
                // Double the allocation as `Vec` would, but not beyond the capacity.
                if self.len() == self.entries.capacity() {
                    self.entries.reserve_exact(self.len().clamp(1, capacity - self.len()));
                }
                self.entries.insert(index, Entry::new(debt, now));
            }
        }
    }

    /// Frees an eighth of the table, so that a flood of new keys does not search it each time. The keys with the
    /// smallest debts go first, because forgetting them admits the fewest extra requests.
    fn make_room(&mut self, now: Nanos, capacity: usize) {
        self.entries.retain(|entry| entry.repaid_at() > now);
        let target_len = capacity - capacity.div_ceil(8);
        let excess = self.len().saturating_sub(target_len);

        let evictable = self.entries.iter().filter(|entry| !entry.was_refused());
        let mut ranks: Vec<_> = evictable.map(|entry| entry.eviction_rank()).collect();
        // If refused keys leave few candidates, the half with the larger debts still stays.
        let max_evictions = ranks.len().div_ceil(2);
        let evictions = excess.min(max_evictions);
        if evictions == 0 {
            return;
        }

        let (_, &mut highest_evicted, _) = ranks.select_nth_unstable(evictions - 1);
        self.entries.retain(|entry| entry.eviction_rank() > highest_evicted);
        self.forgotten += evictions as u64;
    }

    /// Drops the keys without a debt, and frees their memory.
    pub(super) fn sweep(&mut self, now: Nanos) {
        self.entries.retain(|entry| entry.repaid_at() > now);
        self.entries.shrink_to(2 * self.len());
    }

    /// Replaces the amount of each debt.
    pub(super) fn convert(&mut self, now: Nanos, convert: impl Fn(Nanos) -> Nanos) {
        for entry in &mut self.entries {
            let amount = convert(entry.debt(now).amount);
            *entry = Entry::new(Debt { key: entry.key, amount, was_refused: entry.was_refused() }, now);
        }
        self.overflow = now + convert(self.overflow.saturating_sub(now));
    }

    pub(super) fn remove(&mut self, key: KeyId) {
        if let Ok(index) = self.find(key) {
            self.entries.remove(index);
        }
    }

    pub(super) fn clear(&mut self) {
        self.entries = Vec::new();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn debt(key: KeyId, amount: Nanos, was_refused: bool) -> Debt {
        Debt { key, amount, was_refused }
    }

    #[test]
    fn flood_evicts_the_smallest_debts_and_never_a_refused_key() {
        let mut table = Table::default();
        table.raise(debt(0, 20_000, true), 0, 100);
        table.raise(debt(1, 90_000, false), 0, 100);
        for key in 2..10_000_u64 {
            table.raise(debt(key.wrapping_mul(0x9e37_79b9_7f4a_7c15), 30_000, false), key, 100);
            assert!(table.entries.capacity() <= 100);
        }
        assert_eq!([0, 1].map(|key| table.debt(key, 10_000)), [10_000, 80_000]);
        assert_eq!(table.forgotten as usize + table.len(), 10_000);
    }

    #[test]
    fn table_of_refused_keys_gives_other_keys_one_shared_debt() {
        let mut table = Table::default();
        for key in 0..8 {
            table.raise(debt(key, 50, true), 0, 8);
        }
        table.raise(debt(8, 50, true), 49, 8);
        assert_eq!(([7, 8, 9].map(|key| table.debt(key, 49)), table.own_debt(8, 49)), ([1, 50, 50], None));
        table.raise(debt(8, 50, false), 50, 8);
        assert_eq!((table.debts(50).collect::<Vec<_>>(), table.forgotten), (vec![debt(8, 50, false)], 0));
        table.sweep(100);
        assert_eq!(table.entries.capacity(), 0);
    }

    #[test]
    fn key_takes_at_most_32_bytes_while_the_table_grows_and_after_a_sweep() {
        let bytes = |table: &Table| table.entries.capacity() * size_of::<Entry>();
        let mut table = Table::default();
        for key in 1..=1000 {
            table.raise(debt(key, key, false), 0, 1024);
            assert!(bytes(&table) <= 32 * table.len());
        }
        table.sweep(990);
        assert!(table.len() == 10 && bytes(&table) <= 32 * 10);
    }
}
