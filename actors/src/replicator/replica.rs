//! This node's copy of one map. The application's threads read and write it directly, and Replicator merges into it.

use std::hash::Hasher;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard};
use std::time::{Duration, SystemTime};

use memberlist_protocol::membership::Name;
use memberlist_protocol::sync::lww_map::{Applied, Key, LwwMap, NoRoom, Room, Write};
use memberlist_protocol::wire::schema::Schema;
use memberlist_protocol::wire::schema::compare::compare;
use siphasher::sip::SipHasher13;
use tokio::sync::broadcast;

use super::contents::{Contents, Phase};
use super::options::{Budget, MapOptions};
use crate::core::{Follower, Latest, LogLine, log};
use crate::messages::ToReplicator;
use crate::metrics::{DropReason, MapMetrics};
use crate::network::Network;
use crate::node::NodeShared;
use crate::supervisor::lock;
use crate::types::{MapEvent, MissingReason, SendError, ShareError, Stopped, SyncState};

/// Maximum size of an entry, in bytes.
const MAX_ENTRY: usize = 1 << 20;

/// A time that is further ahead than this, in microseconds, comes from a wrong clock.
pub(super) const MAX_CLOCK_SKEW: u64 = 3600 * 1_000_000;

/// A write that is further ahead than this (1,000 years) is never accepted, so that a later write can always outrank it.
const MAX_FUTURE: u64 = MAX_CLOCK_SKEW * 24 * 365 * 1000;

/// This many keys are checked at first, and later one in this many.
const KEY_SAMPLE: usize = 64;

/// What all copies on one node have in common.
pub(super) struct Common {
    pub(super) node: Arc<NodeShared>,
    pub(super) clock: Arc<dyn Network>,
    /// The bytes and tombstones of the maps that share `max_shared_state`.
    pub(super) pooled_bytes: AtomicUsize,
    pub(super) pooled_tombstones: AtomicUsize,
    /// The number of leaves in progress.
    pub(super) leaves: AtomicUsize,
}

/// The state that handles wait for.
pub(crate) struct Status {
    /// The result of opening, once it is known.
    pub(crate) opened: Option<Result<(), ShareError>>,
    pub(crate) sync_state: SyncState,
    pub(crate) is_closed: bool,
}

pub(crate) struct Replica {
    /// Unique within the node, also if the name is closed and opened again.
    pub(super) number: u64,
    pub(crate) name: Name,
    pub(crate) options: MapOptions,
    /// The shape of the keys as its message, and the shape of the values as its result.
    pub(crate) types: Schema,
    pub(super) fingerprint: u32,
    pub(crate) status: Latest<Status>,
    /// The metrics that only Replicator knows.
    pub(super) health: Mutex<MapMetrics>,
    /// When the copy was created, in microseconds since 1970.
    pub(super) created: u64,
    /// Distinguishes this copy from all others, also from an earlier one of this node.
    pub(crate) writer_id: u64,
    /// The number of keys that were inserted, for sampling.
    inserted_keys: AtomicUsize,
    common: Arc<Common>,
    contents: RwLock<Contents>,
    changed: Latest<()>,
    /// Whether an `Advance` for this map is in Replicator's inbox.
    is_scheduled: AtomicBool,
}

/// The result of merging a peer's writes, as numbers of writes.
#[derive(Clone, Copy, Default)]
pub(super) struct Merged {
    pub(super) new: usize,
    pub(super) without_room: usize,
    pub(super) oversized: usize,
    pub(super) deferred: usize,
    pub(super) expired: usize,
}

impl Merged {
    pub(super) fn refusal(&self) -> Option<MissingReason> {
        [
            (self.without_room, MissingReason::Full),
            (self.oversized, MissingReason::TooLarge),
            (self.deferred, MissingReason::Deferred),
            (self.expired, MissingReason::Expired),
        ]
        .into_iter()
        .find_map(|(count, reason)| (count > 0).then_some(reason))
    }
}

#[derive(Clone, Copy)]
pub(super) enum Writer {
    ThisNode,
    Peer,
}

