//! A job beside replicas that are not ready, drained or broken, and a job that crashes its replicas.

use std::rc::Rc;
use std::time::Duration;

use actix_memberlist::testing::{FailedDeploy, TestCluster};
use actix_memberlist::{Cluster, ReadinessCheck};
use actix_memberlist_services::Schedule;
use memberlist_tests::{ms, secs};
use tokio::time::sleep;

use super::app::{
    App, DAY, HOUR, MINUTE, failures, in_both_modes, in_mode, metrics, midnight, skip_to, skipped,
    sleep_until,
};

fn runners(app: &App) -> Vec<String> {
    app.attempts().into_iter().map(|attempt| attempt.node).collect()
}

#[test]
fn replica_that_is_never_ready_runs_the_job_only_if_no_other_replica_remains() {
    in_both_modes(Schedule::every(MINUTE), async |cluster, app, _| {
        let (origin, release) = (midnight(&cluster), app.release());
        cluster.start(2, app.release()).await;
        // The newest replica is first in line, and start times are whole seconds.
        sleep(secs(5)).await;
        let never_ready = async move |node: Cluster| {
            node.add_readiness_check(ReadinessCheck::new("the database", || false));
            release(node).await;
            Ok::<_, ()>(())
        };
        let mut deploy = FailedDeploy::default();
        deploy.duration = MINUTE * 3;
        let stop_old_replicas = async {
            sleep_until(&cluster, origin + secs(70)).await;
            cluster.terminate(app.runner(&cluster), secs(20)).await;
            sleep_until(&cluster, origin + secs(130)).await;
            assert_eq!(app.runner(&cluster), 0);
            cluster.terminate(0, secs(20)).await;
        };
        tokio::join!(cluster.failed_deploy(&deploy, never_ready), stop_old_replicas);
        assert_eq!(app.history(origin), [(60, true), (120, true), (180, true)]);
        assert_eq!(runners(&app)[2], "replica-3");
    });
}

#[test]
fn replica_with_a_blocked_thread_does_not_take_the_job_over() {
    in_both_modes(Schedule::every(MINUTE), async |cluster, app, _| {
        let origin = midnight(&cluster);
        for _ in 0..3 {
            cluster.start(1, app.release()).await;
            sleep(secs(5)).await;
        }
        sleep_until(&cluster, origin + secs(70)).await;
        let stop_owner = async {
            let owner = app.runner(&cluster);
            assert_ne!(owner, 2, "the newest replica should be a standby");
            cluster.terminate(owner, secs(20)).await;
            sleep_until(&cluster, origin + secs(190)).await;
            assert_eq!(app.history(origin), [(60, true), (120, true), (180, true)]);
        };
        tokio::join!(biased; cluster.block(2, MINUTE * 3), stop_owner);
    });
}

#[test]
fn drained_owner_finishes_its_run_undisturbed_and_then_gives_up_the_job() {
    in_both_modes(Schedule::every(MINUTE), async |cluster, app, _| {
        let origin = midnight(&cluster);
        app.work.set(secs(20));
        app.obeys_stop.set(true);
        cluster.start(2, app.release()).await;
        sleep_until(&cluster, origin + secs(61)).await;
        let owner = app.runner(&cluster);
        cluster.drain(owner).await;
        sleep_until(&cluster, origin + secs(150)).await;
        assert_eq!((app.history(origin), app.runner(&cluster)), (vec![(60, true), (120, true)], 1 - owner));

        // If all replicas are drained, the job stays where it is.
        cluster.drain(1 - owner).await;
        sleep_until(&cluster, origin + secs(210)).await;
        assert_eq!((app.history(origin).len(), app.runner(&cluster)), (3, 1 - owner));
    });
}

#[test]
fn job_leaves_each_replica_on_which_it_fails_twice() {
    in_both_modes(Schedule::every(HOUR), async |cluster, app, _| {
        let origin = midnight(&cluster);
        for _ in 0..4 {
            cluster.start(1, app.release()).await;
            sleep(secs(5)).await;
        }
        // These are the owner, and the two replicas that are first in line.
        app.broken.replace(["replica-1", "replica-4", "replica-3"].map(String::from).into());
        skip_to(&cluster, origin + HOUR).await;
        sleep(MINUTE * 2).await;
        assert_eq!(runners(&app), [1, 1, 4, 4, 3, 3, 2].map(|number| format!("replica-{number}")));
        assert_eq!((app.history(origin)[6], skipped(&cluster)), ((3600, true), vec![]));
    });
}

