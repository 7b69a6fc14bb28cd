//! Planned moves at bad moments: late joins, slow requests, quick rollouts, no successor, and a broken link.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use actix_memberlist::Cluster;
use actix_memberlist::testing::{Deploy, StartupFault, TestCluster};
use actix_memberlist_services::{Keyed, MemoryLeaseStore, Services};
use futures_util::future::join_all;
use memberlist_tests::{cluster_test, ms, secs};
use tokio::time::{Instant, sleep};

use super::shop::{LATEST_ALARM, Release, Shop};
use super::worker::{Task, Worker, app, ask_all, both_modes, keeping_counts, losses, with_log, workers};

#[test]
fn quick_rollouts_and_failed_first_dials_keep_all_states() {
    let dial = Some(StartupFault::Dial);
    for (replicas, startup_fault, delay) in [(1, None, 0), (3, None, 50), (2, dial, 0), (2, dial, 3000)] {
        for lease_store in both_modes() {
            TestCluster::run(1, async |cluster| {
                cluster.start(replicas, app(&lease_store)).await;
                sleep(secs(3)).await;
                ask_all(&cluster.app(0), 50, &Task::Count).await;
                let mut deploy = Deploy::default();
                (deploy.startup_fault, deploy.ready_delay, deploy.grace_period) =
                    (startup_fault, ms(delay), secs(5));
                cluster.deploy(&deploy, app(&lease_store)).await;
                assert_eq!(ask_all(&cluster.app(0), 50, &Task::Count).await, vec![Ok(2); 50], "{deploy:?}");
            });
        }
    }
}

#[test]
fn actors_that_are_too_slow_for_a_leave_fail_their_requests_but_keep_their_states() {
    const KEYS: usize = 1000;
    const SLOW: usize = 100;
    for (request_time, grace_period, is_finished) in [(2800, 5, true), (8000, 5, false), (8000, 30, true)] {
        with_log(async |cluster, log| {
            cluster.start(2, app(&None)).await;
            sleep(secs(3)).await;
            let workers = cluster.app::<Keyed>(0);
            ask_all(&workers, KEYS, &Task::Count).await;
            let leave = async {
                sleep(ms(50)).await;
                cluster.terminate(1, secs(grace_period)).await
            };
            let slow = Task::Wait(ms(request_time));
            let (results, report) = tokio::join!(ask_all(&workers, SLOW, &slow), leave);
            assert_eq!((results.iter().all(Result::is_ok), report.lost_states), (is_finished, 0));
            assert_eq!(log.with("did not stop in time").is_empty(), is_finished);

            let expected = [vec![Ok(3); SLOW], vec![Ok(2); KEYS - SLOW]].concat();
            assert_eq!(ask_all(&workers, KEYS, &Task::Count).await, expected);
        });
    }
}

#[test]
fn last_replica_waits_for_a_successor_and_reports_its_states_if_none_comes() {
    for has_successor in [true, false] {
        for lease_store in both_modes() {
            with_log(async |cluster, log| {
                cluster.start(1, app(&lease_store)).await;
                ask_all(&cluster.app(0), 20, &Task::Count).await;
                let (node, begin) = (cluster.node(0), Instant::now());
                let successor = async {
                    sleep(secs(8)).await;
                    cluster.start(has_successor.into(), app(&lease_store)).await;
                };
                let (report, ()) = tokio::join!(cluster.terminate(0, secs(20)), successor);
                assert!(report.announced && begin.elapsed() < secs(20));
                if has_successor {
                    assert_eq!(ask_all(&cluster.app(0), 20, &Task::Count).await, vec![Ok(2); 20]);
                    assert_eq!((report.lost_states, losses(&node)), (0, vec![]));
                } else {
                    assert_eq!((report.lost_states, losses(&node)), (20, vec![("no_successor", 20)]));
                    assert!(log.with("no successor")[0].fields.contains("states=20"));
                }
            });
        }
    }
}

