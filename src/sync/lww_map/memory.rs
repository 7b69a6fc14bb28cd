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

/// The memory of the cached bucket sums, in bytes.
const SUMS_MEMORY: usize = BUCKETS * size_of::<u64>();

/// The header that `EcoBytes` stores in each heap allocation, in bytes.
const ECO_HEADER: usize = 16;

/// The allocator maps whole pages for allocations of at least this size.
const MMAP_THRESHOLD: usize = 128 << 10;
const PAGE_SIZE: usize = 4096;
const MMAP_OVERHEAD: usize = 16;

/// The allocator adds this overhead to each smaller allocation, and then rounds up to the alignment.
const MALLOC_OVERHEAD: usize = 8;
const MALLOC_ALIGNMENT: usize = 16;

/// The size and memory use of a set of writes, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Usage {
    /// The sum of the [sizes](super::Write::size) of the writes.
    pub(super) size: usize,
    /// The memory that the writes use in a map whose time index contains only tombstones.
    plain: usize,
    /// The memory that the writes use in a map whose time index contains all writes.
    pub(super) indexed: usize,
}

impl Usage {
    pub(super) fn of(key: &[u8], version: &Version) -> Self {
        // The table has a copy of one key for each leaf, and a leaf has at least `MIN_LEAF` entries.
        let separator_share = key.len() / MIN_LEAF;
        let entry_memory = ENTRY_MEMORY + heap_memory(key) + separator_share;
        let value_memory = version.value.as_deref().map_or(0, heap_memory);
        Self {
            size: version.size(key),
            // Charge at least the size of a tombstone's index entry for each value, so that replacing the
            // value with a tombstone never needs more memory.
            plain: entry_memory + value_memory.max(INDEX_ENTRY),
            indexed: entry_memory + value_memory + INDEX_ENTRY,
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
        // charged for the whole cache. The charge is complete at the smallest size at which the cache can
        // exist.
        const SIZE_PER_CHARGED_BYTE: usize = CACHE_SUMS_FROM / 2 / SUMS_MEMORY;
        let sums_memory = (self.size / SIZE_PER_CHARGED_BYTE).min(SUMS_MEMORY);

        let writes_memory = if indexes_values { self.indexed } else { self.plain };
        ROOTS + sums_memory + writes_memory
    }
}

/// Returns the heap memory of a key or value. Short keys and values are stored inline, and need none.
fn heap_memory(bytes: &[u8]) -> usize {
    if bytes.len() <= EcoBytes::INLINE_LIMIT {
        return 0;
    }

    let requested = ECO_HEADER + bytes.len();
    if requested < MMAP_THRESHOLD {
        (requested + MALLOC_OVERHEAD).next_multiple_of(MALLOC_ALIGNMENT)
    } else {
        (requested + MMAP_OVERHEAD).next_multiple_of(PAGE_SIZE)
    }
}