#[test]
fn replica_that_joins_during_a_partition_does_not_erase_the_completion_on_the_other_side() {
    in_mode(false, Schedule::every(HOUR), async |cluster, app, _| {
        let origin = midnight(&cluster);
        app.work.set(secs(3));
        cluster.start(2, app.release()).await;
        skip_to(&cluster, origin + HOUR - secs(5)).await;
        sleep_until(&cluster, origin + HOUR + secs(1)).await;
        let runner = cluster.replica(app.runner(&cluster));
        cluster.network().unplug(runner.addr());
        let others = (1..=3).map(|number| format!("replica-{number}"));
        app.broken.replace(others.filter(|name| name != runner.node().view().local().name()).collect());
        sleep(secs(30)).await;
        cluster.start(1, app.release()).await;
        sleep(secs(60)).await;
        assert!(runners(&app).contains(&"replica-3".to_owned()), "{:?}", runners(&app));

        cluster.network().plug_in(runner.addr());
        sleep(MINUTE * 20).await;
        assert_eq!(app.attempts().iter().filter(|attempt| attempt.is_complete).count(), 1);
    });
}

/// Kills the replica of each run for `duration`. A killed replica is replaced after `restart_delay`.
async fn crash_each_run(cluster: &TestCluster, app: &Rc<App>, duration: Duration, restart_delay: Duration) {
    app.work.set(HOUR);

    let end = cluster.now() + duration;
    let mut crashes = app.attempts().len();
    while cluster.now() < end {
        sleep(ms(500)).await;
        if app.attempts().len() > crashes {
            crashes += 1;
            cluster.kill(app.runner(cluster)).await;
            sleep(restart_delay).await;
            assert_eq!(app.attempts().len(), crashes, "the job has started on the last replica");
            cluster.start(1, app.release()).await;
        }
    }
}

#[test]
fn run_that_crashes_its_replica_is_repeated_once_and_only_beside_a_spare_replica() {
    for (crash_retries, runs) in [(None, 2), (Some(0), 1), (Some(2), 3)] {
        in_both_modes(Schedule::every(HOUR), async |cluster, app, _| {
            let origin = midnight(&cluster);
            app.crash_retries.set(crash_retries);
            cluster.start(2, app.release()).await;
            skip_to(&cluster, origin + HOUR - secs(1)).await;
            crash_each_run(&cluster, &app, MINUTE * 3, secs(30)).await;
            assert_eq!(app.history(origin), vec![(3600, false); runs]);
            assert_eq!(
                (failures(&cluster), skipped(&cluster)),
                (vec![("lost", runs as u64)], vec![("crashes", 1)])
            );
            assert!(metrics(&cluster, 0).is_crashing && metrics(&cluster, 1).is_crashing);

            app.work.set(secs(1));
            skip_to(&cluster, origin + HOUR * 2 + secs(20)).await;
            assert_eq!((app.history(origin)[runs], metrics(&cluster, 0).is_crashing), ((7200, true), false));
        });
    }
}

#[test]
fn frequent_job_that_crashes_every_replica_pauses_for_longer_and_longer() {
    in_mode(false, Schedule::every(MINUTE), async |cluster, app, _| {
        cluster.start(2, app.release()).await;
        crash_each_run(&cluster, &app, MINUTE * 17, secs(5)).await;
        let starts: Vec<_> = app.attempts().iter().map(|attempt| attempt.started).collect();
        let minutes = starts.windows(2).map(|pair| pair[1].duration_since(pair[0]).unwrap().as_secs() / 60);
        assert_eq!(Vec::from_iter(minutes), [0, 0, 2, 4, 8]);
    });
}

#[test]
fn missed_occurrence_that_is_too_old_is_skipped() {
    for (age, runs) in [(HOUR * 5, 1), (HOUR * 7, 2)] {
        in_mode(true, Schedule::every(DAY), async |cluster, app, _| {
            let origin = midnight(&cluster);
            app.catch_up_within.set(Some(age));
            cluster.start(1, app.release()).await;
            skip_to(&cluster, origin + DAY + secs(10)).await;
            cluster.terminate(0, secs(5)).await;
            skip_to(&cluster, origin + DAY * 4 + HOUR * 6).await;
            cluster.start(1, app.release()).await;
            sleep(secs(30)).await;
            assert_eq!(
                (app.attempts().len() as u64, skipped(&cluster)),
                (runs, vec![("downtime", 4 - runs)])
            );
        });
    }
}
