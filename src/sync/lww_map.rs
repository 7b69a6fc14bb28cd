//! A last-write-wins map of bytes: the CRDT behind shared maps, sets, cells and counters.
//!
//! Each key has the latest [`Write`] to it. A removal is a write without a value, a tombstone, which
//! outranks older values until it [expires](LwwMap::expire). Merging writes is commutative,
//! associative and idempotent, so copies that have merged the same writes are equal.
//!
//! Two copies find what differs without sending what is equal: each write falls into a bucket by
//! its hash, and a [`Digest`] has the sum of the hashes in each bucket.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hasher;
use std::ops::Bound;

use ecow::EcoBytes;
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

#[cfg(test)]
mod tests;

/// The bytes that count for a write besides its key and its value: about what it takes on the wire.
pub const OVERHEAD: usize = 16;

/// The most buckets of a digest. Among 100,000 entries some 50 travel for one that differs.
const BUCKETS: usize = 2048;

/// The entries that are searched for one page, as a multiple of its size: no page takes long.
const SEARCHED: usize = 8;

/// The value of a key as of some time. Of two versions the greater one counts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Version {
    /// Microseconds since 1970.
    time: u64,
    /// `None` in a tombstone.
    value: Option<EcoBytes>,
}

impl Version {
    fn size(&self, key: &[u8]) -> usize {
        OVERHEAD + key.len() + self.value.as_ref().map_or(0, |value| value.len())
    }

    /// The same on all nodes: it is part of the wire.
    fn hash(&self, key: &[u8]) -> u64 {
        let mut hasher = SipHasher13::new();
        hasher.write(&self.time.to_le_bytes());
        hasher.write(&(key.len() as u64).to_le_bytes());
        hasher.write(key);
        if let Some(value) = &self.value {
            hasher.write(&[1]);
            hasher.write(value);
        }
        hasher.finish()
    }
}

/// A write to one key, or its removal. Clones share their bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Write {
    key: EcoBytes,
    version: Version,
}

impl Write {
    fn of((key, version): (&EcoBytes, &Version)) -> Self {
        Self { key: key.clone(), version: version.clone() }
    }

    /// The key.
    pub fn key(&self) -> &[u8] {
        &self.key
    }

    /// The value, or `None` for a removal.
    pub fn value(&self) -> Option<&[u8]> {
        self.version.value.as_deref()
    }

    /// The bytes that count for it.
    pub fn size(&self) -> usize {
        self.version.size(&self.key)
    }
}

/// The refusal of a write by which a map would grow more than it may.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no room for {0} more bytes")]
pub struct NoRoom(pub usize);

/// A summary of a map: the sum of the hashes in each of its buckets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digest(Vec<u64>);

/// Some of the writes that another copy may lack, in the order of their keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// The writes.
    pub writes: Vec<Write>,
    /// The key after which the next page begins; `None` in the last page.
    pub next: Option<Vec<u8>>,
}

/// One node's copy of a map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LwwMap {
    entries: BTreeMap<EcoBytes, Version>,
    /// The time and the key of each tombstone.
    tombstones: BTreeSet<(u64, EcoBytes)>,
    sums: Vec<u64>,
    size: usize,
}

impl Default for LwwMap {
    fn default() -> Self {
        Self { entries: BTreeMap::new(), tombstones: BTreeSet::new(), sums: vec![0; BUCKETS], size: 0 }
    }
}

impl LwwMap {
    /// The latest write to a key, which may be its removal.
    pub fn get(&self, key: &[u8]) -> Option<Write> {
        self.entries.get_key_value(key).map(Write::of)
    }

    /// The latest writes to the keys that have a value.
    pub fn entries(&self) -> impl Iterator<Item = Write> {
        self.entries.iter().filter(|(_, version)| version.value.is_some()).map(Write::of)
    }

    /// The number of keys that have a value.
    pub fn len(&self) -> usize {
        self.entries.len() - self.tombstones.len()
    }

    /// Whether no key has a value.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The number of tombstones.
    pub fn tombstones(&self) -> usize {
        self.tombstones.len()
    }

    /// The bytes that count for all entries and tombstones.
    pub fn size(&self) -> usize {
        self.size
    }

    /// A write at `now`, in microseconds since 1970, which is yet to be [merged](Self::merge). It
    /// outranks what this copy has under the key, even if that comes from a clock that is ahead.
    pub fn write(&self, key: &[u8], value: Option<&[u8]>, now: u64) -> Write {
        let time = self.entries.get(key).map_or(now, |known| now.max(known.time.saturating_add(1)));
        Write { key: key.into(), version: Version { time, value: value.map(Into::into) } }
    }

