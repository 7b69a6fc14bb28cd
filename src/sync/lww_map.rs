//! A last-write-wins map of bytes: the CRDT behind shared maps, sets, cells and counters.
//!
//! The map stores the latest [`Write`] for each key. A removal is a tombstone: a write without a value, which
//! overrides older values until it is [old](LwwMap::age_tombstones) and dropped. Merging is commutative, associative
//! and idempotent, so replicas that have merged the same writes are equal.
//!
//! Replicas find their differences by comparing digests. Each write is assigned to a bucket by its hash, and
//! a [`Digest`] contains the sum of the hashes in each bucket.
//!
//! A map with a TTL [drops old writes](LwwMap::expire_writes) without tombstones, and rejects them
//! afterwards. Replicas expire writes at different moments, so they compare only the writes after a common
//! cutoff. An [evicting](LwwMap::evicting) map also drops writes to stay within a memory budget. All times
//! are in microseconds since the Unix epoch.

use std::collections::BTreeSet;
use std::hash::Hasher;
use std::ops::Deref;

use ecow::EcoBytes;
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

pub use self::comparison::{Digest, Page};
use self::eviction::{Cutoffs, EXTRA_MEMORY, Eviction, Rank};
use self::memory::Usage;
use self::table::{Slot, Table};

mod comparison;
pub mod eviction;
mod memory;
mod old_tombstones;
mod table;
#[cfg(test)]
mod tests;

/// Bytes added to the key and value lengths when computing a write's size. This approximates the encoding
/// overhead.
pub const OVERHEAD: usize = 16;

/// Maximum number of buckets in a digest. With this many buckets, one differing entry in a map of 100,000
/// entries causes about 50 entries to be transferred.
const BUCKETS: usize = 2048;

/// The size threshold for caching bucket sums, in bytes. A map of at least this size caches the sum of the
/// write hashes in each bucket. The cache takes 16 KiB. Smaller maps compute the sums on demand. The cache is
/// freed when the map shrinks below half of the threshold.
const CACHE_SUMS_FROM: usize = 64 << 10;

/// A value together with the timestamp of its write. If two versions of a key conflict, the later timestamp
/// wins, and ties are broken by comparing the values.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Version {
    /// The time of the write, in microseconds since the Unix epoch.
    time: u64,
    /// The value that was written, or `None` if the write is a removal (a tombstone).
    value: Option<EcoBytes>,
}

impl Version {
    fn is_tombstone(&self) -> bool {
        self.value.is_none()
    }

    fn size(&self, key: &[u8]) -> usize {
        let value_len = self.value.as_ref().map_or(0, |value| value.len());
        OVERHEAD + key.len() + value_len
    }

    /// Hashes the write. This function is part of the wire protocol and must not change.
    fn hash(&self, key: &[u8]) -> u64 {
        let mut hasher = SipHasher13::new();
        hasher.write(&self.time.to_le_bytes());
        hasher.write(&(key.len() as u64).to_le_bytes());
        hasher.write(key);
        if let Some(value) = &self.value {
            // The marker distinguishes an empty value from a tombstone.
            hasher.write(&[1]);
            hasher.write(value);
        }
        hasher.finish()
    }
}

/// The encoded key of a write. Clones share their bytes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key(EcoBytes);

impl Deref for Key {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

/// A write that sets or removes one key. Clones share their bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Write {
    key: EcoBytes,
    version: Version,
}

impl Write {
    pub(super) fn new(key: &[u8], value: Option<&[u8]>, time: u64) -> Self {
        Self { key: key.into(), version: Version { time, value: value.map(Into::into) } }
    }

    fn from_entry((key, version): (&EcoBytes, &Version)) -> Self {
        Self { key: key.clone(), version: version.clone() }
    }

    /// Returns the key.
    pub fn key(&self) -> &[u8] {
        &self.key
    }

    /// Returns the key as an owned value that shares its bytes with this write.
    pub fn shared_key(&self) -> Key {
        Key(self.key.clone())
    }

    /// Returns the time of the write, in microseconds since the Unix epoch.
    pub fn time(&self) -> u64 {
        self.version.time
    }

    /// Returns the value, or `None` for a removal.
    pub fn value(&self) -> Option<&[u8]> {
        self.version.value.as_deref()
    }

    /// Returns the size of the write in bytes: the key and value lengths plus [`OVERHEAD`].
    pub fn size(&self) -> usize {
        self.version.size(&self.key)
    }
}

