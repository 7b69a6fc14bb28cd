//! Checks `SortedMap` against a `BTreeMap`, and checks the invariants of its chunks.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use super::{MAX_CHUNK, SortedMap};

fn assert_same(map: &SortedMap<u32, u32>, model: &BTreeMap<u32, u32>) {
    assert!(map.iter().eq(model), "{map:?} != {model:?}");
    assert_eq!(map.len(), model.len());
    assert_eq!(map.first_key_value(), model.first_key_value());
    assert_eq!(map.last_key_value(), model.last_key_value());
    assert!(map.chunks.iter().all(|chunk| chunk.len() <= MAX_CHUNK));
    assert!(map.chunks.len() == 1 || map.chunks.iter().all(|chunk| !chunk.is_empty()));
}

#[test]
#[ignore = "slow without optimization; .ci/run quick runs it"]
fn behaves_like_a_btree_map() {
    for seed in 0..12 {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let (mut map, mut model) = (SortedMap::new(), BTreeMap::new());
        let keys = [8, 70, 600][seed as usize % 3];
        for step in 0..4000 {
            let key = rng.random_range(0..keys);
            // The map grows and shrinks in turns, so that chunks are both split and merged.
            let is_growing = step / 500 % 2 == 0;
            match rng.random_range(0..100) {
                0..40 if is_growing => assert_eq!(map.insert(key, step), model.insert(key, step)),
                40..70 if is_growing => {
                    assert_eq!(map.entry(key).or_insert(step), model.entry(key).or_insert(step));
                }
                0..80 => assert_eq!(map.remove_entry(&key), model.remove_entry(&key)),
                80..85 => assert_eq!(map.pop_first(), model.pop_first()),
                85..90 => assert_eq!(map.get_mut(&key), model.get_mut(&key)),
                90 if !is_growing => {
                    let keep = |other: &u32, value: &mut u32| {
                        *value += 1;
                        *other < key || value.is_multiple_of(5)
                    };
                    map.retain(keep);
                    model.retain(keep);
                }
                _ => assert!(map.iter_from(&key).eq(model.range(key..))),
            }
            assert_eq!(map.get(&key), model.get(&key));
            assert_same(&map, &model);
        }
        assert!(map.iter_mut().eq(&mut model));
        assert!(map.into_iter().eq(model));
    }
}

#[test]
fn scattered_entries_do_not_keep_a_chunk_each() {
    for is_descending in [false, true] {
        let mut map: SortedMap<u32, u32> = (0..10_000).map(|key| (key, 0)).collect();
        for key in (0..10_000).filter(|key| key % 20 != 0) {
            map.remove(&if is_descending { 10_000 - key } else { key });
        }
        let capacity: usize = map.chunks.iter().map(Vec::capacity).sum();
        assert!(capacity <= 5 * map.len(), "a capacity of {capacity} for {} entries", map.len());
    }
}

#[test]
fn map_stays_valid_if_the_predicate_of_retain_panics() {
    let mut map: SortedMap<u32, u32> = (0..200).map(|key| (key, key)).collect();
    let keep = |key: &u32, _: &mut u32| if *key == 150 { panic!("injected panic") } else { *key < 10 };
    assert!(catch_unwind(AssertUnwindSafe(|| map.retain(keep))).is_err());
    assert_same(&map, &(0..10).chain(150..200).map(|key| (key, key)).collect());
}
