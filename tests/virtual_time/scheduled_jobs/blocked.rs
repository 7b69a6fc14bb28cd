//! An owner whose thread is blocked.

use std::cell::Cell;
use std::future::pending;
use std::rc::Rc;

use actix_memberlist::Cluster;
use actix_memberlist::testing::TestCluster;
use actix_memberlist_services::{Schedule, Services};
use memberlist_tests::campaign::spawn;
use memberlist_tests::{cluster_test, secs};
use tokio::time::sleep;

use super::app::{HOUR, MINUTE, failures, in_both_modes, in_mode, midnight, skip_to, sleep_until};

#[test]
fn job_leaves_a_blocked_owner_even_for_a_drained_replica_and_skips_nothing() {
    for is_drained in [false, true] {
        in_both_modes(Schedule::every(secs(20)), async |cluster, app, _| {
            let origin = midnight(&cluster);
            cluster.start(2, app.release()).await;
            sleep_until(&cluster, origin + secs(45)).await;
            let owner = app.runner(&cluster);
            if is_drained {
                cluster.drain(1 - owner).await;
            }

            cluster.block(owner, MINUTE).await;
            assert_eq!(app.history(origin), [20, 40, 60, 80, 100].map(|time| (time, true)));
        });
    }
}

#[test]
fn run_moves_after_a_block_of_30_seconds_if_the_owner_is_drained_and_has_a_peer() {
    let cases = [(2, true, 28, false), (2, true, 32, true), (2, false, 60, false), (1, true, 60, false)];
    for (replicas, is_drained, block, moves) in cases {
        in_mode(false, Schedule::every(HOUR), async |cluster, app, _| {
            let origin = midnight(&cluster);
            app.work.set(secs(10));
            cluster.start(replicas, app.release()).await;
            skip_to(&cluster, origin + HOUR + secs(1)).await;
            let owner = app.runner(&cluster);
            let services = Services::start(&cluster.node(owner)).await.unwrap();

            let drain = async {
                sleep(secs(1)).await;
                if is_drained {
                    cluster.drain(owner).await;
                }
            };
            tokio::join!(cluster.block(owner, secs(block)), drain);
            assert_eq!(services.jobs()[0].owner.is_none(), moves);

            sleep(MINUTE).await;
            if moves {
                assert_eq!(app.history(origin), [(3600, false), (3600, true)]);
                assert_eq!(failures(&cluster), [("lost", 1)]);
            } else {
                assert_eq!(app.history(origin), [(3600, true)]);
            }
        });
    }
}

#[cluster_test]
async fn idle_singleton_job_moves_only_if_its_thread_is_blocked(cluster: TestCluster) {
    let release = async |node: Cluster| {
        let services = Services::start(&node).await.unwrap();
        let starts = Rc::new(Cell::new(0_u32));
        let counter = starts.clone();
        let job = async move || {
            counter.set(counter.get() + 1);
            pending::<()>().await;
        };
        spawn(async move { services.while_claimed("outbox", job).await });
        starts
    };
    let starts = || [0, 1].map(|replica| cluster.app::<Rc<Cell<u32>>>(replica).get());
    for _ in 0..2 {
        cluster.start(1, release).await;
        sleep(MINUTE).await;
    }
    assert_eq!(starts(), [1, 0]);

    cluster.block(0, MINUTE).await;
    assert_eq!(starts(), [1, 1]);
    cluster.block(1, MINUTE).await;
    assert_eq!(starts(), [2, 1]);
}
