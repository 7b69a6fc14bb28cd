//! One holder with a small budget, a short TTL, a wrong clock or a slow network does not affect its peers.

use std::cell::Cell;

use actix_memberlist::network::memory::Link;
use actix_memberlist::shared_values::{MissingReason, SyncState};
use actix_memberlist::store::MemoryStore;
use actix_memberlist::{Cluster, Config, MapOptions};
use futures_util::future::join_all;
use memberlist_tests::log::Log;
use memberlist_tests::members::with_cluster;
use memberlist_tests::wall_clock::WallClock;
use memberlist_tests::{World, addr, ms, secs, seed};
use tokio::time::{Instant, sleep};

use super::{join, open_all, open_with, soon, ttl};

const DAY: u64 = 86_400;

fn set_round_trip(world: &World, node: usize, millis: u64) {
    let link = Link { latency: ms(millis / 2)..ms(millis / 2), ..Link::default() };
    world.network.set_outward(addr(node), Some(link.clone()));
    world.network.set_inward(addr(node), Some(link));
}

#[test]
fn holder_that_has_never_synced_delays_and_fails_no_flush() {
    for (options, clock_error) in [(ttl(DAY).max_bytes(2000), 0), (ttl(DAY), 7200), (MapOptions::new(), 7200)]
    {
        with_cluster(1, Config::lan(), 2, async |mut world| {
            let maps = open_all(&world, options.clone().max_bytes(1 << 20)).await;
            (0..100).for_each(|key| maps[0].insert(key, key).unwrap());
            assert!(maps[0].flush(secs(5)).await.is_complete());
            let clock = WallClock::new(&world.network);
            clock.step_backwards(secs(clock_error));
            world.add(world.builder(2).network(clock).seeds(seed(0))).await;
            assert_eq!(open_with(&world.nodes[2], options.clone()).await.sync_state(), SyncState::Unsynced);

            set_round_trip(&world, 2, 400);
            for (key, map) in (100..).zip(&maps) {
                map.insert(key, key).unwrap();
                let (start, report) = (Instant::now(), map.flush(secs(5)).await);
                assert!(report.is_complete() && start.elapsed() < ms(50), "{report:?}");
                assert_eq!((report.confirmed.len(), report.unsynced), (1, vec![world.id(2)]));
            }
        });
    }
}

#[test]
fn slow_holder_has_every_flushed_write_from_the_moment_it_is_synced() {
    with_cluster(2, Config::lan(), 2, async |mut world| {
        let maps = open_all(&world, MapOptions::new()).await;
        set_round_trip(&world, 2, 400);
        let (node, flushed) = (join(&mut world).await, Cell::new(0));
        let write = async {
            for key in 0.. {
                maps[key as usize % 2].insert(key, key).unwrap();
                assert!(maps[key as usize % 2].flush(secs(10)).await.is_complete());
                flushed.set(key + 1);
            }
        };
        let read = async {
            let map = open_with(&node, MapOptions::new()).await;
            map.synced().await.unwrap();
            let at_sync = flushed.get();
            while flushed.get() < at_sync + 10 {
                assert!((0..flushed.get()).all(|key| map.contains_key(&key)), "{} flushed", flushed.get());
                sleep(ms(5)).await;
            }
        };
        tokio::select! {
            () = write => {}
            () = read => {}
        }
    });
}

#[test]
fn holder_that_outgrows_its_smaller_budget_is_unsynced_until_the_entries_fit() {
    Log::of(async |log| {
        let mut world = World::cluster(3, Config::lan(), 2).await;
        let maps = open_all(&world, ttl(200)).await;
        let small = open_with(&join(&mut world).await, ttl(200).max_bytes(10_000)).await;
        for key in 0..200 {
            maps[key as usize % 2].insert(key, key).unwrap();
            let report = maps[key as usize % 2].flush(secs(5)).await;
            assert!(report.is_complete(), "{key}: {report:?}");
            assert!(small.contains_key(&key) || !small.sync_state().is_synced(), "{key}");
        }
        assert_eq!((small.sync_state(), log.with("is no longer synced").len()), (SyncState::Unsynced, 1));

        soon(&world, secs(220), || small.sync_state() == SyncState::Synced).await;
        maps[0].insert(1, 1).unwrap();
        assert_eq!(maps[0].flush(secs(5)).await.confirmed.len(), 2);
    });
}

#[test]
fn new_holder_with_a_larger_budget_fails_only_its_own_flushes() {
    for old_holders in [1, 3] {
        with_cluster(9, Config::lan(), old_holders, async |mut world| {
            let maps = open_all(&world, MapOptions::new().max_bytes(10_000)).await;
            let large = open_with(&join(&mut world).await, MapOptions::new()).await;
            (0..1000).for_each(|key| large.insert(key, key).unwrap());
            assert_eq!(large.flush(secs(5)).await.missing.len(), old_holders);
            sleep(secs(120)).await;
            assert!(maps.iter().all(|map| map.sync_state().is_synced()));
        });
    }
}

#[test]
fn new_holder_with_a_smaller_budget_gives_way_to_a_single_old_holder() {
    with_cluster(10, Config::lan(), 1, async |mut world| {
        let old = open_with(&world.nodes[0], MapOptions::new()).await;
        open_with(&join(&mut world).await, MapOptions::new().max_bytes(10_000)).await;
        (0..1000).for_each(|key| old.insert(key, key).unwrap());
        let report = old.flush(secs(5)).await;
        assert!(report.is_complete() && report.unsynced == [world.id(1)], "{report:?}");
    });
}

