//! Finds the differences between two replicas of a map, and pages through them.

use ecow::EcoBytes;
use serde::{Deserialize, Serialize};

use super::eviction::Cutoffs;
use super::{BUCKETS, LwwMap, Write, add, bucket, subtract};

/// Limits the time spent collecting one page of writes for another replica. The scan visits at most this many
/// times the page size in bytes. It then stops, even if the page is not full.
const SCAN_FACTOR: usize = 8;

/// The number of left-out writes that can be looked up and hashed in a few milliseconds.
const MAX_LEFT_OUT: usize = 16_384;

/// A summary of a map, consisting of the sum of the write hashes in each bucket. The default digest matches
/// no map, so comparing with it yields all writes.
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

    /// Returns the [checksum](Self::checksum) of the writes at or after `since`.
    pub fn checksum_since(&self, since: u64) -> u64 {
        self.checksum_within(since, Cutoffs::default())
    }

    /// Like [`checksum_since`](Self::checksum_since), but also leaves out the writes before `cutoffs`.
    pub fn checksum_within(&self, since: u64, cutoffs: Cutoffs) -> u64 {
        self.left_out(since, cutoffs).fold(self.checksum(), u64::wrapping_sub)
    }

    /// Returns whether the methods that leave out the writes before `since` take at most a few milliseconds.
    pub fn is_quick_to_compare(&self, since: u64) -> bool {
        // An evicting map stores its hashes. A map without an index visits all entries, but needs no lookups.
        since <= self.expired_before
            || self.eviction.is_some()
            || self.entries.len() <= 4 * MAX_LEFT_OUT && !self.indexes_values
            || self.indexes_values && self.limit_expiry(since, MAX_LEFT_OUT) == since
    }

    /// Returns the hashes of the writes that a comparison leaves out.
    fn left_out(&self, since: u64, cutoffs: Cutoffs) -> Box<dyn Iterator<Item = u64> + '_> {
        if self.eviction.is_some() {
            Box::new(self.before_cutoffs(cutoffs.max(Cutoffs::written_before(since))).map(|(_, hash)| hash))
        } else {
            Box::new(self.older_than(since).map(|(key, version)| version.hash(key)))
        }
    }

    /// Returns a digest of the map with at most `max` buckets. A small map uses fewer buckets, because a
    /// longer digest would cost more bytes than it saves in transferred entries.
    pub fn digest(&self, max: usize) -> Digest {
        self.digest_since(0, max)
    }

    /// Returns the [digest](Self::digest) of the writes at or after `since`.
    pub fn digest_since(&self, since: u64, max: usize) -> Digest {
        self.digest_within(since, Cutoffs::default(), max)
    }

    /// Like [`digest_since`](Self::digest_since), but also leaves out the writes before `cutoffs`.
    pub fn digest_within(&self, since: u64, cutoffs: Cutoffs, max: usize) -> Digest {
        let count = self.entries.len() - self.left_out(since, cutoffs).count();
        let wanted = (4 * count.isqrt()).next_power_of_two();
        Digest(self.sums_within(since, cutoffs, wanted.min(1 << max.clamp(1, BUCKETS).ilog2())))
    }

    /// Divides the writes into `count` buckets and returns the sum of the write hashes in each. `count` must
    /// be a power of two and at most [`BUCKETS`].
    pub(super) fn sums(&self, count: usize) -> Vec<u64> {
        let mut sums = vec![0_u64; count];
        if self.totals.sums.is_empty() {
            self.entries.unordered().for_each(|(key, version)| add(&mut sums, version.hash(key)));
        }
        for (bucket, sum) in self.totals.sums.iter().enumerate() {
            sums[bucket % count] = sums[bucket % count].wrapping_add(*sum);
        }
        sums
    }

    fn sums_within(&self, since: u64, cutoffs: Cutoffs, count: usize) -> Vec<u64> {
        let mut sums = self.sums(count);
        self.left_out(since, cutoffs).for_each(|hash| subtract(&mut sums, hash));
        sums
    }

    /// Returns the next page of writes that another replica may be missing, starting after the key `after`.
    ///
    /// `other` is the digest of that replica. The page includes only writes from buckets whose local sum
    /// differs from the sum in `other`. If `other` has an invalid bucket count, all buckets are treated as
    /// different.
    ///
    /// A page holds at most `max` bytes, or a single larger write.
    pub fn page(&self, other: &Digest, after: Option<&[u8]>, max: usize) -> Page {
        self.page_since(0, other, after, max)
    }

    /// Like [`page`](Self::page), but compares and returns only the writes at or after `since`.
    pub fn page_since(&self, since: u64, other: &Digest, after: Option<&[u8]>, max: usize) -> Page {
        self.page_within(since, Cutoffs::default(), other, after, max)
    }

    /// Like [`page_since`](Self::page_since), but also leaves out the writes before `cutoffs`.
    pub fn page_within(
        &self,
        since: u64,
        cutoffs: Cutoffs,
        Digest(other): &Digest,
        after: Option<&[u8]>,
        max: usize,
    ) -> Page {
        let differs: Vec<bool> = if other.len().is_power_of_two() && other.len() <= BUCKETS {
            let own = self.sums_within(since, cutoffs, other.len());
            own.iter().zip(other).map(|(own, other)| own != other).collect()
        } else {
            vec![true]
        };
        let mut page = Page::default();
        if !differs.contains(&true) {
            return page;
        }
        let all_differ = !differs.contains(&false);
        let (mut size, mut searched, mut last) = (0, 0, None::<&EcoBytes>);
        for (key, version) in self.entries.ordered(after) {
            let is_wanted = version.time >= since
                && (all_differ || differs[bucket(version.hash(key), differs.len())])
                && !self.eviction.as_ref().is_some_and(|eviction| eviction.excludes(&cutoffs, version));
            searched += version.size(key);
            size += if is_wanted { version.size(key) } else { 0 };
            if (size > max || searched / SCAN_FACTOR > max) && last.is_some() {
                page.next = last.map(|key| key.to_vec());
                break;
            }
            if is_wanted {
                page.writes.push(Write::of((key, version)));
            }
            last = Some(key);
        }
        page
    }
}