impl Replica {
    pub(super) fn new(common: Arc<Common>, name: &str, types: Schema, options: MapOptions) -> Self {
        let mut hasher = SipHasher13::new();
        hasher.write(&types.to_bytes());
        let map = if options.ttl.is_some() { LwwMap::expiring() } else { LwwMap::default() };
        let (number, created, local) =
            (common.node.number(), common.now(), common.node.view().local().id.clone());
        // Nodes with the same `rng_seed` have the same run.
        let mut writer = SipHasher13::new();
        writer.write(local.name().as_bytes());
        [local.run(), number, created].into_iter().for_each(|part| writer.write_u64(part));
        Self {
            number,
            writer_id: writer.finish(),
            inserted_keys: AtomicUsize::new(0),
            name: name.into(),
            options,
            types,
            fingerprint: hasher.finish() as u32,
            status: Latest::new(Status { opened: None, sync_state: SyncState::Unsynced, is_closed: false }),
            health: Mutex::default(),
            created,
            common,
            contents: RwLock::new(Contents::new(map, created)),
            changed: Latest::new(()),
            is_scheduled: AtomicBool::new(false),
        }
    }

    pub(crate) fn node(&self) -> &Arc<NodeShared> {
        &self.common.node
    }

    /// The time of day, in microseconds since 1970.
    pub(super) fn now(&self) -> u64 {
        self.common.now()
    }

    /// The TTL, in microseconds.
    pub(super) fn ttl(&self) -> Option<u64> {
        self.options.ttl.map(microseconds)
    }

    /// The lifetime of a tombstone without a TTL, in microseconds.
    pub(super) fn retention(&self) -> u64 {
        microseconds(self.node().config.dead_retention)
    }

    pub(crate) fn sync_state(&self) -> SyncState {
        self.status.borrow().sync_state
    }

    pub(crate) async fn synced(&self) -> Result<(), Stopped> {
        let (mut status, mut closing) = (self.status.follow(), self.node().closing.follow());
        tokio::select! {
            biased;
            _ = status.until(|status| status.sync_state.is_synced() || status.is_closed) => {}
            _ = closing.until(|closing| *closing) => {}
        }
        if self.sync_state().is_synced() { Ok(()) } else { Err(Stopped) }
    }

    /// Counts an insertion, and returns whether the encoding of its key is to be checked.
    pub(crate) fn should_check_key(&self) -> bool {
        let count = self.inserted_keys.fetch_add(1, Relaxed);
        count < KEY_SAMPLE || count.is_multiple_of(KEY_SAMPLE)
    }

    pub(super) fn is_open(&self) -> bool {
        self.status.borrow().opened.is_some()
    }

    /// Returns whether the node is leaving, or the map is being closed.
    pub(super) fn is_ending(&self) -> bool {
        self.common.is_leaving() || self.contents().phase != Phase::Running
    }

    /// Reads the entries that have not expired.
    pub(crate) fn read<R>(&self, look: impl FnOnce(&LwwMap) -> R) -> R {
        let before = self.ttl().map(|ttl| self.now().saturating_sub(ttl));
        let contents = self.contents();
        if before.is_some_and(|before| contents.map.oldest_indexed().is_some_and(|oldest| oldest < before)) {
            drop(contents);
            return self.update(|contents, _| look(&contents.map));
        }
        look(&contents.map)
    }

    pub(crate) fn watch(&self) -> Follower<()> {
        self.changed.follow()
    }

    pub(crate) fn subscribe(&self) -> broadcast::Receiver<MapEvent<Key>> {
        self.update(|contents, _| contents.subscribe())
    }

    /// Replaces the value of a key by what `value` makes of it. `None` removes the key.
    pub(crate) fn write(
        &self,
        key: &[u8],
        value: impl FnOnce(&LwwMap) -> Option<Vec<u8>>,
    ) -> Result<(), ShareError> {
        self.update(|contents, now| {
            self.check_writable(contents)?;
            let write = contents.map.write(key, value(&contents.map).as_deref(), now);
            let (len, max) = (write.size(), MAX_ENTRY.min(self.node().max_message() / 4));
            if len > max {
                return Err(ShareError::TooLarge { len, max });
            }
            self.apply_own(contents, write)
        })
    }

