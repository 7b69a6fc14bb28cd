//! Checks expiry, `apply`, and the digests of recent writes against a simple model.

use std::collections::BTreeMap;

use super::*;
use crate::sync::lww_map::eviction::Cutoffs;

/// The latest time and value of each key, without any index or cached sum.
#[derive(Default)]
struct Model {
    writes: BTreeMap<Vec<u8>, (u64, Option<Vec<u8>>)>,
    expired_before: u64,
}

impl Model {
    fn apply(&mut self, write: &Write) -> Applied {
        let version = (write.time(), write.value().map(<[u8]>::to_vec));
        if write.time() < self.expired_before {
            return Applied::Expired;
        }
        if self.writes.get(write.key()).is_some_and(|known| *known >= version) {
            return Applied::Outdated;
        }

        let replaced = self.writes.insert(write.key().to_vec(), version);
        let old_value = replaced.and_then(|(_, value)| value);
        match write.value() {
            value if value == old_value.as_deref() => Applied::Unchanged,
            Some(_) => Applied::Written,
            None => Applied::Removed,
        }
    }

    fn since(&self, since: u64) -> Vec<Write> {
        let recent = self.writes.iter().filter(|(_, (time, _))| *time >= since);
        recent.map(|(key, (time, value))| Write::new(key, value.as_deref(), *time)).collect()
    }

    /// Computes the bucket sums from scratch.
    fn digest(&self, since: u64, buckets: usize) -> Digest {
        let mut sums = vec![0_u64; buckets];
        for write in self.since(since) {
            let hash = write.version.hash(write.key());
            let sum = &mut sums[(hash % buckets as u64) as usize];
            *sum = sum.wrapping_add(hash);
        }
        Digest(sums)
    }
}

/// Returns a random key. The keys vary in length, share long prefixes, and may differ only in trailing zeros.
fn random_key(rng: &mut Xoshiro256PlusPlus) -> Vec<u8> {
    let leading_zeros = [0, 1, 7, 14, 15, 16, 40][rng.random_range(0..7)];
    let mut key = vec![0; leading_zeros];
    let suffix_len = rng.random_range(0..3);
    for _ in 0..suffix_len {
        let byte = [0, 1, 255][rng.random_range(0..3)];
        key.push(byte);
    }
    key
}

fn all_pages(map: &LwwMap, since: u64, other: &Digest, max_page_size: usize) -> Vec<Write> {
    let mut writes = Vec::new();
    let mut after: Option<Vec<u8>> = None;
    loop {
        let page = map.page_within(since, Cutoffs::default(), other, after.as_deref(), max_page_size);
        writes.extend(page.writes);
        if page.next.is_none() {
            return writes;
        }
        assert!(page.next > after, "a transfer requires an increasing cursor");
        after = page.next;
    }
}

/// Performs one random operation on both the map and the model.
fn step(rng: &mut Xoshiro256PlusPlus, map: &mut LwwMap, model: &mut Model, now: u64) {
    let key = random_key(rng);
    let age = rng.random_range(0..60);
    let time = now.saturating_sub(age);
    match rng.random_range(0..60) {
        0 => expire_writes_in_both(map, model, time),
        1 if !map.indexes_values => {
            map.age_tombstones(time, usize::MAX);
            map.drop_old_tombstones(0);
            map.age_tombstones(0, usize::MAX);
            model.writes.retain(|_, (written, value)| *written >= time || value.is_some());
        }
        2 => {
            map.reset_expired_before(time);
            model.expired_before = model.expired_before.min(time);
        }
        3..6 => {
            map.forget(&key);
            model.writes.remove(&key);
        }
        _ => {
            // The large values move the map across the size from which it caches its bucket sums.
            let len = [0, 30, CACHE_SUMS_FROM / 8][rng.random_range(0..3)];
            let value = rng.random_bool(0.7).then(|| vec![rng.random_range(0..2); len]);
            let write = Write::new(&key, value.as_deref(), time);
            assert_eq!(map.apply(write.clone(), usize::MAX), Ok(model.apply(&write)));
            assert_eq!(map.get(&key), model.since(0).into_iter().find(|write| write.key() == key));
        }
    }
}

