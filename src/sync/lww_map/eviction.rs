//! Maps that evict entries instead of refusing writes.
//!
//! Eviction leaves no tombstones. As with a TTL, a replica raises a cutoff time, drops the writes before it,
//! and ignores them from then on. Each replica has its own [`Cutoffs`], so two replicas compare only the
//! writes that both of them keep. All times are in microseconds since the Unix epoch.
//!
//! The map's [`Policy`] gives each entry a [`Rank`], which consists of an expiry time and a *class*. The
//! entries of the *protected* class are evicted after those of the *unprotected* class. An *item* of the
//! application, such as a session, may be stored in two entries, which are called *twins*.

use std::collections::{BTreeMap, BTreeSet};

use ecow::EcoBytes;
use serde::{Deserialize, Serialize};

use super::memory::{INDEX_ENTRY, Usage};
use super::{Key, LwwMap, Version, nth_before};

/// One minute, in microseconds.
const MINUTE: u64 = 60 * 1_000_000;

/// How long an expired entry is kept. It may still override older writes on a replica that is cut off.
const EXPIRED_RETENTION: u64 = 60 * MINUTE;

/// Replaces [`EXPIRED_RETENTION`] if protected entries would be evicted otherwise.
const MIN_EXPIRED_RETENTION: u64 = MINUTE;

/// The number of long-expired entries after which [`LwwMap::evict`] leaves the rest to later calls.
const MAX_EXPIRED_PER_CALL: usize = 1024;

/// Unprotected entries may always use this fraction of the budget. Otherwise a map that is full of protected
/// entries would evict each new entry before it could become protected.
const UNPROTECTED_DIVISOR: usize = 16;

/// Replaces [`UNPROTECTED_DIVISOR`] if the map is evicting [idle](IDLE_AGE) protected entries anyway, and all
/// unprotected entries are [new](NEW_AGE).
const NEW_UNPROTECTED_DIVISOR: usize = 4;

/// An entry counts as new for this long after its write. That is enough time to fill in a login form.
const NEW_AGE: u64 = 2 * MINUTE;

/// An entry counts as idle if it has not been written for this long.
const IDLE_AGE: u64 = 60 * MINUTE;

/// How far a local write may be dated ahead, to follow the writes of a replica with a faster clock.
const MAX_LEAD: u64 = 15 * MINUTE;

/// Describes the entries of an [evicting](LwwMap::evicting) map. The functions must give the same results on
/// all replicas.
#[derive(Debug)]
pub struct Policy {
    rank: fn(value: &[u8]) -> Rank,
    twin: fn(key: &[u8]) -> Vec<u8>,
}

impl Policy {
    /// Creates a policy. `rank` gets a value. `twin` gets a key, and returns the key of the other entry that
    /// may hold the same item. An item counts as evicted only when both entries are gone.
    pub const fn new(rank: fn(value: &[u8]) -> Rank, twin: fn(key: &[u8]) -> Vec<u8>) -> Self {
        Self { rank, twin }
    }

    /// Returns the rank of a write. A write never expires before its own time.
    fn rank_of(&self, version: &Version) -> Rank {
        let Some(value) = &version.value else { return Rank::Unprotected { expires: version.time } };
        match (self.rank)(value) {
            Rank::Unprotected { expires } => Rank::Unprotected { expires: expires.max(version.time) },
            Rank::Protected { expires } => Rank::Protected { expires: expires.max(version.time) },
        }
    }

    /// Returns the rank of a write that has a value and has not expired at `now`.
    fn live_rank(&self, version: &Version, now: u64) -> Option<Rank> {
        let rank = self.rank_of(version);
        let is_live = !version.is_tombstone() && rank.expires() > now;
        is_live.then_some(rank)
    }
}

impl PartialEq for Policy {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Eq for Policy {}

/// The class of an entry, and the time at which it expires. Within a class, the oldest write is evicted
/// first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Rank {
    /// The entry is evicted before protected entries. All tombstones have this class.
    Unprotected {
        /// The time after which the entry is no longer needed.
        expires: u64,
    },
    /// The entry is evicted last.
    Protected {
        /// The time after which the entry is no longer needed.
        expires: u64,
    },
}

