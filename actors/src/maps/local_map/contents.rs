//! The mutable state of one copy of a shared map: its entries, and the records of their changes that replication,
//! saving and subscribers need. Times are microseconds since 1970.
//!
//! Two copies compare only the writes that both keep: those from the expiry time `since` onwards, and from the eviction
//! `cutoffs` onwards. Leaving out many older writes would take too long, so each comparison has a fallback for that
//! case.

use std::mem::take;

use memberlist_protocol::sync::lww_map::eviction::Cutoffs;
use memberlist_protocol::sync::lww_map::{Applied, Digest, Key, LwwMap, NoRoom, OVERHEAD, Page, Write};
use tokio::sync::broadcast;

use super::write_log::WriteLog;
use crate::maps::history::History;
use crate::public_types::MapEvent;
use crate::runtime::slices::drop_in_background;

/// Maximum number of queued events per receiver.
const MAX_EVENTS: usize = 1024;

/// The number of unsaved keys that are tracked in addition to the number of entries.
const EXTRA_UNSAVED_KEYS: usize = 1024;

pub(crate) struct Contents {
    pub(crate) map: LwwMap,
    pub(crate) log: WriteLog,
    pub(crate) history: History,
    /// A counter that is incremented by every change that must be saved to the map's file.
    pub(crate) revision: u64,
    /// A counter that is incremented by every change that is visible to readers.
    pub(crate) visible_changes: u64,
    pub(crate) phase: Phase,
    /// Whether the last update has left expired entries or tombstones for later.
    pub(crate) has_expiry_backlog: bool,
    /// The keys that have changed since the last save, or `None` if the next save must write all entries.
    unsaved_keys: Option<Vec<Key>>,
    /// The channel for change events. It is created when the application first subscribes.
    events: Option<broadcast::Sender<MapEvent<Key>>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    Running,
    /// The map is being handed off to another member, and local writes are rejected.
    Closing,
    Closed,
}

impl Contents {
    pub(crate) fn new(map: LwwMap, origin: u64) -> Self {
        Self {
            map,
            log: WriteLog::default(),
            history: History { origin, gap: None },
            revision: 0,
            visible_changes: 0,
            phase: Phase::Running,
            has_expiry_backlog: false,
            unsaved_keys: None,
            events: None,
        }
    }

    /// Frees all memory, and closes the event channel.
    pub(crate) fn close(&mut self) {
        let len = self.map.len() + self.map.tombstones();
        let collections = (take(&mut self.map), take(&mut self.log), self.unsaved_keys.take());
        drop_in_background(collections, len);

        self.phase = Phase::Closed;
        self.events = None;
    }

    pub(crate) fn subscribe(&mut self) -> broadcast::Receiver<MapEvent<Key>> {
        if self.phase == Phase::Closed {
            let (_, closed_receiver) = broadcast::channel(1);
            return closed_receiver;
        }
        self.events.get_or_insert_with(|| broadcast::Sender::new(MAX_EVENTS)).subscribe()
    }

    /// Stores a write from a peer or a file. Unlike [`set`](Self::set), this does not add it to the write log.
    pub(crate) fn apply(&mut self, write: Write, room: usize) -> Result<Applied, NoRoom> {
        let key = self.needs_keys().then(|| write.shared_key());
        let applied = self.map.apply(write, room)?;
        self.record(applied, key);
        Ok(applied)
    }

    /// Stores a write of this node, and adds it to the write log.
    pub(crate) fn set(
        &mut self,
        key: &[u8],
        value: Option<&[u8]>,
        now: u64,
        room: usize,
    ) -> Result<Applied, NoRoom> {
        let (applied, key) = self.map.set(key, value, now, room)?;
        let tracked_key = self.needs_keys().then(|| key.clone());
        self.record(applied, tracked_key);

        let is_stored = !matches!(applied, Applied::Outdated | Applied::Expired);
        if is_stored {
            self.log.push(key, &self.map);
        }
        Ok(applied)
    }

    /// Returns whether subscribers or the next save need to know which keys have changed.
    fn needs_keys(&self) -> bool {
        self.events.is_some() || self.unsaved_keys.is_some()
    }

    /// Records the effect of a write. `key` is set if the map [needs it](Self::needs_keys).
    fn record(&mut self, applied: Applied, key: Option<Key>) {
        match applied {
            Applied::Outdated | Applied::Expired => return,
            // Readers see no change, but the newer timestamp must be saved.
            Applied::Unchanged => {}
            Applied::Written => self.publish(key.clone().map(MapEvent::Written)),
            Applied::Removed => self.publish(key.clone().map(MapEvent::Removed)),
        }

        self.revision += 1;
        if let Some(unsaved_keys) = &mut self.unsaved_keys
            && let Some(key) = key
        {
            unsaved_keys.push(key);
        }

        // The list must not grow without limit while the disk hangs. Once the list is dropped, the next save writes all
        // entries.
        let max_keys = EXTRA_UNSAVED_KEYS + self.map.len() + self.map.tombstones();
        if let Some(keys) = self.unsaved_keys.take_if(|keys| keys.len() > max_keys) {
            drop_in_background(keys, max_keys);
        }
    }

