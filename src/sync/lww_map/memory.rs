//! Estimates a map's heap memory.
//!
//! The estimate depends only on the writes that a map holds, so equal replicas report the same value. It
//! assumes a 64-bit target and an allocator like glibc's.

use ecow::EcoBytes;

use super::table::{ENTRY_MEMORY, MIN_LEAF};
use super::{BUCKETS, CACHE_SUMS_FROM, Version};

/// Bytes for the first leaf of the table and the root of the time index, which may be almost empty.
const ROOTS: usize = 1024;

/// Bytes per entry in the time index, a B-tree whose nodes hold at least 5 of 11 entries.
const INDEX_ENTRY: usize = 61;

/// The size and memory use of a set of writes, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Usage {
    pub(super) size: usize,
    /// The memory in a map that indexes only tombstones.
    plain: usize,
    /// The memory in a map that indexes all writes.
    indexed: usize,
}

impl Usage {
    pub(super) fn of(key: &[u8], version: &Version) -> Self {
        // Each leaf has a copy of one key.
        let entry = ENTRY_MEMORY + allocation(key) + key.len() / MIN_LEAF;
        let value = version.value.as_deref().map_or(0, allocation);
        // A small value reserves the index entry of its tombstone, so that a removal always fits.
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
        // The bucket sums are charged gradually, so that no single write needs room for all of them.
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