impl Rank {
    fn expires(self) -> u64 {
        let (Self::Unprotected { expires } | Self::Protected { expires }) = self;
        expires
    }

    fn is_protected(self) -> bool {
        matches!(self, Self::Protected { .. })
    }
}

/// The times before which a replica has dropped entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Cutoffs {
    /// Applies to the expiry time of all entries.
    pub expired: u64,
    /// Applies to the write time of unprotected entries. It is never below `protected`.
    pub unprotected: u64,
    /// Applies to the write time of protected entries.
    pub protected: u64,
}

impl Cutoffs {
    /// Returns the cutoffs under which two replicas compare their entries.
    #[must_use]
    pub fn max(self, other: Self) -> Self {
        Self {
            expired: self.expired.max(other.expired),
            unprotected: self.unprotected.max(other.unprotected),
            protected: self.protected.max(other.protected),
        }
    }

    /// Returns the cutoffs that exclude all writes before `time`.
    pub(super) fn written_before(time: u64) -> Self {
        Self { expired: 0, unprotected: time, protected: time }
    }

    /// Returns `true` if a write is older than the cutoff of its class.
    fn excludes_by_write_time(&self, rank: Rank, write_time: u64) -> bool {
        let cutoff = if rank.is_protected() { self.protected } else { self.unprotected };
        write_time < cutoff
    }

    fn excludes(&self, rank: Rank, write_time: u64) -> bool {
        self.excludes_by_write_time(rank, write_time) || rank.expires() < self.expired
    }
}

/// The numbers of items that were evicted before they expired.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Evicted {
    /// The number of unprotected items.
    pub unprotected: u64,
    /// The number of protected items.
    pub protected: u64,
}

/// The memory that an entry needs in addition to that of an expiring map, in bytes. It covers the index by
/// expiry, and the hash in the index of the entry's class.
pub(super) const EXTRA_MEMORY: usize = INDEX_ENTRY + 20;

/// The entries of one class.
#[derive(Clone, Debug, Default)]
struct Class {
    /// The hash of each write, by its time and key. A comparison with a much smaller replica leaves out most
    /// entries, and would stall its thread if it had to look them up.
    by_time: BTreeMap<(u64, EcoBytes), u64>,
    /// The memory that the entries use, in bytes.
    memory: usize,
}

impl Class {
    /// Returns the time of the oldest write.
    fn oldest(&self) -> Option<u64> {
        let ((time, _), _) = self.by_time.first_key_value()?;
        Some(*time)
    }

    /// Iterates over the times of all writes, in ascending order.
    fn times(&self) -> impl Iterator<Item = u64> {
        self.by_time.keys().map(|(time, _)| *time)
    }

    /// Returns the time of the newest write before `limit`, or 0 if there is no such write.
    fn newest_before(&self, limit: u64) -> u64 {
        // The newest write usually qualifies, which saves a search.
        if let Some(((time, _), _)) = self.by_time.last_key_value()
            && *time < limit
        {
            return *time;
        }

        let end = (limit, EcoBytes::new());
        let newest = self.by_time.range(..end).next_back();
        newest.map_or(0, |((time, _), _)| *time)
    }

    /// Iterates over the keys and hashes of the writes before `cutoff`.
    fn written_before(&self, cutoff: u64) -> impl Iterator<Item = (&EcoBytes, u64)> {
        let old_writes = self.by_time.iter().take_while(move |((time, _), _)| *time < cutoff);
        old_writes.map(|((_, key), hash)| (key, *hash))
    }
}

/// The indexes and cutoffs of an evicting map, which does not use `LwwMap::by_time`.
#[derive(Clone, Debug)]
pub(super) struct Eviction {
    policy: &'static Policy,
    unprotected: Class,
    protected: Class,
    by_expiry: BTreeSet<(u64, EcoBytes)>,
    cutoffs: Cutoffs,
    last_local_write: u64,
    evicted: Evicted,
}

