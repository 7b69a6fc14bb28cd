//! The memory estimate, checked against a counting allocator.

use allocation_counter::measure;

use super::*;

/// The average overhead of an allocation in glibc: 8 bytes, and rounding up to 16.
const ALLOCATOR_OVERHEAD: i64 = 16;

/// Builds a map, and returns it with the heap memory that it holds.
fn measured(build: impl FnOnce() -> LwwMap) -> (LwwMap, usize) {
    let mut map = LwwMap::default();
    let heap = measure(|| map = build());
    let heap_bytes = heap.bytes_current + ALLOCATOR_OVERHEAD * heap.count_current;
    (map, usize::try_from(heap_bytes).unwrap())
}

fn key(number: u64, len: usize) -> Vec<u8> {
    let mut key = number.to_be_bytes().to_vec();
    key.resize(len, 0);
    key
}

/// Number of distinct keys in a [`Workload`].
const COUNT: u64 = 5_000;

/// Calls its argument once for each write, with the number of the key and whether the write has a value.
type Workload = fn(&mut dyn FnMut(u64, bool));

/// Maps consecutive numbers to distinct numbers that are spread over the whole range.
fn scattered(number: u64) -> u64 {
    number.wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

#[test]
#[ignore = "slow without optimization; .ci/run quick runs it"]
fn estimate_is_a_close_upper_bound_of_the_heap() {
    let workloads: [(&str, Workload); 4] = [
        ("ascending", |write| (0..COUNT).for_each(|number| write(number, true))),
        ("scattered", |write| (0..COUNT).for_each(|number| write(scattered(number), true))),
        ("overwritten", |write| (0..3 * COUNT).for_each(|number| write(scattered(number % COUNT), true))),
        ("removed", |write| {
            (0..2 * COUNT).for_each(|number| write(scattered(number % COUNT), number < COUNT));
        }),
    ];
    for empty in [LwwMap::default(), LwwMap::expiring()] {
        for (key_len, value_len) in [(8, 0), (16, 16), (37, 200), (64, 4_000)] {
            for (name, workload) in workloads {
                let (map, heap) = measured(|| {
                    let (mut map, mut now, value) = (empty.clone(), 0, vec![7; value_len]);
                    workload(&mut |number, has_value| {
                        now += 1;
                        put(&mut map, &key(number, key_len), has_value.then_some(&value), now);
                    });
                    map
                });
                let (estimate, is_expiring) = (map.memory(), map.indexes_values);
                let case = format!("{name}, {key_len} + {value_len} bytes, expiring: {is_expiring}");
                println!("{case}: {:.2}", estimate as f64 / heap as f64);
                assert!(heap <= estimate, "{case}: {heap} > {estimate}");
                // A small value also reserves the index entry of its tombstone.
                let percent = if value_len <= 16 && !is_expiring { 220 } else { 135 };
                assert!(estimate * 100 <= heap * percent, "{case}: {estimate} for {heap}");
            }
        }
    }
}

#[test]
#[ignore = "slow without optimization; .ci/run quick runs it"]
fn estimate_holds_for_small_maps_and_for_maps_that_have_shrunk() {
    for (written, kept) in
        (0..40).map(|count| (count, count)).chain([(5_000, 0), (5_000, 30), (5_000, 2_500)])
    {
        let (map, heap) = measured(|| {
            let mut map = LwwMap::expiring();
            // The writes that remain are spread over all leaves.
            for number in 0..written {
                put(&mut map, &key(number, 8), Some(b"v"), number * 7_919 % written);
            }
            map.expire_writes(written - kept, drop);
            map
        });
        assert_eq!(map.len() as u64, kept);
        assert!(heap <= map.memory(), "{kept} of {written}: {heap} > {}", map.memory());
        assert!(kept > 3 || map.memory() < 2048, "{kept} of {written}: {}", map.memory());
    }
}

#[test]
fn memory_room_is_exact_and_removals_always_fit() {
    for seed in 0..20 {
        let rng = &mut Xoshiro256PlusPlus::seed_from_u64(seed);
        let mut map = if seed % 2 == 0 { LwwMap::default() } else { LwwMap::expiring() };
        for now in 0..200 {
            let key = key(rng.random_range(0..20), 20);
            let value = rng.random_bool(0.7).then(|| vec![0; rng.random_range(0..100)]);
            let write = map.write(&key, value.as_deref(), now);
            let mut unlimited = map.clone();
            let applied = unlimited.apply(write.clone(), usize::MAX).unwrap();
            let growth = unlimited.memory().saturating_sub(map.memory());
            if growth > 0 {
                assert_ne!(applied, Applied::Removed, "seed {seed}");
                let before = (map.clone(), map.memory(), map.checksum());
                assert_eq!(map.apply(write.clone(), growth - 1), Err(NoRoom(growth)));
                assert_eq!((map.clone(), map.memory(), map.checksum()), before, "seed {seed}");
            }
            assert_eq!(map.apply(write, growth), Ok(applied), "seed {seed}");
        }
    }
}
