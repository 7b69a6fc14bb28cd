//! TTLs, budgets, `clear` and `close`.

use std::collections::{BTreeSet, HashMap, HashSet};

use actix_memberlist::shared_values::SyncState;
use actix_memberlist::{Config, MapOptions, SendError, ShareError, Stopped};
use memberlist_tests::log::Log;
use memberlist_tests::members::with_cluster;
use memberlist_tests::{World, addr, ms, secs};
use tokio::time::sleep;

use super::{REPLICATION_TIMEOUT, join, map_metrics, open_with, soon, ttl};

#[test]
fn entry_expires_everywhere_at_its_write_time_plus_the_ttl() {
    with_cluster(1, Config::lan(), 2, async |mut world| {
        let (a, b) = (open_with(&world.nodes[0], ttl(60)).await, open_with(&world.nodes[1], ttl(60)).await);
        (1..=3).for_each(|key| a.insert(key, key).unwrap());
        sleep(secs(30)).await;
        b.insert(2, 20).unwrap();
        b.remove(&3).unwrap();
        let late = open_with(&join(&mut world).await, ttl(60)).await;
        sleep(secs(29)).await;
        assert_eq!(late.to_vec(), [(1, 1), (2, 20)]);

        sleep(secs(1) + ms(1)).await;
        for map in [&a, &b, &late] {
            assert_eq!(
                (map.get(&1), map.contains_key(&1), map.to_vec(), map.len()),
                (None, false, vec![(2, 20)], 1)
            );
        }
        assert_eq!(map_metrics(&world.nodes[0]).tombstones, 1, "only the removal should leave a tombstone");
        sleep(secs(31)).await;
        assert_eq!((map_metrics(&world.nodes[0]).entries, map_metrics(&world.nodes[0]).tombstones), (0, 0));
    });
}

#[test]
fn expired_entry_does_not_return_from_a_holder_with_a_longer_ttl_or_none() {
    with_cluster(2, Config::lan(), 2, async |mut world| {
        let short = open_with(&world.nodes[0], ttl(10)).await;
        let endless = open_with(&world.nodes[1], MapOptions::new()).await;
        endless.insert(1, 1).unwrap();
        sleep(secs(100)).await;
        assert_eq!((short.get(&1), endless.get(&1)), (None, Some(1)));
        for node in &world.nodes {
            assert_eq!(map_metrics(node).holders_without_ttl, ["n001".into()]);
        }

        // A holder that is cut off does not count when the new holder chooses its cutoff.
        world.network.unplug(addr(1));
        soon(&world, secs(60), || world.nodes[0].view().alive_count() == 1).await;
        let long = open_with(&join(&mut world).await, ttl(3600)).await;
        assert_eq!((long.sync_state(), long.get(&1)), (SyncState::Synced, None));
        world.network.plug_in(addr(1));
        world.all_see(3, secs(120)).await;
        world.nodes[0].leave(secs(5)).await.unwrap();
        endless.insert(2, 2).unwrap();
        sleep(secs(600)).await;
        assert_eq!(long.to_vec(), [(2, 2)]);
        assert_eq!(map_metrics(&world.nodes[2]).differing_holders, []);
    });
}

#[test]
fn short_lived_keys_take_constant_memory() {
    with_cluster(3, Config::lan(), 2, async |world| {
        let options = ttl(1).max_bytes(64 << 10);
        let (a, b) =
            (open_with(&world.nodes[0], options.clone()).await, open_with(&world.nodes[1], options).await);
        for key in 0..20_000 {
            a.insert(key, key).unwrap();
            if key % 2 == 0 {
                a.remove(&key).unwrap();
            }
            if key % 10 == 9 {
                sleep(ms(100)).await;
            }
        }
        assert!((40..=50).contains(&b.len()), "{}", b.len());
    });
}

#[test]
fn full_map_warns_early_and_does_not_block_other_maps() {
    Log::of(async |log| {
        let world = World::cluster(4, Config::lan(), 1).await;
        let node = &world.nodes[0];
        let map = open_with(node, MapOptions::new().max_bytes(100_000)).await;
        let (mut keys, mut warned_at) = (0, None);
        let error = loop {
            match map.insert(keys, 0) {
                Ok(()) => keys += 1,
                Err(error) => break error,
            }
            sleep(ms(1)).await;
            if !log.with("80 % of its budget").is_empty() {
                warned_at.get_or_insert(map_metrics(node).bytes);
            }
        };
        assert_eq!(error, ShareError::Full { max: 100_000, tombstones: 0 });
        assert!((80_000..85_000).contains(&warned_at.unwrap()), "{warned_at:?}");
        let metrics = map_metrics(node);
        assert_eq!((metrics.entries, metrics.budget), (u64::from(keys), 100_000));
        assert!((95_000..=100_000).contains(&metrics.bytes), "{metrics:?}");

        node.shared_cell_with("other", MapOptions::new()).await.unwrap().set(1).unwrap();
        map.clear().unwrap();
        assert!(map.is_empty());
    });
}

