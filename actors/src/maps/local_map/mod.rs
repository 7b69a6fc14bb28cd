//! This node's copy of one shared map. The application's threads read and write the copy directly, and the
//! Replicator actor merges writes from peers into it.
//!
//! Every [update](LocalMap::update) first removes expired writes, so some readers use it to get a current expiry
//! cutoff.

use std::hash::Hasher;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, RwLock, RwLockReadGuard};
use std::time::{Duration, SystemTime};

use memberlist_protocol::internal::{ignore_poison, lock};
use memberlist_protocol::membership::{Name, NodeId};
use memberlist_protocol::sync::lww_map::{Key, LwwMap};
use memberlist_protocol::wire::schema::Schema;
use memberlist_protocol::wire::schema::compare::{Mismatch, compare};
use memberlist_protocol::wire::schema::description::Description;
use siphasher::sip::SipHasher13;
use tokio::sync::broadcast;

use self::contents::{Contents, Phase};
pub use self::options::MapOptions;
use crate::context::actor_messages::ToReplicator;
use crate::messaging::context::MessagingContext;
use crate::metrics::MapMetrics;
use crate::network::Network;
use crate::public_types::{MapEvent, ShareError, Stopped, SyncState};
use crate::runtime::slices::let_waiters_lock;
use crate::runtime::{Follower, Latest, LogLine, log};

pub(super) mod budget;
pub(super) mod contents;
pub(super) mod options;
mod write_log;
pub(super) mod writes;

/// Maximum tolerated difference between two nodes' clocks, in microseconds. A timestamp further in the future
/// indicates a wrong clock.
pub(super) const MAX_CLOCK_SKEW: u64 = 3600 * 1_000_000;

/// The minimum tolerance for the difference between two nodes' clocks, in microseconds. It applies even if
/// the map's TTL is shorter.
pub(super) const MIN_CLOCK_TOLERANCE: u64 = 1_000_000;

/// The number of entries that are expired or removed before the lock is released. This takes about a millisecond.
const MAX_CHANGED_PER_LOCK: usize = 1024;

/// Controls how many inserted keys are checked for a stable encoding. The first `KEY_SAMPLE` keys are all
/// checked. After that, one in every `KEY_SAMPLE` keys is checked.
const KEY_SAMPLE: usize = 64;

/// The state that is shared by all maps that are open on one node.
pub(super) struct Common {
    pub(super) node: Arc<MessagingContext>,
    pub(super) clock: Arc<dyn Network>,
    /// The number of in-progress calls to leave the cluster. Local writes are rejected while this is not
    /// zero.
    pub(super) leaves_in_progress: AtomicUsize,
    /// Whether a graceful shutdown has begun.
    pub(super) is_shutting_down: AtomicBool,
}

/// The lifecycle and sync status of this node's copy of a map. Map handles wait for changes to this status.
pub(crate) struct Status {
    /// The result of opening the map, or `None` while the map is still being opened.
    pub(crate) opened: Option<Result<(), ShareError>>,
    sync_state: SyncState,
    pub(crate) is_closed: bool,
}

pub(crate) struct LocalMap {
    /// The id of this copy within the node. A map that is closed and reopened gets a new id.
    pub(super) map_id: u64,
    pub(crate) name: Name,
    pub(crate) options: MapOptions,
    /// The map's key and value types. A `Schema` normally describes a message and its result. Here, the
    /// message part describes the keys, and the result part describes the values.
    pub(crate) types: Description,
    pub(super) encoded_types: Vec<u8>,
    /// A hash of `types`.
    pub(super) fingerprint: u32,
    pub(crate) status: Latest<Status>,
    /// The metrics that Replicator maintains.
    pub(super) health: Mutex<MapMetrics>,
    /// When the copy was created, in microseconds since 1970.
    pub(super) created: u64,
    /// An id that distinguishes this copy of the map from every other copy, including earlier copies on this
    /// node.
    pub(crate) writer_id: u64,
    /// The number of keys inserted so far. It determines which keys are checked for a stable encoding.
    inserted_keys: AtomicUsize,
    /// Whether a read has met a value that this node cannot decode.
    pub(crate) has_hidden_values: AtomicBool,
    /// Whether a holder of this evicting map has a larger budget.
    pub(crate) has_larger_holder: AtomicBool,
    /// Whether this copy was filled from a copy that had evicted entries, and is still fetching from other holders.
    pub(crate) has_unread_holder: AtomicBool,
    /// The highest expiry cutoff that this copy or a peer had during a pull, in microseconds since 1970.
    pub(crate) highest_cutoff: AtomicU64,
    pub(super) common: Arc<Common>,
    contents: RwLock<Contents>,
    /// Mirrors [`Contents::visible_changes`]. The session store reads this and `sync_state` of several maps for each
    /// request, and even a read lock would make its threads contend.
    visible_changes: AtomicU64,
    /// Mirrors [`Status::sync_state`].
    sync_state: AtomicU8,
    /// Notifies watchers of each change that readers can see.
    changed: Latest<()>,
    /// Whether Replicator's inbox already contains a `RunTurn` message, which asks Replicator to process
    /// this map.
    is_scheduled: AtomicBool,
}

