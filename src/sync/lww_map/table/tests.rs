//! Checks the table against a `BTreeMap`.

use std::collections::BTreeMap;
use std::ops::Bound;

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use super::*;

/// Returns a test key. Depending on `number`, keys are shorter or longer than the 16-byte prefix, share their
/// whole prefix, or differ only in trailing zeros.
fn key(number: u32) -> EcoBytes {
    let leading_zeros = [0, 13, 20][number as usize % 3];
    let mut key = vec![0; leading_zeros];
    key.extend(((number / 6) as u16).to_be_bytes());
    if number % 2 == 1 {
        key.push(0);
    }
    key.into()
}

fn assert_matches(table: &Table, model: &BTreeMap<EcoBytes, Version>, after: &[u8]) {
    assert_eq!((table.len(), table.unordered().count()), (model.len(), model.len()));
    assert!(table.ordered(None).eq(model));
    let model_after = model.range::<[u8], _>((Bound::Excluded(after), Bound::Unbounded));
    assert!(table.ordered(Some(after)).eq(model_after));

    for leaf in &table.leaves {
        let len = leaf.entries.len();
        assert!(len < MAX_LEAF && (len >= MIN_LEAF || table.leaves.len() == 1), "a leaf has {len} entries");
        assert!(leaf.entries.capacity() <= len * 17 / 8 + 4, "{} slots for {len}", leaf.entries.capacity());
    }
}

#[test]
#[ignore = "slow without optimization; .ci/run quick runs it"]
fn table_matches_a_btree_map_while_it_grows_and_shrinks() {
    const KEYS: u32 = 4_000;
    for seed in 0..4 {
        println!("seed {seed}");
        let rng = &mut Xoshiro256PlusPlus::seed_from_u64(seed);
        let (mut table, mut model) = (Table::default(), BTreeMap::new());
        for insert_probability in [0.9, 0.3, 1.0, 0.0] {
            // With odd seeds, removals go in key order, so that small leaves merge with full ones.
            let removes_first = seed % 2 == 1 && insert_probability == 0.0;
            for time in 0..4 * u64::from(KEYS) {
                let first = model.keys().next().filter(|_| removes_first).cloned();
                let key = first.unwrap_or_else(|| key(rng.random_range(0..KEYS)));
                assert_eq!(table.get(&key), model.get_key_value(&key));
                if rng.random_bool(insert_probability) {
                    table.set(table.find(&key), key.clone(), Version { time, value: None });
                    model.insert(key.clone(), Version { time, value: None });
                } else {
                    assert_eq!(table.remove(&key), model.remove_entry(&key));
                }
                if time % 500 == 0 {
                    assert_matches(&table, &model, &key);
                }
            }
            assert_eq!(table.leaves.len() == 1, insert_probability == 0.0);
        }
    }
}