    /// Removes all keys that this copy has.
    pub(crate) fn clear(&self) -> Result<(), ShareError> {
        self.update(|contents, now| {
            self.check_writable(contents)?;
            let keys: Vec<_> = contents.map.entries().map(|write| write.shared_key()).collect();
            keys.iter().try_for_each(|key| self.apply_own(contents, contents.map.write(key, None, now)))
        })
    }

    fn check_writable(&self, contents: &Contents) -> Result<(), ShareError> {
        if self.node().stopped.load(Relaxed) {
            Err(SendError::Stopped.into())
        } else if contents.phase != Phase::Running {
            Err(ShareError::Closed)
        } else if self.common.is_leaving() {
            Err(SendError::Leaving.into())
        } else {
            Ok(())
        }
    }

    fn apply_own(&self, contents: &mut Contents, write: Write) -> Result<(), ShareError> {
        let key = write.shared_key();
        match self.apply(contents, write, Writer::ThisNode) {
            Ok(Applied::Outdated | Applied::Expired) => Err(ShareError::Clock),
            Ok(_) => {
                contents.log.push(key, contents.map.size());
                Ok(())
            }
            Err(NoRoom(_)) => {
                self.node().counters.drop(DropReason::Unshared);
                let tombstones = match self.options.budget {
                    Budget::Own(_) => contents.map.tombstones(),
                    Budget::Pooled => self.common.pooled_tombstones.load(Relaxed),
                };
                Err(ShareError::Full { max: self.budget(), tombstones })
            }
        }
    }

    /// Merges a peer's writes. Writes from the future are deferred, unless the peer `vouches` for them.
    pub(super) fn merge(&self, writes: Vec<Write>, vouches: bool) -> Merged {
        let mut merged = Merged::default();
        self.update(|contents, now| {
            for write in writes {
                let ahead = write.time().saturating_sub(now);
                if write.size() > MAX_ENTRY {
                    merged.oversized += 1;
                // A write to a known key is accepted, so that a removal reaches a node whose own clock is behind.
                } else if ahead > MAX_FUTURE
                    || ahead > MAX_CLOCK_SKEW && !vouches && contents.map.get(write.key()).is_none()
                {
                    merged.deferred += 1;
                } else {
                    match self.apply(contents, write, Writer::Peer) {
                        Ok(Applied::Outdated) => {}
                        Ok(Applied::Expired) => merged.expired += 1,
                        Ok(_) => merged.new += 1,
                        Err(NoRoom(_)) => merged.without_room += 1,
                    }
                }
            }
        });
        merged
    }

    pub(super) fn apply(
        &self,
        contents: &mut Contents,
        write: Write,
        writer: Writer,
    ) -> Result<Applied, NoRoom> {
        let free = self.limit(writer).saturating_sub(self.budget_used(contents));
        let room = if self.options.has_own_budget() { Room::Memory(free) } else { Room::Size(free) };
        self.account(contents, |contents| contents.apply(write, room))
    }

    /// Nodes that write concurrently can exceed the budget together, and must still converge. Peers therefore get more.
    pub(super) fn limit(&self, writer: Writer) -> usize {
        match (writer, self.options.budget) {
            (Writer::ThisNode, _) => self.budget(),
            (Writer::Peer, Budget::Own(max)) => max.saturating_add(max / 4),
            (Writer::Peer, Budget::Pooled) => self.budget().saturating_mul(2),
        }
    }

    pub(super) fn budget(&self) -> usize {
        match self.options.budget {
            Budget::Own(max) => max,
            Budget::Pooled => self.node().config.max_shared_state,
        }
    }

    pub(super) fn budget_used(&self, contents: &Contents) -> usize {
        match self.options.budget {
            Budget::Own(_) => contents.map.memory(),
            Budget::Pooled => self.common.pooled_bytes.load(Relaxed),
        }
    }

    /// Runs a change of the map's size, and updates the totals of the pool.
    pub(super) fn account<R>(&self, contents: &mut Contents, change: impl FnOnce(&mut Contents) -> R) -> R {
        let (bytes, tombstones) = (contents.map.size(), contents.map.tombstones());
        let result = change(contents);
        if self.options.budget == Budget::Pooled {
            for (total, before, after) in [
                (&self.common.pooled_bytes, bytes, contents.map.size()),
                (&self.common.pooled_tombstones, tombstones, contents.map.tombstones()),
            ] {
                if before != after {
                    // Atomic addition wraps, so this also subtracts.
                    total.fetch_add(after.wrapping_sub(before), Relaxed);
                }
            }
        }
        result
    }

