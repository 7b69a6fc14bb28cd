//! The mutable state of one copy of a map. Times are microseconds since 1970.

use std::mem::take;

use memberlist_protocol::sync::lww_map::eviction::Cutoffs;
use memberlist_protocol::sync::lww_map::{Applied, Digest, Key, LwwMap, NoRoom, OVERHEAD, Page, Room, Write};
use tokio::sync::broadcast;

use super::history::History;
use super::write_log::WriteLog;
use crate::public_types::MapEvent;
use crate::runtime::slices::drop_in_background;

/// Maximum number of queued events per receiver.
const MAX_EVENTS: usize = 1024;

/// The number of unsaved keys that are tracked in addition to the number of entries.
const MIN_UNSAVED: usize = 1024;

pub(super) struct Contents {
    pub(super) map: LwwMap,
    pub(super) log: WriteLog,
    pub(super) history: History,
    /// A counter that is incremented by every change that must be saved to the map's file.
    pub(super) revision: u64,
    /// A counter that is incremented by every change that is visible to readers.
    pub(super) visible_changes: u64,
    pub(super) phase: Phase,
    /// Whether the last update has left expired entries or tombstones for later.
    pub(super) has_expiry_backlog: bool,
    /// The keys that have changed since the last save, or `None` if the next save must write all entries.
    unsaved: Option<Vec<Key>>,
    /// The channel for change events. It is created when the application first subscribes.
    events: Option<broadcast::Sender<MapEvent<Key>>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Running,
    /// The map is being handed off to another member, and local writes are rejected.
    Closing,
    Closed,
}

impl Contents {
    pub(super) fn new(map: LwwMap, origin: u64) -> Self {
        let (log, history) = (WriteLog::default(), History { origin, gap: None });
        Self {
            map,
            log,
            history,
            revision: 0,
            visible_changes: 0,
            phase: Phase::Running,
            has_expiry_backlog: false,
            unsaved: None,
            events: None,
        }
    }

    /// Frees all memory, and closes the event channel.
    pub(super) fn close(&mut self) {
        let len = self.map.len() + self.map.tombstones();
        drop_in_background((take(&mut self.map), take(&mut self.log), self.unsaved.take()), len);
        (self.phase, self.events) = (Phase::Closed, None);
    }

    pub(super) fn subscribe(&mut self) -> broadcast::Receiver<MapEvent<Key>> {
        if self.phase == Phase::Closed {
            return broadcast::channel(1).1;
        }
        self.events.get_or_insert_with(|| broadcast::Sender::new(MAX_EVENTS)).subscribe()
    }

    pub(super) fn apply(&mut self, write: Write, room: Room) -> Result<Applied, NoRoom> {
        let key = self.needs_keys().then(|| write.shared_key());
        let applied = self.map.apply(write, room)?;
        self.record(applied, key);
        Ok(applied)
    }

    /// Stores a write of this node, and adds it to the write log.
    pub(super) fn set(
        &mut self,
        key: &[u8],
        value: Option<&[u8]>,
        now: u64,
        room: Room,
    ) -> Result<Applied, NoRoom> {
        let (applied, key) = self.map.set(key, value, now, room)?;
        self.record(applied, self.needs_keys().then(|| key.clone()));
        if !matches!(applied, Applied::Outdated | Applied::Expired) {
            self.log.push(key, &self.map);
        }
        Ok(applied)
    }

    fn needs_keys(&self) -> bool {
        self.events.is_some() || self.unsaved.is_some()
    }

    /// Records the effect of a write. `key` is set if the map [needs it](Self::needs_keys).
    fn record(&mut self, applied: Applied, key: Option<Key>) {
        match applied {
            Applied::Outdated | Applied::Expired => return,
            Applied::Unchanged => {}
            Applied::Written => self.publish(key.clone().map(MapEvent::Written)),
            Applied::Removed => self.publish(key.clone().map(MapEvent::Removed)),
        }
        self.revision += 1;
        self.unsaved.iter_mut().zip(key).for_each(|(unsaved, key)| unsaved.push(key));
        // The list must not grow without limit while the disk hangs.
        let max = MIN_UNSAVED + self.map.len() + self.map.tombstones();
        if let Some(keys) = self.unsaved.take_if(|keys| keys.len() > max) {
            drop_in_background(keys, max);
        }
    }

