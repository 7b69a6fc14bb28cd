//! Tombstones that have outlived `dead_retention`.

use std::ops::Range;
use std::time::Duration;

use actix_memberlist::store::MemoryStore;
use actix_memberlist::testing::{Deploy, TestCluster};
use actix_memberlist::{Cluster, Config, MapOptions, ShareError, SharedMap};
use memberlist_tests::campaign::by_tier;
use memberlist_tests::{cluster_test, ms, secs};

use super::{map_metrics, open_with};

type Numbers = SharedMap<u32, u32>;

const HOUR: u64 = 3600;

/// Exceeds the default `dead_retention`.
const LONG_ABSENCE: Duration = secs(80 * HOUR);

/// A quarter of this budget has space for about 140 tombstones.
const SMALL_BUDGET: usize = 100_000;

fn app(options: MapOptions) -> impl AsyncFn(Cluster) -> Numbers + Clone {
    async move |node| open_with(&node, options.clone()).await
}

fn in_file(file: &MemoryStore) -> MapOptions {
    MapOptions::new().persist_in_memory(file.clone())
}

async fn insert(map: &Numbers, keys: Range<u32>) {
    for key in keys {
        map.insert(key, key).unwrap();
    }
    assert!(map.flush(secs(30)).await.is_complete());
}

/// Removes the keys in their order, each at its own time.
async fn remove(cluster: &TestCluster, map: &Numbers, keys: Range<u32>) {
    for key in keys {
        map.remove(&key).unwrap();
        cluster.advance_clocks(ms(1));
    }
    cluster.run_for(secs(5)).await;
}

/// Advances the clocks in steps, so that the files record the time in between.
async fn pass(cluster: &TestCluster, duration: Duration) {
    for _ in 0..4 {
        cluster.advance_clocks(duration / 4);
        cluster.run_for(secs(61)).await;
    }
}

fn lengths(cluster: &TestCluster) -> Vec<usize> {
    cluster.replicas().iter().map(|replica| replica.app::<Numbers>().len()).collect()
}

#[cluster_test(seeds = 3)]
async fn removed_keys_do_not_return_from_a_long_partition(cluster: TestCluster) {
    cluster.start(3, app(MapOptions::new())).await;
    let map: Numbers = cluster.app(1);
    insert(&map, 0..100).await;
    cluster.partition(&[0], &[1, 2]);
    cluster.run_for(secs(90)).await;

    map.clear().unwrap();
    cluster.app::<Numbers>(0).insert(100, 100).unwrap();
    pass(&cluster, LONG_ABSENCE).await;
    cluster.heal();
    cluster.run_for(secs(120)).await;
    assert_eq!(lengths(&cluster), [1; 3]);
}

#[cluster_test(seeds = 3)]
async fn removed_keys_do_not_return_after_a_short_retention(cluster: TestCluster) {
    cluster.configure(|builder| builder.config(Config { dead_retention: secs(HOUR), ..Config::lan() }));
    cluster.start(3, app(MapOptions::new())).await;
    let map: Numbers = cluster.app(1);
    insert(&map, 0..100).await;
    cluster.partition(&[0], &[1, 2]);
    cluster.run_for(secs(90)).await;

    map.clear().unwrap();
    pass(&cluster, secs(2 * HOUR)).await;
    cluster.heal();
    cluster.run_for(secs(120)).await;
    assert_eq!(lengths(&cluster), [0; 3]);
}

#[cluster_test(seeds = 3)]
async fn removed_keys_do_not_return_from_the_disk_of_a_scale_down(cluster: TestCluster) {
    let files = [(); 4].map(|()| MemoryStore::new());
    for file in &files {
        cluster.start(1, app(in_file(file))).await;
    }
    cluster.run_for(secs(10)).await;
    // From now on, the last sync of the other files does not advance.
    cluster.terminate(3, secs(30)).await;
    cluster.run_for(secs(30)).await;
    let map: Numbers = cluster.app(0);
    insert(&map, 0..100).await;
    cluster.terminate(2, secs(30)).await;
    map.clear().unwrap();
    pass(&cluster, LONG_ABSENCE).await;

    // The new replicas have to inherit the tombstones, although their empty copies equal the old ones.
    cluster.deploy(&Deploy::default(), app(MapOptions::new())).await;
    cluster.start(1, app(in_file(&files[2]))).await;
    cluster.run_for(secs(120)).await;
    assert_eq!(lengths(&cluster), [0; 3]);
}

#[cluster_test]
async fn old_tombstones_survive_a_restart(cluster: TestCluster) {
    let file = MemoryStore::new();
    cluster.start(1, app(in_file(&file))).await;
    remove(&cluster, &cluster.app(0), 0..100).await;
    pass(&cluster, LONG_ABSENCE).await;
    insert(&cluster.app(0), 100..101).await;

    cluster.terminate(0, secs(30)).await;
    cluster.start(1, app(in_file(&file))).await;
    assert_eq!(map_metrics(&cluster.node(0)).tombstones, 100);
}