/// A write was rejected because the map would exceed its size limit. Contains the number of bytes by which
/// the map would have grown.
#[derive(Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the map is full: the write needs {0} more bytes")]
#[doc(alias = "full")]
pub struct NoRoom(pub usize);

crate::debug_as_display!(NoRoom);

/// The effect of [`LwwMap::apply`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Applied {
    /// The write was ignored, because the replica already has this write or a later write.
    Outdated,
    /// The write was refused, because it is older than [`LwwMap::expired_before`].
    Expired,
    /// The write was stored, but readers see no change. Either the write repeats the current value, or it
    /// removes a key that has no value.
    Unchanged,
    /// The key has a new value.
    Written,
    /// The key's value was removed.
    Removed,
}

impl Applied {
    /// Returns the effect of storing `version` for a key that has the version `current`.
    fn by_storing(version: &Version, current: Option<&Version>) -> Self {
        let current_value = current.and_then(|current| current.value.as_ref());
        if version.value.as_ref() == current_value {
            Self::Unchanged
        } else if version.is_tombstone() {
            Self::Removed
        } else {
            Self::Written
        }
    }
}

/// One node's replica of a last-write-wins map. Two replicas are equal if they hold the same writes.
#[derive(Clone, Debug, Default)]
pub struct LwwMap {
    entries: Table,
    /// An index of the map's entries by timestamp. It contains the tombstones. If `indexes_values` is set, it
    /// also contains the entries that have a value. It stays empty in an evicting map, which has its own
    /// indexes.
    by_time: BTreeSet<(u64, EcoBytes)>,
    indexes_values: bool,
    /// The expiry cutoff. Writes with an earlier timestamp have been dropped and are rejected.
    expired_before: u64,
    /// Tombstones with an earlier timestamp are [old](Self::age_tombstones).
    old_before: u64,
    /// The totals of all writes except the old tombstones.
    totals: Totals,
    old_totals: Totals,
    /// The additional state of an [evicting](Self::evicting) map.
    eviction: Option<Box<Eviction>>,
}

impl PartialEq for LwwMap {
    fn eq(&self, other: &Self) -> bool {
        self.entries.len() == other.entries.len()
            && self.entries.unordered().all(|(key, version)| other.entries.get(key) == Some((key, version)))
    }
}

impl Eq for LwwMap {}

/// Running totals over some entries of a map, such as their size and checksum.
#[derive(Clone, Debug, Default)]
struct Totals {
    usage: Usage,
    tombstones: usize,
    checksum: u64,
    /// The sum of the write hashes in each of the [`BUCKETS`] buckets. The vector is empty if the map is too
    /// small to cache these sums.
    sums: Vec<u64>,
}

impl Totals {
    fn add(&mut self, key: &[u8], version: &Version, hash: u64) {
        self.usage = self.usage.plus(Usage::of(key, version));
        if version.is_tombstone() {
            self.tombstones += 1;
        }
        self.checksum = self.checksum.wrapping_add(hash);
        add_to_bucket(&mut self.sums, hash);
    }

    fn subtract(&mut self, key: &[u8], version: &Version, hash: u64) {
        self.usage = self.usage.minus(Usage::of(key, version));
        if version.is_tombstone() {
            self.tombstones -= 1;
        }
        self.checksum = self.checksum.wrapping_sub(hash);
        subtract_from_bucket(&mut self.sums, hash);
    }
}

impl LwwMap {
    /// Creates an empty map that indexes all writes by time. Use it for maps with a TTL.
    ///
    /// With this index, [`expire_writes`](Self::expire_writes) finds the old writes without scanning the
    /// whole map. So do `checksum_within`, `digest_within` and `page_within`. A map created with `default`
    /// indexes only tombstones, so these methods must scan all of its entries.
    pub fn expiring() -> Self {
        Self { indexes_values: true, ..Self::default() }
    }

    /// Returns the latest write to `key`, which may be a tombstone.
    pub fn get(&self, key: &[u8]) -> Option<Write> {
        self.entries.get(key).map(Write::from_entry)
    }

    /// Iterates over the latest write to each key that has a value, in key order.
    pub fn entries(&self) -> impl Iterator<Item = Write> {
        self.entries.ordered(None).filter(|(_, version)| !version.is_tombstone()).map(Write::from_entry)
    }

    /// Iterates over all values and tombstones, in key order.
    pub fn writes(&self) -> impl Iterator<Item = Write> {
        self.entries.ordered(None).map(Write::from_entry)
    }

    /// Returns the number of keys that have a value.
    pub fn len(&self) -> usize {
        self.entries.len() - self.tombstones()
    }

