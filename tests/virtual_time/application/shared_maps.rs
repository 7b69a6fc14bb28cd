//! Shared maps, sets, cells and counters: their API, replication traffic and limits.

use std::collections::BTreeMap;
use std::time::Duration;

use actix_memberlist::metrics::MapMetrics;
use actix_memberlist::shared_values::Shareable;
use actix_memberlist::{
    Cluster, Config, MapOptions, MemberState, SendError, ShareError, SharedMap, Stopped, Until, Wire,
};
use memberlist_tests::log::Log;
use memberlist_tests::loopback::{local, started};
use memberlist_tests::members::with_cluster;
use memberlist_tests::{World, addr, ms, paused, secs, seed};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

mod bad_holders;
mod counters;
mod defaults;
mod expiry;
mod failures;
mod faulty_holders;
mod flush;
mod holders;
mod journal;
mod persistence;
mod readiness;
mod tombstones;
mod unreadable;

/// A timeout that is shorter than the push/pull interval.
const REPLICATION_TIMEOUT: Duration = secs(1);

type Texts = SharedMap<String, String>;

async fn open<K: Shareable, V: Shareable>(world: &World) -> Vec<SharedMap<K, V>> {
    let mut maps = Vec::new();
    for node in &world.nodes {
        maps.push(node.shared_map_with("map", MapOptions::new()).await.unwrap());
    }
    maps
}

async fn soon(world: &World, within: Duration, mut done: impl FnMut() -> bool) {
    assert!(world.wait_until(within, |_| done()).await.is_some(), "{}", world.disagreements(0));
}

/// Starts another node, and immediately opens the map on it.
async fn open_on_new_node<K: Shareable, V: Shareable>(world: &mut World) -> SharedMap<K, V> {
    join(world).await.shared_map_with("map", MapOptions::new()).await.unwrap()
}

/// Starts another node, without waiting for it to join.
async fn join(world: &mut World) -> Cluster {
    world.add(world.builder(world.nodes.len()).seeds(seed(0))).await;
    world.nodes.last().unwrap().clone()
}

async fn open_with(node: &Cluster, options: MapOptions) -> SharedMap<u32, u32> {
    node.shared_map_with("map", options).await.unwrap()
}

async fn open_all(world: &World, options: MapOptions) -> Vec<SharedMap<u32, u32>> {
    let mut maps = Vec::new();
    for node in &world.nodes {
        maps.push(open_with(node, options.clone()).await);
    }
    maps
}

fn ttl(seconds: u64) -> MapOptions {
    MapOptions::new().ttl(secs(seconds))
}

fn map_metrics(node: &Cluster) -> MapMetrics {
    node.metrics().maps["map"].clone()
}

fn dropped(node: &Cluster, reason: &str) -> u64 {
    node.metrics().dropped.into_iter().find(|(name, _)| *name == reason).unwrap().1
}

#[test]
fn writes_replicate_immediately_and_a_new_node_has_them_on_open() {
    with_cluster(1, Config::lan(), 4, async |mut world| {
        let maps: Vec<Texts> = open(&world).await;
        let mut changes = maps[3].watch();
        maps[0].insert("sky".into(), "blue".into()).unwrap();
        assert_eq!(maps[0].get("sky").as_deref(), Some("blue"));
        let start = Instant::now();
        changes.changed().await.unwrap();
        assert!(start.elapsed() < ms(50) && maps[3].contains_key("sky"));

        maps[1].insert("grass".into(), "green".into()).unwrap();
        maps[3].remove("sky").unwrap();
        let expected = [("grass".to_owned(), "green".to_owned())];
        soon(&world, REPLICATION_TIMEOUT, || maps.iter().all(|map| map.to_vec() == expected)).await;
        assert_eq!((maps[0].len(), maps[0].get("sky"), maps[0].contains_key("sky")), (1, None, false));

        let late: Texts = open_on_new_node(&mut world).await;
        assert_eq!(late.to_vec(), expected);
        assert_eq!(format!("{late:?}"), "SharedMap(\"map\")");

        let mut changes = late.watch();
        world.kill(4).await;
        assert_eq!(changes.changed().await, Err(Stopped));
    });
}

#[test]
fn map_is_filled_from_the_one_member_that_has_it() {
    with_cluster(2, Config::lan(), 8, async |mut world| {
        let only: Texts = world.nodes[5].shared_map_with("map", MapOptions::new()).await.unwrap();
        only.insert("a".into(), "b".into()).unwrap();
        world.nodes[2].shared_counter_with("another", MapOptions::new()).await.unwrap();
        assert_eq!(open_on_new_node::<String, String>(&mut world).await.len(), 1);
    });
}

