//! `GracefulShutdown::startup`, and a shutdown that an operator requests.

use std::cell::Cell;
use std::error::Error;
use std::future::pending;
use std::panic::AssertUnwindSafe;
use std::rc::Rc;

use actix::{Actor, Context, Handler, Message};
use actix_memberlist::internal::{Eligibility, Probe, eligibility, request_shutdown};
use actix_memberlist::testing::TestCluster;
use actix_memberlist::{Cluster, Config, GracefulShutdown, MemberState, PeerMessage, ShutdownError};
use actix_memberlist_services::{Run, Schedule, Services};
use futures_util::FutureExt;
use memberlist_tests::{World, addr, cluster_test, ms, paused, secs, seed};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

/// Starts two replicas, and returns the shutdown of the first.
async fn pair(cluster: &TestCluster) -> GracefulShutdown {
    cluster.start(2, async |node| GracefulShutdown::on_signal(&node).unwrap()).await;
    cluster.app(0)
}

async fn assert_first_has_left(cluster: &TestCluster) {
    cluster.run_for(ms(10)).await;
    let all = cluster.all_replicas();
    let first = all[0].node();

    assert!(!first.is_running());
    assert_eq!(all[1].node().view().get(first.view().local().name()).unwrap().state, MemberState::Left);
}

/// Records whether the node was running when this value was dropped.
struct DropWitness<'a>(Cluster, &'a Cell<Option<bool>>);

impl Drop for DropWitness<'_> {
    fn drop(&mut self) {
        self.1.set(Some(self.0.is_running()));
    }
}

#[cluster_test]
async fn signal_cancels_a_waiting_startup_without_a_drain_and_drops_it_after_the_leave(cluster: TestCluster) {
    let shutdown = pair(&cluster).await;
    let was_running = Cell::new(None);
    let startup = shutdown.startup(async {
        let _handle = DropWitness(cluster.node(0), &was_running);
        pending::<Result<(), ShutdownError>>().await
    });

    let began = Instant::now();
    let (result, report) = tokio::join!(startup, cluster.terminate(0, secs(30)));

    assert!(matches!(result, Err(ShutdownError::StartupCancelled)), "{result:?}");
    assert!(report.announced && began.elapsed() < secs(1), "{report:?} after {:?}", began.elapsed());
    assert_eq!(was_running.get(), Some(false));
    assert_first_has_left(&cluster).await;
}

#[cluster_test]
async fn startup_that_ends_after_the_shutdown_has_begun_counts_as_cancelled(cluster: TestCluster) {
    let shutdown = pair(&cluster).await;
    let startup = async {
        shutdown.begin();
        Ok(())
    };

    assert!(matches!(shutdown.startup(startup).await, Err(ShutdownError::StartupCancelled)));
    assert_first_has_left(&cluster).await;
}

#[cluster_test]
async fn failed_startup_leaves_and_returns_its_own_error(cluster: TestCluster) {
    let shutdown = pair(&cluster).await;
    let result: Result<(), Box<dyn Error>> = shutdown.startup(async { Err("no database".into()) }).await;

    assert_eq!(result.unwrap_err().to_string(), "no database");
    assert_first_has_left(&cluster).await;
}

#[cluster_test]
async fn startup_that_panics_leaves_before_the_panic_continues(cluster: TestCluster) {
    let shutdown = pair(&cluster).await;
    let startup = shutdown.startup::<(), std::io::Error>(async { panic!("no database") });

    let panic = AssertUnwindSafe(startup).catch_unwind().await.unwrap_err();
    assert_eq!(panic.downcast_ref(), Some(&"no database"));
    assert_first_has_left(&cluster).await;
}

#[cluster_test]
async fn startup_ends_when_the_node_stops(cluster: TestCluster) {
    let shutdown = pair(&cluster).await;
    let node = cluster.node(0);

    let (result, ()) = tokio::join!(shutdown.startup(pending::<Result<(), _>>()), node.shutdown());
    assert!(matches!(result, Err(ShutdownError::Stopped)), "{result:?}");
}