fn expire_writes_in_both(map: &mut LwwMap, model: &mut Model, before: u64) {
    let mut expired_keys = Vec::new();
    map.expire_writes(before, |key| expired_keys.push(key.to_vec()));
    expired_keys.sort();

    let old_values = model.writes.iter().filter(|(_, (time, value))| *time < before && value.is_some());
    let expected_keys: Vec<_> = old_values.map(|(key, _)| key.clone()).collect();
    assert_eq!(expired_keys, expected_keys);

    model.writes.retain(|_, (time, _)| *time >= before);
    model.expired_before = model.expired_before.max(before);
}

/// Checks `map` against the model. `empty` is an empty map of the same kind as `map`.
fn assert_matches(map: &LwwMap, model: &Model, empty: &LwwMap, since: u64) {
    let writes = model.since(0);
    assert!(map.writes().eq(writes.iter().cloned()));
    assert_eq!(map.expired_before(), model.expired_before);
    assert_eq!(map.len(), writes.iter().filter(|write| write.value().is_some()).count());
    assert_eq!(map.size(), writes.iter().map(Write::size).sum::<usize>());
    let indexed = writes.iter().filter(|write| empty.indexes_values || write.value().is_none());
    assert_eq!(map.oldest_indexed(), indexed.map(Write::time).min());

    let mut rebuilt = empty.clone();
    merge_all(&mut rebuilt, writes);
    assert_eq!(map.memory(), rebuilt.memory(), "the estimate does not depend on history");

    let digest = map.digest_within(since, Cutoffs::default(), usize::MAX);
    assert_eq!(digest, model.digest(since, digest.0.len()));
    assert_eq!(digest, map_of(model.since(since)).digest(usize::MAX));
    assert_eq!(map.checksum_within(since, Cutoffs::default()), model.digest(since, 1).0[0]);
    assert_eq!(all_pages(map, since, &model.digest(since, BUCKETS), 100), []);
    assert!(all_pages(map, since, &Digest::default(), 100) == model.since(since));
}

#[test]
#[ignore = "slow without optimization; .ci/run quick runs it"]
fn map_matches_a_model_under_random_operations() {
    let mut cache_changes = 0;
    for seed in 0..20 {
        println!("seed {seed}");
        let rng = &mut Xoshiro256PlusPlus::seed_from_u64(seed);
        let empty = if seed % 2 == 0 { LwwMap::default() } else { LwwMap::expiring() };
        let (mut map, mut model) = (empty.clone(), Model::default());
        for now in 0..400 {
            let was_cached = !map.totals.sums.is_empty();
            step(rng, &mut map, &mut model, now);
            cache_changes += usize::from(was_cached && map.totals.sums.is_empty());
            if now % 5 == 0 {
                assert_matches(&map, &model, &empty, now.saturating_sub(rng.random_range(0..80)));
            }
        }
    }
    assert!(cache_changes > 5, "the cached sums were freed only {cache_changes} times");
}

#[test]
#[ignore = "slow without optimization; .ci/run quick runs it"]
fn copies_that_expire_at_different_times_converge_on_recent_writes() {
    for seed in 0..SEEDS {
        let rng = &mut Xoshiro256PlusPlus::seed_from_u64(seed);
        let mut early = LwwMap::expiring();
        let mut late = map_of(random_writes(rng));
        merge_all(&mut early, random_writes(rng));
        let since = rng.random_range(0..7);
        early.expire_writes(since, drop);

        let pull_since = |to: &mut LwwMap, from: &LwwMap| {
            for write in all_pages(from, since, &to.digest_within(since, Cutoffs::default(), usize::MAX), 100)
            {
                assert_ne!(to.apply(write, usize::MAX), Ok(Applied::Expired), "seed {seed}");
            }
        };
        pull_since(&mut early, &late);
        pull_since(&mut late, &early);
        assert_eq!(early.checksum(), late.checksum_within(since, Cutoffs::default()), "seed {seed}");
        late.expire_writes(since, drop);
        assert_eq!(early, late, "seed {seed}");
    }
}

#[test]
fn local_write_is_not_expired_when_the_clock_is_behind() {
    let mut map = LwwMap::expiring();
    map.expire_writes(100, drop);
    assert_eq!(put(&mut map, b"k", Some(b"v"), 5).time(), 100);
    assert_eq!(put(&mut map, b"k", None, 5).time(), 101);
    map.reset_expired_before(0);
    assert_eq!(put(&mut map, b"other", Some(b"v"), 5).time(), 5);
}
