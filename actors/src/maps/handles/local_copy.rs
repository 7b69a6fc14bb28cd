//! Low-level access to this node's copy of a map, for the session store and the admin routes.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use memberlist_protocol::sync::lww_map::eviction::Cutoffs;
use memberlist_protocol::sync::lww_map::{Digest, Page, Write};
use serde::de::DeserializeOwned;

use super::encoding::{Shareable, decode, encode_readable};
use super::{SharedMap, SharedSet};
use crate::maps::local_map::LocalMap;
use crate::public_types::{FlushReport, ShareError};

/// The size of a page of a scan, in bytes. A caller can process a page within about a millisecond.
const PAGE_BYTES: usize = 64 << 10;

/// This node's copy of a map or set, with encoded keys and values. Times are microseconds since 1970.
#[derive(Clone)]
pub struct LocalCopy {
    local_map: Arc<LocalMap>,
}

impl LocalCopy {
    /// Returns the copy behind a map.
    pub fn of_map<K, V>(map: &SharedMap<K, V>) -> Self {
        Self { local_map: map.local_map.clone() }
    }

    /// Returns the copy behind a set.
    pub fn of_set<T>(set: &SharedSet<T>) -> Self {
        Self::of_map(&set.map)
    }

    /// Returns the name of the map.
    pub fn name(&self) -> &str {
        &self.local_map.name
    }

    /// Checks that the map has room for these insertions and removals, without making them.
    ///
    /// # Errors
    /// Returns the index and the error of the first change that would fail.
    pub fn check_changes<K: Shareable, V: Shareable>(
        &self,
        changes: &[(K, Option<V>)],
    ) -> Result<(), (usize, ShareError)> {
        let mut encoded_changes = Vec::new();
        for (index, (key, value)) in changes.iter().enumerate() {
            let encoded = encode_change(key, value.as_ref()).map_err(|error| (index, error))?;
            encoded_changes.push(encoded);
        }
        self.local_map.check_changes(&encoded_changes)
    }

    /// Returns a number that no other copy has.
    pub fn id(&self) -> u64 {
        self.local_map.writer_id
    }

    /// Returns the node's wall-clock time.
    pub fn now(&self) -> u64 {
        self.local_map.now()
    }

    /// Returns the minimum lifetime of a tombstone if the map has no TTL, in microseconds.
    pub fn retention(&self) -> u64 {
        self.local_map.retention()
    }

    /// Returns the latest write to a key, which may be a tombstone.
    pub fn get(&self, key: &[u8]) -> Option<Write> {
        self.local_map.read(|map| map.get(key))
    }

    /// Works like [`get`](Self::get) for several keys, but takes the lock and reads the clock only once.
    pub fn get_each<const N: usize>(&self, keys: [&[u8]; N]) -> [Option<Write>; N] {
        self.local_map.read(|map| keys.map(|key| map.get(key)))
    }

    /// Returns whether one of the keys has a value.
    pub fn contains_any(&self, keys: &[impl AsRef<[u8]>]) -> bool {
        self.local_map.read(|map| {
            keys.iter().filter_map(|key| map.get(key.as_ref())).any(|write| write.value().is_some())
        })
    }

    /// Decodes a key or a value. A failure is counted and logged.
    pub fn decode<T: DeserializeOwned>(&self, bytes: &[u8]) -> Option<T> {
        decode(&self.local_map, bytes)
    }

    /// Returns all entries, without tombstones.
    pub fn entries(&self) -> Vec<Write> {
        self.local_map.entries()
    }

    /// Returns the next few writes after the key `after`.
    pub fn page(&self, after: Option<&[u8]>) -> Page {
        self.local_map.peek(|map| map.page(&Digest::default(), after, PAGE_BYTES))
    }

    /// Returns the memory that the entries use, in bytes.
    pub fn memory(&self) -> usize {
        self.local_map.peek(|map| map.memory())
    }

    /// Returns a counter of the changes that readers can see.
    pub fn revision(&self) -> u64 {
        self.local_map.visible_changes()
    }

    /// Returns the time from which this copy, or the copies that it descends from, have existed.
    pub fn origin(&self) -> u64 {
        self.local_map.origin()
    }

    /// Returns the number of other members that have the map open.
    pub fn holders(&self) -> u64 {
        self.local_map.holders()
    }

    /// Returns whether the most recent attempt to save the map failed.
    pub fn is_save_failing(&self) -> bool {
        self.local_map.is_save_failing()
    }

    /// Returns the time before which all writes have expired.
    pub fn expired_before(&self) -> u64 {
        self.local_map.peek(|map| map.expired_before())
    }

    /// Returns the latest time before which the writes on some holder have expired, as far as pulls have shown.
    pub fn highest_cutoff(&self) -> u64 {
        self.local_map.highest_cutoff.load(Relaxed)
    }

    /// Fetches the writes that this copy lacks from all reachable holders.
    pub async fn refresh(&self, within: Duration) -> FlushReport {
        self.local_map.refresh(within).await
    }

    /// Returns the time of the write that has `count` older writes.
    pub fn nth_oldest(&self, count: usize) -> Option<u64> {
        self.local_map.peek(|map| map.nth_oldest(count))
    }

    /// Lets the writes before `time` expire early on this node, and counts them as evicted.
    pub fn evict_before(&self, time: u64) {
        self.local_map.evict_before(time);
    }

    /// Removes the key of `write`, unless a later write to that key exists on any node.
    pub fn remove_version(&self, write: &Write) {
        self.local_map.remove_version(write);
    }

    /// Returns the times before which an evicting map has dropped entries.
    pub fn cutoffs(&self) -> Cutoffs {
        self.local_map.peek(|map| map.cutoffs())
    }

    /// Returns whether another holder of an evicting map may have entries that this copy lacks. With
    /// `protected_only`, unprotected entries are disregarded.
    pub fn may_lack_entries(&self, protected_only: bool) -> bool {
        // This copy was filled from a copy that had evicted entries, and has not yet fetched from all other holders.
        if self.local_map.has_unread_holder.load(Relaxed) {
            return true;
        }

        // Otherwise, only a holder with a larger budget can have kept what this copy has evicted.
        if !self.local_map.has_larger_holder.load(Relaxed) {
            return false;
        }

        // A cutoff above zero means that this copy has evicted entries of that class.
        let cutoffs = self.cutoffs();
        if protected_only { cutoffs.protected > 0 } else { cutoffs.unprotected > 0 }
    }

    /// Returns whether this copy has evicted protected entries, while a holder has a larger budget.
    pub fn has_evicted_for_smaller_budget(&self) -> bool {
        self.local_map.has_larger_holder.load(Relaxed) && self.cutoffs().protected > 0
    }

    /// Asks a holder that may have more entries for the latest writes to `keys`. Returns `None` if no such holder
    /// responds.
    pub async fn look_up(&self, keys: Vec<Vec<u8>>) -> Option<Vec<Write>> {
        self.local_map.look_up(keys).await
    }
}

/// Encodes an insertion, or a removal if `value` is `None`.
fn encode_change<K: Shareable, V: Shareable>(
    key: &K,
    value: Option<&V>,
) -> Result<(Vec<u8>, Option<Vec<u8>>), ShareError> {
    let key = encode_readable(key)?;
    let value = match value {
        Some(value) => Some(encode_readable(value)?),
        None => None,
    };
    Ok((key, value))
}
