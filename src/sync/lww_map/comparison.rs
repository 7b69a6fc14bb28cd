//! Finds the differences between two replicas of a map, and pages through them.
//!
//! Each write belongs to a *bucket*, which its hash determines. One replica sends a [`Digest`] with the sum
//! of the hashes in each bucket. The other replica responds with its writes in the buckets whose sums differ.
//!
//! Replicas expire and evict old writes at different moments. A comparison can therefore *leave out* the
//! writes before a time `since`, and the writes before the [`Cutoffs`] of an evicting map. It always leaves
//! out the old tombstones.

use ecow::EcoBytes;
use serde::{Deserialize, Serialize};

use super::eviction::Cutoffs;
use super::{BUCKETS, LwwMap, Version, Write, add_to_bucket, bucket_of, subtract_from_bucket};

/// Limits the time spent collecting one page of writes for another replica. The scan visits at most this many
/// times the page size in bytes. It then stops, even if the page is not full.
const SCAN_FACTOR: usize = 8;

/// The number of left-out writes that can be looked up and hashed in a few milliseconds.
const MAX_LEFT_OUT: usize = 16_384;

/// The number of entries that can be visited in a few milliseconds, if they need no lookups.
const MAX_SCANNED: usize = 4 * MAX_LEFT_OUT;

/// A digest of `n` writes has about `BUCKET_FACTOR * sqrt(n)` buckets.
const BUCKET_FACTOR: usize = 4;

/// A summary of a map, consisting of the sum of the write hashes in each bucket. The default digest matches
/// no map, so comparing with it yields all writes, including the old tombstones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digest(pub(super) Vec<u64>);

/// One page of the writes that another replica may be missing, in key order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// The writes in this page.
    pub writes: Vec<Write>,
    /// The key after which the next page begins, or `None` on the last page.
    pub next: Option<Vec<u8>>,
}

impl LwwMap {
    /// Returns a checksum that is the same for equal replicas and almost certainly differs otherwise.
    pub fn checksum(&self) -> u64 {
        self.totals.checksum
    }

    /// Like [`checksum`](Self::checksum), but leaves out the writes before `since` or `cutoffs`.
    pub fn checksum_within(&self, since: u64, cutoffs: Cutoffs) -> u64 {
        self.left_out_hashes(since, cutoffs).fold(self.checksum(), u64::wrapping_sub)
    }

    /// Returns whether the methods that leave out the writes before `since` take at most a few milliseconds.
    pub fn is_quick_to_compare(&self, since: u64) -> bool {
        let leaves_out_nothing = since <= self.expired_before;
        let stores_hashes = self.eviction.is_some();
        if leaves_out_nothing || stores_hashes {
            return true;
        }

        if self.indexes_values {
            // `limit_expiry` changes nothing here. It only counts the writes before `since`, and returns an
            // earlier time if there are too many.
            self.limit_expiry(since, MAX_LEFT_OUT) == since
        } else {
            // Without an index, a comparison visits all entries.
            self.entries.len() <= MAX_SCANNED
        }
    }