    /// The contents, which may include expired entries.
    pub(super) fn contents(&self) -> RwLockReadGuard<'_, Contents> {
        self.contents.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Expires old writes, runs a change with the current time, and then wakes watchers and Replicator if necessary.
    pub(super) fn update<R>(&self, change: impl FnOnce(&mut Contents, u64) -> R) -> R {
        let now = self.now();
        let mut contents = self.contents.write().unwrap_or_else(PoisonError::into_inner);
        let (revision, visible_changes) = (contents.revision, contents.visible_changes);
        self.account(&mut contents, |contents| self.expire(contents, now));
        let result = change(&mut contents, now);
        let (is_revised, is_visible) =
            (contents.revision != revision, contents.visible_changes != visible_changes);
        drop(contents);
        if is_visible {
            self.changed.replace(());
        }
        if is_revised {
            self.schedule();
        }
        result
    }

    fn expire(&self, contents: &mut Contents, now: u64) {
        let expired_before = self.ttl().map_or(0, |ttl| now.saturating_sub(ttl));
        // Otherwise a clock that was far ahead once would make this copy refuse correct writes for as long.
        if contents.map.expired_before().saturating_sub(now) > MAX_CLOCK_SKEW {
            contents.map.reset_expired_before(expired_before);
            let name = &*self.name;
            log!(
                self.node(),
                LogLine::MapClock,
                warn,
                name,
                "this node's clock was set back by more than an hour"
            );
        }
        contents.history.end_gap(now, self.retention());
        if self.options.ttl.is_some() {
            contents.expire(expired_before);
        } else {
            // Other old files may still hold the entries that the tombstones of a restored copy have removed.
            let last_sync = contents.history.gap.map_or(now, |gap| gap.last_sync);
            contents.map.expire(last_sync.saturating_sub(self.retention()));
        }
    }

    /// Frees the contents, and ends watchers and tasks.
    pub(super) fn free(&self) {
        self.update(|contents, _| self.account(contents, Contents::close));
        self.status.modify(|status| (status.is_closed, status.sync_state) = (true, SyncState::Unsynced));
    }

    /// Gives Replicator a turn for this map.
    pub(super) fn schedule(&self) {
        if !self.is_scheduled.swap(true, SeqCst) {
            // This fails only if the node has stopped.
            let _ = self.node().mailboxes.replicator.insist(ToReplicator::Advance { map: self.number });
        }
    }

    /// Starts a turn: changes from now on schedule the next one.
    pub(super) fn begin_turn(&self) {
        self.is_scheduled.store(false, SeqCst);
    }

    /// Returns why entries of this copy cannot be exchanged with a copy that has these encoded types.
    pub(super) fn mismatch(&self, types: &[u8]) -> Option<String> {
        let Ok(other) = Schema::read(types) else { return Some("their description is malformed".to_owned()) };
        let differs = |what, own, other| {
            let why = compare(other, own).refused.or_else(|| compare(own, other).refused)?;
            Some(format!("in the {what} {why}"))
        };
        differs("keys", &self.types.message, &other.message)
            .or_else(|| differs("values", &self.types.result, &other.result))
    }

    pub(super) fn metrics(&self) -> MapMetrics {
        let (health, is_synced) = (lock(&self.health).clone(), self.sync_state().is_synced());
        let contents = self.contents();
        let bytes = if self.options.has_own_budget() { contents.map.memory() } else { contents.map.size() };
        MapMetrics {
            entries: contents.map.len() as u64,
            tombstones: contents.map.tombstones() as u64,
            bytes: bytes as u64,
            budget: self.budget() as u64,
            budget_used: self.budget_used(&contents) as u64,
            is_synced,
            ..health
        }
    }
}

impl Common {
    fn now(&self) -> u64 {
        microseconds(self.clock.time_of_day().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default())
    }

    fn is_leaving(&self) -> bool {
        self.leaves.load(SeqCst) > 0 || self.node.links.is_leaving()
    }
}

fn microseconds(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