#[test]
fn leave_of_a_blocked_thread_loses_only_the_last_copies_and_peers_report_a_crash() {
    with_log(async |cluster, log| {
        cluster.start(3, app(&None)).await;
        sleep(secs(3)).await;
        let workers = cluster.app::<Keyed>(0);
        ask_all(&workers, 60, &Task::Count).await;
        sleep(secs(1)).await;
        let (_, report) = tokio::join!(biased; cluster.block(2, secs(6)), cluster.terminate(2, secs(5)));
        assert_eq!((report.lost_states, ask_all(&workers, 60, &Task::Count).await), (0, vec![Ok(2); 60]));

        cluster.kill(1).await;
        sleep(secs(20)).await;
        assert_eq!(workers.stats().unwrap().lost_hosts, 1);
        assert!(log.with("its keys continue from their backups")[0].text.contains("replica-2"));

        let (_, report) = tokio::join!(biased; cluster.block(0, secs(6)), cluster.terminate(0, secs(5)));
        assert_eq!((report.lost_states, log.with("their thread is blocked").len()), (60, 1));
    });
}

#[cluster_test]
async fn timers_of_resumed_actors_fire_once_after_a_rollout(cluster: TestCluster) {
    let shop = Shop::new(false);
    cluster.start(3, shop.app(Release::Plain)).await;
    sleep(secs(3)).await;
    shop.fill(&cluster, 100).await;
    cluster.rolling_deploy(shop.app(Release::Plain)).await;
    sleep(LATEST_ALARM).await;
    assert!(shop.ledger.borrow().carts.iter().map(|cart| cart.alarms).eq([1; 100]));
}

#[cluster_test]
async fn resumed_starts_are_paced_and_retried_and_need_no_handoff(cluster: TestCluster) {
    let (is_database_down, starts) = (Rc::new(Cell::new(false)), Rc::new(RefCell::new(Vec::new())));
    let app = || {
        let shared = (is_database_down.clone(), starts.clone());
        async move |node: Cluster| {
            let (is_database_down, starts) = shared.clone();
            let start = async move |_| {
                starts.borrow_mut().push(Instant::now());
                sleep(ms(100)).await;
                if is_database_down.get() { Err("connection refused".into()) } else { Ok(Worker::default()) }
            };
            let services = Services::start(&node).await.unwrap();
            services.keyed("worker", start).handles::<Task>().resume_after_move().start().unwrap()
        }
    };
    cluster.start(1, app()).await;
    ask_all(&cluster.app(0), 300, &Task::Count).await;
    starts.take();
    is_database_down.set(true);
    cluster.rolling_deploy(app()).await;
    sleep(secs(3)).await;
    let stats = || cluster.app::<Keyed>(0).stats().unwrap();
    assert_eq!((stats().failed_starts, stats().keys), (300, 0));
    assert!(starts.take().windows(65).all(|starts| starts[64] - starts[0] >= ms(100)));

    is_database_down.set(false);
    sleep(secs(6)).await;
    assert_eq!((stats().keys, stats().dropped_states), (300, 0));
}

#[test]
fn actors_without_a_state_resume_although_they_were_busy_but_not_after_their_idle_timeout() {
    for lease_store in both_modes() {
        TestCluster::run(1, async |cluster| {
            let app = || {
                let lease_store = lease_store.clone();
                async move |node| {
                    workers(&node, lease_store.clone()).await.resume_after_move().start().unwrap()
                }
            };
            let actors = || cluster.app::<Keyed>(0).stats().unwrap().keys;
            cluster.start(1, app()).await;
            let workers = cluster.app::<Keyed>(0);
            ask_all(&workers, 100, &Task::Count).await;
            let began = Instant::now();
            let slow = Task::Wait(secs(3));
            let (results, ()) = tokio::join!(ask_all(&workers, 50, &slow), cluster.start(1, app()));
            assert_eq!(results, vec![Ok(2); 50]);

            cluster.terminate(0, secs(10)).await;
            sleep(secs(300)).await;
            cluster.rolling_deploy(app()).await;
            tokio::time::sleep_until(began + secs(599)).await;
            assert_eq!(actors(), 100);
            sleep(secs(10)).await;
            assert_eq!(actors(), 0);
        });
    }
}