impl LocalMap {
    pub(super) fn new(common: Arc<Common>, name: &str, types: Description, options: MapOptions) -> Self {
        let fingerprint = fingerprint(types.schema());
        let map = match options.eviction {
            Some(policy) => LwwMap::evicting(policy),
            None if options.ttl.is_some() => LwwMap::expiring(),
            None => LwwMap::default(),
        };

        let map_id = common.node.core.next_id();
        let created = common.now();
        let writer_id = writer_id(&common.node.core.view().local().id, map_id, created);

        Self {
            map_id,
            writer_id,
            inserted_keys: AtomicUsize::new(0),
            name: name.into(),
            options,
            encoded_types: types.to_bytes(),
            types,
            fingerprint,
            status: Latest::new(Status { opened: None, sync_state: SyncState::Unsynced, is_closed: false }),
            health: Mutex::default(),
            created,
            highest_cutoff: AtomicU64::new(0),
            has_hidden_values: AtomicBool::new(false),
            has_larger_holder: AtomicBool::new(false),
            has_unread_holder: AtomicBool::new(false),
            common,
            contents: RwLock::new(Contents::new(map, created)),
            visible_changes: AtomicU64::new(0),
            sync_state: AtomicU8::new(SyncState::Unsynced as u8),
            changed: Latest::new(()),
            is_scheduled: AtomicBool::new(false),
        }
    }

    pub(crate) fn node(&self) -> &Arc<MessagingContext> {
        &self.common.node
    }

    /// Returns the wall-clock time, in microseconds since 1970.
    pub(crate) fn now(&self) -> u64 {
        self.common.now()
    }

    /// Returns the TTL, in microseconds.
    pub(super) fn ttl(&self) -> Option<u64> {
        self.options.ttl.map(microseconds)
    }

    /// Returns the minimum time for which tombstones are kept if the map has no TTL, in microseconds.
    pub(crate) fn retention(&self) -> u64 {
        microseconds(self.node().core.config.dead_retention)
    }

    pub(crate) fn sync_state(&self) -> SyncState {
        match self.sync_state.load(Acquire) {
            state if state == SyncState::Synced as u8 => SyncState::Synced,
            state if state == SyncState::First as u8 => SyncState::First,
            _ => SyncState::Unsynced,
        }
    }

    pub(super) fn set_sync_state(&self, state: SyncState) {
        self.modify_status(|status| status.sync_state = state);
    }

    /// Changes the status, and updates the lock-free mirror of its sync state.
    fn modify_status(&self, change: impl FnOnce(&mut Status)) {
        self.status.modify(|status| {
            change(status);
            self.sync_state.store(status.sync_state as u8, Release);
        });
    }

    /// Returns whether the copy is neither synced nor closed.
    pub(crate) fn awaits_sync(&self) -> bool {
        let status = self.status.borrow();
        !status.sync_state.is_synced() && !status.is_closed
    }

    pub(crate) async fn synced(&self) -> Result<(), Stopped> {
        let mut status = self.status.follow();
        let mut closing = self.node().core.closing.follow();
        tokio::select! {
            biased;
            _ = status.until(|status| status.sync_state.is_synced() || status.is_closed) => {}
            _ = closing.until(|closing| *closing) => {}
        }
        if self.sync_state().is_synced() { Ok(()) } else { Err(Stopped) }
    }

    /// Increments the count of inserted keys. Returns true if the current key is one of the sampled keys that
    /// are checked for a stable encoding.
    pub(crate) fn should_check_key(&self) -> bool {
        let count = self.inserted_keys.fetch_add(1, Relaxed);
        count < KEY_SAMPLE || count.is_multiple_of(KEY_SAMPLE)
    }

    /// Returns whether opening the map has finished, with or without success.
    pub(super) fn is_open(&self) -> bool {
        self.status.borrow().opened.is_some()
    }

    pub(super) fn is_open_and_synced(&self) -> bool {
        self.is_open() && self.sync_state().is_synced()
    }

