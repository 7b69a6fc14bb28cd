//! The phase that peers see, and the readiness that goes with it.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use actix_memberlist::testing::TestCluster;
use actix_memberlist::{
    BeforeLeave, Cluster, Config, GracefulShutdown, MemberEvent, Phase, Readiness, ReadinessCheck, Replay,
    ShutdownError, Wire, handler_fn,
};
use futures_util::{FutureExt, StreamExt};
use memberlist_tests::campaign::spawn;
use memberlist_tests::log::Log;
use memberlist_tests::{World, cluster_test, ms, paused, secs, seed};
use tokio::time::{sleep, timeout};

use super::{phase_of, run};

#[cluster_test]
async fn peer_sees_three_phases_and_no_tag_and_the_drain_delay_is_part_of_serving(cluster: TestCluster) {
    cluster.start(1, async |_| ()).await;
    sleep(secs(1)).await;
    let events = cluster.node(0).events(Replay::None);

    let app = async |node: Cluster| {
        let shutdown = GracefulShutdown::on_signal(&node).unwrap();
        node.before_leave(handler_fn(async |_: BeforeLeave| sleep(secs(1)).await));
        shutdown.startup(sleep(secs(5)).map(Ok::<_, ShutdownError>)).await.unwrap();
        spawn(run(shutdown));
    };
    cluster.start(1, app).await;
    sleep(secs(1)).await;
    let during_drain = sleep(ms(2900)).map(|()| phase_of(&cluster.node(1), &cluster.node(0)));
    let (_, phase) = tokio::join!(cluster.terminate(1, secs(30)), during_drain);
    assert_eq!(phase, Phase::Serving);

    let events: Vec<MemberEvent> = events.take(4).collect().await;
    let seen: Vec<_> = events.iter().map(|event| (event.kind(), event.member().unwrap().phase())).collect();
    assert_eq!(
        seen[..3],
        [("joined", Phase::Starting), ("updated", Phase::Serving), ("updated", Phase::Leaving)]
    );
    assert_eq!(seen[3].0, "left");
    assert_eq!(events[1].to_string(), "replica-2 is serving");
    assert!(events.iter().all(|event| event.member().unwrap().tags().is_empty()));
}

#[test]
fn node_without_a_graceful_shutdown_serves_after_a_second_once_its_checks_pass() {
    paused(async {
        let mut world = World::new(1, Config::lan());
        world.start(2).await;
        let is_warm = Arc::new(AtomicBool::new(false));
        let flag = is_warm.clone();
        world.nodes[1].add_readiness_check(ReadinessCheck::new("the cache", move || flag.load(Relaxed)));
        let phases = || [0, 1].map(|i| world.nodes[i].view().local().phase());

        sleep(ms(990)).await;
        assert_eq!(phases(), [Phase::Starting, Phase::Starting]);
        sleep(ms(20)).await;
        assert_eq!(phases(), [Phase::Serving, Phase::Starting]);

        is_warm.store(true, Relaxed);
        sleep(ms(200)).await;
        assert_eq!(phases(), [Phase::Serving, Phase::Serving]);
    });
}

#[test]
fn node_serves_again_after_a_cancelled_leave_and_after_a_rejoin() {
    paused(async {
        let world = World::cluster(1, Config::lan(), 2).await;
        let [peer, node] = &world.nodes[..] else { unreachable!() };
        node.before_leave(handler_fn(async |_: BeforeLeave| sleep(secs(2)).await));
        sleep(secs(2)).await;

        let during_leave = sleep(ms(900)).map(|()| phase_of(node, peer));
        let (_, phase) = tokio::join!(timeout(secs(1), node.leave(secs(10))), during_leave);
        assert_eq!(phase, Phase::Leaving);
        sleep(secs(2)).await;
        assert_eq!(phase_of(node, peer), Phase::Serving);

        node.leave(secs(10)).await.unwrap();
        node.join(&[&seed(0)]).await.unwrap();
        sleep(secs(1)).await;
        assert_eq!(phase_of(node, peer), Phase::Serving);
    });
}

#[test]
fn member_counts_as_serving_if_its_record_has_no_space_for_the_phase() {
    let hashicorp = Config { wire: Wire::HashiCorp, ..Config::lan() };
    for (config, meta_len, expected) in [
        (Config::lan(), 479, Phase::Starting),
        (Config::lan(), 480, Phase::Serving),
        (hashicorp, 0, Phase::Serving),
    ] {
        paused(async {
            let mut world = World::new(1, config);
            world.start(1).await;
            let node =
                world.builder(1).meta(vec![b'x'; meta_len].into()).seeds(seed(0)).start().await.unwrap();
            let _shutdown = GracefulShutdown::manual(&node);

            sleep(secs(60)).await;
            assert_eq!(phase_of(&node, &world.nodes[0]), expected);
            assert_eq!(node.view().local().incarnation, 1, "the node has refuted its own record");
        });
    }
}

#[test]
fn readiness_fails_until_run_and_the_log_says_why() {
    Log::of(async |log| {
        let world = World::new(1, Config::lan());
        let node = world.builder(0).start().await.unwrap();
        let shutdown = GracefulShutdown::manual(&node);
        for _ in 0..10 {
            assert!(matches!(node.readiness(), Readiness::Waiting(_)));
            sleep(secs(1)).await;
        }
        assert_eq!(node.view().local().phase(), Phase::Starting);
        assert_eq!(log.with("the call of `GracefulShutdown::run`").len(), 1);

        spawn(run(shutdown));
        sleep(ms(1)).await;
        assert_eq!((node.readiness(), node.view().local().phase()), (Readiness::Ready, Phase::Serving));
    });
}

#[cluster_test]
async fn drained_replica_is_unready_but_serving(cluster: TestCluster) {
    cluster.configure(|builder| builder.tag("drain", "true"));
    cluster.start(1, async |_| ()).await;
    sleep(ms(10)).await;
    let node = cluster.node(0);
    assert_eq!((node.readiness(), node.view().local().phase()), (Readiness::Drained, Phase::Serving));

    cluster.undrain(0).await;
    assert_eq!(node.readiness(), Readiness::Ready);
}