    /// Returns the hashes of the writes that a comparison leaves out.
    fn left_out_hashes(&self, since: u64, cutoffs: Cutoffs) -> Box<dyn Iterator<Item = u64> + '_> {
        if self.eviction.is_some() {
            let cutoffs = cutoffs.max(Cutoffs::written_before(since));
            Box::new(self.before_cutoffs(cutoffs).map(|(_, hash)| hash))
        } else {
            let left_out = self.older_than(since).filter(|(_, version)| !self.is_old(version));
            Box::new(left_out.map(|(key, version)| version.hash(key)))
        }
    }

    /// Returns a digest of the map with at most `max_buckets` buckets. A small map uses fewer buckets,
    /// because a longer digest would cost more bytes than it saves in transferred entries.
    pub fn digest(&self, max_buckets: usize) -> Digest {
        self.digest_within(0, Cutoffs::default(), max_buckets)
    }

    /// Like [`digest`](Self::digest), but leaves out the writes before `since` or `cutoffs`.
    pub fn digest_within(&self, since: u64, cutoffs: Cutoffs, max_buckets: usize) -> Digest {
        let write_count =
            self.len() + self.recent_tombstones() - self.left_out_hashes(since, cutoffs).count();

        // The number of buckets must be a power of two, so the ideal is rounded up and the limit is rounded
        // down.
        let ideal_buckets = (BUCKET_FACTOR * write_count.isqrt()).next_power_of_two();
        let allowed_buckets = 1 << max_buckets.clamp(1, BUCKETS).ilog2();
        let bucket_count = ideal_buckets.min(allowed_buckets);
        Digest(self.sums_within(since, cutoffs, bucket_count))
    }

    /// Divides the writes into `bucket_count` buckets and returns the sum of the write hashes in each.
    /// `bucket_count` must be a power of two and at most [`BUCKETS`].
    pub(super) fn sums(&self, bucket_count: usize) -> Vec<u64> {
        let mut sums = vec![0_u64; bucket_count];
        let cached_sums = &self.totals.sums;
        if cached_sums.is_empty() {
            for (key, version) in self.entries.unordered().filter(|(_, version)| !self.is_old(version)) {
                add_to_bucket(&mut sums, version.hash(key));
            }
        } else {
            // Both numbers of buckets are powers of two, so each cached bucket lies within one bucket of
            // `sums`.
            for (cached_bucket, cached_sum) in cached_sums.iter().enumerate() {
                let sum = &mut sums[cached_bucket % bucket_count];
                *sum = sum.wrapping_add(*cached_sum);
            }
        }
        sums
    }

    fn sums_within(&self, since: u64, cutoffs: Cutoffs, bucket_count: usize) -> Vec<u64> {
        let mut sums = self.sums(bucket_count);
        for hash in self.left_out_hashes(since, cutoffs) {
            subtract_from_bucket(&mut sums, hash);
        }
        sums
    }

    /// Returns the next page of writes that another replica may be missing, starting after the key `after`.
    ///
    /// `other` is the digest of that replica. The page includes only writes from buckets whose local sum
    /// differs from the sum in `other`. If `other` has an invalid bucket count, all buckets are treated as
    /// different.
    ///
    /// A page holds at most `max_size` bytes, or a single larger write.
    pub fn page(&self, other: &Digest, after: Option<&[u8]>, max_size: usize) -> Page {
        self.page_within(0, Cutoffs::default(), other, after, max_size)
    }

    /// Like [`page`](Self::page), but leaves out the writes before `since` or `cutoffs`.
    pub fn page_within(
        &self,
        since: u64,
        cutoffs: Cutoffs,
        other: &Digest,
        after: Option<&[u8]>,
        max_size: usize,
    ) -> Page {
        let bucket_differs = self.compare_buckets(since, cutoffs, other);
        let has_differences = bucket_differs.contains(&true);
        if !has_differences {
            return Page::default();
        }

        // If all buckets differ, the writes need not be hashed.
        let all_buckets_differ = !bucket_differs.contains(&false);
        let is_in_differing_bucket = |key: &[u8], version: &Version| {
            all_buckets_differ || bucket_differs[bucket_of(version.hash(key), bucket_differs.len())]
        };
        let is_before_cutoffs = |version: &Version| {
            self.eviction.as_ref().is_some_and(|eviction| eviction.excludes(&cutoffs, version))
        };
        let wants_all = other.0.is_empty();
        self.collect_page(after, max_size, |key, version| {
            let is_compared = version.time >= since && (wants_all || !self.is_old(version));
            is_compared && is_in_differing_bucket(key, version) && !is_before_cutoffs(version)
        })
    }

    /// Returns for each bucket of `other` whether the local sum differs. An invalid digest counts as a single
    /// bucket that differs.
    fn compare_buckets(&self, since: u64, cutoffs: Cutoffs, other: &Digest) -> Vec<bool> {
        let Digest(other_sums) = other;
        let bucket_count = other_sums.len();
        if !bucket_count.is_power_of_two() || bucket_count > BUCKETS {
            return vec![true];
        }

        let local_sums = self.sums_within(since, cutoffs, bucket_count);
        local_sums.iter().zip(other_sums).map(|(local_sum, other_sum)| local_sum != other_sum).collect()
    }

    /// Collects one page of the writes that satisfy `is_wanted`, starting after the key `after`.
    ///
    /// The page ends before the entry that would make it too large, or [make the scan too long](SCAN_FACTOR).
    /// The next page resumes after the last key that was scanned, whether or not that key was wanted.
    fn collect_page(
        &self,
        after: Option<&[u8]>,
        max_size: usize,
        is_wanted: impl Fn(&[u8], &Version) -> bool,
    ) -> Page {
        let mut writes = Vec::new();
        let mut page_size = 0;
        let mut scanned_size = 0;
        let mut previous_key: Option<&EcoBytes> = None;
        for (key, version) in self.entries.ordered(after) {
            let is_included = is_wanted(key, version);
            let size = version.size(key);
            scanned_size += size;
            if is_included {
                page_size += size;
            }

            // A page never ends before its first entry, so every page makes progress.
            let exceeds_limit = page_size > max_size || scanned_size / SCAN_FACTOR > max_size;
            if exceeds_limit && let Some(previous_key) = previous_key {
                return Page { writes, next: Some(previous_key.to_vec()) };
            }

            if is_included {
                writes.push(Write::from_entry((key, version)));
            }
            previous_key = Some(key);
        }
        Page { writes, next: None }
    }
}
