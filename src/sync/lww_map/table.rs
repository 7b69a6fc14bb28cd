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

/// Number of tags that a search of a leaf compares at once.
const TAGS_PER_CHUNK: usize = 32;

/// A map from each key to its latest version.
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
    /// The *tag* of each entry, at the entry's index. A tag is a short hash of the key, and is used to search
    /// the leaf. In the worst case, hash collisions make a lookup scan the whole leaf.
    tags: Vec<u16>,
    entries: Vec<(EcoBytes, Version)>,
}

/// The position of a key in the table, or the position at which the key would be inserted. The position is
/// valid until the table changes.
#[derive(Clone, Copy)]
pub(super) struct Slot {
    leaf_index: usize,
    tag: u16,
    /// The index of the key's entry within the leaf, or `None` if the key has no entry.
    entry_index: Option<usize>,
}

/// Orders the entries of a leaf by their keys, and reads a key only if the prefixes are equal.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SortKey<'a> {
    prefix: u128,
    key: &'a [u8],
    entry_index: usize,
}

impl Table {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn find(&self, key: &[u8]) -> Slot {
        let leaf_index = self.leaf_index_of(key);
        let tag = SipHasher13::new().hash(key) as u16;
        let entry_index = self.leaves.get(leaf_index).and_then(|leaf| leaf.position(tag, key));
        Slot { leaf_index, tag, entry_index }
    }

    fn leaf_index_of(&self, key: &[u8]) -> usize {
        let prefixed_key = (prefix(key), key);
        // The leaf's index is the number of separators up to the key. Comparing the pairs gives the order of
        // the keys, but reads a separator's bytes only if the prefixes are equal.
        self.separators.partition_point(|(prefix, separator)| (*prefix, separator.as_ref()) <= prefixed_key)
    }

    pub(super) fn at(&self, slot: Slot) -> Option<(&EcoBytes, &Version)> {
        let entry_index = slot.entry_index?;
        let (key, version) = &self.leaves[slot.leaf_index].entries[entry_index];
        Some((key, version))
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<(&EcoBytes, &Version)> {
        self.at(self.find(key))
    }

    /// Stores `version` for `key`. `slot` must be the result of calling `find` with that key. If the key
    /// already exists, its stored allocation is reused.
    pub(super) fn set(&mut self, slot: Slot, key: EcoBytes, version: Version) {
        // An empty table has no leaf yet, although `find` returns a slot in leaf 0.
        if self.leaves.is_empty() {
            self.leaves = vec![Leaf::default()];
        }

        let leaf = &mut self.leaves[slot.leaf_index];
        if let Some(entry_index) = slot.entry_index {
            let (_, stored_version) = &mut leaf.entries[entry_index];
            *stored_version = version;
        } else {
            leaf.tags.push(slot.tag);
            leaf.entries.push((key, version));
            self.len += 1;
            self.split_if_full(slot.leaf_index);
        }
    }

    pub(super) fn remove(&mut self, key: &[u8]) -> Option<(EcoBytes, Version)> {
        let slot = self.find(key);
        let entry_index = slot.entry_index?;

        let leaf = &mut self.leaves[slot.leaf_index];
        leaf.tags.swap_remove(entry_index);
        let entry = leaf.entries.swap_remove(entry_index);
        leaf.trim();
        self.len -= 1;

        if leaf.entries.len() < MIN_LEAF && self.leaves.len() > 1 {
            self.merge_with_neighbour(slot.leaf_index);
        }
        Some(entry)
    }

    /// Merges a leaf with the previous leaf. The first leaf is merged with the second leaf.
    fn merge_with_neighbour(&mut self, leaf_index: usize) {
        let lower_index = leaf_index.saturating_sub(1);
        let upper = self.leaves.remove(lower_index + 1);
        self.separators.remove(lower_index);
        trim(&mut self.leaves);
        trim(&mut self.separators);

        let lower = &mut self.leaves[lower_index];
        lower.tags.extend(upper.tags);
        lower.entries.extend(upper.entries);
        // The neighbour may have been almost full.
        self.split_if_full(lower_index);
    }

    fn split_if_full(&mut self, leaf_index: usize) {
        let leaf = &mut self.leaves[leaf_index];
        if leaf.entries.len() >= MAX_LEAF {
            let (separator, upper) = leaf.split();
            self.separators.insert(leaf_index, separator);
            self.leaves.insert(leaf_index + 1, upper);
        }
    }

    /// Iterates over all entries, in an unspecified order that depends on earlier insertions and removals.
    pub(super) fn unordered(&self) -> impl Iterator<Item = (&EcoBytes, &Version)> {
        self.leaves.iter().flat_map(|leaf| &leaf.entries).map(|(key, version)| (key, version))
    }

    /// Iterates over the entries whose keys are greater than `after`, in key order.
    pub(super) fn ordered(&self, after: Option<&[u8]>) -> impl Iterator<Item = (&EcoBytes, &Version)> {
        let first_leaf = after.map_or(0, |after| self.leaf_index_of(after));
        let entries = self.leaves.iter().skip(first_leaf).flat_map(Leaf::ordered);
        entries.skip_while(move |(key, _)| after.is_some_and(|after| key.as_slice() <= after))
    }
}

impl Leaf {
    /// Returns the index of the entry for `key`, whose tag is `tag`.
    fn position(&self, tag: u16, key: &[u8]) -> Option<usize> {
        for (chunk_index, chunk) in self.tags.chunks(TAGS_PER_CHUNK).enumerate() {
            // Unlike `any`, this has no early exit, so it compiles to a few vector instructions.
            let has_tag = chunk.iter().fold(false, |is_found, other_tag| is_found | (*other_tag == tag));
            if !has_tag {
                continue;
            }

            for (offset, other_tag) in chunk.iter().enumerate() {
                if *other_tag == tag {
                    let entry_index = chunk_index * TAGS_PER_CHUNK + offset;
                    let (other_key, _) = &self.entries[entry_index];
                    if *other_key == key {
                        return Some(entry_index);
                    }
                }
            }
        }
        None
    }