#[test]
fn clear_removes_the_entries_of_all_holders_and_resets_a_counter_once() {
    with_cluster(5, Config::lan(), 3, async |world| {
        let (mut counters, mut sets) = (Vec::new(), Vec::new());
        for node in &world.nodes {
            counters.push(node.shared_counter_with("hits", MapOptions::new()).await.unwrap());
            sets.push(node.shared_set_with::<usize>("seen", MapOptions::new()).await.unwrap());
            counters.last().unwrap().add(100).unwrap();
            sets.last().unwrap().insert(sets.len()).unwrap();
        }
        soon(&world, REPLICATION_TIMEOUT, || {
            counters.iter().all(|counter| counter.get() == 300) && sets[0].len() == 3
        })
        .await;
        world.network.unplug(addr(2));
        counters.iter().for_each(|counter| counter.clear().unwrap());
        sets[0].clear().unwrap();
        counters[1].add(5).unwrap();
        sleep(secs(60)).await;
        world.network.plug_in(addr(2));
        soon(&world, secs(60), || counters.iter().all(|counter| counter.get() == 5) && sets[2].is_empty())
            .await;
    });
}

#[test]
fn close_hands_off_the_copy_and_frees_its_name() {
    with_cluster(6, Config::lan(), 2, async |world| {
        let [a, b] = [&world.nodes[0], &world.nodes[1]];
        let kept = b.shared_map_with::<u32, u32>("map", MapOptions::new()).await.unwrap();
        let map = a.shared_map_with::<u32, u32>("map", MapOptions::new()).await.unwrap();
        let (clone, mut watcher, mut events) = (map.clone(), map.watch(), map.events());
        map.insert(1, 1).unwrap();
        assert_eq!(map.close(secs(1)).await.confirmed, [world.id(1)]);
        assert_eq!(
            (kept.get(&1), clone.get(&1), clone.insert(2, 2)),
            (Some(1), None, Err(ShareError::Closed))
        );
        assert_eq!((watcher.changed().await, watcher.changed().await), (Ok(()), Err(Stopped)));
        assert!(events.recv().await.is_some() && events.recv().await.is_none());
        assert!(!clone.flush(secs(1)).await.is_complete() && a.metrics().maps.is_empty());

        kept.insert(2, 2).unwrap();
        let report = kept.flush(secs(1)).await;
        assert!(report.is_complete() && report.confirmed.is_empty(), "{report:?}");
        assert_eq!(a.shared_map_with::<u32, u32>("map", MapOptions::new()).await.unwrap().len(), 2);

        for minute in 0..300 {
            let hits = a.shared_counter_with(&format!("hits/{minute}"), MapOptions::new()).await.unwrap();
            hits.add(1).unwrap();
            assert!(hits.close(secs(1)).await.is_complete());
        }
    });
}

#[test]
fn counter_that_restarts_have_filled_warns_and_can_be_replaced() {
    Log::of(async |log| {
        let mut world = World::cluster(9, Config::lan(), 1).await;
        let small = || MapOptions::new().max_bytes(2000);
        let old = world.nodes[0].shared_counter_with("visits/1", small()).await.unwrap();
        let has_warned = || !log.with("80 % of its budget").is_empty();
        let mut restarts = 0;
        while join(&mut world).await.shared_counter_with("visits/1", small()).await.unwrap().add(1).is_ok() {
            restarts += 1;
            world.nodes[restarts].leave(secs(5)).await.unwrap();
            world.kill(restarts).await;
            let bytes = world.nodes[0].metrics().maps["visits/1"].bytes;
            assert!(bytes <= 2000, "{bytes} bytes");
            assert_eq!(has_warned(), bytes >= 1600, "with {bytes} bytes");
        }
        assert!(has_warned());
        assert!(matches!(old.add(1), Err(ShareError::Full { .. })));
        let total = old.get();
        old.close(secs(1)).await;
        let new = world.nodes[0].shared_counter_with("visits/2", small()).await.unwrap();
        new.add(total + 1).unwrap();
        assert_eq!(new.get(), restarts as i64 + 1);
    });
}

#[test]
fn invalid_or_conflicting_options_are_refused() {
    with_cluster(7, Config::lan(), 1, async |world| {
        let node = &world.nodes[0];
        let is_options = |error| matches!(error, ShareError::Options(_));
        assert!(is_options(node.shared_counter_with("n", ttl(1)).await.unwrap_err()));
        assert!(is_options(node.shared_set_with::<u8>("s", ttl(0)).await.unwrap_err()));
        let bad_file = MapOptions::new().persist("flags.new");
        assert!(is_options(node.shared_set_with::<u8>("s", bad_file).await.unwrap_err()));

        node.shared_map_with::<u64, i64>("map", ttl(1)).await.unwrap();
        node.shared_map_with::<u64, i64>("map", ttl(1)).await.unwrap();
        assert!(is_options(node.shared_map_with::<u64, i64>("map", ttl(2)).await.unwrap_err()));
        assert!(is_options(node.shared_counter_with("map", MapOptions::new()).await.unwrap_err()));
    });
}