#[test]
fn map_opens_empty_while_seeds_are_unreachable_and_is_filled_later() {
    with_cluster(3, Config::lan(), 1, async |mut world| {
        open::<u8, u8>(&world).await[0].insert(1, 2).unwrap();
        world.network.unplug(addr(0));
        let start = Instant::now();
        let late = open_on_new_node::<u8, u8>(&mut world).await;
        assert!(late.is_empty() && start.elapsed() <= secs(10));
        world.network.plug_in(addr(0));
        soon(&world, secs(60), || late.get(&1) == Some(2)).await;
    });
}

#[test]
fn cell_has_the_last_value_and_counter_the_sum_of_all() {
    with_cluster(4, Config::lan(), 2, async |world| {
        let [a, b] = [&world.nodes[0], &world.nodes[1]];
        let cells = [
            a.shared_cell_with::<u8>("cell", MapOptions::new()).await.unwrap(),
            b.shared_cell_with("cell", MapOptions::new()).await.unwrap(),
        ];
        assert_eq!(cells[0].get(), None);
        cells[0].set(9).unwrap();
        soon(&world, REPLICATION_TIMEOUT, || cells[1].get() == Some(9)).await;
        cells[1].clear().unwrap();
        soon(&world, REPLICATION_TIMEOUT, || cells[0].get().is_none()).await;

        let counters = [
            a.shared_counter_with("n", MapOptions::new()).await.unwrap(),
            b.shared_counter_with("n", MapOptions::new()).await.unwrap(),
        ];
        (0..1000).for_each(|_| counters[0].add(2).unwrap());
        counters[1].add(-5).unwrap();
        soon(&world, REPLICATION_TIMEOUT, || counters.iter().all(|counter| counter.get() == 1995)).await;
        counters.iter().for_each(|counter| counter.add(i64::MAX).unwrap());
        soon(&world, REPLICATION_TIMEOUT, || counters.iter().all(|counter| counter.get() == i64::MAX)).await;
    });
}

#[test]
fn writes_before_a_leave_arrive_and_later_writes_are_refused() {
    let config = Config { push_pull_interval: Duration::ZERO, ..Config::lan() };
    with_cluster(5, config, 6, async |world| {
        let maps = open::<u32, String>(&world).await;
        let mut written = 0;
        let writes = async {
            loop {
                // Each burst is too large for a datagram.
                for _ in 0..20 {
                    match maps[0].insert(written, "x".repeat(100)) {
                        Ok(()) => written += 1,
                        Err(error) => return assert_eq!(error, SendError::Leaving.into()),
                    }
                }
                sleep(ms(1)).await;
            }
        };
        let leave = async {
            sleep(ms(250)).await;
            world.nodes[0].leave(secs(5)).await.unwrap();
            assert_eq!(maps[0].remove(&0), Err(SendError::Leaving.into()));
            world.kill(0).await;
        };
        tokio::join!(writes, leave);
        assert!(written > 2000);
        assert_eq!(maps[0].remove(&0), Err(SendError::Stopped.into()));
        assert_eq!(
            world.nodes[0].shared_counter_with("n", MapOptions::new()).await.unwrap_err(),
            SendError::Stopped.into()
        );
        soon(&world, REPLICATION_TIMEOUT, || maps.iter().all(|map| map.len() == written as usize)).await;
    });
}

#[test]
fn leave_hands_off_unreplicated_writes_or_logs_the_loss() {
    Log::of(async |log| {
        let config = Config { push_pull_interval: Duration::ZERO, ..Config::lan() };
        let world = World::cluster(14, config, 3).await;
        let maps = open::<u8, String>(&world).await;
        sleep(REPLICATION_TIMEOUT).await;
        // The link between nodes 0 and 1 abandons a large broadcast. Both remain members through the third
        // node.
        world.network.partition(&[addr(0)], &[addr(1)]);
        maps[0].insert(1, "x".repeat(1000)).unwrap();
        sleep(secs(60)).await;
        world.kill(2).await;
        world.network.heal();
        assert!(maps[1].is_empty());
        world.nodes[0].leave(secs(60)).await.unwrap();
        assert_eq!((maps[1].len(), log.with("no member confirmed the handoff").len()), (1, 0));

        let other = world.builder(3).seeds(seed(1)).start().await.unwrap();
        assert!(other.ready(Until::Members(2), secs(10)).await.unwrap().is_met());
        world.nodes[1].leave(secs(5)).await.unwrap();
        assert_eq!(
            log.with("no member confirmed the handoff").len(),
            1,
            "the last node has not opened the map"
        );
    });
}

