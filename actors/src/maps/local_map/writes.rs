//! Applies local writes and writes from peers to this node's copy of a map.
//!
//! Each write has a timestamp, in microseconds since 1970, and the latest write to a key wins.

use std::sync::atomic::Ordering::Relaxed;

use memberlist_protocol::internal::lock;
use memberlist_protocol::sync::lww_map::{Applied, Digest, Key, LwwMap, NoRoom, OVERHEAD, Page, Write};

use super::budget::Writer;
use super::contents::{Contents, Phase};
use super::{LocalMap, MAX_CLOCK_SKEW};
use crate::metrics::DropReason;
use crate::public_types::{MissingReason, SendError, ShareError};
use crate::runtime::slices::let_waiters_lock;

/// Maximum size of a map entry, in bytes.
const MAX_ENTRY_SIZE: usize = 1 << 20;

/// The size of the entries that are cleared under one lock, in bytes.
const CLEARED_PAGE_BYTES: usize = 256 << 10;

/// The size of the entries that are listed under one lock, in bytes.
const READ_PAGE_BYTES: usize = 1 << 20;

/// The hard limit on how far in the future a write's timestamp may be: 1,000 years, in microseconds. The
/// limit ensures that every accepted write can still be overwritten by a write with a higher timestamp.
const MAX_FUTURE: u64 = MAX_CLOCK_SKEW * 24 * 365 * 1000;

/// The timestamp of a default value. Every other write is later.
pub(crate) const DEFAULT_TIME: u64 = 0;

/// The outcome of merging a peer's writes. Each field counts writes.
#[derive(Clone, Copy, Default)]
pub(crate) struct Merged {
    pub(crate) new: usize,
    pub(crate) without_room: usize,
    pub(crate) oversized: usize,
    /// Writes whose timestamps are too far in the future. A later repair fetches them again.
    pub(crate) deferred: usize,
    pub(crate) expired: usize,
}

impl Merged {
    /// Returns one reason why writes were refused, or `None` if no write was refused.
    pub(crate) fn refusal(&self) -> Option<MissingReason> {
        if self.without_room > 0 {
            Some(MissingReason::Full)
        } else if self.oversized > 0 {
            Some(MissingReason::TooLarge)
        } else if self.deferred > 0 {
            Some(MissingReason::Deferred)
        } else if self.expired > 0 {
            Some(MissingReason::Expired)
        } else {
            None
        }
    }
}

impl LocalMap {
    /// Calls `new_value` with the current map, and stores the result under `key`. If the result is `None`, the
    /// key is removed.
    pub(crate) fn write(
        &self,
        key: &[u8],
        new_value: impl FnOnce(&LwwMap) -> Option<Vec<u8>>,
    ) -> Result<(), ShareError> {
        self.update(|contents, now| {
            self.check_writable(contents)?;
            let value = new_value(&contents.map);
            self.check_size(key, value.as_deref())?;
            self.set(contents, key, value.as_deref(), now)
        })
    }

    /// Stores `value` with the earliest possible timestamp, unless the key has a value or a tombstone.
    pub(crate) fn write_default(&self, key: &[u8], value: &[u8]) -> Result<(), ShareError> {
        if self.options.ttl.is_some() {
            return Err(ShareError::Options(
                "a value with a TTL cannot store defaults; use `unwrap_or` on each read",
            ));
        }
        self.check_size(key, Some(value))?;

        self.update(|contents, _| {
            self.check_writable(contents)?;
            if contents.map.get(key).is_some() {
                return Ok(());
            }
            self.set(contents, key, Some(value), DEFAULT_TIME)
        })
    }

    /// Stores a `value` that was derived from `source`, with the timestamp of `source`. The value from the latest source
    /// therefore wins. `source` is pushed first, because a peer that lacks it would misread the value.
    pub(crate) fn write_beside(&self, source: &Write, key: &[u8], value: &[u8]) -> Result<(), ShareError> {
        self.update(|contents, _| {
            self.check_writable(contents)?;
            let current = contents.map.get(key);
            if current.is_some_and(|current| current.value().is_some() && current.time() >= source.time()) {
                return Ok(());
            }
            contents.log.push(source.shared_key(), &contents.map);
            self.set(contents, key, Some(value), source.time())
        })
    }

