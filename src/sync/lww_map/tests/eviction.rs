//! Tests the order in which evicting maps drop their entries, and the comparison of such maps.

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use crate::sync::lww_map::eviction::{Evicted, Policy, Rank};
use crate::sync::lww_map::{Applied, LwwMap, Write};

const MINUTE: u64 = 60_000_000;
const NOW: u64 = 1000 * MINUTE;

static POLICY: Policy = Policy::new(rank, twin);

/// A value consists of one byte for its class, and two bytes for its expiry in minutes.
fn rank(value: &[u8]) -> Rank {
    let is_protected = value[0] == 1;
    let minutes = u16::from_le_bytes([value[1], value[2]]);
    let expires = u64::from(minutes) * MINUTE;
    if is_protected { Rank::Protected { expires } } else { Rank::Unprotected { expires } }
}

/// The lowest bit of a key selects one of two twins.
fn twin(key: &[u8]) -> Vec<u8> {
    vec![key[0], key[1] ^ 1]
}

fn protected(key: u16, written_minute: u64, expiry_minute: u16) -> Write {
    write(key, true, written_minute, expiry_minute)
}

fn unprotected(key: u16, written_minute: u64, expiry_minute: u16) -> Write {
    write(key, false, written_minute, expiry_minute)
}

fn write(key: u16, is_protected: bool, written_minute: u64, expiry_minute: u16) -> Write {
    let [low, high] = expiry_minute.to_le_bytes();
    let value = [is_protected.into(), low, high];
    Write::new(&key.to_be_bytes(), Some(&value), written_minute * MINUTE)
}

fn apply(map: &mut LwwMap, write: Write) -> Applied {
    map.apply(write, usize::MAX).unwrap()
}

fn map_of(writes: impl IntoIterator<Item = Write>) -> LwwMap {
    let mut map = LwwMap::evicting(&POLICY);
    for write in writes {
        apply(&mut map, write);
    }
    map
}

/// Evicts as little as possible, and returns the evicted keys.
fn evict_next(map: &mut LwwMap) -> Vec<u16> {
    let mut keys = Vec::new();
    map.evict(map.memory() - 1, NOW, |key| keys.push(u16::from_be_bytes([key[0], key[1]])));
    keys
}

#[test]
fn unprotected_entries_go_first_then_expired_ones_and_then_the_oldest() {
    let mut map = map_of([
        protected(2, 10, 2000),
        protected(4, 20, 2000),
        protected(6, 30, 990),
        unprotected(8, 40, 2000),
        unprotected(10, 50, 2000),
        unprotected(12, 60, 2000),
        protected(14, 70, 900),
    ]);
    let order: Vec<_> = (0..7).flat_map(|_| evict_next(&mut map)).collect();
    // Key 14 expired over an hour ago, and key 12 has the share of the unprotected entries.
    assert_eq!(order, [14, 8, 10, 6, 2, 4, 12]);
    assert_eq!((map.evicted(), map.protected_memory()), (Evicted { unprotected: 3, protected: 2 }, Some(0)));
}

#[test]
fn eviction_ends_when_the_memory_equals_the_budget() {
    let mut map = map_of([protected(2, 10, 2000), protected(4, 20, 2000)]);
    let mut smaller = map_of([protected(2, 10, 2000), protected(4, 20, 2000)]);
    assert_eq!(evict_next(&mut smaller), [2]);

    map.evict(map.memory(), NOW, |_| {});
    assert_eq!(map.evicted().protected, 0);
    map.evict(smaller.memory(), NOW, |_| {});
    assert_eq!(map.evicted().protected, 1);
}

#[test]
fn item_counts_as_evicted_only_with_its_last_entry() {
    let mut map = map_of([protected(2, 10, 2000), protected(3, 20, 2000)]);
    assert_eq!((evict_next(&mut map), map.evicted().protected), (vec![2], 0));
    assert_eq!((evict_next(&mut map), map.evicted().protected), (vec![3], 1));
}

#[test]
fn item_counts_as_evicted_if_its_other_entry_was_removed() {
    let removal = Write::new(&3_u16.to_be_bytes(), None, 2000 * MINUTE);
    let mut map = map_of([protected(2, 10, 2000), removal]);
    assert_eq!(evict_next(&mut map), [2]);
    assert_eq!(map.evicted().protected, 1);
}

#[test]
fn evicted_write_stays_evicted_and_overrides_an_older_one() {
    let mut map = map_of([protected(2, 10, 2000), protected(4, 20, 2000)]);
    evict_next(&mut map);
    assert_eq!(apply(&mut map, protected(2, 10, 2000)), Applied::Outdated);
    assert_eq!(apply(&mut map, protected(4, 30, 31)), Applied::Removed);
    assert!(map.is_empty());
    assert_eq!(apply(&mut map, protected(2, 40, 2000)), Applied::Written);
}