    pub(super) fn is_closed(&self) -> bool {
        self.status.borrow().is_closed
    }

    /// Returns true if the node is leaving or the map is being closed.
    pub(super) fn is_ending(&self) -> bool {
        self.common.is_leaving() || self.contents().phase != Phase::Running
    }

    /// Calls `reader` with the map, after removing all expired entries.
    pub(crate) fn read<R>(&self, reader: impl FnOnce(&LwwMap) -> R) -> R {
        loop {
            if let Some(contents) = self.contents_if_none_expired() {
                return reader(&contents.map);
            }

            // Each update removes a limited number of expired entries.
            let has_expiry_backlog = self.update(|contents, _| contents.has_expiry_backlog);
            if !has_expiry_backlog {
                return reader(&self.contents().map);
            }
            let_waiters_lock();
        }
    }

    /// A variant of [`read`](Self::read) for the node's thread, which must not sleep. The map may still have expired
    /// entries if thousands have expired together.
    pub(crate) fn peek<R>(&self, reader: impl FnOnce(&LwwMap) -> R) -> R {
        match self.contents_if_none_expired() {
            Some(contents) => reader(&contents.map),
            None => self.update(|contents, _| reader(&contents.map)),
        }
    }

    /// Takes the read lock. Returns `None` if the map has expired entries, which must be removed first.
    fn contents_if_none_expired(&self) -> Option<RwLockReadGuard<'_, Contents>> {
        let Some(ttl) = self.ttl() else { return Some(self.contents()) };
        let cutoff = self.now().saturating_sub(ttl);

