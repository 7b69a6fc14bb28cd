//! The order and the time limits of a `GracefulShutdown`.

use std::cell::Cell;
use std::future::pending;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use actix_memberlist::testing::TestCluster;
use actix_memberlist::{
    Cluster, Config, GracefulShutdown, MapOptions, MemberState, Readiness, SharedCell, ShutdownError,
};
use actix_memberlist_services::{Schedule, Services};
use futures_util::FutureExt;
use futures_util::future::join_all;
use memberlist_tests::log::Log;
use memberlist_tests::{World, cluster_test, ms, paused, secs, seed};
use tokio::time::{Instant, sleep};

use super::shop::{Release, Shop, Work};

async fn banner(node: Cluster) -> SharedCell<String> {
    node.shared_cell_with("banner", MapOptions::new()).await.unwrap()
}

/// A server whose last request ends `last_request` after it was told to stop.
async fn server(shutdown: &GracefulShutdown, last_request: Duration) -> io::Result<()> {
    shutdown.stop_serving().await;
    sleep(last_request).await;
    Ok(())
}

/// Returns the state of the first replica in the view of the second, once the messages in flight have arrived.
async fn state_of_first(cluster: &TestCluster) -> MemberState {
    cluster.run_for(ms(10)).await;
    let all = cluster.all_replicas();
    all[1].node().view().get(all[0].node().view().local().name()).unwrap().state
}

#[cluster_test]
async fn server_drains_and_finishes_its_requests_before_the_node_leaves(cluster: TestCluster) {
    cluster.start(2, banner).await;
    let (node, banners) = (cluster.node(0), [0, 1].map(|i| cluster.app::<SharedCell<String>>(i)));
    let shutdown = GracefulShutdown::manual(&node).drain_delay(secs(2));
    let server = async {
        sleep(secs(60)).await;
        assert_eq!(node.readiness(), Readiness::Ready);
        let began = Instant::now();
        assert!(!shutdown.has_begun());
        shutdown.begin();
        assert_eq!((node.readiness(), shutdown.has_begun()), (Readiness::ShuttingDown, true));
        sleep(secs(1)).await;
        shutdown.begin();

        shutdown.stop_serving().await;
        assert_eq!(began.elapsed(), secs(2), "a second begin does not restart the delay");
        sleep(secs(5)).await;
        assert_eq!(state_of_first(&cluster).await, MemberState::Alive);
        banners[0].set("last write".to_owned()).map_err(io::Error::other)
    };
    let report = shutdown.run(server).await.unwrap();

    assert!(report.announced && !report.requests_abandoned, "{report:?}");
    assert_eq!((node.readiness(), state_of_first(&cluster).await), (Readiness::Stopped, MemberState::Left));
    assert_eq!(banners[1].get().as_deref(), Some("last write"));
}

#[cluster_test]
async fn deadline_holds_with_a_hung_server_a_hung_actor_and_too_long_a_drain(cluster: TestCluster) {
    let shop = Shop::new(false);
    cluster.start(2, shop.app(Release::Plain)).await;
    shop.fill(&cluster, 20).await;
    let (carts, began) = (cluster.app(1), Instant::now());
    let hung_requests = (0..20).map(|key| shop.add(&carts, key, Work::Slow(secs(3600))));
    cluster.replica(1).spawn(join_all(hung_requests).map(drop));

    let shutdown = GracefulShutdown::manual(&cluster.node(0)).deadline(secs(10)).drain_delay(secs(60));
    shutdown.begin();
    let report = shutdown.run(pending()).await.unwrap();

    assert!(began.elapsed() <= secs(10), "{:?}", began.elapsed());
    assert!(report.announced && report.requests_abandoned && report.lost_states == 0, "{report:?}");
    assert_eq!(state_of_first(&cluster).await, MemberState::Left);
}

#[cluster_test]
async fn running_job_finishes_and_keyed_actors_are_handed_over(cluster: TestCluster) {
    let (shop, runs) = (Shop::new(false), Rc::new(Cell::new((0, 0))));
    cluster.start(1, shop.app(Release::Plain)).await;
    let (services, counted) = (Services::start(&cluster.node(0)).await.unwrap(), runs.clone());
    let job = services
        .schedule("report", Schedule::every(secs(60)))
        .start(async move |_| {
            counted.update(|(started, finished)| (started + 1, finished));
            sleep(secs(10)).await;
            counted.update(|(started, finished)| (started, finished + 1));
        })
        .await;
    job.unwrap().detach();
    cluster.start(1, shop.app(Release::Plain)).await;
    shop.fill(&cluster, 50).await;
    while runs.get() != (1, 0) {
        sleep(ms(100)).await;
    }

    let shutdown = GracefulShutdown::manual(&cluster.node(0));
    shutdown.begin();
    let report = shutdown.run(server(&shutdown, secs(1))).await.unwrap();
    assert_eq!((runs.get(), report.lost_states), ((1, 1), 0));
    assert_eq!(shop.audit(&cluster, 50).await, 0);
}