    /// Returns `true` if no key has a value.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the number of tombstones.
    pub fn tombstones(&self) -> usize {
        self.totals.tombstones + self.old_totals.tombstones
    }

    /// Returns the total [size](Write::size) of all values and tombstones, in bytes.
    pub fn size(&self) -> usize {
        self.totals.usage.size + self.old_totals.usage.size
    }

    /// Returns an upper bound on the map's heap memory in bytes, including spare capacity, the time index and
    /// allocator overhead.
    ///
    /// This method runs in constant time. Removing a key never increases the result.
    pub fn memory(&self) -> usize {
        let eviction_memory = if self.eviction.is_some() { self.entries.len() * EXTRA_MEMORY } else { 0 };
        self.totals.usage.plus(self.old_totals.usage).memory(self.indexes_values) + eviction_memory
    }

    /// Returns the expiry cutoff, in microseconds since the Unix epoch. This replica has dropped all writes
    /// older than the cutoff, and rejects such writes if they arrive again.
    pub fn expired_before(&self) -> u64 {
        self.expired_before
    }

    /// Returns the time of the oldest write in an [expiring](Self::expiring) map, or of the oldest recent
    /// tombstone in any other map.
    pub fn oldest_indexed(&self) -> Option<u64> {
        match &self.eviction {
            Some(eviction) => eviction.oldest(),
            None if self.old_totals.tombstones == 0 => self.by_time.first().map(|(time, _)| *time),
            None => self.indexed_between(self.old_before, u64::MAX).next().map(|(time, _)| *time),
        }
    }

    /// Returns the time of the write that has `count` older writes. The map must be
    /// [expiring](Self::expiring), and must not be [evicting](Self::evicting).
    pub fn nth_oldest(&self, count: usize) -> Option<u64> {
        self.by_time.iter().nth(count).map(|(time, _)| *time)
    }

    /// Limits the work of one expiry. Returns the cutoff `before`, or an earlier cutoff if that is necessary
    /// to drop little more than `max_writes` writes.
    pub fn limit_expiry(&self, before: u64, max_writes: usize) -> u64 {
        if self.oldest_indexed().is_none_or(|oldest| oldest >= before) {
            return before;
        }

        let last_dropped = match &self.eviction {
            Some(eviction) => eviction.nth_before(before, max_writes),
            None => nth_before(self.by_time.iter().map(|(time, _)| *time), before, max_writes),
        };
        match last_dropped {
            // A cutoff is exclusive, so it must lie just after the last write to drop.
            Some(time) => before.min(time.saturating_add(1)),
            None => before,
        }
    }