        let contents = self.contents();
        let has_expired_entries = contents.map.oldest_indexed().is_some_and(|oldest| oldest < cutoff);
        if has_expired_entries { None } else { Some(contents) }
    }

    pub(crate) fn visible_changes(&self) -> u64 {
        self.visible_changes.load(Acquire)
    }

    pub(crate) fn origin(&self) -> u64 {
        self.contents().history.origin
    }

    pub(crate) fn holders(&self) -> u64 {
        lock(&self.health).holders
    }

    pub(crate) fn is_save_failing(&self) -> bool {
        lock(&self.health).is_save_failing
    }

    pub(crate) fn watch(&self) -> Follower<()> {
        self.changed.follow()
    }

    pub(crate) fn subscribe(&self) -> broadcast::Receiver<MapEvent<Key>> {
        self.update(|contents, _| contents.subscribe())
    }

    /// Returns the contents, which may include expired entries.
    pub(super) fn contents(&self) -> RwLockReadGuard<'_, Contents> {
        ignore_poison(self.contents.read())
    }

    /// Removes a limited number of expired writes, and then calls `change` with the contents and the current
    /// time. If anything changed, notifies watchers and Replicator.
    pub(super) fn update<R>(&self, change: impl FnOnce(&mut Contents, u64) -> R) -> R {
        let now = self.now();
        let mut contents = ignore_poison(self.contents.write());
        let old_revision = contents.revision;
        let old_visible_changes = contents.visible_changes;

        self.with_eviction(&mut contents, |contents| self.expire(contents, now));
        let result = change(&mut contents, now);

        let has_new_revision = contents.revision != old_revision;
        let has_visible_change = contents.visible_changes != old_visible_changes;
        self.visible_changes.store(contents.visible_changes, Release);
        drop(contents);

        // A watcher that is created after this check reads the contents afterwards.
        if has_visible_change && self.changed.has_followers() {
            self.changed.replace(());
        }
        if has_new_revision {
            self.schedule();
        }
        result
    }

    /// Removes a limited number of expired writes. In a map without a TTL, tombstones age instead. Also adapts the
    /// expiry cutoff to a clock that was set back, and forgets an offline period that is long past.
    fn expire(&self, contents: &mut Contents, now: u64) {
        let cutoff = self.ttl().map_or(0, |ttl| now.saturating_sub(ttl));
        if self.was_clock_set_back(contents, now) {
            // Otherwise this copy would reject valid writes until the clock caught up.
            contents.map.reset_expired_before(cutoff);
            let name = &*self.name;
            log!(
                self.node().core,
                LogLine::MapClock,
                warn,
                name,
                "this node's clock was set back by more than the TTL"
            );
        }
        contents.history.end_gap(now, self.retention());

        if self.options.ttl.is_some() {
            self.expire_entries(contents, cutoff, now);
        } else {
            self.age_tombstones(contents, now);
        }
    }

    /// Returns whether the map's expiry cutoff lies in the future.
    fn was_clock_set_back(&self, contents: &Contents, now: u64) -> bool {
        let is_before_cutoff =
            |time: u64| contents.map.expired_before().saturating_sub(time) > MIN_CLOCK_TOLERANCE;
        // The clock is read again, because this thread may have waited for the lock.
        is_before_cutoff(now) && is_before_cutoff(self.now())
    }

    fn expire_entries(&self, contents: &mut Contents, cutoff: u64, now: u64) {
        let limited_cutoff = contents.map.limit_expiry(cutoff, MAX_CHANGED_PER_LOCK);
        contents.has_expiry_backlog = limited_cutoff < cutoff;
        contents.expire(limited_cutoff);

        if self.options.eviction.is_some() {
            contents.evict(self.budget(), now);
        }
    }

    fn age_tombstones(&self, contents: &mut Contents, now: u64) {
        // A copy from an old file has a gap in its history. Its tombstones do not age beyond the file's last sync,
        // because other old files may still contain the removed entries.
        let last_sync = contents.history.gap.map_or(now, |gap| gap.last_sync);
        let cutoff = last_sync.saturating_sub(self.retention());

        contents.map.age_tombstones(cutoff, MAX_CHANGED_PER_LOCK);
        contents.has_expiry_backlog = contents.map.old_before() != cutoff;
    }

    /// Frees the map's contents, and stops the map's watchers and background tasks.
    pub(super) fn free(&self) {
        self.update(|contents, _| self.with_eviction(contents, Contents::close));
        self.modify_status(|status| {
            status.is_closed = true;
            status.sync_state = SyncState::Unsynced;
        });
    }

    /// Asks Replicator to process this map, unless such a request is already pending.
    pub(super) fn schedule(&self) {
        let was_scheduled = self.is_scheduled.swap(true, SeqCst);
        if !was_scheduled {
            let inbox = &self.node().shared.mailboxes.replicator;
            // This fails only if the node has stopped.
            let _ = inbox.push_unbounded(ToReplicator::RunTurn { map_id: self.map_id });
        }
    }

    /// Records that Replicator has started to process this map, so that any later change schedules the map
    /// again.
    pub(super) fn begin_turn(&self) {
        self.is_scheduled.store(false, SeqCst);
    }

    /// Compares a peer's key and value types, encoded in `types`, with this copy's types. Returns a
    /// description of the mismatch if they are incompatible.
    pub(super) fn type_mismatch(&self, types: &[u8]) -> Option<String> {
        let Ok(peer_types) = Description::read(types) else {
            return Some("the type description is malformed".to_owned());
        };
        // Each node must be able to read what the other one writes.
        let either_way =
            |peer: &_, local: &_| compare(peer, local).refused.or_else(|| compare(local, peer).refused);
        let mismatch = peer_types.compare(&self.types, |peer, local| Mismatch {
            message: either_way(&peer.message, &local.message),
            result: either_way(&peer.result, &local.result),
            ..Mismatch::default()
        });
        let in_keys = mismatch.message.map(|why| format!("in the keys {why}"));
        in_keys.or_else(|| mismatch.result.map(|why| format!("in the values {why}")))
    }

    pub(super) fn metrics(&self) -> MapMetrics {
        let health = lock(&self.health).clone();
        let is_synced = self.sync_state().is_synced();
        let contents = self.contents();

        MapMetrics {
            entries: contents.map.len() as u64,
            tombstones: contents.map.tombstones() as u64,
            bytes: contents.map.memory() as u64,
            budget: self.budget() as u64,
            budget_used: self.budget_needed(&contents) as u64,
            evictions: health.evictions + contents.map.evicted().unprotected,
            evictions_in_use: contents.map.evicted().protected,
            is_synced,
            ..health
        }
    }
}

impl Common {
    fn now(&self) -> u64 {
        let since_epoch = self.clock.time_of_day().duration_since(SystemTime::UNIX_EPOCH);
        microseconds(since_epoch.unwrap_or_default())
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.leaves_in_progress.load(SeqCst) > 0 || self.node.links.is_leaving()
    }
}

fn fingerprint(types: &Schema) -> u32 {
    let mut hasher = SipHasher13::new();
    hasher.write(&types.to_bytes());
    hasher.finish() as u32
}

/// Hashes more than the node's id, because nodes with the same `rng_seed` get the same id.
fn writer_id(node_id: &NodeId, map_id: u64, created: u64) -> u64 {
    let mut hasher = SipHasher13::new();
    hasher.write(node_id.name().as_bytes());
    hasher.write_u64(node_id.run());
    hasher.write_u64(map_id);
    hasher.write_u64(created);
    hasher.finish()
}

fn microseconds(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
