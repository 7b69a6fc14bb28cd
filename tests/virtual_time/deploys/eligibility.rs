//! Keys go only to eligible replicas, unless there are none.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use actix_memberlist::testing::{FailedDeploy, TestCluster};
use actix_memberlist::{Cluster, GracefulShutdown, ReadinessCheck};
use actix_memberlist_services::{Keyed, MemoryLeaseStore, Services};
use memberlist_tests::{cluster_test, ms, secs};
use tokio::time::{Instant, sleep};

use super::service::{fail_startup, healthy, never_ready, serve};
use super::shop::{Release, Shop};
use super::worker::{Task, app, ask_all, both_modes, losses};

const KEYS: usize = 100;

fn in_both_modes(test: impl AsyncFn(TestCluster, Option<MemoryLeaseStore>)) {
    for lease_store in both_modes() {
        println!("with a lease store: {}", lease_store.is_some());
        TestCluster::run(1, async |cluster| test(cluster, lease_store).await);
    }
}

/// Starts healthy replicas, and gives each key the count 1.
async fn start_and_count(cluster: &TestCluster, replicas: usize, lease_store: &Option<MemoryLeaseStore>) {
    cluster.start(replicas, healthy(app(lease_store))).await;
    sleep(secs(5)).await;
    ask_all(&cluster.app(0), KEYS, &Task::Count).await;
    sleep(secs(1)).await;
}

async fn assert_counts_are_kept(workers: &Keyed) {
    assert_eq!(ask_all(workers, KEYS, &Task::Count).await, vec![Ok(2); KEYS]);
}

fn open_slots(cluster: &TestCluster, replica: usize) -> usize {
    cluster.app::<Keyed>(replica).stats().unwrap().open_slots
}

#[test]
fn release_that_fails_during_its_startup_takes_no_keys() {
    in_both_modes(async |cluster, lease_store| {
        start_and_count(&cluster, 2, &lease_store).await;
        let app = app(&lease_store);
        let release = async move |node: Cluster| fail_startup(&node, secs(5), app(node.clone())).await;
        cluster.failed_deploy(&FailedDeploy::default(), release).await;
        assert!(cluster.all_replicas().len() > 5, "the release was not restarted");
        assert_counts_are_kept(&cluster.app(0)).await;
        assert_eq!(cluster.app::<Keyed>(0).stats().unwrap().moved, 0);
    });
}

#[test]
fn keys_move_at_the_signal_while_the_server_is_still_running() {
    in_both_modes(async |cluster, lease_store| {
        start_and_count(&cluster, 2, &lease_store).await;
        let app = app(&lease_store);
        cluster.start(1, async move |node| serve(&node, secs(3600), app(node.clone())).await).await;
        sleep(secs(5)).await;
        ask_all(&cluster.app(0), KEYS, &Task::Count).await;
        assert!(open_slots(&cluster, 2) > 200);
        let report = cluster.terminate(2, secs(1)).await;
        assert!(!report.announced, "the process was not killed");
        assert_eq!(ask_all(&cluster.app(0), KEYS, &Task::Count).await, vec![Ok(3); KEYS]);
    });
}

#[test]
fn stopping_replica_keeps_its_keys_from_a_starting_replica_until_it_leaves() {
    in_both_modes(async |cluster, lease_store| {
        start_and_count(&cluster, 1, &lease_store).await;
        let app = app(&lease_store);
        let release = async move |node: Cluster| {
            never_ready(&node);
            Ok::<_, ()>(app(node).await)
        };
        let (deploy, old) = (FailedDeploy::default(), cluster.app::<Keyed>(0));
        let stop = async {
            sleep(secs(10)).await;
            let during_the_drain = async {
                sleep(secs(4)).await;
                assert_eq!(old.stats().unwrap().open_slots, 1024);
            };
            let (report, ()) = tokio::join!(cluster.terminate(0, secs(30)), during_the_drain);
            assert_eq!(report.lost_states, 0);
            assert_counts_are_kept(&cluster.app(0)).await;
        };
        tokio::join!(cluster.failed_deploy(&deploy, release), stop);
    });
}

#[test]
fn drained_replica_gives_up_its_keys_and_takes_them_back() {
    in_both_modes(async |cluster, lease_store| {
        start_and_count(&cluster, 2, &lease_store).await;
        let slots = || [0, 1].map(|replica| open_slots(&cluster, replica));
        for (drained, expected) in [(0, [0, 1024]), (1, [0, 1024])] {
            cluster.drain(drained).await;
            sleep(secs(10)).await;
            assert_eq!(slots(), expected);
        }
        cluster.node(0).set_tags([].into()).await.unwrap();
        sleep(secs(10)).await;
        assert_eq!(slots(), [0, 1024]);

        cluster.undrain(0).await;
        sleep(secs(10)).await;
        assert_eq!(slots(), [1024, 0]);
        assert_counts_are_kept(&cluster.app(1)).await;
    });
}

