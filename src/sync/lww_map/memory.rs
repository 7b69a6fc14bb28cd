//! Estimates a map's heap memory.
//!
//! The estimate depends only on the writes that a map holds, so equal replicas report the same value. It
//! assumes a 64-bit target and an allocator like glibc's.

use ecow::EcoBytes;

use super::table::{ENTRY_MEMORY, MIN_LEAF};
use super::{BUCKETS, CACHE_SUMS_FROM, Version};

/// The fixed memory overhead of a map, in bytes. It covers the first leaf of the entry table and the root
/// node of the time index, which are allocated even if the map is almost empty.
const ROOTS: usize = 1024;

/// The estimated memory per entry of the time index, in bytes. It assumes the worst case for a B-tree, where
/// each node uses only 5 of its 11 slots.
pub(super) const INDEX_ENTRY: usize = 61;

/// The size and memory use of a set of writes, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Usage {
    pub(super) size: usize,
    /// The memory that the writes use in a map whose time index contains only tombstones.
    plain: usize,
    /// The memory that the writes use in a map whose time index contains all writes.
    pub(super) indexed: usize,
}

impl Usage {
    pub(super) fn of(key: &[u8], version: &Version) -> Self {
        // Each leaf has a copy of one key.
        let entry = ENTRY_MEMORY + allocation(key) + key.len() / MIN_LEAF;
        let value = version.value.as_deref().map_or(0, allocation);
        // Charge at least the size of a tombstone's index entry for each value, so that replacing the value
        // with a tombstone never needs more memory.
        Self {
            size: version.size(key),
            plain: entry + value.max(INDEX_ENTRY),
            indexed: entry + value + INDEX_ENTRY,
        }
    }

    pub(super) fn plus(self, other: Self) -> Self {
        Self {
            size: self.size + other.size,
            plain: self.plain + other.plain,
            indexed: self.indexed + other.indexed,
        }
    }

    pub(super) fn minus(self, other: Self) -> Self {
        Self {
            size: self.size - other.size,
            plain: self.plain - other.plain,
            indexed: self.indexed - other.indexed,
        }
    }

    /// Returns the memory use of a map that holds exactly these writes.
    pub(super) fn memory(self, indexes_values: bool) -> usize {
        // Add the size of the cached bucket sums gradually as the map grows, so that no single write is
        // charged for the whole cache.
        const SUMS: usize = BUCKETS * size_of::<u64>();
        let sums = (self.size / (CACHE_SUMS_FROM / 2 / SUMS)).min(SUMS);
        ROOTS + sums + if indexes_values { self.indexed } else { self.plain }
    }
}

/// Returns the heap memory of a key or value, including its 16-byte header.
fn allocation(bytes: &[u8]) -> usize {
    const MMAP_THRESHOLD: usize = 128 << 10;
    match bytes.len() + 16 {
        _ if bytes.len() <= EcoBytes::INLINE_LIMIT => 0,
        size @ ..MMAP_THRESHOLD => (size + 8).next_multiple_of(16),
        size => (size + 16).next_multiple_of(4096),
    }
}