#[test]
fn one_wrong_clock_is_outvoted_at_a_first_start_and_after_it_has_drifted() {
    for is_wrong_at_start in [true, false] {
        with_cluster(11, Config::lan(), 2, async |mut world| {
            let clock = WallClock::new(&world.network);
            clock.step_backwards(secs(if is_wrong_at_start { 7200 } else { 0 }));
            world.add(world.builder(2).network(clock.clone()).seeds(seed(0))).await;
            world.all_see(3, secs(10)).await;
            let maps = join_all(world.nodes.iter().map(|node| open_with(node, ttl(DAY)))).await;
            for key in 0..12 {
                clock.step_backwards(secs(600));
                sleep(secs(60)).await;
                maps[0].insert(key, key).unwrap();
                let report = maps[0].flush(secs(5)).await;
                assert!(report.is_complete(), "{key}: {report:?}");
            }
            assert_eq!(
                Vec::from_iter(maps.iter().map(|map| map.sync_state().is_synced())),
                [true, true, false]
            );
        });
    }
}

#[test]
fn holder_that_does_not_respond_does_not_keep_a_raised_ttl_unsynced() {
    with_cluster(12, Config::lan(), 2, async |mut world| {
        open_all(&world, ttl(3600)).await[0].insert(1, 1).unwrap();
        world.network.partition(&[addr(1)], &[addr(2)]);
        let new = open_with(&join(&mut world).await, ttl(7200)).await;
        soon(&world, secs(40), || new.sync_state() == SyncState::Synced && new.len() == 1).await;
    });
}

#[test]
fn full_copies_with_equal_budgets_stay_synced() {
    with_cluster(4, Config::lan(), 2, async |world| {
        let maps = open_all(&world, MapOptions::new().max_bytes(10_000)).await;
        world.network.partition(&[addr(0)], &[addr(1)]);
        for (first, map) in [0, 1000].into_iter().zip(&maps) {
            assert!((first..).any(|key| map.insert(key, key).is_err()));
        }
        sleep(secs(60)).await;
        world.network.heal();
        sleep(secs(120)).await;
        assert!(maps.iter().all(|map| map.sync_state().is_synced()));
        assert_eq!(maps[0].flush(secs(5)).await.missing, [(world.id(1), MissingReason::Full)]);
    });
}

#[test]
fn only_the_holder_whose_clock_was_set_becomes_unsynced() {
    for step in [WallClock::step_backwards, WallClock::step_forwards] {
        with_cluster(5, Config::lan(), 1, async |mut world| {
            let (right, clock) =
                (open_with(&world.nodes[0], ttl(3000)).await, WallClock::new(&world.network));
            world.add(world.builder(1).network(clock.clone()).seeds(seed(0))).await;
            let wrong = open_with(&world.nodes[1], ttl(3000)).await;
            step(&clock, secs(7200));
            for key in 0..20 {
                wrong.insert(100 + key, key).unwrap();
                right.insert(key, key).unwrap();
                let report = right.flush(secs(5)).await;
                assert!(report.is_complete(), "{key}: {report:?}");
                sleep(secs(5)).await;
            }
            assert_eq!(wrong.sync_state(), SyncState::Unsynced);
        });
    }
}

#[test]
fn concurrent_flushes_to_a_slow_holder_take_one_round_trip_each() {
    with_cluster(6, Config::lan(), 3, async |world| {
        let maps = open_all(&world, MapOptions::new()).await;
        set_round_trip(&world, 2, 400);
        let write = async |key: u32| {
            sleep(ms(u64::from(key) * 3)).await;
            maps[0].insert(key, key).unwrap();
            let (start, report) = (Instant::now(), maps[0].flush(secs(5)).await);
            assert!(report.is_complete() && maps[2].contains_key(&key), "{key}: {report:?}");
            start.elapsed()
        };
        let slowest = join_all((0..1000).map(write)).await.into_iter().max().unwrap();
        assert!(slowest < ms(420), "{slowest:?} of virtual time");
    });
}

#[test]
fn new_holder_does_not_inherit_the_cutoff_of_a_holder_with_a_short_ttl() {
    with_cluster(7, Config::lan(), 1, async |mut world| {
        let old = world.nodes[0].shared_map_with::<u32, String>("map", ttl(DAY)).await.unwrap();
        (0..2000).for_each(|key| old.insert(key, "x".repeat(1000)).unwrap());
        sleep(secs(100)).await;
        let open =
            async |node: Cluster, options| node.shared_map_with::<u32, String>("map", options).await.unwrap();
        assert!(open(join(&mut world).await, ttl(10)).await.is_empty());

        // The empty holder responds first, and the transfer from the old holder takes several seconds.
        set_round_trip(&world, 0, 300);
        let new = open(join(&mut world).await, ttl(DAY)).await;
        new.synced().await.unwrap();
        assert_eq!(new.len(), 2000);
    });
}

#[test]
fn rollback_of_a_short_ttl_restores_the_entries_that_the_file_has_lost() {
    with_cluster(8, Config::lan(), 2, async |world| {
        let (old, disk) = (open_with(&world.nodes[0], ttl(DAY)).await, MemoryStore::new());
        old.insert(1, 1).unwrap();
        sleep(secs(100)).await;
        let canary = open_with(&world.nodes[1], ttl(10).persist_in_memory(disk.clone())).await;
        assert!(canary.is_empty() && canary.close(secs(5)).await.is_complete());

        let restored = open_with(&world.nodes[1], ttl(DAY).persist_in_memory(disk)).await;
        assert_eq!((restored.sync_state(), restored.to_vec()), (SyncState::Synced, vec![(1, 1)]));
    });
}
