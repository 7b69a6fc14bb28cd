//! Reading your writes on another replica, and change events.

use actix_memberlist::network::faulty::Everyone;
use actix_memberlist::network::memory::Link;
use actix_memberlist::shared_values::MissingReason;
use actix_memberlist::{Config, MapEvent, MapOptions};
use futures_util::FutureExt;
use memberlist_tests::log::Log;
use memberlist_tests::members::with_cluster;
use memberlist_tests::{World, addr, ms, secs};
use tokio::time::{Instant, sleep};

use super::{REPLICATION_TIMEOUT, join, map_metrics, open_all, open_with, soon, ttl};

#[test]
fn lookup_after_a_flush_never_misses_even_on_a_holder_that_has_just_opened() {
    with_cluster(1, Config::lan(), 2, async |mut world| {
        let mut maps = open_all(&world, MapOptions::new()).await;
        for key in 0..200 {
            if key % 50 == 49 {
                maps.push(open_with(&join(&mut world).await, MapOptions::new()).await);
            }
            let writer = &maps[key as usize % maps.len()];
            writer.insert(key, key).unwrap();
            let report = writer.flush(secs(1)).await;
            assert!(report.is_complete() && report.confirmed.len() == maps.len() - 1, "{report:?}");
            assert!(maps.iter().all(|map| map.len() == key as usize + 1), "key {key}");
        }
    });
}

#[test]
fn flush_covers_writes_that_have_overflowed_the_log() {
    with_cluster(2, Config { push_pull_interval: secs(0), ..Config::lan() }, 2, async |world| {
        let maps = open_all(&world, MapOptions::new()).await;
        maps[0].insert(9, 9).unwrap();
        (0..10_000).for_each(|n| maps[0].insert(n % 2, n).unwrap());
        assert!(maps[0].flush(secs(1)).await.is_complete());
        assert_eq!(maps[1].to_vec(), [(0, 9998), (1, 9999), (9, 9)]);
    });
}

#[test]
fn flush_does_not_wait_for_an_unreachable_holder() {
    with_cluster(3, Config::lan(), 6, async |world| {
        let maps = open_all(&world, MapOptions::new()).await;
        world.network.unplug(addr(5));
        maps[0].insert(1, 1).unwrap();
        let report = maps[0].flush(ms(50)).await;
        assert_eq!(
            (report.confirmed.len(), report.missing),
            (4, vec![(world.id(5), MissingReason::Timeout)])
        );

        soon(&world, secs(10), || world.nodes[0].view().is_unreachable("n005")).await;
        let start = Instant::now();
        maps[0].insert(2, 2).unwrap();
        let report = maps[0].flush(secs(60)).await;
        assert!(report.is_complete() && start.elapsed() < ms(50), "{report:?} after {:?}", start.elapsed());
        assert_eq!(report.unreachable, [world.id(5)]);
    });
}

#[test]
fn write_that_a_full_holder_of_an_earlier_release_drops_is_missing_until_it_has_capacity() {
    Log::of(async |log| {
        let mut world = World::cluster(4, Config::lan(), 1).await;
        world.add(world.builder(1).max_wire_version(4).seeds(addr(0))).await;
        let large = open_with(&world.nodes[0], ttl(200)).await;
        let small = open_with(&world.nodes[1], ttl(200).max_bytes(10_000)).await;
        (0..1000).for_each(|key| large.insert(key, key).unwrap());
        assert_eq!(large.flush(secs(5)).await.missing, [(world.id(1), MissingReason::Full)]);
        sleep(secs(100)).await;
        large.insert(1000, 0).unwrap();
        assert_eq!(large.flush(secs(5)).await.missing, [(world.id(1), MissingReason::Full)]);
        assert_eq!(map_metrics(&world.nodes[0]).differing_holders, ["n001".into()]);
        assert!(!log.with("have differed for over a minute").is_empty());

        sleep(secs(140)).await;
        assert!(large.flush(secs(5)).await.is_complete() && small.contains_key(&1000));
        assert!(world.nodes.iter().all(|node| map_metrics(node).differing_holders.is_empty()));
    });
}

#[test]
fn write_that_expires_on_its_way_to_a_holder_is_missing() {
    with_cluster(7, Config::lan(), 2, async |world| {
        let long = open_with(&world.nodes[0], ttl(60)).await;
        open_with(&world.nodes[1], MapOptions::new().ttl(ms(10))).await;
        world.network.set_default(Link { latency: ms(50)..ms(51), ..Link::default() });
        long.insert(1, 1).unwrap();
        assert_eq!(long.flush(secs(5)).await.missing, [(world.id(1), MissingReason::Expired)]);
    });
}

#[test]
fn holder_without_tcp_does_not_delay_the_others() {
    // With a member of an earlier release, writes are broadcast.
    for has_old_member in [false, true] {
        with_cluster(5, Config::lan(), 3, async |mut world| {
            let mut maps = Vec::new();
            if has_old_member {
                world.add(world.builder(3).of_version_1().seeds(addr(0))).await;
                world.all_see(4, secs(10)).await;
            }
            for node in &world.nodes {
                maps.push(
                    node.shared_map_with::<u32, (u32, String)>("map", MapOptions::new()).await.unwrap(),
                );
            }
            sleep(secs(40)).await;
            world.nodes[2].faults().pause(&Everyone).unwrap();
            for n in 0..150 {
                maps[0].insert(n % 10, (n, "x".repeat(300_000))).unwrap();
                sleep(ms(100)).await;
                for healthy in maps.iter().skip(1).step_by(2).filter(|_| n >= 9) {
                    assert!(
                        healthy.get(&((n - 9) % 10)).is_some_and(|(written, _)| written == n - 9),
                        "write {n}"
                    );
                }
            }
        });
    }
}

#[test]
fn events_name_the_key_and_skip_writes_that_change_nothing() {
    with_cluster(6, Config::lan(), 2, async |world| {
        let maps = open_all(&world, ttl(10)).await;
        let (mut own, mut events, mut watcher) = (maps[0].events(), maps[1].events(), maps[1].watch());
        let write = async |key, value: Option<u32>| {
            value.map_or_else(|| maps[0].remove(&key), |value| maps[0].insert(key, value)).unwrap();
            sleep(REPLICATION_TIMEOUT).await;
        };
        write(1, Some(1)).await;
        write(2, Some(2)).await;
        write(2, None).await;
        watcher.changed().await.unwrap();
        write(1, Some(1)).await;
        write(3, None).await;
        assert_eq!(watcher.changed().now_or_never(), None);
        let start = Instant::now();
        for events in [&mut events, &mut own] {
            for expected in
                [MapEvent::Written(1), MapEvent::Written(2), MapEvent::Removed(2), MapEvent::Expired(1)]
            {
                assert_eq!(events.recv().await, Some(expected));
            }
        }
        assert!((secs(8)..secs(9)).contains(&start.elapsed()), "the unchanged write should restart the TTL");
        assert_eq!(watcher.changed().now_or_never(), Some(Ok(())));

        (0..1030).for_each(|key| maps[0].insert(key, 0).unwrap());
        assert_eq!(own.recv().await, Some(MapEvent::Lagged { missed: 6 }));
        assert_eq!(own.recv().await, Some(MapEvent::Written(6)));
    });
}