    pub(crate) fn ensure_writable(&self) -> Result<(), ShareError> {
        self.check_writable(&self.contents())
    }

    fn check_size(&self, key: &[u8], value: Option<&[u8]>) -> Result<(), ShareError> {
        let len = OVERHEAD + key.len() + value.map_or(0, <[u8]>::len);
        let max = MAX_ENTRY_SIZE.min(self.node().shared.max_message() / 4);
        if len > max { Err(ShareError::TooLarge { len, max }) } else { Ok(()) }
    }

    /// Checks that this copy could take `changes` in their order, by applying them to a scratch map that has only
    /// their keys. The error has the index of the first change that would fail.
    pub(crate) fn check_changes(
        &self,
        changes: &[(Vec<u8>, Option<Vec<u8>>)],
    ) -> Result<(), (usize, ShareError)> {
        // Start from the current values of the keys, because a change frees the memory of the value that it replaces.
        let unlimited = usize::MAX;
        let mut scratch = if self.options.ttl.is_some() { LwwMap::expiring() } else { LwwMap::default() };
        for (key, _) in changes {
            if let Some(write) = self.read(|map| map.get(key).filter(|write| !map.is_old_tombstone(write))) {
                let _ = scratch.apply(write, unlimited);
            }
        }

        // The scratch map may grow by as much as the real map has free.
        let contents = self.contents();
        let free_bytes = self.budget().saturating_sub(contents.map.needed_memory());
        let tombstones = contents.map.recent_tombstones();
        drop(contents);
        let max_scratch_size = scratch.memory().saturating_add(free_bytes);

        for (index, (key, value)) in changes.iter().enumerate() {
            self.check_size(key, value.as_deref()).map_err(|error| (index, error))?;
            let _ = scratch.set(key, value.as_deref(), 0, unlimited);
            if scratch.memory() > max_scratch_size {
                return Err((index, ShareError::Full { max: self.budget(), tombstones }));
            }
        }
        Ok(())
    }

    /// Removes all keys in this copy, one page at a time.
    pub(crate) fn clear(&self) -> Result<(), ShareError> {
        let mut cursor = None;
        loop {
            cursor = self.update(|contents, now| self.clear_page(contents, cursor.as_deref(), now))?;
            if cursor.is_none() {
                return Ok(());
            }
            let_waiters_lock();
        }
    }

    /// Removes one page of the keys that follow `after`. Returns the cursor for the next page, if there is one.
    fn clear_page(
        &self,
        contents: &mut Contents,
        after: Option<&[u8]>,
        now: u64,
    ) -> Result<Option<Vec<u8>>, ShareError> {
        self.check_writable(contents)?;
        let Page { writes, next } = contents.map.page(&Digest::default(), after, CLEARED_PAGE_BYTES);
        for write in &writes {
            if write.value().is_some() {
                self.set(contents, write.key(), None, now)?;
            }
        }
        Ok(next)
    }

    /// Returns all entries in key order. A large map is read one page at a time, so that it stays writable.
    pub(crate) fn entries(&self) -> Vec<Write> {
        let mut entries = Vec::new();
        let mut cursor = None;
        loop {
            let Page { writes, next } =
                self.read(|map| map.page(&Digest::default(), cursor.as_deref(), READ_PAGE_BYTES));
            entries.extend(writes.into_iter().filter(|write| write.value().is_some()));
            if next.is_none() {
                return entries;
            }
            cursor = next;
        }
    }

    /// Removes the key of `write` with the earliest possible timestamp, so that any later write wins.
    pub(crate) fn remove_version(&self, write: &Write) {
        self.update(|contents, _| {
            if self.check_writable(contents).is_err() {
                return;
            }
            let is_latest = contents.map.get(write.key()).as_ref() == Some(write);
            if is_latest {
                // The map raises this timestamp to just after that of `write`. The removal cannot fail for lack of
                // memory, because the key has a value.
                let _ = self.set(contents, write.key(), None, 0);
            }
        });
    }