#[test]
fn hosts_that_cannot_reach_each_other_are_both_named() {
    for lease_store in both_modes() {
        with_log(async |cluster, log| {
            cluster.start(3, async |_| ()).await;
            sleep(secs(3)).await;
            cluster.partition(&[0], &[2]);
            let mut hosts = Vec::new();
            for number in 0..3 {
                hosts.push(app(&lease_store)(cluster.node(number)).await);
                sleep(secs(10)).await;
                join_all((0..50).map(|key| hosts[0].at(&key.to_string()).ask(&Task::Count, secs(1)))).await;
            }
            sleep(secs(40)).await;
            let lines = log.with("takes no keys until");
            let names_both =
                |fields: &str| fields.contains("node=replica-3") && fields.contains("peer=replica-1");
            assert!(lines.iter().any(|line| names_both(&line.fields)), "{lines:?}");
            assert_eq!(log.with("states of keyed actors were lost").len(), 0);
        });
    }
}

#[cluster_test]
async fn idle_actors_keep_their_states_while_their_slot_drains_for_a_long_time(cluster: TestCluster) {
    cluster.start(1, app(&None)).await;
    let workers = cluster.app::<Keyed>(0);
    ask_all(&workers, 1000, &Task::Count).await;
    let slow =
        join_all((0..100).map(|key| workers.at(&key.to_string()).ask(&Task::Wait(secs(90)), secs(60))));
    let _ = tokio::join!(slow, cluster.start(1, app(&None)));
    assert_eq!(ask_all(&workers, 1000, &Task::Count).await[100..], vec![Ok(2); 900]);
}

#[cluster_test]
async fn old_host_that_stops_hosting_keeps_its_states_for_a_late_successor(cluster: TestCluster) {
    let lease_store = Some(MemoryLeaseStore::default());
    cluster.start(2, async |_| ()).await;
    let host = async |number| {
        keeping_counts(workers(&cluster.node(number), lease_store.clone()).await)
            .idle(secs(10))
            .start()
            .unwrap()
    };
    let old = host(0).await;
    sleep(secs(20)).await;
    ask_all(&old, 20, &Task::Count).await;
    let successor = async {
        sleep(secs(1)).await;
        host(1).await
    };
    let ((), new) = tokio::join!(old.stop_hosting(), successor);
    assert_eq!(ask_all(&new, 20, &Task::Count).await, vec![Ok(2); 20]);
}

#[cluster_test]
async fn new_fenced_host_does_not_redirect_to_a_host_that_resigned_without_knowing_it(cluster: TestCluster) {
    let lease_store = Some(MemoryLeaseStore::default());
    cluster.start(2, app(&lease_store)).await;
    cluster.start(1, async |node| Services::start(&node).await.unwrap()).await;
    sleep(secs(5)).await;
    ask_all(&cluster.app(0), 50, &Task::Count).await;

    // This change delays the registry's next broadcast by 100 ms. The old host resigns just before then.
    let _other = cluster.app::<Services>(2).keyed("other", async |_| Ok(Worker::default())).start().unwrap();
    sleep(ms(10)).await;
    let workers = app(&lease_store)(cluster.node(2)).await;
    sleep(ms(70)).await;

    let requests = async {
        sleep(ms(100)).await;
        let begin = Instant::now();
        assert_eq!(ask_all(&workers, 50, &Task::Count).await, vec![Ok(2); 50]);
        assert!(begin.elapsed() < ms(100), "{:?}", begin.elapsed());
    };
    tokio::join!(cluster.terminate(0, secs(5)), requests);
}
