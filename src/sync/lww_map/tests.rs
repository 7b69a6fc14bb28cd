//! Tests merging and comparison. The helpers in this file are shared with the submodules.

use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::wire::native::{decode_payload, encode_payload};

mod eviction;
mod expiry;
mod memory;

const SEEDS: u64 = 300;

impl LwwMap {
    /// Applies a write, and returns whether it was stored.
    pub(crate) fn merge(&mut self, write: Write, room: usize) -> Result<bool, NoRoom> {
        let applied = self.apply(write, room)?;
        Ok(!matches!(applied, Applied::Outdated | Applied::Expired))
    }
}

/// Creates and stores a local write, and returns it.
fn put(map: &mut LwwMap, key: &[u8], value: Option<&[u8]>, now: u64) -> Write {
    let write = map.write(key, value, now);
    assert_eq!(map.merge(write.clone(), usize::MAX), Ok(true));
    write
}

fn merge_all(map: &mut LwwMap, writes: impl IntoIterator<Item = Write>) {
    for write in writes {
        map.merge(write, usize::MAX).unwrap();
    }
}

fn map_of(writes: impl IntoIterator<Item = Write>) -> LwwMap {
    let mut map = LwwMap::default();
    merge_all(&mut map, writes);
    map
}

/// Generates random writes with few distinct keys and times, so that many conflict and some tie. The values
/// resemble those of a map, a set (empty) or a counter (8 bytes).
fn random_writes(rng: &mut Xoshiro256PlusPlus) -> Vec<Write> {
    let key_count = rng.random_range(1..40);
    let value_len = [20, 0, 8][rng.random_range(0..3)];
    let write_count = rng.random_range(0..120);

    let mut writes = Vec::new();
    for _ in 0..write_count {
        let has_value = rng.random_bool(0.7);
        let value = has_value.then(|| vec![rng.random_range(0..3); value_len]);
        let key = [rng.random_range(0..key_count)];
        let time = rng.random_range(0..6);
        writes.push(LwwMap::default().write(&key, value.as_deref(), time));
    }
    writes
}

/// Syncs `target` from `source` page by page, as nodes do. Returns the number of writes transferred.
fn pull(target: &mut LwwMap, source: &LwwMap, max_page_size: usize) -> usize {
    let digest = target.digest(usize::MAX);
    let mut cursor: Option<Vec<u8>> = None;
    let mut transferred = 0;
    loop {
        let page = source.page(&digest, cursor.as_deref(), max_page_size);
        let page_size: usize = page.writes.iter().map(Write::size).sum();
        assert!(page.writes.len() <= 1 || page_size <= max_page_size);

        transferred += page.writes.len();
        merge_all(target, page.writes);
        if page.next.is_none() {
            return transferred;
        }
        cursor = page.next;
    }
}

fn merged(first: &LwwMap, second: &LwwMap) -> LwwMap {
    let mut both = first.clone();
    pull(&mut both, second, 100);
    both
}

#[test]
#[ignore = "slow without optimization; .ci/run quick runs it"]
fn merging_writes_depends_neither_on_their_order_nor_on_repetition() {
    for seed in 0..SEEDS {
        let rng = &mut Xoshiro256PlusPlus::seed_from_u64(seed);
        let writes = random_writes(rng);
        let mut again: Vec<_> =
            writes.iter().flat_map(|write| vec![write.clone(); rng.random_range(1..4)]).collect();
        again.shuffle(rng);
        let map = map_of(writes.clone());
        assert_eq!(map, map_of(again), "seed {seed}");

        let latest = |key: u8| writes.iter().filter(|write| write.key() == [key]).max_by_key(|w| &w.version);
        let expected: Vec<_> = (0..=u8::MAX).filter_map(latest).cloned().collect();
        assert_eq!(map.size(), expected.iter().map(Write::size).sum::<usize>(), "seed {seed}");
        let (values, tombstones): (Vec<_>, Vec<_>) = expected.into_iter().partition(|w| w.value().is_some());
        assert_eq!((map.len(), map.tombstones()), (values.len(), tombstones.len()), "seed {seed}");
        assert_eq!(map.entries().collect::<Vec<_>>(), values, "seed {seed}");
    }
}

#[test]
#[ignore = "slow without optimization; .ci/run quick runs it"]
fn merging_copies_is_commutative_associative_and_idempotent() {
    for seed in 0..SEEDS {
        let rng = &mut Xoshiro256PlusPlus::seed_from_u64(seed);
        let writes = [random_writes(rng), random_writes(rng), random_writes(rng)];
        let [a, b, c] = writes.clone().map(map_of);
        assert_eq!(merged(&a, &b), merged(&b, &a), "seed {seed}");
        assert_eq!(merged(&merged(&a, &b), &b), merged(&a, &b), "seed {seed}");
        let all = map_of(writes.concat());
        assert_eq!(merged(&merged(&a, &b), &c), all, "seed {seed}");
        assert_eq!(merged(&a, &merged(&b, &c)), all, "seed {seed}");
        assert_eq!(a.checksum() == b.checksum(), a == b, "seed {seed}");
    }
}

#[test]
fn write_outranks_one_from_a_clock_that_is_ahead() {
    let mut map = LwwMap::default();
    let ahead = put(&mut map, b"k", Some(b"z"), 1_000_000);
    let later = put(&mut map, b"k", Some(b"a"), 5);
    assert_eq!(map_of([later, ahead]).get(b"k").unwrap().value(), Some(&b"a"[..]));
    assert_eq!(put(&mut map, b"other", None, 6).version.time, 6, "other keys are not affected");
}

