//! `with_readiness_check` of shared values and keyed actors.

use actix::{Actor, Context};
use actix_memberlist::internal::{Eligibility, eligibility};
use actix_memberlist::prelude::*;
use actix_memberlist_services::prelude::*;
use futures_util::FutureExt;
use memberlist_tests::{cluster_test, secs};

const WAITING: &str = r#"waiting for the shared value "flags""#;

fn checked() -> MapOptions {
    MapOptions::new().with_readiness_check()
}

async fn open(node: &Cluster, options: MapOptions) -> SharedMap<u8, u8> {
    node.shared_map_with("flags", options).await.unwrap()
}

/// Returns a node whose peer has the map.
async fn beside_a_holder(cluster: &TestCluster) -> Cluster {
    cluster.start(2, async |_| ()).await;
    open(&cluster.node(0), MapOptions::new()).await.insert(1, 2).unwrap();
    cluster.node(1)
}

#[cluster_test]
async fn replica_is_unready_and_ineligible_from_the_call_until_the_map_is_synced(cluster: TestCluster) {
    let node = beside_a_holder(&cluster).await;
    cluster.partition(&[0], &[1]);
    let assert_waits = || {
        assert_eq!(node.readiness().to_string(), WAITING);
        assert_eq!(eligibility(&node), Eligibility::Starting);
    };

    let (map, ()) = tokio::join!(biased; open(&node, checked()), async { assert_waits() });
    assert_waits();
    open(&node, checked()).await;
    assert_waits();

    cluster.heal();
    map.synced().await.unwrap();
    assert_eq!(node.readiness(), Readiness::Ready);
    open(&node, checked()).now_or_never().unwrap();
    assert_eq!(eligibility(&node), Eligibility::Eligible);
}

#[cluster_test]
async fn unsynced_map_has_a_check_only_with_the_option_and_until_it_is_closed(cluster: TestCluster) {
    let node = beside_a_holder(&cluster).await;
    cluster.partition(&[0], &[1]);
    let map = open(&node, MapOptions::new()).await;
    assert_eq!(node.readiness(), Readiness::Ready);

    open(&node, checked()).await;
    assert_eq!(node.readiness().to_string(), WAITING);
    let _ = map.close(secs(1)).await;
    assert_eq!(node.readiness(), Readiness::Ready);
}

#[cluster_test]
async fn failed_or_cancelled_open_leaves_no_check(cluster: TestCluster) {
    let node = beside_a_holder(&cluster).await;
    let error = node.shared_map_with::<u8, String>("flags", checked()).await.unwrap_err();
    assert!(matches!(error, ShareError::OtherTypes { .. }), "{error}");
    assert_eq!(node.readiness(), Readiness::Ready);

    let calls = [
        ("set", node.shared_set_with::<u8>("set", checked()).map(drop).boxed()),
        ("cell", node.shared_cell_with::<u8>("cell", checked()).map(drop).boxed()),
        ("counter", node.shared_counter_with("counter", checked()).map(drop).boxed()),
    ];
    for (name, mut call) in calls {
        assert_eq!(call.as_mut().now_or_never(), None);
        assert_eq!(node.readiness().to_string(), format!("waiting for the shared value {name:?}"));
        drop(call);
        assert_eq!(node.readiness(), Readiness::Ready);
    }
}

struct Idle;

impl Actor for Idle {
    type Context = Context<Self>;
}

#[cluster_test]
async fn each_kind_of_host_has_a_check_only_with_the_option_and_if_it_starts(cluster: TestCluster) {
    cluster.start(1, async |node| Services::start(&node).await.unwrap()).await;
    let node = cluster.node(0);
    let services: Services = cluster.app(0);
    let builder = |services: &Services, name: &str| services.keyed(name, async |_| Ok(Idle));

    builder(&services, "plain").start().unwrap();
    builder(&services, "plain").with_readiness_check().start().unwrap_err();
    assert_eq!(node.readiness(), Readiness::Ready);

    builder(&services, "local").with_readiness_check().start().unwrap();
    services
        .keyed_on_threads(2, move |services| builder(services, "threads").with_readiness_check())
        .unwrap();
    let fenced = services.fenced(MemoryLeaseStore::default());
    fenced.keyed("fenced", async |_, _| Ok(Idle)).with_readiness_check().start().unwrap();
    let awaited = ["local", "threads", "fenced"].map(|name| format!("the keyed actors {name:?}"));
    assert_eq!(node.readiness(), Readiness::Waiting(awaited.into()));

    cluster.run_for(secs(30)).await;
    assert_eq!(node.readiness(), Readiness::Ready);
}