#[test]
fn pending_check_is_polled_without_a_probe() {
    in_both_modes(async |cluster, lease_store| {
        start_and_count(&cluster, 1, &lease_store).await;
        cluster.start(1, async |_| ()).await;
        let (node, is_connected) = (cluster.node(1), Arc::new(AtomicBool::new(false)));
        let flag = is_connected.clone();
        node.add_readiness_check(ReadinessCheck::new("the database", move || flag.load(Relaxed)));
        let workers = app(&lease_store)(node).await;
        for (is_up, has_slots) in [(false, false), (true, true)] {
            is_connected.store(is_up, Relaxed);
            sleep(secs(10)).await;
            assert_eq!(workers.stats().unwrap().open_slots > 0, has_slots);
        }
    });
}

#[test]
fn program_that_waits_for_the_check_of_its_keys_before_it_serves_starts_without_keys() {
    in_both_modes(async |cluster, lease_store| {
        start_and_count(&cluster, 1, &lease_store).await;
        let app = app(&lease_store);
        let release = async move |node: Cluster| {
            let _shutdown = GracefulShutdown::on_signal(&node).unwrap();
            let workers = app(node.clone()).await;
            let check = ReadinessCheck::from(&workers);
            while !check.passes() {
                sleep(ms(100)).await;
            }
            assert_eq!(workers.stats().unwrap().open_slots, 0);
        };
        cluster.start(1, release).await;
    });
}

#[test]
fn leaving_replica_skips_a_successor_that_is_blocked_or_has_just_failed() {
    for fault in ["block", "kill", "unplug"] {
        in_both_modes(async |cluster, lease_store| {
            cluster.start(4, app(&lease_store)).await;
            sleep(secs(35)).await;
            let (workers, leaving) = (cluster.app::<Keyed>(3), cluster.node(1));
            ask_all(&workers, KEYS, &Task::Count).await;
            let is_own =
                |key: &usize| workers.at(&key.to_string()).node().unwrap() == leaving.view().local().id;
            let keys: Vec<_> = (0..KEYS).filter(is_own).collect();
            let failure = async {
                match fault {
                    "block" => cluster.block(0, secs(20)).await,
                    "kill" => cluster.kill(0).await,
                    _ => cluster.network().unplug(cluster.replica(0).addr()),
                }
            };
            let leave = async {
                sleep(ms(500)).await;
                cluster.terminate(usize::from(fault != "kill"), secs(12)).await
            };
            let ((), report) = tokio::join!(biased; failure, leave);
            sleep(secs(15)).await;
            let counts = ask_all(&workers, KEYS, &Task::Count).await;
            assert!(
                keys.len() > 10 && keys.iter().all(|key| counts[*key] == Ok(2)),
                "{fault}, {keys:?}: {counts:?}"
            );
            assert_eq!((report.lost_states, losses(&leaving)), (0, vec![]));
        });
    }
}

#[cluster_test]
async fn drained_replica_keeps_its_states_if_its_only_successor_hangs(cluster: TestCluster) {
    start_and_count(&cluster, 2, &None).await;
    let (workers, own) = (cluster.app::<Keyed>(0), cluster.node(0).view().local().id.clone());
    let is_own = |key: &usize| workers.at(&key.to_string()).node().as_ref() == Some(&own);
    let keys: Vec<_> = (0..KEYS).filter(is_own).collect();
    let meanwhile = async {
        cluster.drain(0).await;
        sleep(secs(40)).await;
        let counts = ask_all(&workers, KEYS, &Task::Count).await;
        assert!(
            counts.iter().all(Result::is_ok) && keys.iter().all(|key| counts[*key] == Ok(2)),
            "{counts:?}"
        );
    };
    tokio::join!(cluster.block(1, secs(60)), meanwhile);
}

#[test]
fn job_reaches_a_new_replica_whenever_its_startup_ends() {
    for delay in (0..5).map(|step| ms(2000 + 50 * step)) {
        TestCluster::run(1, async |cluster| {
            let shop = Shop::new(false);
            cluster.start(1, healthy(shop.app(Release::Plain))).await;
            let app = shop.app(Release::Plain);
            let slow_startup = async move |node: Cluster| {
                // The host of the carts and the registry then tick at different times.
                Services::start(&node).await.unwrap();
                sleep(ms(120)).await;
                let carts = app(node).await;
                sleep(delay).await;
                carts
            };
            cluster.rolling_deploy(healthy(slow_startup)).await;
            sleep(secs(5)).await;
            assert_eq!(shop.ledger.borrow().running_jobs, 1, "{delay:?}");
        });
    }
}

#[cluster_test]
async fn requests_do_not_stall_when_a_replica_joins_one_whose_peers_have_left(cluster: TestCluster) {
    start_and_count(&cluster, 2, &None).await;
    cluster.terminate(1, secs(30)).await;
    sleep(secs(60)).await;
    let (workers, end) = (cluster.app::<Keyed>(0), Instant::now() + secs(5));
    let traffic = async {
        while Instant::now() < end {
            workers.at("0").ask(&Task::Count, ms(250)).await.unwrap();
            sleep(ms(10)).await;
        }
    };
    tokio::join!(cluster.start(1, healthy(app(&None))), traffic);
}