    /// Iterates over the entries that `index` lists with a time before `cutoff`.
    fn indexed_before<'a>(
        &'a self,
        index: &'a BTreeSet<(u64, EcoBytes)>,
        cutoff: u64,
    ) -> impl Iterator<Item = (&'a EcoBytes, &'a Version)> {
        index.iter().take_while(move |(time, _)| *time < cutoff).filter_map(|(_, key)| self.entries.get(key))
    }

    /// Creates a write at time `now`, without [applying](Self::apply) it.
    ///
    /// The new write must override the key's current entry, even if that entry came from a node whose clock
    /// runs ahead. Its timestamp is therefore raised above `now` if necessary. The timestamp is never below
    /// [`expired_before`](Self::expired_before).
    pub fn write(&self, key: &[u8], value: Option<&[u8]>, now: u64) -> Write {
        let slot = self.entries.find(key);
        self.write_at(slot, key, value, now)
    }

    /// [Creates](Self::write) a write and [applies](Self::apply) it, with a single lookup. Also returns the
    /// stored key.
    ///
    /// # Errors
    /// The same errors as [`apply`](Self::apply).
    pub fn set(
        &mut self,
        key: &[u8],
        value: Option<&[u8]>,
        now: u64,
        room: usize,
    ) -> Result<(Applied, Key), NoRoom> {
        // An evicting map chooses the time itself, because its writes are evicted in the order of their
        // times.
        let time = match &mut self.eviction {
            Some(eviction) => eviction.next_write_time(now),
            None => now,
        };
        let slot = self.entries.find(key);
        let write = self.write_at(slot, key, value, time);

        let stored_key = write.shared_key();
        let applied = self.apply_at(slot, write, room)?;
        Ok((applied, stored_key))
    }

    /// Implements [`Self::write`], given the `slot` of `key` in the table.
    fn write_at(&self, slot: Slot, key: &[u8], value: Option<&[u8]>, now: u64) -> Write {
        match self.entries.at(slot) {
            // Sharing the stored key saves an allocation for as long as the caller keeps the write.
            Some((stored_key, current)) => {
                let time = now.max(current.time.saturating_add(1));
                Write { key: stored_key.clone(), version: Version { time, value: value.map(Into::into) } }
            }
            None => Write::new(key, value, now.max(self.expired_before)),
        }
    }

    /// Stores a write unless it is outdated or expired, and returns its effect.
    ///
    /// # Errors
    /// Returns [`NoRoom`] and leaves the map unchanged if its memory would grow by more than `room` bytes.
    /// Old tombstones count as free memory. Removing a key that has a value never fails.
    pub fn apply(&mut self, write: Write, room: usize) -> Result<Applied, NoRoom> {
        let slot = self.entries.find(&write.key);
        self.apply_at(slot, write, room)
    }

    /// Implements [`Self::apply`], given the `slot` of the write's key in the table.
    fn apply_at(&mut self, slot: Slot, write: Write, room: usize) -> Result<Applied, NoRoom> {
        let Write { key, version } = write;
        if version.time < self.expired_before {
            return Ok(Applied::Expired);
        }

        // If the key is known, continue with the stored copy, so that the table and the indexes share its
        // bytes.
        let (stored_key, current) = self.entries.at(slot).unzip();
        let key = stored_key.cloned().unwrap_or(key);
        // Versions are ordered by time, and then by value.
        if current.is_some_and(|current| *current >= version) {
            return Ok(Applied::Outdated);
        }

        // An evicting map gives each write a rank for its eviction order, unless the write is too old to
        // keep.
        let rank = self.eviction.as_ref().and_then(|eviction| eviction.admit(&version));
        let is_evicted_on_arrival = self.eviction.is_some() && rank.is_none();
        if is_evicted_on_arrival {
            // The write is not stored, but still overrides the older write.
            let removed = self.take(&key);
            let had_value = removed.is_some_and(|removed| !removed.is_tombstone());
            return Ok(if had_value { Applied::Removed } else { Applied::Outdated });
        }

        self.check_room(&key, current, &version, room)?;
        let applied = Applied::by_storing(&version, current);

        // Replace the old version with the new one: in the totals and the indexes, and then in the table.
        self.untrack(slot);
        self.track(&key, &version, rank);
        self.entries.set(slot, key, version);
        self.update_cached_sums();
        Ok(applied)
    }

    /// Checks that replacing `current` with `version` does not grow the map by more than `room`.
    fn check_room(
        &self,
        key: &[u8],
        current: Option<&Version>,
        version: &Version,
        room: usize,
    ) -> Result<(), NoRoom> {
        let usage = |version: &Version| {
            if self.is_old(version) { Usage::default() } else { Usage::of(key, version) }
        };
        let freed = current.map_or_else(Usage::default, usage);
        let added = usage(version);
        let before = self.totals.usage;
        let after = before.minus(freed).plus(added);

        let growth = after.memory(self.indexes_values).saturating_sub(before.memory(self.indexes_values));
        if growth > room { Err(NoRoom(growth)) } else { Ok(()) }
    }

    /// Adds a write to the totals and the indexes. Only the writes of an evicting map have a `rank`.
    fn track(&mut self, key: &EcoBytes, version: &Version, rank: Option<Rank>) {
        let hash = version.hash(key);
        self.totals_of(version).add(key, version, hash);

        if let Some(eviction) = &mut self.eviction
            && let Some(rank) = rank
        {
            eviction.add(key, version, rank, hash);
        } else if self.belongs_in_time_index(version) {
            self.by_time.insert((version.time, key.clone()));
        }
    }

    /// Removes the entry at `slot`, if there is one, from the totals and the indexes. It stays in the table.
    fn untrack(&mut self, slot: Slot) {
        let Some((key, version)) = self.entries.at(slot) else { return };
        // An evicting map returns the hash that it has stored in its index, which saves computing it again.
        let stored_hash = self.eviction.as_mut().and_then(|eviction| eviction.remove(key, version));
        let hash = stored_hash.unwrap_or_else(|| version.hash(key));
        let totals = if self.is_old(version) { &mut self.old_totals } else { &mut self.totals };
        totals.subtract(key, version, hash);

        if self.belongs_in_time_index(version) {
            self.by_time.remove(&(version.time, key.clone()));
        }
    }

    fn totals_of(&mut self, version: &Version) -> &mut Totals {
        if self.is_old(version) { &mut self.old_totals } else { &mut self.totals }
    }

    fn belongs_in_time_index(&self, version: &Version) -> bool {
        self.eviction.is_none() && (self.indexes_values || version.is_tombstone())
    }

    /// Drops the entry for `key` without leaving a tombstone. Another replica can restore the entry.
    pub fn forget(&mut self, key: &[u8]) {
        self.take(key);
    }

    /// Removes an entry from the table. Then updates the totals and the indexes as [`Self::untrack`] does.
    fn take(&mut self, key: &[u8]) -> Option<Version> {
        let (key, version) = self.entries.remove(key)?;
        let stored_hash = self.eviction.as_mut().and_then(|eviction| eviction.remove(&key, &version));
        let hash = stored_hash.unwrap_or_else(|| version.hash(&key));
        self.totals_of(&version).subtract(&key, &version, hash);

        if self.belongs_in_time_index(&version) {
            self.by_time.remove(&(version.time, key));
        }
        self.update_cached_sums();
        Some(version)
    }

    /// Builds or frees the cache of bucket sums, according to [`CACHE_SUMS_FROM`].
    fn update_cached_sums(&mut self) {
        if self.size() < CACHE_SUMS_FROM / 2 {
            self.totals.sums = Vec::new();
        } else if self.size() >= CACHE_SUMS_FROM && self.totals.sums.is_empty() {
            self.totals.sums = self.sums(BUCKETS);
        }
    }

    /// Drops all values and tombstones older than `before`, and rejects such writes from then on.
    ///
    /// Calls `on_expired` for each dropped value. Never lowers [`expired_before`](Self::expired_before).
    pub fn expire_writes(&mut self, before: u64, mut on_expired: impl FnMut(Key)) {
        // Only a map that indexes its values can tell this without a scan.
        let has_nothing_to_drop =
            self.indexes_values && self.oldest_indexed().is_none_or(|oldest| oldest >= before);
        if has_nothing_to_drop {
            self.expired_before = self.expired_before.max(before);
            return;
        }

        // The keys are collected first, because `older_than` finds nothing once the cutoff has been raised.
        let keys: Vec<_> = self.older_than(before).map(|(key, _)| key.clone()).collect();
        self.expired_before = self.expired_before.max(before);
        for key in keys {
            let Some(version) = self.take(&key) else { continue };
            if !version.is_tombstone() {
                on_expired(Key(key));
            }
        }
    }

    /// Lowers [`expired_before`](Self::expired_before) to `cutoff`, and never raises it.
    ///
    /// A clock that runs ahead makes writes expire too early. Call this method after correcting the clock, so
    /// that other replicas can restore those writes.
    pub fn reset_expired_before(&mut self, cutoff: u64) {
        self.expired_before = self.expired_before.min(cutoff);
    }

    /// Iterates over the entries that were written before `time`, with the best index that the map has.
    fn older_than(&self, time: u64) -> Box<dyn Iterator<Item = (&EcoBytes, &Version)> + '_> {
        if time <= self.expired_before {
            Box::new(std::iter::empty())
        } else if self.eviction.is_some() {
            let old_writes = self.before_cutoffs(Cutoffs::written_before(time));
            Box::new(old_writes.filter_map(|(key, _)| self.entries.get(key)))
        } else if self.indexes_values {
            Box::new(self.indexed_before(&self.by_time, time))
        } else {
            Box::new(self.entries.unordered().filter(move |(_, version)| version.time < time))
        }
    }
}

/// Returns the item at `index` of the ascending `times`, if that time is below `before`.
fn nth_before(times: impl Iterator<Item = u64>, before: u64, index: usize) -> Option<u64> {
    times.take_while(|time| *time < before).nth(index)
}

/// Returns the bucket for `hash`. `bucket_count` must be a power of two, or zero if there are no buckets. In
/// that case the result is not a valid index.
fn bucket_of(hash: u64, bucket_count: usize) -> usize {
    hash as usize & bucket_count.wrapping_sub(1)
}

/// Adds `hash` to the sum of its bucket. Does nothing if `sums` is empty.
fn add_to_bucket(sums: &mut [u64], hash: u64) {
    let bucket = bucket_of(hash, sums.len());
    if let Some(sum) = sums.get_mut(bucket) {
        *sum = sum.wrapping_add(hash);
    }
}

/// Subtracts `hash` from the sum of its bucket. Does nothing if `sums` is empty.
fn subtract_from_bucket(sums: &mut [u64], hash: u64) {
    let bucket = bucket_of(hash, sums.len());
    if let Some(sum) = sums.get_mut(bucket) {
        *sum = sum.wrapping_sub(hash);
    }
}
