//! Maps that evict entries instead of refusing writes.
//!
//! Eviction leaves no tombstones. As with a TTL, a replica raises a cutoff time, drops the writes before it,
//! and ignores them from then on. Each replica has its own [`Cutoffs`], so two replicas compare only the writes
//! that both of them keep. All times are in microseconds since the Unix epoch.

use std::collections::{BTreeMap, BTreeSet};

use ecow::EcoBytes;
use serde::{Deserialize, Serialize};

use super::memory::{INDEX_ENTRY, Usage};
use super::{Key, LwwMap, Version, nth_before};

/// How long an expired entry is kept. It may still override older writes on a replica that is cut off.
const EXPIRED_RETENTION: u64 = 3600 * 1_000_000;

/// Replaces [`EXPIRED_RETENTION`] if protected entries would be evicted otherwise.
const MIN_EXPIRED_RETENTION: u64 = 60 * 1_000_000;

/// The number of long-expired entries after which [`LwwMap::evict`] leaves the rest to later calls.
const MAX_EXPIRED_PER_CALL: usize = 1024;

/// Unprotected entries may always use this fraction of the budget. Otherwise a map that is full of protected
/// entries would evict each new entry before it could become protected.
const UNPROTECTED_DIVISOR: usize = 16;

/// Replaces [`UNPROTECTED_DIVISOR`] if the map is evicting [idle](IDLE_AGE) protected entries anyway, and all
/// unprotected entries are [new](NEW_AGE).
const NEW_UNPROTECTED_DIVISOR: usize = 4;

/// Enough time to fill in a login form.
const NEW_AGE: u64 = 120 * 1_000_000;

const IDLE_AGE: u64 = 3600 * 1_000_000;

/// How far a local write may be dated ahead, to follow the writes of a replica with a faster clock.
const MAX_LEAD: u64 = 900 * 1_000_000;

/// Describes the entries of an [evicting](LwwMap::evicting) map. The functions must give the same results on
/// all replicas.
#[derive(Debug)]
pub struct Policy {
    rank: fn(value: &[u8]) -> Rank,
    twin: fn(key: &[u8]) -> Vec<u8>,
}

impl Policy {
    /// Creates a policy. `rank` gets a value. `twin` gets a key, and returns the key of the other entry that may
    /// hold the same item. An item counts as evicted only when both entries are gone.
    pub const fn new(rank: fn(value: &[u8]) -> Rank, twin: fn(key: &[u8]) -> Vec<u8>) -> Self {
        Self { rank, twin }
    }

    fn rank(&self, version: &Version) -> Rank {
        let rank = version.value.as_deref().map_or(Rank::Unprotected { expires: 0 }, self.rank);
        match rank {
            Rank::Unprotected { expires } => Rank::Unprotected { expires: expires.max(version.time) },
            Rank::Protected { expires } => Rank::Protected { expires: expires.max(version.time) },
        }
    }
}

impl PartialEq for Policy {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Eq for Policy {}

/// The class of an entry, and the time at which it expires. Within a class, the oldest write is evicted first.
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

    fn is_before_class(&self, rank: Rank, time: u64) -> bool {
        time < if rank.is_protected() { self.protected } else { self.unprotected }
    }