    /// Returns the keys that have changed since the last call, or `None` if all entries must be saved. Changes are
    /// tracked only while the map has at least the size `journal_from`.
    pub(super) fn take_unsaved(&mut self, journal_from: usize) -> Option<Vec<Key>> {
        std::mem::replace(&mut self.unsaved, (self.map.size() >= journal_from).then(Vec::new))
    }

    /// Evicts entries until the map fits into `budget`.
    pub(super) fn evict(&mut self, budget: usize, now: u64) {
        let visible_changes = &mut self.visible_changes;
        self.map.evict(budget, now, |_| *visible_changes += 1);
    }

    /// Removes all writes with a timestamp earlier than `before`, and rejects such writes from then on.
    pub(super) fn expire(&mut self, before: u64) {
        let (events, visible_changes) = (&self.events, &mut self.visible_changes);
        self.map.expire_writes(before, |key| {
            *visible_changes += 1;
            if let Some(events) = events {
                let _ = events.send(MapEvent::Expired(key));
            }
        });
    }

    /// Removes a write that was restored from an outdated file, without leaving a tombstone.
    pub(super) fn forget(&mut self, write: &Write) {
        self.map.forget(write.key());
        // A journal cannot express this.
        self.unsaved = None;
        self.revision += 1;
        if write.value().is_some() {
            self.publish(Some(MapEvent::Removed(write.shared_key())));
        }
    }

    pub(super) fn set_history(&mut self, history: History) {
        self.revision += u64::from(history != self.history);
        self.history = history;
    }

    /// Returns the checksum of the writes from `since` and `cutoffs` onwards.
    ///
    /// If too many writes are older, for example because a peer has a much shorter TTL, this method and the next two
    /// do not leave them out. The copies then appear to differ, and a repair transfers all newer writes.
    pub(super) fn checksum_within(&self, since: u64, cutoffs: Cutoffs) -> u64 {
        self.map.checksum_within(if self.map.is_quick_to_compare(since) { since } else { 0 }, cutoffs)
    }

    pub(super) fn digest_within(&self, since: u64, cutoffs: Cutoffs, max: usize) -> Digest {
        if self.map.is_quick_to_compare(since) {
            self.map.digest_within(since, cutoffs, max)
        } else {
            Digest::default()
        }
    }

    pub(super) fn page_within(
        &self,
        since: u64,
        cutoffs: Cutoffs,
        other: &Digest,
        after: Option<&[u8]>,
        max: usize,
    ) -> Page {
        let other = if self.map.is_quick_to_compare(since) { other } else { &Digest::default() };
        self.map.page_within(since, cutoffs, other, after, max)
    }

    /// Reads a batch of writes from the write log, starting at position `from`. Returns the batch and the
    /// start position of the next batch.
    ///
    /// The batch contains only the latest write for each key. Its size is at most `max_bytes`, unless it
    /// consists of a single larger write.
    pub(super) fn batch(&self, from: u64, max_bytes: usize) -> (Vec<Write>, u64) {
        let (mut writes, mut bytes, mut end) = (Vec::new(), 0, from);
        for (after, key) in self.log.since(from) {
            // An expired write counts too, so that the number of lookups is limited.
            let write = self.map.get(key);
            bytes += write.as_ref().map_or(OVERHEAD + key.len(), Write::size);
            if bytes > max_bytes && end > from {
                break;
            }
            writes.extend(write);
            end = *after;
        }
        writes.sort_unstable_by(|one, other| one.key().cmp(other.key()));
        writes.dedup_by(|one, other| one.key() == other.key());
        (writes, end)
    }

    fn publish(&mut self, event: Option<MapEvent<Key>>) {
        self.visible_changes += 1;
        if let (Some(events), Some(event)) = (&self.events, event) {
            // This fails only if all receivers were dropped.
            let _ = events.send(event);
        }
    }
}