    /// Merges a write, and returns whether it was later than what this copy had.
    ///
    /// # Errors
    /// [`NoRoom`] if the map would grow by more than `room` bytes; nothing has changed then.
    pub fn merge(&mut self, Write { key, version }: Write, room: usize) -> Result<bool, NoRoom> {
        let entry = self.entries.entry(key.clone());
        let known = if let Entry::Occupied(known) = &entry { Some(known.get()) } else { None };
        if known.is_some_and(|known| *known >= version) {
            return Ok(false);
        }
        let (before, after) = (known.map_or(0, |known| known.size(&key)), version.size(&key));
        if after.saturating_sub(before) > room {
            return Err(NoRoom(after - before));
        }
        if let Some(known) = known {
            subtract(&mut self.sums, known.hash(&key));
            if known.value.is_none() {
                self.tombstones.remove(&(known.time, key.clone()));
            }
        }
        add(&mut self.sums, version.hash(&key));
        if version.value.is_none() {
            self.tombstones.insert((version.time, key));
        }
        self.size = self.size - before + after;
        match entry {
            Entry::Occupied(mut known) => drop(known.insert(version)),
            Entry::Vacant(place) => drop(place.insert(version)),
        }
        Ok(true)
    }

    /// Forgets the tombstones that were written before a time. A copy that has missed such a removal
    /// can bring the value back from then on.
    pub fn expire(&mut self, before: u64) {
        while self.tombstones.first().is_some_and(|(time, _)| *time < before)
            && let Some((_, key)) = self.tombstones.pop_first()
            && let Some(tombstone) = self.entries.remove(&key)
        {
            subtract(&mut self.sums, tombstone.hash(&key));
            self.size -= tombstone.size(&key);
        }
    }

    /// A number that is the same for equal copies, and almost surely not for others.
    pub fn checksum(&self) -> u64 {
        self.sums.iter().fold(0, |all, sum| all.wrapping_add(*sum))
    }

    /// The digest, in at most `max` buckets. A small map takes fewer: there a long digest costs more
    /// than the entries that it saves.
    pub fn digest(&self, max: usize) -> Digest {
        let wanted = (4 * self.entries.len().isqrt()).next_power_of_two();
        Digest(self.folded(wanted.min(1 << max.clamp(1, BUCKETS).ilog2())))
    }

    /// The sums in `count` buckets, which is a power of two.
    fn folded(&self, count: usize) -> Vec<u64> {
        let mut folded = vec![0_u64; count];
        for (bucket, sum) in self.sums.iter().enumerate() {
            folded[bucket % count] = folded[bucket % count].wrapping_add(*sum);
        }
        folded
    }

    /// The next writes in the buckets that differ from those of another copy: at most `max` bytes of
    /// them, or one. A digest that no copy can have differs in all buckets.
    pub fn page(&self, Digest(other): &Digest, after: Option<&[u8]>, max: usize) -> Page {
        let differs: Vec<bool> = if other.len().is_power_of_two() && other.len() <= BUCKETS {
            self.folded(other.len()).iter().zip(other).map(|(own, other)| own != other).collect()
        } else {
            vec![true]
        };
        let mut page = Page::default();
        if !differs.contains(&true) {
            return page;
        }
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let (mut size, mut searched, mut last) = (0, 0, None::<&EcoBytes>);
        for (key, version) in self.entries.range::<[u8], _>((start, Bound::Unbounded)) {
            let is_wanted = differs[bucket(version.hash(key), differs.len())];
            searched += version.size(key);
            size += if is_wanted { version.size(key) } else { 0 };
            if (size > max || searched / SEARCHED > max) && last.is_some() {
                page.next = last.map(|key| key.to_vec());
                break;
            }
            if is_wanted {
                page.writes.push(Write::of((key, version)));
            }
            last = Some(key);
        }
        page
    }
}

fn bucket(hash: u64, count: usize) -> usize {
    (hash % count as u64) as usize
}

fn add(sums: &mut [u64], hash: u64) {
    let sum = &mut sums[bucket(hash, BUCKETS)];
    *sum = sum.wrapping_add(hash);
}

fn subtract(sums: &mut [u64], hash: u64) {
    let sum = &mut sums[bucket(hash, BUCKETS)];
    *sum = sum.wrapping_sub(hash);
}