#[cluster_test]
async fn neither_a_finished_startup_nor_a_probe_makes_a_replica_eligible(cluster: TestCluster) {
    let app = async |node: Cluster| {
        let shutdown = GracefulShutdown::manual(&node);
        shutdown.startup(sleep(secs(60)).map(Ok::<_, ShutdownError>)).await.unwrap();
        (Probe::of(&node, true).public_response().body, eligibility(&node) == Eligibility::Starting)
    };
    cluster.start(1, app).await;

    assert_eq!(cluster.app::<(&str, bool)>(0), ("not ready: starting\n", true));
}

#[cluster_test]
async fn operator_cannot_begin_a_shutdown_that_the_application_does_not_run(cluster: TestCluster) {
    let shutdown = pair(&cluster).await;
    assert!(request_shutdown(&cluster.node(0)).is_none());

    assert!(timeout(secs(1), shutdown.run(pending())).await.is_err());
    assert!(request_shutdown(&cluster.node(0)).is_none());
    assert!(!shutdown.has_begun());
}

#[test]
fn shutdown_gives_a_command_at_most_a_second_to_pass_the_report_on() {
    for (needed, granted) in [(ms(900), ms(900)), (ms(1100), secs(1))] {
        TestCluster::run(0, async |cluster| {
            let shutdown = pair(&cluster).await;
            let run = shutdown.run(shutdown.stop_serving().map(Ok)).map(|_| Instant::now());
            let command = async {
                let mut requested = request_shutdown(&cluster.node(0)).unwrap();
                assert!(requested.report().await.unwrap().announced);
                let reported = Instant::now();
                sleep(needed).await;
                reported
            };

            let (ended, reported) = tokio::join!(run, command);
            assert_eq!(ended - reported, granted);
        });
    }
}

/// Starts a node whose only other seed is silent, and its graceful shutdown.
async fn firewalled_node(world: &World) -> (Services, GracefulShutdown) {
    world.network.unplug(addr(1));
    let node = world.builder(0).seeds([seed(0), seed(1)].join(",")).start().await.unwrap();
    let shutdown = GracefulShutdown::manual(&node);
    (Services::start(&node).await.unwrap(), shutdown)
}

#[test]
fn firewalled_replica_runs_no_job_until_it_could_have_been_probed() {
    paused(async {
        let world = World::new(1, Config::lan());
        let (services, shutdown) = firewalled_node(&world).await;
        let runs = Rc::new(Cell::new(0));
        let counted_runs = runs.clone();
        let startup = async {
            let job = services.schedule("report", Schedule::every(secs(1)));
            let job = job.start(async move |_: Run| counted_runs.set(counted_runs.get() + 1)).await.unwrap();
            sleep(secs(30)).await;
            Ok::<_, ShutdownError>(job)
        };
        let _job = shutdown.startup(startup).await.unwrap();

        sleep(ms(14_900)).await;
        assert_eq!(runs.get(), 0);
        sleep(secs(20)).await;
        assert!(runs.get() > 0);
    });
}

#[test]
fn startup_that_waits_for_a_singleton_beside_a_silent_seed_ends_after_its_limit() {
    paused(async {
        let world = World::new(1, Config::lan());
        let (services, shutdown) = firewalled_node(&world).await;
        let began = Instant::now();
        let startup =
            async { Ok::<_, ShutdownError>(services.stand_by("leader", Leader.start().recipient()).await) };

        let _claim = shutdown.startup(startup).await.unwrap().unwrap();
        assert!((135..140).contains(&began.elapsed().as_secs()), "{:?}", began.elapsed());
    });
}

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Leader;

impl Actor for Leader {
    type Context = Context<Self>;
}

impl Handler<Self> for Leader {
    type Result = ();

    fn handle(&mut self, _: Self, _: &mut Context<Self>) {}
}
