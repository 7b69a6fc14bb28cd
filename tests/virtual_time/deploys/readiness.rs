//! `Cluster::readiness` and its checks.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use actix_memberlist::discover::JoinState;
use actix_memberlist::testing::memory::Link;
use actix_memberlist::testing::{FailedDeploy, ReleaseFault, TestCluster};
use actix_memberlist::{Cluster, MapOptions, Readiness, ReadinessCheck, SharedMap};
use actix_memberlist_services::{Keyed, Services};
use memberlist_tests::{cluster_test, ms, secs};

use super::shop::{Release, Shop};

#[cluster_test]
async fn check_delays_readiness_until_it_has_passed_once(cluster: TestCluster) {
    cluster.start(1, async |_| ()).await;
    let (node, is_connected) = (cluster.node(0), Arc::new(AtomicBool::new(false)));
    let flag = is_connected.clone();
    node.add_readiness_check(ReadinessCheck::new("the database", move || flag.load(Relaxed)));
    assert_eq!(node.readiness().to_string(), "waiting for the database");
    assert!(!cluster.replica(0).is_ready());

    for is_up in [true, false] {
        is_connected.store(is_up, Relaxed);
        assert_eq!(node.readiness(), Readiness::Ready);
    }
}

#[cluster_test]
async fn node_is_not_ready_during_and_after_a_leave(cluster: TestCluster) {
    cluster.start(2, async |_| ()).await;
    let node = cluster.node(0);
    let (left, during) = tokio::join!(biased; node.leave(secs(5)), async { node.readiness() });
    assert!(left.unwrap().announced);
    assert_eq!((during, node.readiness()), (Readiness::ShuttingDown, Readiness::NotJoined(JoinState::Left)));

    node.join(&[&cluster.replica(1).addr().to_string()]).await.unwrap();
    assert_eq!(node.readiness(), Readiness::Ready);
    node.shutdown().await;
    assert_eq!(node.readiness(), Readiness::Stopped);
}

#[cluster_test]
async fn only_replica_stays_ready_beside_a_release_that_it_cannot_join(cluster: TestCluster) {
    cluster.start(1, async |_| ()).await;
    cluster.run_for(secs(60)).await;
    let (node, mut deploy) = (cluster.node(0), FailedDeploy::default());
    deploy.fault = Some(ReleaseFault::WrongKey);
    let check = async {
        cluster.run_for(secs(50)).await;
        assert!(matches!(node.join_state(), JoinState::Alone { failed, .. } if !failed.is_empty()));
        assert_eq!((node.readiness(), cluster.replica(1).is_ready()), (Readiness::Ready, false));
        let cell = node.shared_cell_with::<u8>("late", MapOptions::new()).await.unwrap();
        assert!(cell.sync_state().is_synced());
    };
    tokio::join!(cluster.failed_deploy(&deploy, async |_| Ok::<_, ()>(())), check);
}

#[cluster_test]
async fn map_that_opens_during_a_partition_delays_readiness_until_it_has_the_entries(cluster: TestCluster) {
    let open = async |node: Cluster| -> SharedMap<u8, u8> {
        node.shared_map_with("flags", MapOptions::new()).await.unwrap()
    };
    cluster.start(2, async |_| ()).await;
    let original = open(cluster.node(0)).await;
    original.insert(1, 2).unwrap();
    cluster.partition(&[0], &[1]);
    let (node, copy) = (cluster.node(1), open(cluster.node(1)).await);
    node.add_readiness_check(&copy);
    assert_eq!(node.readiness().to_string(), r#"waiting for the shared value "flags""#);

    cluster.heal();
    copy.synced().await.unwrap();
    assert_eq!((node.readiness(), copy.get(&1)), (Readiness::Ready, Some(2)));
}

#[cluster_test(seeds = 3)]
async fn new_host_is_ready_only_when_it_has_received_its_keys(cluster: TestCluster) {
    let shop = Shop::new(cluster.seed().is_multiple_of(2));
    let app = || shop.app(Release::Plain);
    cluster.start(2, app()).await;
    shop.fill(&cluster, 100).await;

    // The handoff then takes longer than the interval of the readiness probe.
    cluster.network().set_default(Link { latency: ms(200)..ms(200), ..Link::default() });
    cluster.start(1, app()).await;
    let stats = cluster.app::<Keyed>(2).stats().unwrap();
    assert!(stats.waiting_slots == 0 && stats.open_slots > 200 && stats.keys > 10, "{stats:?}");
}

#[cluster_test]
async fn client_only_node_is_ready_when_it_knows_a_host(cluster: TestCluster) {
    cluster.start(1, async |node| Services::start(&node).await.unwrap().keys("cart")).await;
    let node = cluster.node(0);
    node.add_readiness_check(&cluster.app::<Keyed>(0));
    cluster.run_for(secs(30)).await;
    assert_eq!(node.readiness().to_string(), r#"waiting for the keyed actors "cart""#);

    cluster.start(1, Shop::new(false).app(Release::Plain)).await;
    cluster.run_for(secs(5)).await;
    assert_eq!(node.readiness(), Readiness::Ready);
}
