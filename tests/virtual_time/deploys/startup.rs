//! `GracefulShutdown::startup`, and a shutdown that an operator requests.

use std::cell::Cell;
use std::error::Error;
use std::future::pending;
use std::panic::AssertUnwindSafe;

use actix_memberlist::internal::{Eligibility, ProbeResponse, eligibility, request_shutdown};
use actix_memberlist::testing::TestCluster;
use actix_memberlist::{Cluster, GracefulShutdown, MemberState, ShutdownError};
use futures_util::FutureExt;
use memberlist_tests::{cluster_test, ms, secs};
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
        (ProbeResponse::from(&node.readiness()).body, eligibility(&node) == Eligibility::Starting)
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