impl Eviction {
    /// Returns the rank of a write, or `None` if the write is before the cutoffs.
    pub(super) fn admit(&self, version: &Version) -> Option<Rank> {
        let rank = self.policy.rank_of(version);
        if self.cutoffs.excludes(rank, version.time) { None } else { Some(rank) }
    }

    /// Returns `true` if a write is before the given `cutoffs`, which need not be this replica's own.
    pub(super) fn excludes(&self, cutoffs: &Cutoffs, version: &Version) -> bool {
        // Zero cutoffs exclude nothing, so skip computing the rank.
        if *cutoffs == Cutoffs::default() {
            return false;
        }
        let rank = self.policy.rank_of(version);
        cutoffs.excludes(rank, version.time)
    }

    pub(super) fn add(&mut self, key: &EcoBytes, version: &Version, rank: Rank, hash: u64) {
        self.by_expiry.insert((rank.expires(), key.clone()));

        let class = self.class_mut(rank);
        class.by_time.insert((version.time, key.clone()), hash);
        class.memory += Usage::of(key, version).indexed + EXTRA_MEMORY;
    }

    /// Removes a write from the indexes, and returns its hash.
    pub(super) fn remove(&mut self, key: &EcoBytes, version: &Version) -> Option<u64> {
        let rank = self.policy.rank_of(version);
        self.by_expiry.remove(&(rank.expires(), key.clone()));

        let class = self.class_mut(rank);
        class.memory -= Usage::of(key, version).indexed + EXTRA_MEMORY;
        class.by_time.remove(&(version.time, key.clone()))
    }

    fn class_mut(&mut self, rank: Rank) -> &mut Class {
        if rank.is_protected() { &mut self.protected } else { &mut self.unprotected }
    }

    /// Returns the time of the oldest write in either class.
    pub(super) fn oldest(&self) -> Option<u64> {
        earliest(self.unprotected.oldest(), self.protected.oldest())
    }

    /// Returns the earliest time below `before` at which one of the classes has more than `count` writes.
    pub(super) fn nth_before(&self, before: u64, count: usize) -> Option<u64> {
        let unprotected = nth_before(self.unprotected.times(), before, count);
        let protected = nth_before(self.protected.times(), before, count);
        earliest(unprotected, protected)
    }

    /// Assigns the time of a local write. No two are equal, because a cutoff cannot separate equal times.
    pub(super) fn next_write_time(&mut self, now: u64) -> u64 {
        // Date the write after the newest stored write. If this replica's clock is behind, its writes would
        // otherwise be evicted first.
        let limit = now.saturating_add(MAX_LEAD);
        let newest_stored = self.unprotected.newest_before(limit).max(self.protected.newest_before(limit));
        let after_newest = self.last_local_write.max(newest_stored).saturating_add(1);

        // A write before the cutoffs would be evicted on arrival.
        let cutoff = self.cutoffs.unprotected.max(self.cutoffs.expired);
        self.last_local_write = now.max(cutoff).max(after_newest);
        self.last_local_write
    }

    /// Returns the part of the budget that is reserved for unprotected entries.
    fn unprotected_reserve(&self, budget: usize, now: u64) -> usize {
        let are_all_new =
            self.unprotected.oldest().is_some_and(|oldest| now.saturating_sub(oldest) < NEW_AGE);
        let divisor = if are_all_new && self.is_evicting_idle_entries(now) {
            NEW_UNPROTECTED_DIVISOR
        } else {
            UNPROTECTED_DIVISOR
        };
        budget / divisor
    }

    /// Returns `true` if the oldest protected entry is idle, and entries of about its age have been evicted.
    fn is_evicting_idle_entries(&self, now: u64) -> bool {
        let Some(oldest) = self.protected.oldest() else { return false };
        let is_idle = now.saturating_sub(oldest) >= IDLE_AGE;
        // Only eviction raises the cutoff. If it is close behind the oldest entry, the map is over its
        // capacity.
        let is_over_capacity = oldest.saturating_sub(self.cutoffs.protected) < IDLE_AGE;
        is_idle && is_over_capacity
    }