#[test]
fn node_that_has_left_and_joined_again_writes_again() {
    with_cluster(6, Config::lan(), 2, async |world| {
        let counter = world.nodes[1].shared_counter_with("n", MapOptions::new()).await.unwrap();
        counter.add(1).unwrap();
        world.nodes[1].leave(secs(1)).await.unwrap();
        world.join([1]).await;
        counter.add(1).unwrap();
        assert_eq!(world.nodes[0].shared_counter_with("n", MapOptions::new()).await.unwrap().get(), 2);
    });
}

#[test]
fn removed_entry_is_not_resurrected_within_dead_retention() {
    let config = Config { dead_retention: secs(3600), ..Config::lan() };
    with_cluster(7, config, 3, async |mut world| {
        let maps = open::<u8, u8>(&world).await;
        maps[0].insert(1, 1).unwrap();
        soon(&world, REPLICATION_TIMEOUT, || maps[2].len() == 1).await;
        world.network.unplug(addr(2));
        maps[0].remove(&1).unwrap();
        maps[2].insert(2, 2).unwrap();
        // After the leaves, the only node with the tombstone is a node that never saw the entry.
        let late = open_on_new_node::<u8, u8>(&mut world).await;
        for i in [0, 1] {
            world.nodes[i].leave(secs(5)).await.unwrap();
            world.kill(i).await;
        }
        sleep(secs(3400)).await;
        world.network.plug_in(addr(2));
        world.join_to(2, 3).await;
        soon(&world, secs(5), || [&late, &maps[2]].iter().all(|map| map.to_vec() == [(2, 2)])).await;
    });
}

#[test]
fn full_set_refuses_to_grow_until_its_tombstones_have_expired() {
    with_cluster(8, Config { dead_retention: secs(600), ..Config::lan() }, 1, async |world| {
        let node = &world.nodes[0];
        let set = node.shared_set_with::<u8>("set", MapOptions::new().max_bytes(2000)).await.unwrap();
        let refused = (0..=u8::MAX).find(|n| set.insert(*n).is_err()).unwrap();
        assert_eq!(set.insert(refused), Err(ShareError::Full { max: 2000, tombstones: 0 }));

        set.clear().unwrap();
        sleep(secs(599)).await;
        let refill = || (refused..2 * refused).try_for_each(|n| set.insert(n));
        assert_eq!(refill(), Err(ShareError::Full { max: 2000, tombstones: refused.into() }));
        assert_eq!(dropped(node, "unshared"), 3);

        sleep(secs(2)).await;
        refill().unwrap();
        assert_eq!(set.to_vec(), Vec::from_iter(refused..2 * refused));
    });
}

#[test]
fn remote_writes_may_exceed_the_budget_by_a_quarter() {
    Log::of(async |log| {
        let world = World::cluster(9, Config::lan(), 2).await;
        let large = open_with(&world.nodes[0], MapOptions::new()).await;
        let small = open_with(&world.nodes[1], MapOptions::new().max_bytes(100_000)).await;
        for key in 0..5000 {
            large.insert(key, 0).unwrap();
        }
        sleep(REPLICATION_TIMEOUT).await;

        let bytes = map_metrics(&world.nodes[1]).bytes;
        assert!((124_000..=125_000).contains(&bytes), "{bytes}");
        assert!(dropped(&world.nodes[1], "unshared") >= 5000 - small.len() as u64);
        let lines = log.with("writes to a shared value were refused");
        assert!(lines.len() == 1 && lines[0].fields.contains("max_bytes"), "{lines:?}");
    });
}

#[test]
fn hundred_thousand_entries_fit_and_only_differences_are_sent() {
    paused(async {
        let mut world = World::new(10, Config::lan()).unrecorded();
        world.start(2).await;
        world.meet().await;
        let maps: Vec<Texts> = open(&world).await;
        let insert = |n: usize| maps[0].insert(format!("session-{n:08}"), format!("{n:032}"));
        (0..100_000).for_each(|n| insert(n).unwrap());
        soon(&world, secs(5), || maps[1].len() == 100_000).await;
        let late: Texts = open_on_new_node(&mut world).await;
        assert_eq!(late.len(), 100_000);

        sleep(secs(10)).await;
        let bytes = || world.network.stats().bytes;
        let before = bytes();
        sleep(secs(120)).await;
        assert!(bytes() - before < 100_000, "bytes sent while idle: {}", bytes() - before);

        // The unreachable node misses the removal and must pull it.
        world.network.unplug(addr(2));
        soon(&world, secs(60), || world.all_hold(0..2, 2, MemberState::Dead)).await;
        maps[0].remove("session-00000007").unwrap();
        sleep(secs(10)).await;
        let before = bytes();
        world.network.plug_in(addr(2));
        soon(&world, secs(60), || late.len() == 99_999).await;
        assert!(
            bytes() - before < 400_000,
            "bytes sent to repair one entry in a 6 MB map: {}",
            bytes() - before
        );
    });
}

