//! The metrics of shared maps, sets, cells and counters.

use memberlist_protocol::membership::Name;

/// The metrics of one shared map, set, cell or counter that is open on this node. They disappear when the map is
/// closed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MapMetrics {
    /// The number of live entries in this node's copy.
    pub entries: u64,
    /// The number of removed keys that this node's copy still remembers.
    pub tombstones: u64,
    /// The memory of the entries, tombstones and indexes, in bytes.
    pub bytes: u64,
    /// The size limit that applies to `budget_used`, in bytes. This is the map's `max_bytes` option.
    pub budget: u64,
    /// The number of bytes of `budget` that are in use. This is `bytes` without what gives way to new
    /// entries: the tombstones that are older than `dead_retention`, and the sessions that are evicted first.
    pub budget_used: u64,
    /// The number of other members that are known to have the map open.
    pub holders: u64,
    /// True if this node's copy of the map is synced, and false while the copy may lack entries that other
    /// members have.
    pub is_synced: bool,
    /// The members whose copy of the map has differed from this node's copy for more than a minute. Possible
    /// causes are:
    ///
    /// - Writes were rejected or deferred.
    /// - Entries could not be fetched.
    /// - The members use incompatible types.
    pub differing_holders: Vec<Name>,
    /// The members that have the map open without a TTL, while some other member uses a TTL for the same map.
    /// Entries never expire on the listed members. The list may include this node.
    pub holders_without_ttl: Vec<Name>,
    /// The number of failed attempts to save the map to its file.
    pub save_failures: u64,
    /// True if the most recent attempt to save the map failed.
    pub is_save_failing: bool,
    /// The path of the file and the error, if the most recent attempt to save the map failed.
    pub save_error: Option<String>,
    /// The number of entries that a session store has evicted without logging a user out. These are revocations, and
    /// sessions whose cookie never came back.
    pub evictions: u64,
    /// The number of sessions that a session store has evicted although they had been used and had not expired.
    pub evictions_in_use: u64,
}

impl MapMetrics {
    /// Returns the map's metric values for export, in the order in which the metrics table lists them.
    pub(super) fn values(&self) -> [u64; 13] {
        [
            self.entries,
            self.tombstones,
            self.bytes,
            self.budget,
            self.budget_used,
            self.holders,
            self.is_synced.into(),
            self.differing_holders.len() as u64,
            self.holders_without_ttl.len() as u64,
            self.save_failures,
            self.is_save_failing.into(),
            self.evictions,
            self.evictions_in_use,
        ]
    }
}