    /// Returns the cutoffs that evict the least valuable entry, or `None` if the map is empty. A cutoff is
    /// exclusive, so it lies one microsecond after that entry's time.
    fn next_cutoffs(&self, budget: usize, now: u64) -> Option<Cutoffs> {
        let (earliest_expiry, _) = self.by_expiry.first()?;
        let reserve = self.unprotected_reserve(budget, now);
        // The reserve always has room for one entry, however large.
        let exceeds_reserve = self.unprotected.memory > reserve && self.unprotected.by_time.len() > 1;

        let has_droppable_expired = *earliest_expiry < now.saturating_sub(MIN_EXPIRED_RETENTION);

        // Evict the oldest unprotected entry, or else an expired entry, or else the oldest protected entry.
        let cutoffs = if exceeds_reserve || self.protected.by_time.is_empty() {
            let oldest = self.unprotected.oldest()?;
            Cutoffs { unprotected: oldest.checked_add(1)?, ..Cutoffs::default() }
        } else if has_droppable_expired {
            Cutoffs { expired: earliest_expiry + 1, ..Cutoffs::default() }
        } else {
            // This raises both classes' cutoffs, because the unprotected cutoff is never the lower one.
            let oldest = self.protected.oldest()?;
            Cutoffs::written_before(oldest.checked_add(1)?)
        };
        Some(self.cutoffs.max(cutoffs))
    }

    /// Resets the cutoffs if the clock was set back, so that other replicas can restore what expired too
    /// early.
    fn reset_if_clock_went_back(&mut self, now: u64) {
        if self.cutoffs.expired > now {
            self.cutoffs = Cutoffs::default();
            self.last_local_write = 0;
        }
    }

    fn has_expired_before(&self, time: u64) -> bool {
        self.by_expiry.first().is_some_and(|(expires, _)| *expires < time)
    }

    /// Returns the cutoffs that drop the entries that expired before `before`, but little more than
    /// [`MAX_EXPIRED_PER_CALL`] of them.
    fn expiry_cutoffs(&self, before: u64) -> Cutoffs {
        let expiry_times = self.by_expiry.iter().map(|(time, _)| *time);
        let expired = match nth_before(expiry_times, before, MAX_EXPIRED_PER_CALL) {
            Some(last_dropped) => last_dropped + 1,
            None => before,
        };
        self.cutoffs.max(Cutoffs { expired, ..Cutoffs::default() })
    }
}

/// Returns the earlier of two times, or the only one that exists.
fn earliest(first: Option<u64>, second: Option<u64>) -> Option<u64> {
    first.into_iter().chain(second).min()
}

impl LwwMap {
    /// Creates an empty [expiring](Self::expiring) map whose entries can be [evicted](Self::evict).
    pub fn evicting(policy: &'static Policy) -> Self {
        let eviction = Eviction {
            policy,
            unprotected: Class::default(),
            protected: Class::default(),
            by_expiry: BTreeSet::new(),
            cutoffs: Cutoffs::default(),
            last_local_write: 0,
            evicted: Evicted::default(),
        };
        Self { eviction: Some(Box::new(eviction)), ..Self::expiring() }
    }

    /// Returns the cutoffs, which are all zero unless the map is [evicting](Self::evicting).
    pub fn cutoffs(&self) -> Cutoffs {
        self.eviction.as_ref().map_or_else(Cutoffs::default, |eviction| eviction.cutoffs)
    }

    /// Returns how many items this replica has evicted.
    pub fn evicted(&self) -> Evicted {
        self.eviction.as_ref().map_or_else(Evicted::default, |eviction| eviction.evicted)
    }

    /// Returns the part of the [`memory`](Self::memory) that protected entries use, or `None` unless the map
    /// is [evicting](Self::evicting).
    pub fn protected_memory(&self) -> Option<usize> {
        self.eviction.as_ref().map(|eviction| eviction.protected.memory)
    }