#[test]
fn wrong_names_types_and_sizes_are_refused_with_the_reason() {
    with_cluster(11, Config::lan(), 1, async |world| {
        let node = &world.nodes[0];
        for len in [0, 65] {
            assert_eq!(
                node.shared_counter_with(&"n".repeat(len), MapOptions::new()).await.unwrap_err(),
                ShareError::Name { len, max: 64 }
            );
        }
        let map: Texts = node.shared_map_with("map", MapOptions::new()).await.unwrap();
        assert_eq!(
            node.shared_map_with::<String, u8>("map", MapOptions::new()).await.unwrap_err(),
            ShareError::Taken
        );
        let error = map.insert("k".into(), "v".repeat(1 << 20)).unwrap_err();
        assert!(matches!(error, ShareError::TooLarge { max: 0x10_0000, .. }), "{error}");
        map.insert("k".into(), "v".into()).unwrap();
        assert_eq!(
            node.shared_map_with::<String, String>("map", MapOptions::new()).await.unwrap().len(),
            1,
            "reopening should return the same map"
        );

        let json = node.shared_cell_with::<serde_json::Value>("json", MapOptions::new()).await.unwrap();
        let error = json.set(serde_json::json!({ "a": 1 })).unwrap_err().to_string();
        assert!(error.contains("cannot decode this type"), "{error}");

        for n in 2..256 {
            node.shared_counter_with(&n.to_string(), MapOptions::new()).await.unwrap();
        }
        assert_eq!(
            node.shared_counter_with("more", MapOptions::new()).await.unwrap_err(),
            ShareError::TooMany(256)
        );

        let other = world.builder(1).config(Config { wire: Wire::HashiCorp, ..Config::lan() });
        let error =
            other.start().await.unwrap().shared_counter_with("n", MapOptions::new()).await.unwrap_err();
        assert!(matches!(error, ShareError::Send(SendError::Untyped(_))), "{error}");
    });
}

#[test]
fn maps_with_one_name_and_different_types_stay_separate_and_log_it() {
    Log::of(async |log| {
        let world = World::cluster(12, Config::lan(), 2).await;
        let signed = world.nodes[0].shared_cell_with::<i32>("cell", MapOptions::new()).await.unwrap();
        let unsigned = world.nodes[1]
            .shared_cell_with::<u32>("cell", MapOptions::new().allow_other_types())
            .await
            .unwrap();
        signed.set(-1).unwrap();
        sleep(secs(120)).await;
        assert_eq!((signed.get(), unsigned.get()), (Some(-1), None));
        assert!(!log.with("is written as i32 and read as u32").is_empty(), "{:?}", log.with("types"));
    });
}

#[test]
fn nodes_with_and_without_a_new_variant_share_what_both_can_read() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Old {
        On,
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum New {
        On,
        Off,
    }
    with_cluster(13, Config::lan(), 2, async |world| {
        let old = world.nodes[0].shared_map_with::<u8, Old>("map", MapOptions::new()).await.unwrap();
        let new = world.nodes[1].shared_map_with::<u8, New>("map", MapOptions::new()).await.unwrap();
        new.insert(1, New::On).unwrap();
        new.insert(2, New::Off).unwrap();
        old.insert(3, Old::On).unwrap();
        soon(&world, REPLICATION_TIMEOUT, || old.len() == 3 && new.len() == 3).await;
        assert_eq!(BTreeMap::from_iter(old.to_vec()), [(1, Old::On), (3, Old::On)].into());
        assert_eq!(dropped(&world.nodes[0], "undecodable"), 1);

        // Once the types have been compared, a write is broadcast and needs no pull.
        sleep(REPLICATION_TIMEOUT).await;
        let sent = || world.nodes[0].metrics().user_messages_sent;
        let before = sent();
        new.insert(4, New::On).unwrap();
        soon(&world, REPLICATION_TIMEOUT, || old.contains_key(&4)).await;
        assert_eq!(sent(), before);
    });
}

mod real_time {
    use super::*;

    #[test]
    fn plain_threads_share_a_counter_over_real_sockets() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let a = started(local("a")).await;
            let b = started(local("b").seeds(a.view().local().addr)).await;
            let counters = [
                a.shared_counter_with("n", MapOptions::new()).await.unwrap(),
                b.shared_counter_with("n", MapOptions::new()).await.unwrap(),
            ];
            std::thread::scope(|scope| {
                for counter in counters.iter().cycle().take(4) {
                    scope.spawn(|| (0..1000).for_each(|_| counter.add(1).unwrap()));
                }
            });
            for counter in &counters {
                let mut changes = counter.watch();
                while counter.get() != 4000 {
                    tokio::time::timeout(secs(60), changes.changed()).await.unwrap().unwrap();
                }
            }
        });
    }
}