    fn excludes(&self, rank: Rank, time: u64) -> bool {
        self.is_before_class(rank, time) || rank.expires() < self.expired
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

/// The memory that an entry needs in addition to that of an expiring map, in bytes. It covers the index by expiry,
/// and the hash in the index of the entry's class.
pub(super) const EXTRA_MEMORY: usize = INDEX_ENTRY + 20;

/// The entries of one class.
#[derive(Clone, Debug, Default)]
struct Class {
    /// The hash of each write, by its time and key. A comparison with a much smaller replica leaves out most
    /// entries, and would stall its thread if it had to look them up.
    by_time: BTreeMap<(u64, EcoBytes), u64>,
    memory: usize,
}

impl Class {
    fn oldest(&self) -> Option<u64> {
        self.by_time.first_key_value().map(|((time, _), _)| *time)
    }

    fn newest_before(&self, time: u64) -> u64 {
        let newest = self.by_time.last_key_value().filter(|((newest, _), _)| *newest < time);
        let newest = newest.or_else(|| self.by_time.range(..(time, EcoBytes::new())).next_back());
        newest.map_or(0, |((time, _), _)| *time)
    }

    fn before(&self, time: u64) -> impl Iterator<Item = (&EcoBytes, u64)> {
        let old = self.by_time.iter().take_while(move |((written, _), _)| *written < time);
        old.map(|((_, key), hash)| (key, *hash))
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
        Some(self.policy.rank(version)).filter(|rank| !self.cutoffs.excludes(*rank, version.time))
    }

    pub(super) fn excludes(&self, cutoffs: &Cutoffs, version: &Version) -> bool {
        *cutoffs != Cutoffs::default() && cutoffs.excludes(self.policy.rank(version), version.time)
    }

    pub(super) fn add(&mut self, key: &EcoBytes, version: &Version, rank: Rank, hash: u64) {
        self.by_expiry.insert((rank.expires(), key.clone()));
        let class = self.class(rank);
        class.by_time.insert((version.time, key.clone()), hash);
        class.memory += Usage::of(key, version).indexed + EXTRA_MEMORY;
    }

    /// Returns the hash of the write.
    pub(super) fn remove(&mut self, key: &EcoBytes, version: &Version) -> Option<u64> {
        let rank = self.policy.rank(version);
        self.by_expiry.remove(&(rank.expires(), key.clone()));
        let class = self.class(rank);
        class.memory -= Usage::of(key, version).indexed + EXTRA_MEMORY;
        class.by_time.remove(&(version.time, key.clone()))
    }

    fn class(&mut self, rank: Rank) -> &mut Class {
        if rank.is_protected() { &mut self.protected } else { &mut self.unprotected }
    }

    pub(super) fn oldest(&self) -> Option<u64> {
        self.unprotected.oldest().into_iter().chain(self.protected.oldest()).min()
    }

    /// Returns the earliest time below `before` at which one of the classes has more than `count` writes.
    pub(super) fn nth_before(&self, before: u64, count: usize) -> Option<u64> {
        let of = |class: &Class| nth_before(class.by_time.keys().map(|(time, _)| *time), before, count);
        of(&self.unprotected).into_iter().chain(of(&self.protected)).min()
    }

    /// Returns the time of a local write. No two are equal, because a cutoff cannot separate equal times.
    pub(super) fn next_write_time(&mut self, now: u64) -> u64 {
        // With its own clock, a replica that is behind would write entries that are evicted first.
        let limit = now.saturating_add(MAX_LEAD);
        let newest = self.unprotected.newest_before(limit).max(self.protected.newest_before(limit));

        let cutoff = self.cutoffs.unprotected.max(self.cutoffs.expired);
        self.last_local_write = now.max(cutoff).max(self.last_local_write.max(newest).saturating_add(1));
        self.last_local_write
    }

    /// Returns the part of the budget that is reserved for unprotected entries.
    fn reserve(&self, budget: usize, now: u64) -> usize {
        let are_new = self.unprotected.oldest().is_some_and(|time| now.saturating_sub(time) < NEW_AGE);
        // A cutoff just before the oldest entry shows that the map is over its capacity.
        let evicts_idle = self.protected.oldest().is_some_and(|time| {
            now.saturating_sub(time) >= IDLE_AGE && time.saturating_sub(self.cutoffs.protected) < IDLE_AGE
        });
        budget / if are_new && evicts_idle { NEW_UNPROTECTED_DIVISOR } else { UNPROTECTED_DIVISOR }
    }

    /// Returns the cutoffs that evict the least valuable entry, or `None` if the map is empty.
    fn next_cutoffs(&self, budget: usize, now: u64) -> Option<Cutoffs> {
        let (mut cutoffs, unprotected) = (Cutoffs::default(), &self.unprotected);
        let exceeds_share = unprotected.memory > self.reserve(budget, now) && unprotected.by_time.len() > 1;
        let (expires, _) = self.by_expiry.first()?;
        match self.protected.oldest().filter(|_| !exceeds_share) {
            None => cutoffs.unprotected = unprotected.oldest()?.checked_add(1)?,
            Some(_) if *expires < now.saturating_sub(MIN_EXPIRED_RETENTION) => cutoffs.expired = expires + 1,
            Some(time) => (cutoffs.protected, cutoffs.unprotected) = (time.checked_add(1)?, time + 1),
        }
        Some(self.cutoffs.max(cutoffs))
    }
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

    /// Returns the part of the [`memory`](Self::memory) that protected entries use, or `None` unless the map is
    /// [evicting](Self::evicting).
    pub fn protected_memory(&self) -> Option<usize> {
        self.eviction.as_ref().map(|eviction| eviction.protected.memory)
    }

    /// Drops up to about 1,000 entries that expired over an hour ago. Then evicts entries in the following order, until the
    /// [`memory`](Self::memory) is at most `budget`:
    ///
    /// 1. Unprotected entries, while they use more than a sixteenth of the budget. Those of the last two minutes may
    ///    use a quarter, if the map is already evicting protected entries that are an hour old.
    /// 2. Entries that expired over a minute ago.
    /// 3. Protected entries.
    ///
    /// Calls `on_dropped` for each dropped value. Does nothing unless the map is [evicting](Self::evicting).
    pub fn evict(&mut self, budget: usize, now: u64, mut on_dropped: impl FnMut(Key)) {
        let fits = self.memory() <= budget;
        let Some(eviction) = &mut self.eviction else { return };
        // The clock was set back, and other replicas can restore what has expired too early.
        if eviction.cutoffs.expired > now {
            (eviction.cutoffs, eviction.last_local_write) = (Cutoffs::default(), 0);
        }

        let before = now.saturating_sub(EXPIRED_RETENTION);
        if fits && eviction.by_expiry.first().is_none_or(|(expires, _)| *expires >= before) {
            eviction.cutoffs.expired = eviction.cutoffs.expired.max(before);
            return;
        }

        let last = nth_before(eviction.by_expiry.iter().map(|(time, _)| *time), before, MAX_EXPIRED_PER_CALL);
        let expired = Cutoffs { expired: last.map_or(before, |last| last + 1), ..Cutoffs::default() };
        let mut next = Some(eviction.cutoffs.max(expired));
        while let Some(cutoffs) = next {
            self.raise_cutoffs(cutoffs, now, &mut on_dropped);
            let eviction = self.eviction.as_ref().filter(|_| self.memory() > budget);
            next = eviction.and_then(|eviction| eviction.next_cutoffs(budget, now));
        }
    }

    fn raise_cutoffs(&mut self, cutoffs: Cutoffs, now: u64, on_dropped: &mut impl FnMut(Key)) {
        let keys: Vec<_> = self.before_cutoffs(cutoffs).map(|(key, _)| key.clone()).collect();
        let Some(eviction) = &mut self.eviction else { return };
        eviction.cutoffs = cutoffs;
        let (policy, mut evicted) = (eviction.policy, eviction.evicted);
        let live_rank = |version: &Version| {
            Some(policy.rank(version)).filter(|rank| version.value.is_some() && rank.expires() > now)
        };
        for key in keys {
            let Some(version) = self.take(&key).filter(|version| version.value.is_some()) else { continue };
            let has_twin =
                || self.entries.get(&(policy.twin)(&key)).and_then(|twin| live_rank(twin.1)).is_some();
            match live_rank(&version).filter(|_| !has_twin()) {
                Some(Rank::Unprotected { .. }) => evicted.unprotected += 1,
                Some(Rank::Protected { .. }) => evicted.protected += 1,
                None => {}
            }
            on_dropped(Key(key));
        }
        self.eviction.iter_mut().for_each(|eviction| eviction.evicted = evicted);
    }

    /// Iterates once over each entry of an evicting map that is before `cutoffs`, with its key and its hash.
    pub(super) fn before_cutoffs(&self, cutoffs: Cutoffs) -> impl Iterator<Item = (&EcoBytes, u64)> {
        self.eviction.iter().flat_map(move |eviction| {
            let expired = self.indexed_before(&eviction.by_expiry, cutoffs.expired);
            expired
                .filter(move |(_, version)| {
                    !cutoffs.is_before_class(eviction.policy.rank(version), version.time)
                })
                .map(|(key, version)| (key, version.hash(key)))
                .chain(eviction.unprotected.before(cutoffs.unprotected))
                .chain(eviction.protected.before(cutoffs.protected))
        })
    }
}
