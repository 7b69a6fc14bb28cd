//! The options of one shared map.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use memberlist_protocol::sync::lww_map::eviction::Policy;

use crate::public_types::ShareError;
use crate::public_types::readiness::CheckMode;
use crate::runtime::store::MapStore;
#[cfg(feature = "testing")]
use crate::runtime::store::MemoryStore;

const MIN_TTL: Duration = Duration::from_millis(1);

/// The default memory budget of a map, in bytes.
const DEFAULT_MAX_BYTES: usize = 80 << 20;

/// The size from which a persistent map has a journal, in bytes. A smaller map is quick to rewrite, so it
/// needs only one file.
pub(crate) const DEFAULT_JOURNAL_FROM: usize = 1 << 20;

/// Options for [`Cluster::shared_map_with`](crate::Cluster::shared_map_with), and for sets, cells and
/// counters. The options apply only to this node's copy, so they can be changed in a rolling deploy.
///
/// ```
/// # use std::time::Duration;
/// # use actix_memberlist::MapOptions;
/// let sessions = MapOptions::new().ttl(Duration::from_secs(1800)).max_bytes(4 << 20);
/// let flags = MapOptions::new().persist("/var/lib/shop/flags");
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct MapOptions {
    pub(crate) ttl: Option<Duration>,
    pub(crate) max_bytes: usize,
    pub(crate) file: Option<File>,
    pub(crate) allows_other_types: bool,
    /// Whether a peer's write to an unknown key is accepted even if it is dated more than an hour in the future.
    pub(crate) accepts_future_writes: bool,
    /// If set, the map evicts entries instead of refusing writes. It must have a TTL.
    pub(crate) eviction: Option<&'static Policy>,
    /// Whether the application lets old entries expire early. Two copies can then be too large to merge.
    pub(crate) expires_early: bool,
    /// Whether this node confirms a peer's write only after it has saved the write.
    pub(crate) confirms_when_saved: bool,
    /// The size from which a persistent map appends its changes to a journal, in bytes.
    pub(crate) journal_from: usize,
    pub(crate) check_mode: CheckMode,
}

#[derive(Clone, Debug)]
pub(crate) enum File {
    Disk(PathBuf),
    /// A store, and the name of the file in it.
    #[cfg(feature = "testing")]
    Memory(MemoryStore, &'static str),
}

impl MapOptions {
    /// Returns the default options: no TTL, a memory budget of 80 MiB, and no file. With these options,
    /// opening the map fails if other members use incompatible types.
    pub fn new() -> Self {
        Self {
            ttl: None,
            max_bytes: DEFAULT_MAX_BYTES,
            file: None,
            allows_other_types: false,
            accepts_future_writes: false,
            eviction: None,
            expires_early: false,
            confirms_when_saved: false,
            journal_from: DEFAULT_JOURNAL_FROM,
            check_mode: CheckMode::Default,
        }
    }

    /// Sets the time to live: an entry expires this long after its last write. Reading or replicating an
    /// entry does not extend its lifetime. The minimum TTL is one millisecond. Counters cannot have a TTL.
    ///
    /// Expiry leaves no tombstone, so a steady stream of short-lived keys uses constant memory.
    ///
    /// Give all holders the same TTL. If one holder has more than about 16,000 entries that have expired on
    /// another, each repair between the two transfers all entries that they have in common. A holder that
    /// opens the value without a TTL never expires entries, and `memberlist doctor` reports the missing TTL.
    ///
    /// You can change the TTL in a deploy. A longer TTL does not bring back entries that have expired on all
    /// holders. Each node applies its own TTL setting to its copy.
    ///
    /// The node also records a cutoff time: all entries written before the cutoff have expired. The cutoff is
    /// saved in the file of a persistent value. A new holder adopts the lowest cutoff among the synced
    /// holders, so a canary with a short TTL loses only its own entries.
    ///
    /// If the clocks of two holders differ by more than the TTL, the holders do not pull from each other or confirm
    /// each other's copies, and both log a warning. For this comparison, the TTL counts as at least one second and
    /// at most one hour. At a first start, the holders whose clocks are in the majority become synced. If the only
    /// synced holder has a wrong clock, new holders stay unsynced until you correct or stop it.
    #[doc(alias = "expire")]
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { ttl: Some(ttl), ..self }
    }

    /// Sets the memory budget of this map, in bytes. The budget covers keys, values, tombstones and indexes.
    ///
    /// Local writes that would exceed the budget fail with [`ShareError::Full`](crate::ShareError::Full).
    /// Writes from peers may exceed the budget by 25 %. This margin lets the copies converge when several
    /// nodes fill a map concurrently.
    ///
    /// A peer's write beyond that margin is dropped and logged. The copy becomes unsynced if most holders
    /// have a higher limit. Otherwise the peer's `flush` reports the write as missing.
    ///
    /// A canary with a larger budget therefore fails only its own writes, and two full copies that meet after a
    /// partition both stay readable. The node logs a warning when a budget is 80 % full.
    ///
    /// The default is 80 MiB. That is enough to remove about 450,000 short keys within `dead_retention`.
    pub fn max_bytes(self, max_bytes: usize) -> Self {
        Self { max_bytes, ..self }
    }

