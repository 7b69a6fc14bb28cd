//! All replicas shut down at the same time.

use actix_memberlist::Cluster;
use actix_memberlist::testing::TestCluster;
use actix_memberlist_services::{Keyed, Services};
use futures_util::future::join_all;
use memberlist_tests::{cluster_test, ms, secs};
use tokio::time::{Instant, sleep};

use super::service::{healthy, serve};
use super::shop::{Look, Release, Shop, Work};

const GRACE_PERIOD: std::time::Duration = secs(30);

/// Sends SIGTERM to the first `count` replicas, and returns the number of lost states.
async fn terminate(cluster: &TestCluster, count: usize) -> u64 {
    let reports = join_all((0..count).map(|number| cluster.terminate(number, GRACE_PERIOD))).await;
    reports.iter().map(|report| report.lost_states).sum()
}

#[cluster_test(seeds = 5)]
async fn replicas_serve_until_their_servers_stop_and_wait_for_no_successor(cluster: TestCluster) {
    let shop = Shop::new(cluster.seed().is_multiple_of(2));
    for last_request in [1, 2, 4].map(secs) {
        let app = shop.app(Release::Plain);
        cluster
            .start(1, async move |node: Cluster| serve(&node, last_request, app(node.clone())).await)
            .await;
    }
    shop.fill(&cluster, 30).await;
    let (carts, began) = (cluster.app::<Keyed>(2), Instant::now());
    let traffic = async {
        for key in (0..30).cycle().take_while(|_| began.elapsed() < ms(6500)) {
            shop.add(&carts, key, Work::Quick).await;
            sleep(ms(20)).await;
        }
    };
    let (lost, ()) = tokio::join!(terminate(&cluster, 3), traffic);
    assert_eq!(shop.ledger.borrow().failed_requests, [""; 0]);
    assert_eq!(lost, 30, "only the last replica loses states");
    assert!(began.elapsed() < secs(10), "{:?}", began.elapsed());
}

#[cluster_test(seeds = 3)]
async fn replicas_wait_for_a_new_member_that_has_not_started_its_host(cluster: TestCluster) {
    let shop = Shop::new(false);
    cluster.start(2, healthy(shop.app(Release::Plain))).await;
    shop.fill(&cluster, 30).await;
    let app = shop.app(Release::Plain);
    let slow_start = async move |node| {
        sleep(secs(10)).await;
        app(node).await
    };
    let (lost, ()) = tokio::join!(terminate(&cluster, 2), cluster.start(1, slow_start));
    assert_eq!((lost, shop.audit(&cluster, 30).await), (0, 0));
}

#[cluster_test(seeds = 6)]
async fn no_request_of_another_node_has_an_unknown_outcome(cluster: TestCluster) {
    cluster.start(3, Shop::new(false).app(Release::Plain)).await;
    cluster.start(1, async |node: Cluster| Services::start(&node).await.unwrap().keys("cart")).await;
    // Right after their start, the hosts do not know each other yet.
    cluster.run_for(secs(5 * (cluster.seed() % 2))).await;
    let carts = cluster.app::<Keyed>(3);
    let requests = (0..2000).map(async |number| {
        sleep(ms(number)).await;
        carts.at(&format!("user-{number}")).ask(&Look, secs(20)).await.err()
    });
    let (errors, _) = tokio::join!(join_all(requests), terminate(&cluster, 3));
    let errors: Vec<_> = errors.into_iter().flatten().collect();
    assert!(!errors.is_empty());
    assert_eq!(errors.iter().find(|error| error.is_outcome_unknown()), None);
}
