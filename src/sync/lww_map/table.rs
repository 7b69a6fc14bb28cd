//! The ordered table that holds the entries of a map.
//!
//! A `BTreeMap` of a million keys spends most of its time on cache misses, because it follows the
//! pointer of every key that it compares. This table splits the key space into wide leaves, like a
//! B-tree with two levels. A leaf is unsorted, and is searched by a compact array of key hashes.
//! Inserting a key therefore reads no other key and moves no entry. Iteration sorts one leaf at a time.

use ecow::EcoBytes;
use siphasher::sip::SipHasher13;

use super::Version;

#[cfg(test)]
mod tests;

/// A leaf is split when it reaches this many entries.
const MAX_LEAF: usize = 512;

/// A leaf that has fewer than this many entries is merged with a neighbouring leaf.
pub(super) const MIN_LEAF: usize = 64;

/// An upper bound on the table's memory per entry, in bytes. It excludes the heap allocations of keys and
/// values. It covers:
///
/// - The entry's 50-byte slot.
/// - Spare capacity, up to a factor of 17/8 (see [`trim`]).
/// - The entry's share of the leaf's own size.
pub(super) const ENTRY_MEMORY: usize = 112;

#[derive(Clone, Debug, Default)]
pub(super) struct Table {
    /// Leaves in key order.
    leaves: Vec<Leaf>,
    /// The lower bound of the keys in each leaf. The first leaf has no lower bound and is omitted.
    separators: Vec<Separator>,
    len: usize,
}

/// The smallest key that a leaf may contain, preceded by that key's [`prefix`] for fast comparison.
type Separator = (u128, Box<[u8]>);

#[derive(Clone, Debug, Default)]
struct Leaf {
    /// A short hash of each entry's key, used to search the leaf. In the worst case, hash collisions make a
    /// lookup scan the whole leaf.
    tags: Vec<u16>,
    entries: Vec<(EcoBytes, Version)>,
}

/// The position of a key in the table, or the position at which the key would be inserted. The position is
/// valid until the table changes.
#[derive(Clone, Copy)]
pub(super) struct Slot {
    leaf: usize,
    tag: u16,
    index: Option<usize>,
}

impl Table {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn find(&self, key: &[u8]) -> Slot {
        let (leaf, tag) = (self.leaf_of(key), SipHasher13::new().hash(key) as u16);
        Slot { leaf, tag, index: self.leaves.get(leaf).and_then(|leaf| leaf.position(tag, key)) }
    }

    fn leaf_of(&self, key: &[u8]) -> usize {
        let key = (prefix(key), key);
        self.separators.partition_point(|(prefix, separator)| (*prefix, &**separator) <= key)
    }