#[test]
fn writes_in_one_microsecond_are_evicted_one_by_one() {
    let mut map = map_of([]);
    for key in [2_u16, 4, 6] {
        map.set(&key.to_be_bytes(), Some(&[1, 255, 255]), NOW, usize::MAX).unwrap();
    }
    assert_eq!(evict_next(&mut map), [2]);
}

#[test]
fn local_write_outlives_earlier_writes_of_a_clock_that_is_under_15_minutes_ahead() {
    for too_far_ahead in [1015, 1016] {
        let mut map = map_of([protected(2, 1014, 2000), protected(4, too_far_ahead, 2000)]);
        map.set(&6_u16.to_be_bytes(), Some(&[1, 255, 255]), NOW, usize::MAX).unwrap();
        assert_eq!(Vec::from_iter((0..3).flat_map(|_| evict_next(&mut map))), [2, 6, 4]);
    }
}

#[test]
fn new_unprotected_entries_get_a_quarter_of_a_map_that_evicts_idle_entries() {
    // The minutes of the last evicted, the protected and the unprotected writes, and the number of the
    // latter.
    for (evicted_at, protected_at, unprotected_at, count, is_kept) in [
        (880, 940, 999, 950, true),
        (879, 940, 999, 950, false),
        (900, 941, 999, 950, false),
        (880, 940, 998, 950, false),
        (880, 940, 999, 1050, false),
    ] {
        let mut map = map_of([protected(0, evicted_at, 2000)]);
        evict_next(&mut map);
        for key in 1..=4000 {
            let time = if key > count { protected_at } else { unprotected_at };
            apply(&mut map, write(2 * key, key > count, time, 2000));
        }
        assert_eq!(
            !evict_next(&mut map).contains(&2),
            is_kept,
            "{evicted_at} {protected_at} {unprotected_at} {count}"
        );
    }
}

#[test]
fn entries_that_a_wrong_clock_has_dropped_can_be_restored() {
    let mut map = map_of([protected(2, 10, 2000)]);
    map.evict(usize::MAX, 3 * NOW, drop);
    assert_eq!(apply(&mut map, protected(2, 10, 2000)), Applied::Outdated);
    map.evict(usize::MAX, NOW, drop);
    assert_eq!(apply(&mut map, protected(2, 10, 2000)), Applied::Written);
}

#[test]
#[ignore = "slow without optimization; .ci/run quick runs it"]
fn replicas_with_different_budgets_transfer_only_what_both_keep() {
    for seed in 0..50 {
        let rng = &mut Xoshiro256PlusPlus::seed_from_u64(seed);
        let budgets = [rng.random_range(2000..40_000), rng.random_range(2000..200_000)];
        let mut maps = [map_of([]), map_of([])];
        for time in 1..1000 {
            let write = write(rng.random_range(0..600), rng.random(), time, rng.random_range(800..1500));
            for (map, budget) in maps.iter_mut().zip(budgets) {
                apply(map, write.clone());
                map.evict(budget, time * MINUTE, drop);
                assert!(map.memory() <= budget);
            }
        }
        let [one, other] = &mut maps;
        let (since, cutoffs) = (rng.random_range(0..NOW), one.cutoffs().max(other.cutoffs()));
        assert_eq!(one.checksum_within(since, cutoffs), other.checksum_within(since, cutoffs));

        let missing = protected(1000, 1000, 2000);
        apply(other, missing.clone());
        let page = other.page_within(since, cutoffs, &one.digest_within(since, cutoffs, 2048), None, 1 << 20);
        assert!(page.writes.contains(&missing));
        assert!(
            page.writes.iter().all(|write| *write == missing || one.get(write.key()).as_ref() == Some(write))
        );
    }
}

#[test]
fn each_call_drops_a_limited_number_of_expired_entries_oldest_first() {
    let now = 5000 * MINUTE;
    let mut map = map_of((1..=1500).map(|key| protected(key, 0, key)));

    map.evict(usize::MAX, now, |_| {});
    assert_eq!(map.len(), 1500 - 1025);
    assert_eq!(map.cutoffs().expired, 1025 * MINUTE + 1);

    map.evict(usize::MAX, now, |_| {});
    assert_eq!((map.len(), map.evicted()), (0, Evicted::default()));
}

#[test]
fn expiry_is_limited_by_the_class_that_has_too_many_old_writes() {
    let old_protected = [10, 20, 30].map(|minute| protected(minute, minute.into(), 2000));
    let old_unprotected = [16, 18].map(|minute| unprotected(minute, minute.into(), 2000));
    let map = map_of(old_protected.into_iter().chain(old_unprotected));

    let cutoffs = [0, 1, 2, 3].map(|max_writes| map.limit_expiry(NOW, max_writes));
    assert_eq!(cutoffs, [10 * MINUTE + 1, 18 * MINUTE + 1, 30 * MINUTE + 1, NOW]);
}