    /// Returns the keys that have changed since the last call, or `None` if all entries must be saved. Further
    /// changes are tracked only if the map has a size of at least `journal_from` bytes.
    pub(crate) fn take_unsaved(&mut self, journal_from: usize) -> Option<Vec<Key>> {
        let keys = self.unsaved_keys.take();
        if self.map.size() >= journal_from {
            self.unsaved_keys = Some(Vec::new());
        }
        keys
    }

    /// Evicts entries until the map fits into `budget`.
    pub(crate) fn evict(&mut self, budget: usize, now: u64) {
        self.map.evict(budget, now, |_| self.visible_changes += 1);
    }

    /// Removes all writes with a timestamp earlier than `before`, and rejects such writes from then on.
    pub(crate) fn expire(&mut self, before: u64) {
        self.map.expire_writes(before, |key| {
            self.visible_changes += 1;
            if let Some(events) = &self.events {
                let _ = events.send(MapEvent::Expired(key));
            }
        });
    }

    /// Removes a value that was restored from an outdated file, without leaving a tombstone.
    pub(crate) fn forget(&mut self, write: &Write) {
        self.map.forget(write.key());
        // A journal cannot express a removal without a tombstone, so the next save must write all entries.
        self.unsaved_keys = None;
        self.revision += 1;
        self.publish(Some(MapEvent::Removed(write.shared_key())));
    }

    pub(crate) fn set_history(&mut self, history: History) {
        if history != self.history {
            self.history = history;
            self.revision += 1;
        }
    }

    /// Returns the checksum of the writes from the time `since` and the eviction `cutoffs` onwards.
    ///
    /// If too many writes are older, for example because a peer has a much shorter TTL, the checksum includes
    /// them. The copies then appear to differ, and a repair transfers all newer writes.
    pub(crate) fn checksum_within(&self, since: u64, cutoffs: Cutoffs) -> u64 {
        let since = if self.map.is_quick_to_compare(since) { since } else { 0 };
        self.map.checksum_within(since, cutoffs)
    }

    /// Summarizes the writes from `since` and `cutoffs` onwards for a peer. If too many writes are older, returns
    /// the empty digest, which requests all of the peer's writes.
    pub(crate) fn digest_within(&self, since: u64, cutoffs: Cutoffs, max_buckets: usize) -> Digest {
        if self.map.is_quick_to_compare(since) {
            self.map.digest_within(since, cutoffs, max_buckets)
        } else {
            Digest::default()
        }
    }

    /// Returns the next page of the writes from `since` and `cutoffs` onwards that differ from `peer_digest`. If
    /// too many writes are older, the digest is ignored, and all writes count as different.
    pub(crate) fn page_within(
        &self,
        since: u64,
        cutoffs: Cutoffs,
        peer_digest: &Digest,
        after: Option<&[u8]>,
        max_bytes: usize,
    ) -> Page {
        let digest = if self.map.is_quick_to_compare(since) { peer_digest } else { &Digest::default() };
        self.map.page_within(since, cutoffs, digest, after, max_bytes)
    }

    /// Reads a batch of writes from the write log, starting at position `start`. Returns the batch and the
    /// start position of the next batch.
    ///
    /// The batch contains only the latest write for each key. Its size is at most `max_bytes`, unless it
    /// consists of a single larger write.
    pub(crate) fn batch(&self, start: u64, max_bytes: usize) -> (Vec<Write>, u64) {
        let mut writes = Vec::new();
        let mut bytes = 0;
        let mut end = start;
        for (position_after, key) in self.log.since(start) {
            let write = self.map.get(key);
            // An expired write counts too, so that the number of lookups is limited.
            bytes += write.as_ref().map_or(OVERHEAD + key.len(), Write::size);
            let is_first = end == start;
            if bytes > max_bytes && !is_first {
                break;
            }
            if let Some(write) = write {
                writes.push(write);
            }
            end = *position_after;
        }

        // The log may list a key several times, and each lookup has returned the same write.
        writes.sort_unstable_by(|left, right| left.key().cmp(right.key()));
        writes.dedup_by(|left, right| left.key() == right.key());
        (writes, end)
    }

    /// Counts a change that readers can see, and sends its event to any subscribers.
    fn publish(&mut self, event: Option<MapEvent<Key>>) {
        self.visible_changes += 1;
        if let Some(events) = &self.events
            && let Some(event) = event
        {
            // This fails only if all receivers were dropped.
            let _ = events.send(event);
        }
    }
}