    /// Drops up to about 1,000 entries that expired over an hour ago. Then evicts entries in the following
    /// order, until the [`memory`](Self::memory) is at most `budget`:
    ///
    /// 1. Unprotected entries, while they use more than a sixteenth of the budget. Those of the last two
    ///    minutes may use a quarter, if the map is already evicting protected entries that are an hour old.
    /// 2. Entries that expired over a minute ago.
    /// 3. Protected entries.
    ///
    /// Calls `on_dropped` for each dropped value. Does nothing unless the map is [evicting](Self::evicting).
    pub fn evict(&mut self, budget: usize, now: u64, mut on_dropped: impl FnMut(Key)) {
        let is_within_budget = self.memory() <= budget;
        let Some(eviction) = &mut self.eviction else { return };
        eviction.reset_if_clock_went_back(now);

        let expired_before = now.saturating_sub(EXPIRED_RETENTION);
        if is_within_budget && !eviction.has_expired_before(expired_before) {
            // There is nothing to drop, but the cutoff still advances, to reject expired writes that arrive.
            eviction.cutoffs.expired = eviction.cutoffs.expired.max(expired_before);
            return;
        }

        let cutoffs = eviction.expiry_cutoffs(expired_before);
        self.raise_cutoffs(cutoffs, now, &mut on_dropped);

        // Each step evicts the least valuable entry that remains.
        while self.memory() > budget
            && let Some(eviction) = &self.eviction
            && let Some(cutoffs) = eviction.next_cutoffs(budget, now)
        {
            self.raise_cutoffs(cutoffs, now, &mut on_dropped);
        }
    }

    /// Drops the entries before `cutoffs`, and counts the items that are lost before their expiry.
    fn raise_cutoffs(&mut self, cutoffs: Cutoffs, now: u64, on_dropped: &mut impl FnMut(Key)) {
        let keys: Vec<_> = self.before_cutoffs(cutoffs).map(|(key, _)| key.clone()).collect();
        let Some(eviction) = &mut self.eviction else { return };
        eviction.cutoffs = cutoffs;

        let policy = eviction.policy;
        // Count in a copy, because `take` borrows the whole map.
        let mut evicted = eviction.evicted;
        for key in keys {
            let Some(version) = self.take(&key) else { continue };
            if version.is_tombstone() {
                continue;
            }

            // An item counts as evicted only if it has not expired, and its twin entry does not hold it.
            if let Some(rank) = policy.live_rank(&version, now)
                && !self.has_live_twin(policy, &key, now)
            {
                match rank {
                    Rank::Unprotected { .. } => evicted.unprotected += 1,
                    Rank::Protected { .. } => evicted.protected += 1,
                }
            }
            on_dropped(Key(key));
        }

        if let Some(eviction) = &mut self.eviction {
            eviction.evicted = evicted;
        }
    }

    fn has_live_twin(&self, policy: &Policy, key: &[u8], now: u64) -> bool {
        let twin_key = (policy.twin)(key);
        let Some((_, twin)) = self.entries.get(&twin_key) else { return false };
        policy.live_rank(twin, now).is_some()
    }

    /// Iterates once over each entry of an evicting map that is before `cutoffs`, with its key and its hash.
    pub(super) fn before_cutoffs(&self, cutoffs: Cutoffs) -> impl Iterator<Item = (&EcoBytes, u64)> {
        // The `Option` serves as an iterator, so that any other map yields nothing.
        self.eviction.iter().flat_map(move |eviction| {
            let unprotected = eviction.unprotected.written_before(cutoffs.unprotected);
            let protected = eviction.protected.written_before(cutoffs.protected);

            // Skip the expired entries that one of the classes already yields.
            let expired = self
                .indexed_before(&eviction.by_expiry, cutoffs.expired)
                .filter(move |(_, version)| {
                    let rank = eviction.policy.rank_of(version);
                    !cutoffs.excludes_by_write_time(rank, version.time)
                })
                .map(|(key, version)| (key, version.hash(key)));
            expired.chain(unprotected).chain(protected)
        })
    }
}