    /// Lets all writes before `time` expire early, and counts the removed entries as evicted.
    pub(crate) fn evict_before(&self, time: u64) {
        let evicted = self.update(|contents, _| {
            let old_len = contents.map.len();
            // A new revision makes the map's file store the new expiry cutoff.
            contents.revision += 1;
            self.with_eviction(contents, |contents| contents.expire(time));
            old_len - contents.map.len()
        });
        lock(&self.health).evictions += evicted as u64;
    }

    fn check_writable(&self, contents: &Contents) -> Result<(), ShareError> {
        if self.node().core.stopped.load(Relaxed) {
            Err(SendError::Stopped.into())
        } else if contents.phase != Phase::Running {
            Err(ShareError::Closed)
        } else if self.common.is_leaving() {
            Err(SendError::Leaving.into())
        } else {
            Ok(())
        }
    }

    /// Stores a local write within the memory budget. A `value` of `None` removes the key.
    fn set(
        &self,
        contents: &mut Contents,
        key: &[u8],
        value: Option<&[u8]>,
        now: u64,
    ) -> Result<(), ShareError> {
        let room = self.room(contents, Writer::ThisNode);
        let result = self.with_eviction(contents, |contents| contents.set(key, value, now, room));

        match result {
            Ok(Applied::Outdated | Applied::Expired) => Err(ShareError::Clock),
            Ok(_) => Ok(()),
            Err(NoRoom(_)) => {
                self.node().core.counters.count_drop(DropReason::Unshared);
                Err(ShareError::Full { max: self.budget(), tombstones: contents.map.recent_tombstones() })
            }
        }
    }

    /// Merges a peer's writes into this copy.
    ///
    /// A write is deferred if its timestamp is too far in the future. There are two exceptions:
    /// `trusts_timestamps` is set, or this copy already has the key. The second exception lets removals take
    /// effect on a node whose clock is behind.
    pub(crate) fn merge(&self, writes: Vec<Write>, trusts_timestamps: bool) -> Merged {
        let trusts_timestamps = trusts_timestamps || self.options.accepts_future_writes;
        let mut merged = Merged::default();
        self.update(|contents, now| {
            for write in writes {
                if write.size() > MAX_ENTRY_SIZE {
                    merged.oversized += 1;
                    continue;
                }
                if must_defer(&write, &contents.map, now, trusts_timestamps) {
                    merged.deferred += 1;
                    continue;
                }

                // No comparison shows the peer that it lacks an old tombstone, so the tombstone is pushed again.
                if let Some(key) = overriding_old_tombstone(&write, &contents.map) {
                    contents.log.push(key, &contents.map);
                    self.schedule();
                    continue;
                }

                match self.apply(contents, write) {
                    Ok(Applied::Outdated) => {}
                    Ok(Applied::Expired) => merged.expired += 1,
                    Ok(_) => merged.new += 1,
                    Err(NoRoom(_)) => merged.without_room += 1,
                }
            }
        });
        merged
    }
}

/// Returns the key of a peer's value, if an old tombstone overrides that value.
fn overriding_old_tombstone(write: &Write, map: &LwwMap) -> Option<Key> {
    if write.value().is_none() || write.time() >= map.old_before() {
        return None;
    }
    let current = map.get(write.key())?;
    (map.is_old_tombstone(&current) && current.time() > write.time()).then(|| current.shared_key())
}

/// Returns whether the timestamp of a peer's write is too far in the future.
fn must_defer(write: &Write, map: &LwwMap, now: u64, trusts_timestamps: bool) -> bool {
    let time_ahead = write.time().saturating_sub(now);
    if time_ahead > MAX_FUTURE {
        return true;
    }
    time_ahead > MAX_CLOCK_SKEW && !trusts_timestamps && map.get(write.key()).is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_refused_write_refuses_its_batch() {
        let merged = Merged { new: 1, ..Merged::default() };
        assert_eq!(merged.refusal(), None);
        assert_eq!(Merged { without_room: 1, ..merged }.refusal(), Some(MissingReason::Full));
        assert_eq!(Merged { oversized: 1, ..merged }.refusal(), Some(MissingReason::TooLarge));
        assert_eq!(Merged { deferred: 1, ..merged }.refusal(), Some(MissingReason::Deferred));
        assert_eq!(Merged { expired: 1, ..merged }.refusal(), Some(MissingReason::Expired));
    }
}