#[cluster_test]
async fn node_leaves_when_the_server_fails(cluster: TestCluster) {
    cluster.start(2, banner).await;
    let shutdown = GracefulShutdown::manual(&cluster.node(0));
    let error = shutdown.run(async { Err(io::Error::other("too many open files")) }).await.unwrap_err();
    assert_eq!(format!("{error:?}"), "the server failed: too many open files");
    assert_eq!(state_of_first(&cluster).await, MemberState::Left);
}

#[cluster_test]
async fn server_is_stopped_when_the_node_stops(cluster: TestCluster) {
    cluster.start(1, banner).await;
    let (node, has_stopped) = (cluster.node(0), Cell::new(false));
    let shutdown = GracefulShutdown::manual(&node);
    let serve = async { server(&shutdown, secs(1)).await.inspect(|()| has_stopped.set(true)) };
    let (result, ()) = tokio::join!(shutdown.run(serve), node.shutdown());
    assert!(matches!(result, Err(ShutdownError::Stopped)) && has_stopped.get(), "{result:?}");
}

#[cluster_test]
async fn signal_long_before_the_server_starts_still_leads_to_a_leave(cluster: TestCluster) {
    cluster.start(2, banner).await;
    let shutdown = GracefulShutdown::manual(&cluster.node(0)).deadline(secs(10));
    shutdown.begin();
    sleep(secs(20)).await;
    let report = shutdown.run(server(&shutdown, ms(10))).await.unwrap();
    assert!(report.announced && !report.requests_abandoned, "{report:?}");
    assert_eq!(state_of_first(&cluster).await, MemberState::Left);
}

#[test]
fn startup_that_waits_for_a_missing_seed_does_not_outlast_the_deadline() {
    paused(async {
        let world = World::new(1, Config::lan());
        let node = world.builder(0).seeds([seed(1)]).start().await.unwrap();
        let (shutdown, started) = (GracefulShutdown::manual(&node).deadline(secs(3)), Instant::now());
        let signal = async {
            sleep(secs(1)).await;
            shutdown.begin();
        };
        let (banner, ()) = tokio::join!(banner(node), signal);
        assert!(!banner.sync_state().is_synced());
        shutdown.run(server(&shutdown, Duration::ZERO)).await.unwrap();
        assert!(started.elapsed() <= secs(1 + 3), "{:?}", started.elapsed());
    });
}

#[cluster_test]
async fn streams_are_closed_evenly_during_the_drain_delay(cluster: TestCluster) {
    cluster.start(2, banner).await;
    let shutdown = GracefulShutdown::manual(&cluster.node(0)).drain_delay(ms(5200));
    let signal = Instant::now() + secs(60);
    let close_time = async || {
        shutdown.close_stream().await;
        signal.elapsed()
    };
    let late_stream = async {
        sleep(secs(60)).await;
        shutdown.begin();
        sleep(secs(1)).await;
        close_time().await
    };
    let serve =
        async { server(&shutdown, Duration::ZERO).await.inspect(|()| assert!(signal.elapsed() > ms(5200))) };
    let (times, late, begun, report) = tokio::join!(
        join_all((0..1000).map(|_| close_time())),
        late_stream,
        shutdown.begun().map(|()| Instant::now()),
        shutdown.run(serve),
    );
    assert_eq!((begun, late, report.unwrap().requests_abandoned), (signal, ms(5200), false));
    for second in 0..4 {
        let closed = times.iter().filter(|time| time.as_secs() == second).count();
        assert!((200..300).contains(&closed), "{closed} streams in second {second}");
    }
}

#[test]
fn each_wait_of_a_shutdown_is_logged_once() {
    Log::during(|log| {
        TestCluster::run(1, async |cluster| {
            let shop = Shop::new(false);
            cluster.start(1, shop.app(Release::Plain)).await;
            shop.fill(&cluster, 5).await;
            let shutdown = GracefulShutdown::manual(&cluster.node(0));
            shutdown.begin();
            shutdown.run(server(&shutdown, secs(5))).await.unwrap();
        });
        let lines = log.with("waiting before it leaves");
        let expected = ["the drain delay of 3s", "open requests", "a replica to take over the keyed actors"];
        assert_eq!(lines.len(), expected.len(), "{lines:?}");
        assert!(lines.iter().zip(expected).all(|(line, words)| line.fields.contains(words)), "{lines:?}");
    });
}