#[test]
fn tombstone_blocks_older_values_until_it_is_old_and_dropped() {
    let mut map = LwwMap::default();
    let value = put(&mut map, b"k", Some(b"v"), 10);
    put(&mut map, b"k", None, 20);
    put(&mut map, b"again", None, 11);
    let again = put(&mut map, b"again", Some(b"v"), 12);
    map.age_tombstones(20, usize::MAX);
    map.drop_old_tombstones(0);
    assert_eq!((map.len(), map.recent_tombstones()), (1, 1));

    map.age_tombstones(21, usize::MAX);
    assert_eq!(map.merge(value, usize::MAX), Ok(false));
    map.drop_old_tombstones(0);
    assert_eq!(map, map_of([again]));
}

#[test]
fn comparison_treats_old_tombstones_as_absent() {
    for seed in 0..50 {
        let rng = &mut Xoshiro256PlusPlus::seed_from_u64(seed);
        let mut map = LwwMap::default();
        // Half of the maps are large enough to cache their bucket sums.
        put(&mut map, b"padding", Some(&vec![0; seed as usize % 2 * super::CACHE_SUMS_FROM]), 0);
        for _ in 0..5 {
            merge_all(&mut map, random_writes(rng));
            let before = rng.random_range(0..7);
            while map.old_before() != before {
                map.age_tombstones(before, 1);
            }

            let mut expected =
                map_of(map.writes().filter(|write| write.value().is_some() || write.time() >= before));
            let since = rng.random_range(0..7);
            let summary = |map: &LwwMap| {
                let digest = map.digest_within(since, Default::default(), usize::MAX);
                (digest, map.checksum(), map.len(), map.needed_memory(), map.oldest_indexed())
            };
            assert_eq!(summary(&map), summary(&expected), "seed {seed}");
            assert_eq!(pull(&mut expected, &map, 100), 0, "seed {seed}");
            assert_eq!(merged(&LwwMap::default(), &map), expected, "seed {seed}");
            assert!(
                map.writes().eq(map.page(&super::Digest::default(), None, usize::MAX).writes),
                "seed {seed}"
            );
        }
    }
}

#[test]
fn tombstones_age_in_limited_steps_in_both_directions() {
    let mut map = map_of((0..10).map(|key| Write::new(&[key], None, key.into())));
    map.age_tombstones(100, 3);
    assert_eq!((map.old_before(), map.recent_tombstones()), (4, 6));
    map.age_tombstones(100, 6);
    assert_eq!((map.old_before(), map.recent_tombstones()), (100, 0));
    map.age_tombstones(0, 3);
    assert_eq!((map.old_before(), map.recent_tombstones()), (6, 4));
}

#[test]
fn full_map_refuses_only_what_makes_it_grow() {
    let mut map = LwwMap::default();
    put(&mut map, b"k", Some(b"abc"), 1);
    let before = map.clone();
    for write in [map.write(b"k", Some(&[0; 100]), 2), map.write(b"new", None, 2)] {
        let mut grown = map.clone();
        grown.merge(write.clone(), usize::MAX).unwrap();
        let growth = grown.memory() - map.memory();
        assert_eq!(map.merge(write, growth - 1), Err(NoRoom(growth)));
    }
    assert_eq!(map, before);
    assert_eq!(map.merge(map.write(b"k", Some(b"xyz"), 2), 0), Ok(true));
    assert_eq!(map.merge(map.write(b"k", None, 3), 0), Ok(true));
}

#[test]
#[ignore = "slow without optimization; .ci/run quick runs it"]
fn small_difference_transfers_few_entries() {
    let mut map = LwwMap::default();
    for number in 0..100_000_u32 {
        put(&mut map, &number.to_be_bytes(), Some(b"some value"), 1);
    }
    let mut behind = map.clone();
    assert_eq!(pull(&mut behind, &map, 256 << 10), 0);
    put(&mut map, &7_u32.to_be_bytes(), None, 2);
    put(&mut map, b"new", Some(b"value"), 2);
    let travelled = pull(&mut behind, &map, 256 << 10);
    assert!(travelled < 250, "{travelled}");
    assert!(behind == map);
}

#[test]
fn invalid_digest_gets_all_entries() {
    let mut map = LwwMap::default();
    let write = put(&mut map, b"k", Some(b"v"), 1);
    for len in [0, 3, 2 * BUCKETS] {
        assert_eq!(map.page(&Digest(vec![0; len]), None, 0).writes, std::slice::from_ref(&write), "{len}");
    }
    assert_eq!([0, 3, 100].map(|max| map.digest(max).0.len()), [1, 2, 4]);
}

#[test]
fn writes_and_their_hashes_keep_their_bytes() {
    let mut map = LwwMap::default();
    let write = put(&mut map, b"k", Some(b"v"), 7);
    let mut bytes = Vec::new();
    encode_payload(&write, &mut bytes).unwrap();
    assert_eq!(bytes, [1, b'k', 7, 1, 1, b'v']);
    assert_eq!(decode_payload(&bytes), Ok(write));
    assert_eq!(map.checksum(), 16_380_924_735_958_958_990, "SipHash-1-3 with a key of zeros");
}