    pub(super) fn at(&self, slot: Slot) -> Option<(&EcoBytes, &Version)> {
        slot.index.map(|index| as_refs(&self.leaves[slot.leaf].entries[index]))
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<(&EcoBytes, &Version)> {
        self.at(self.find(key))
    }

    /// Stores `version` for `key`. `slot` must be the result of calling `find` with that key. If the key
    /// already exists, its stored allocation is reused.
    pub(super) fn set(&mut self, slot: Slot, key: EcoBytes, version: Version) {
        if self.leaves.is_empty() {
            self.leaves = vec![Leaf::default()];
        }
        let leaf = &mut self.leaves[slot.leaf];
        if let Some(index) = slot.index {
            leaf.entries[index].1 = version;
        } else {
            leaf.tags.push(slot.tag);
            leaf.entries.push((key, version));
            self.len += 1;
            self.split_if_full(slot.leaf);
        }
    }

    pub(super) fn remove(&mut self, key: &[u8]) -> Option<(EcoBytes, Version)> {
        let slot = self.find(key);
        let (index, leaf) = (slot.index?, &mut self.leaves[slot.leaf]);
        leaf.tags.swap_remove(index);
        let entry = leaf.entries.swap_remove(index);
        leaf.trim();
        self.len -= 1;
        if leaf.entries.len() < MIN_LEAF && self.leaves.len() > 1 {
            let left = slot.leaf.saturating_sub(1);
            let right = self.leaves.remove(left + 1);
            self.separators.remove(left);
            trim(&mut self.leaves);
            trim(&mut self.separators);
            self.leaves[left].tags.extend(right.tags);
            self.leaves[left].entries.extend(right.entries);
            self.split_if_full(left);
        }
        Some(entry)
    }

    fn split_if_full(&mut self, leaf: usize) {
        if self.leaves[leaf].entries.len() >= MAX_LEAF {
            let (separator, upper) = self.leaves[leaf].split();
            self.separators.insert(leaf, separator);
            self.leaves.insert(leaf + 1, upper);
        }
    }

    /// Iterates over all entries, in an unspecified order that depends on earlier insertions and removals.
    pub(super) fn unordered(&self) -> impl Iterator<Item = (&EcoBytes, &Version)> {
        self.leaves.iter().flat_map(|leaf| &leaf.entries).map(as_refs)
    }

    /// Iterates over the entries whose keys are greater than `after`, in key order.
    pub(super) fn ordered(&self, after: Option<&[u8]>) -> impl Iterator<Item = (&EcoBytes, &Version)> {
        let leaves = self.leaves.iter().skip(after.map_or(0, |after| self.leaf_of(after)));
        let entries = leaves.flat_map(|leaf| {
            let mut keys = leaf.sort_keys();
            keys.sort_unstable();
            keys.into_iter().map(|(_, _, index)| as_refs(&leaf.entries[index]))
        });
        entries.skip_while(move |(key, _)| Some(key.as_slice()) <= after)
    }
}

impl Leaf {
    fn position(&self, tag: u16, key: &[u8]) -> Option<usize> {
        const CHUNK: usize = 32;
        for (number, tags) in self.tags.chunks(CHUNK).enumerate() {
            // Without an early exit, this compiles to a few vector instructions.
            if tags.iter().fold(false, |found, other| found | (*other == tag)) {
                let mut candidates = (number * CHUNK..).zip(tags).filter(|(_, other)| **other == tag);
                if let Some((index, _)) = candidates.find(|(index, _)| self.entries[*index].0 == key) {
                    return Some(index);
                }
            }
        }
        None
    }

    /// Returns the values by which this leaf's entries are sorted. For each entry, these are the key's
    /// 16-byte prefix, the key itself and the entry's index.
    fn sort_keys(&self) -> Vec<(u128, &[u8], usize)> {
        self.entries.iter().enumerate().map(|(index, (key, _))| (prefix(key), &**key, index)).collect()
    }

    /// Splits this leaf by moving the upper half of its entries, in key order, to a new leaf.
    fn split(&mut self) -> (Separator, Self) {
        let mut keys = self.sort_keys();
        let (_, &mut (median_prefix, median, _), _) = keys.select_nth_unstable(self.entries.len() / 2);
        let mut moved: Vec<_> = keys[keys.len() / 2..].iter().map(|(_, _, index)| *index).collect();
        let separator = (median_prefix, median.into());
        let mut upper = Self { tags: Vec::with_capacity(MAX_LEAF), entries: Vec::with_capacity(MAX_LEAF) };
        // In descending order, `swap_remove` does not displace an entry that has yet to move.
        moved.sort_unstable();
        for index in moved.into_iter().rev() {
            upper.tags.push(self.tags.swap_remove(index));
            upper.entries.push(self.entries.swap_remove(index));
        }
        self.trim();
        (separator, upper)
    }

    fn trim(&mut self) {
        trim(&mut self.tags);
        trim(&mut self.entries);
    }
}

/// Shrinks a vector if its capacity exceeds `len * 17 / 8 + 4`. The threshold is slightly more than twice the
/// length, so that a vector that has just grown is not shrunk again.
fn trim<T>(items: &mut Vec<T>) {
    if items.capacity() > items.len() * 17 / 8 + 4 {
        items.shrink_to(items.len() * 3 / 2);
    }
}

/// Returns the first 16 bytes of a key as an integer, padded with zeros. If two keys have different prefixes,
/// comparing the prefixes gives the same order as comparing the keys.
fn prefix(key: &[u8]) -> u128 {
    u128::from_be_bytes(key.first_chunk().copied().unwrap_or_else(|| {
        let mut padded = [0; 16];
        padded[..key.len()].copy_from_slice(key);
        padded
    }))
}

fn as_refs((key, version): &(EcoBytes, Version)) -> (&EcoBytes, &Version) {
    (key, version)
}