#[cluster_test]
async fn newest_old_tombstones_fill_a_quarter_of_the_budget_and_count_as_unused(cluster: TestCluster) {
    cluster.start(1, app(MapOptions::new().max_bytes(SMALL_BUDGET))).await;
    let map: Numbers = cluster.app(0);
    let empty = map_metrics(&cluster.node(0));
    remove(&cluster, &map, 0..400).await;

    cluster.advance_clocks(Config::lan().dead_retention - secs(120));
    cluster.run_for(secs(61)).await;
    let recent = map_metrics(&cluster.node(0));
    assert_eq!((recent.tombstones, recent.budget_used), (400, recent.bytes));

    cluster.run_for(secs(61)).await;
    let old = map_metrics(&cluster.node(0));
    assert_eq!(old.budget_used, empty.budget_used);
    let quarter = SMALL_BUDGET as u64 / 4;
    assert!((quarter - 200..=quarter).contains(&(old.bytes - old.budget_used)), "{old:?}");

    // Only a key without a tombstone accepts a default.
    for key in 0..400 {
        map.insert_default(key, key).unwrap();
    }
    let dropped = 400 - old.tombstones as u32;
    assert!((0..400).all(|key| map.contains_key(&key) == (key < dropped)));
}

#[cluster_test]
async fn old_tombstones_give_way_to_local_and_remote_writes(cluster: TestCluster) {
    let options = MapOptions::new().max_bytes(SMALL_BUDGET);
    cluster.start(2, app(options.clone())).await;
    let fill = |map: &Numbers| (1000..).take_while(|key| map.insert(*key, 0).is_ok()).count();
    let capacity = fill(&cluster.node(0).shared_map_with("reference", options).await.unwrap());

    let map: Numbers = cluster.app(0);
    remove(&cluster, &map, 0..400).await;
    pass(&cluster, LONG_ABSENCE).await;
    assert!(map_metrics(&cluster.node(1)).tombstones > 100);

    assert_eq!(fill(&map), capacity);
    assert_eq!(map.insert(0, 0), Err(ShareError::Full { max: SMALL_BUDGET, tombstones: 0 }));
    assert!(map.flush(secs(5)).await.is_complete());
    for replica in cluster.replicas() {
        assert!(map_metrics(replica.node()).bytes <= SMALL_BUDGET as u64);
    }
}

#[cluster_test]
async fn copies_with_different_old_tombstones_need_no_repair(cluster: TestCluster) {
    let messages_in_ten_minutes = async || {
        let sent =
            || cluster.replicas().iter().map(|replica| replica.node().metrics().user_messages_sent).sum();
        let before: u64 = sent();
        cluster.run_for(secs(600)).await;
        sent() - before
    };
    cluster.start(1, app(MapOptions::new())).await;
    let map: Numbers = cluster.app(0);
    insert(&map, 5000..5010).await;
    remove(&cluster, &map, 0..5000).await;
    pass(&cluster, LONG_ABSENCE).await;

    // All old tombstones together exceed this budget, which must not keep the replica from syncing.
    cluster.start(1, app(MapOptions::new().max_bytes(SMALL_BUDGET))).await;
    cluster.run_for(secs(60)).await;
    let [large, small] = [0, 1].map(|number| map_metrics(&cluster.node(number)));
    assert_eq!((large.tombstones, small.tombstones / 100, small.entries), (5000, 1, 10));
    let messages = messages_in_ten_minutes().await;
    assert!(
        cluster.replicas().iter().all(|replica| map_metrics(replica.node()).differing_holders.is_empty())
    );

    // Each node compares the copies once per interval, with one request. A repair would take several more.
    let comparisons = 2 * 600 / Config::lan().push_pull_interval.as_secs();
    assert!(messages <= comparisons, "{messages} messages");
}

#[cluster_test]
async fn tombstones_count_again_once_a_wrong_clock_is_corrected(cluster: TestCluster) {
    cluster.start(2, app(MapOptions::new())).await;
    remove(&cluster, &cluster.app(0), 0..2000).await;
    let used = |number| map_metrics(&cluster.node(number)).budget_used;

    cluster.set_clock(1, cluster.now() + LONG_ABSENCE);
    cluster.run_for(secs(61)).await;
    assert!(used(1) < used(0) / 100);

    cluster.set_clock(1, cluster.now());
    cluster.run_for(secs(61)).await;
    assert_eq!(used(1), used(0));
}

/// The tier `nightly` has a million keys and the default budget.
#[cluster_test]
async fn endless_stream_of_removed_keys_stays_within_the_budget(cluster: TestCluster) {
    let scale = by_tier(50, 50, 1);
    let budget = (80 << 20) / scale as usize;
    let keys_per_round = 100_000 / scale;
    cluster.start(2, app(MapOptions::new().max_bytes(budget))).await;
    let map: Numbers = cluster.app(0);

    for round in 0..10 {
        insert(&map, round * keys_per_round..(round + 1) * keys_per_round).await;
        map.clear().unwrap();
        assert!(map.flush(secs(30)).await.is_complete());
        for replica in cluster.replicas() {
            let metrics = map_metrics(replica.node());
            assert!(
                metrics.bytes <= budget as u64 && metrics.budget_used < metrics.budget / 5 * 4,
                "{metrics:?}"
            );
        }
        pass(&cluster, LONG_ABSENCE / 2).await;
    }

    let metrics = map_metrics(&cluster.node(1));
    println!("{metrics:?}");
    assert!(metrics.tombstones > 2 * u64::from(keys_per_round), "{metrics:?}");
}
