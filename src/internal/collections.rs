//! Sorting and collecting for code that runs rarely. The standard library generates a whole sorting algorithm
//! for each call of `sort_by_key`, and for each `BTreeMap` that is collected. These functions avoid that.

use std::cmp::Ordering;
use std::collections::BTreeMap;

/// Sorts by `key`, and keeps the order of items with equal keys.
pub fn sort_by_key<T, K: Ord>(items: &mut [T], key: impl Fn(&T) -> K) {
    let mut keys = Vec::with_capacity(items.len());
    for item in &*items {
        keys.push(key(item));
    }

    let compare = |left: usize, right: usize| keys[left].cmp(&keys[right]);
    for (target, source) in swaps_that_sort(keys.len(), &compare) {
        items.swap(target, source);
    }
}

/// Returns the swaps that sort `len` items, given a comparison of the items at two indices. This function is
/// not generic, so its sorting algorithm is generated only once.
fn swaps_that_sort(len: usize, compare: &dyn Fn(usize, usize) -> Ordering) -> Vec<(usize, usize)> {
    // `sources[target]` is the current index of the item that belongs at the index `target`.
    let mut sources: Vec<usize> = (0..len).collect();
    sources.sort_by(|left, right| compare(*left, *right));

    // Follow each cycle of the permutation once. A finished index is marked as its own source.
    let mut swaps = Vec::new();
    for start in 0..len {
        let mut target = start;
        loop {
            let source = sources[target];
            sources[target] = target;
            if source == start {
                break;
            }
            swaps.push((target, source));
            target = source;
        }
    }
    swaps
}

/// Collects entries into a map. A later entry replaces an earlier entry with the same key.
pub fn btree_map<K: Ord, V>(entries: impl IntoIterator<Item = (K, V)>) -> BTreeMap<K, V> {
    let mut map = BTreeMap::new();
    for (key, value) in entries {
        map.insert(key, value);
    }
    map
}

#[cfg(test)]
mod tests {
    use rand::rngs::Xoshiro256PlusPlus;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn sorts_like_the_stable_sort_of_the_standard_library() {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
        for len in 0..200 {
            let mut items: Vec<(u8, usize)> =
                (0..len).map(|index| (rng.random_range(0..20), index)).collect();
            let mut expected = items.clone();
            expected.sort_by_key(|(key, _)| *key);
            sort_by_key(&mut items, |(key, _)| *key);
            assert_eq!(items, expected);
        }
    }
}