    /// Iterates over the entries in key order.
    fn ordered(&self) -> impl Iterator<Item = (&EcoBytes, &Version)> {
        let mut sort_keys = self.sort_keys();
        sort_keys.sort_unstable();
        sort_keys.into_iter().map(|sort_key| {
            let (key, version) = &self.entries[sort_key.entry_index];
            (key, version)
        })
    }

    fn sort_keys(&self) -> Vec<SortKey<'_>> {
        let entries = self.entries.iter().enumerate();
        entries.map(|(entry_index, (key, _))| SortKey { prefix: prefix(key), key, entry_index }).collect()
    }

    /// Splits this leaf by moving the upper half of its entries, in key order, to a new leaf. Returns the new
    /// leaf's smallest key, and that leaf.
    fn split(&mut self) -> (Separator, Self) {
        let mut sort_keys = self.sort_keys();
        let middle = sort_keys.len() / 2;
        // This places the median at `middle` and all greater keys after it, without a full sort.
        sort_keys.select_nth_unstable(middle);
        let mut upper_indices: Vec<_> =
            sort_keys[middle..].iter().map(|sort_key| sort_key.entry_index).collect();
        let median = sort_keys[middle];
        let separator = (median.prefix, median.key.into());

        // In descending order, `swap_remove` does not displace an entry that has yet to move.
        upper_indices.sort_unstable();
        let mut upper = Self { tags: Vec::with_capacity(MAX_LEAF), entries: Vec::with_capacity(MAX_LEAF) };
        for index in upper_indices.into_iter().rev() {
            let tag = self.tags.swap_remove(index);
            upper.tags.push(tag);
            let entry = self.entries.swap_remove(index);
            upper.entries.push(entry);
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
    let max_capacity = items.len() * 17 / 8 + 4;
    if items.capacity() > max_capacity {
        items.shrink_to(items.len() * 3 / 2);
    }
}

/// Returns the first 16 bytes of a key as an integer, padded with zeros. If two keys have different prefixes,
/// comparing the prefixes gives the same order as comparing the keys.
fn prefix(key: &[u8]) -> u128 {
    if let Some(first_bytes) = key.first_chunk() {
        return u128::from_be_bytes(*first_bytes);
    }

    let mut padded = [0; 16];
    padded[..key.len()].copy_from_slice(key);
    u128::from_be_bytes(padded)
}