    /// Persists the map in a file, so that it survives a shutdown of all replicas.
    ///
    /// The directory must exist, and each node needs a separate file for each map. A map of 1 MiB or
    /// more appends its changes to `PATH.journal`. The files are not encrypted.
    ///
    /// - A change is saved to the file within 100 ms, plus the time of the disk write. `flush`, `close` and
    ///   `leave` wait until the file has been saved.
    /// - A background thread replaces the file atomically, so a power failure leaves either the old or the
    ///   new version of the file.
    /// - A map below 1 MiB rewrites its file for each save. The journal of a larger map is merged into the
    ///   file when it has half the size of the file, and when the node leaves or starts. Back up both files
    ///   together.
    /// - The file contains write times and tombstones, and has a format version and a checksum. It is
    ///   readable only by its owner.
    /// - `PATH.lock` prevents a second process from using the file. Names that end in `.new` are temporary
    ///   files.
    /// - Opening fails with `ShareError::File` if the file is corrupt, locked or not writable, or if its
    ///   entries do not fit into the value's memory budget and its margin. Opening also fails if the file was
    ///   written for a different name, different types or a different cluster label. When opening fails, the
    ///   file is left unchanged.
    /// - A failed save is logged, counted, reported by `flush`, and retried. A full disk counts as a failed
    ///   save even when the value is opened, so the replica starts, and gets the newer entries from its
    ///   peers.
    ///
    /// # Old files
    ///
    /// A file may contain entries that were removed while its node was down. The tombstones of the other holders
    /// remove those entries again.
    ///
    /// The holders may have dropped such a tombstone if the file's *last sync* with all holders was more than
    /// `dead_retention` ago. Entries from before the last sync are then *provisional*, and are visible to reads. If a
    /// more up-to-date holder lacks the key of such an entry, the node drops the entry, logs the drop and counts it as
    /// `expired_write`. Later entries are kept, because a running holder may never have received them.
    pub fn persist(self, path: impl Into<PathBuf>) -> Self {
        Self { file: Some(File::Disk(path.into())), ..self }
    }

    /// Persists the map in `store` instead of a file, for tests in virtual time. Clones of the store act as
    /// the same file. See [`persist`](Self::persist).
    #[cfg(feature = "testing")]
    pub fn persist_in_memory(self, store: MemoryStore) -> Self {
        Self { file: Some(File::Memory(store, "")), ..self }
    }

    /// Selects another file of the store that was passed to `persist_in_memory`.
    #[cfg(feature = "testing")]
    pub(crate) fn with_memory_file(mut self, name: &'static str) -> Self {
        if let Some(File::Memory(_, file)) = &mut self.file {
            *file = name;
        }
        self
    }

    /// Opens the map even if other members have it open with incompatible key or value types. This node does
    /// not receive the entries of those members. Their entries are therefore lost when the last of those
    /// members stops.
    pub fn allow_other_types(self) -> Self {
        Self { allows_other_types: true, ..self }
    }

    /// Keeps the replica [unready](crate::Cluster::add_readiness_check) while the value opens, and then until it is
    /// [synced](crate::shared_values::SyncState::is_synced) or closed. No check remains if opening fails or is cancelled.
    ///
    /// By default, that applies only before the replica's first readiness, and only while a peer is ready. With this
    /// option, the replica also waits if no peer is ready, and a serving replica gives up its requests, keys and work.
    pub fn with_readiness_check(self) -> Self {
        Self { check_mode: CheckMode::Strict, ..self }
    }

    /// Lets the replica become ready while the value is unsynced, for example because the value is only a cache. A
    /// deploy can then lose entries.
    pub fn without_readiness_check(self) -> Self {
        Self { check_mode: CheckMode::Off, ..self }
    }

    pub(crate) fn check(&self) -> Result<(), ShareError> {
        if self.ttl.is_some_and(|ttl| ttl < MIN_TTL) {
            return Err(ShareError::Options("the TTL must be at least one millisecond"));
        }
        if let Some(File::Disk(path)) = &self.file
            && has_reserved_extension(path)
        {
            return Err(ShareError::Options(
                "file names that end in .new or .lock are reserved for saving and locking",
            ));
        }
        Ok(())
    }
}

fn has_reserved_extension(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "new" || extension == "lock")
}

impl Default for MapOptions {
    fn default() -> Self {
        Self::new()
    }
}

impl File {
    pub(crate) fn open(&self) -> io::Result<MapStore> {
        match self {
            Self::Disk(path) => MapStore::on_disk(path.clone()),
            #[cfg(feature = "testing")]
            Self::Memory(store, name) => Ok(MapStore::in_memory(store.clone(), name)),
        }
    }
}

impl PartialEq for File {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Disk(path), Self::Disk(other)) => path == other,
            #[cfg(feature = "testing")]
            (Self::Memory(store, name), Self::Memory(other, other_name)) => {
                store.is(other) && name == other_name
            }
            #[cfg(feature = "testing")]
            _ => false,
        }
    }
}

impl Eq for File {}
