//! Reading your writes on another replica, and change events.

use actix_memberlist::network::faulty::Everyone;
use actix_memberlist::network::memory::Link;
use actix_memberlist::shared_values::MissingReason;
use actix_memberlist::{Config, MapEvent, MapOptions};
use futures_util::FutureExt;
use memberlist_tests::members::with_cluster;
use memberlist_tests::{addr, ms, secs};
use tokio::time::{Instant, sleep};

use super::{REPLICATION_TIMEOUT, join, open_all, open_with, soon, ttl};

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
    // With 34 holders, writes are broadcast until that holder has filled the queue of large broadcasts.
    for holders in [3, 34] {
        let config = Config { peer_queue_bytes: 200_000, ..Config::lan() };
        with_cluster(5, config, holders, async |world| {
            let mut maps = Vec::new();
            for node in &world.nodes {
                maps.push(
                    node.shared_map_with::<u32, (u32, String)>("map", MapOptions::new()).await.unwrap(),
                );
            }
            sleep(secs(40)).await;
            world.nodes[2].faults().pause(&Everyone).unwrap();
            for n in 0..60 {
                maps[0].insert(n % 10, (n, "x".repeat(10_000))).unwrap();
                sleep(ms(100)).await;
                if n >= 9 {
                    let written = maps[1].get(&((n - 9) % 10)).map(|(written, _)| written);
                    assert_eq!(written, Some(n - 9), "{holders} holders");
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