#[test]
fn keys_without_a_stable_encoding_are_refused_or_logged() {
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Alert {
        labels: HashSet<u32>,
    }

    Log::of(async |log| {
        let world = World::cluster(7, Config::lan(), 1).await;
        let node = &world.nodes[0];
        let error = node.shared_set_with::<HashMap<u8, u8>>("s", MapOptions::new()).await.unwrap_err();
        assert!(error.to_string().contains("use BTreeMap"), "{error}");

        node.shared_set_with("ordered", MapOptions::new())
            .await
            .unwrap()
            .insert(BTreeSet::from([1, 2, 3_u32]))
            .unwrap();
        assert_eq!(log.with("equal keys have different encodings").len(), 0);
        node.shared_set_with("alerts", MapOptions::new())
            .await
            .unwrap()
            .insert(Alert { labels: (0..20).collect() })
            .unwrap();
        assert_eq!(log.with("equal keys have different encodings").len(), 1);
    });
}

#[test]
fn too_deeply_nested_value_is_refused_with_the_reason() {
    #[derive(serde::Serialize, serde::Deserialize)]
    struct List(Option<Box<Self>>);

    with_cluster(7, Config::lan(), 1, async |world| {
        let cell = world.nodes[0].shared_cell_with::<List>("deep", MapOptions::new()).await.unwrap();
        for depth in 0..200 {
            cell.clear().unwrap();
            match cell.set((0..depth).fold(List(None), |list, _| List(Some(Box::new(list))))) {
                Ok(()) => assert!(cell.get().is_some() && depth < 128, "{depth}"),
                Err(error) => {
                    assert!(
                        matches!(&error, ShareError::Send(SendError::Encode(why)) if why.contains("nested")),
                        "{error}"
                    );
                    assert!(depth > 50, "{depth}");
                }
            }
        }
    });
}

#[test]
fn counter_keeps_the_additions_of_nodes_with_one_rng_seed() {
    with_cluster(8, Config::lan(), 1, async |mut world| {
        let mut counters = Vec::new();
        for i in 1..=3 {
            world.add(world.builder(i).rng_seed(42).seeds(addr(0))).await;
            counters.push(world.nodes[i].shared_counter_with("n", MapOptions::new()).await.unwrap());
        }
        counters.iter().for_each(|counter| counter.add(10).unwrap());
        soon(&world, REPLICATION_TIMEOUT, || counters.iter().all(|counter| counter.get() == 30)).await;
    });
}

#[test]
fn entries_that_expire_together_are_removed_in_slices_but_never_read() {
    with_cluster(20, Config::lan(), 2, async |world| {
        let (read, unread) =
            (open_with(&world.nodes[0], ttl(10)).await, open_with(&world.nodes[1], ttl(10)).await);
        // Writes with the same time expire in the same slice.
        for key in 0..10_000 {
            read.insert(key, key).unwrap();
            if key % 500 == 0 {
                sleep(ms(1)).await;
            }
        }
        soon(&world, secs(5), || unread.len() == 10_000).await;
        let entries = || map_metrics(&world.nodes[1]).entries;
        let mut counts = vec![entries()];
        while entries() > 0 {
            sleep(ms(1)).await;
            counts.push(entries());
            if entries() < 9000 {
                assert_eq!(read.get(&9999), None);
            }
        }
        assert!(
            counts.windows(2).all(|pair| pair[0] - pair[1] <= 3000),
            "a step has removed too many entries"
        );
    });
}

#[test]
fn map_of_several_pages_is_listed_and_cleared_completely() {
    with_cluster(21, Config::lan(), 1, async |world| {
        let map = open_with(&world.nodes[0], MapOptions::new()).await;
        (0..60_000).for_each(|key| map.insert(key, key).unwrap());
        map.remove(&7).unwrap();
        let mut entries = map.to_vec();
        entries.sort_unstable();
        assert!(entries.into_iter().eq((0..60_000).filter(|key| *key != 7).map(|key| (key, key))));
        map.clear().unwrap();
        assert_eq!((map.len(), map_metrics(&world.nodes[0]).tombstones), (0, 60_000));
    });
}

#[test]
fn holder_with_a_ttl_is_repaired_by_a_large_holder_without_one() {
    with_cluster(22, Config::lan(), 2, async |world| {
        let endless = open_with(&world.nodes[0], MapOptions::new()).await;
        (0..70_000).for_each(|key| endless.insert(key, key).unwrap());
        sleep(secs(100)).await;
        endless.insert(1, 2).unwrap();
        let short = open_with(&world.nodes[1], ttl(60)).await;
        assert_eq!((short.sync_state(), short.to_vec()), (SyncState::Synced, vec![(1, 2)]));
    });
}
