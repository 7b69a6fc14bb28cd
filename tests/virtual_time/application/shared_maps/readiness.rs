//! The readiness check that a shared value has by default.

use actix_memberlist::internal::{
    CheckMode, Eligibility, add_check, eligibility, needing_work, with_peer_filter,
};
use actix_memberlist::store::MemoryStore;
use actix_memberlist::testing::TestCluster;
use actix_memberlist::{Cluster, Config, MapOptions, Phase, Readiness, ReadinessCheck, SharedMap};
use memberlist_tests::campaign::spawn;
use memberlist_tests::members::with_cluster;
use memberlist_tests::{World, cluster_test, paused, secs};

use super::open_with;

type Numbers = SharedMap<u32, u32>;

const WAITING: &str = r#"waiting for the shared value "map""#;

const ENTRIES: u32 = 200;

/// Returns options with which a copy has no room for [`ENTRIES`] entries, and so stays unsynced.
fn too_small() -> MapOptions {
    MapOptions::new().max_bytes(4096)
}

async fn start_holders(cluster: &TestCluster, count: usize) {
    cluster.start(count, async |node| open_with(&node, MapOptions::new()).await).await;
    let map: Numbers = cluster.app(0);
    for key in 0..ENTRIES {
        map.insert(key, key).unwrap();
    }
    assert!(map.flush(secs(5)).await.is_complete());
}

/// Starts a replica without waiting for its readiness, and returns its node a minute later.
async fn launch<T: 'static>(cluster: &TestCluster, app: impl AsyncFn(Cluster) -> T + 'static) -> Cluster {
    let starter = cluster.clone();
    spawn(async move { starter.start(1, app).await });
    cluster.run_for(secs(60)).await;
    cluster.all_replicas().last().unwrap().node().clone()
}

async fn launch_with(cluster: &TestCluster, options: MapOptions) -> Cluster {
    launch(cluster, async move |node| open_with(&node, options.clone()).await).await
}

#[cluster_test]
async fn unsynced_replica_is_unready_until_its_last_ready_peer_is_gone(cluster: TestCluster) {
    start_holders(&cluster, 2).await;
    let node = launch_with(&cluster, too_small()).await;
    assert_eq!(node.readiness().to_string(), WAITING);
    assert_eq!(eligibility(&node), Eligibility::Starting);

    cluster.drain(0).await;
    cluster.run_for(secs(5)).await;
    assert_eq!(node.readiness().to_string(), WAITING);

    cluster.drain(1).await;
    cluster.run_for(secs(5)).await;
    assert_eq!(node.readiness(), Readiness::Ready);

    // The first readiness has ended the check.
    cluster.undrain(0).await;
    cluster.run_for(secs(5)).await;
    assert_eq!(node.readiness(), Readiness::Ready);
    assert_eq!(eligibility(&node), Eligibility::Eligible);
}

#[cluster_test]
async fn strict_check_also_waits_without_a_ready_peer(cluster: TestCluster) {
    start_holders(&cluster, 1).await;
    cluster.drain(0).await;
    let node = launch_with(&cluster, too_small().with_readiness_check()).await;
    assert_eq!(node.readiness().to_string(), WAITING);
}

#[cluster_test]
async fn replica_that_opts_out_is_ready_while_unsynced(cluster: TestCluster) {
    start_holders(&cluster, 1).await;
    let node = launch_with(&cluster, too_small().without_readiness_check()).await;
    assert_eq!(node.readiness(), Readiness::Ready);
    assert!(!cluster.app::<Numbers>(1).sync_state().is_synced());
}

#[cluster_test]
async fn two_unsynced_replicas_do_not_hold_each_other_back(cluster: TestCluster) {
    start_holders(&cluster, 1).await;
    let nodes = [launch_with(&cluster, too_small()).await, launch_with(&cluster, too_small()).await];
    assert!(nodes.iter().all(|node| !node.readiness().is_ready()));

    cluster.drain(0).await;
    cluster.run_for(secs(5)).await;
    assert!(nodes.iter().any(|node| node.readiness().is_ready()));
}

#[test]
fn replicas_that_begin_to_serve_together_do_not_hold_each_other_back() {
    paused(async {
        let mut world = World::new(1, Config::lan());
        world.start(2).await;
        for node in &world.nodes {
            add_check(node, CheckMode::Default, ReadinessCheck::new("never", || false));
        }
        world.meet().await;
        tokio::time::sleep(secs(5)).await;
        assert!(world.nodes.iter().all(|node| node.readiness().is_ready()));
    });
}

#[cluster_test]
async fn check_that_needs_work_disregards_the_peers_that_its_filter_rejects(cluster: TestCluster) {
    cluster.start(1, async |_| ()).await;
    for may_be_ready in [false, true] {
        let node = launch(&cluster, async move |node| {
            let check = needing_work(ReadinessCheck::new("never", || false));
            add_check(&node, CheckMode::Default, with_peer_filter(check, move |_| may_be_ready));
        })
        .await;
        assert_eq!(node.view().local().phase(), Phase::Serving);
        assert_eq!(node.readiness().is_ready(), !may_be_ready);
    }
}

#[cluster_test]
async fn replicas_that_restart_together_with_their_files_become_ready(cluster: TestCluster) {
    for count in [1, 3] {
        let files: Vec<_> = (0..count).map(|_| MemoryStore::new()).collect();
        for is_restart in [false, true] {
            let unused_files = std::cell::RefCell::new(files.clone());
            let app = async move |node: Cluster| {
                let file = unused_files.borrow_mut().pop().unwrap();
                open_with(&node, MapOptions::new().persist_in_memory(file)).await
            };
            cluster.start(count, app).await;

            let map: Numbers = cluster.app(0);
            assert_eq!(map.contains_key(&1), is_restart);
            map.insert(1, 1).unwrap();
            assert!(map.flush(secs(5)).await.is_complete());
            for _ in 0..count {
                cluster.terminate(0, secs(30)).await;
            }
        }
    }
}

#[cluster_test]
async fn value_that_is_opened_after_the_first_readiness_has_no_check(cluster: TestCluster) {
    start_holders(&cluster, 1).await;
    cluster.start(1, async |_| ()).await;
    assert_stays_in_service(&cluster.node(1)).await;
}

#[test]
fn first_readiness_needs_no_probe() {
    with_cluster(1, Config::lan(), 2, async |world| {
        let map = open_with(&world.nodes[0], MapOptions::new()).await;
        for key in 0..ENTRIES {
            map.insert(key, key).unwrap();
        }
        tokio::time::sleep(secs(5)).await;
        assert_stays_in_service(&world.nodes[1]).await;
    });
}

async fn assert_stays_in_service(node: &Cluster) {
    let assert_in_service = || {
        assert_eq!(eligibility(node), Eligibility::Eligible);
        assert_eq!(node.readiness(), Readiness::Ready);
    };
    let (map, ()) = tokio::join!(biased; open_with(node, too_small()), async { assert_in_service() });
    assert!(!map.sync_state().is_synced());
    assert_in_service();
}
