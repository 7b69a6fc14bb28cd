//! Ordinary runs, failures, overruns, and the handle of a job.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use actix_memberlist::testing::TestCluster;
use actix_memberlist_services::{JobError, Schedule, Services};
use futures_util::FutureExt;
use memberlist_tests::{cluster_test, ms, secs};
use tokio::time::{sleep, timeout};

use super::app::{
    HOUR, JOB, MINUTE, failures, in_both_modes, metrics, midnight, skip_to, skipped, sleep_until,
};

#[test]
fn each_occurrence_runs_once_on_time_and_a_new_schedule_waits() {
    in_both_modes(Schedule::cron("* * * * *").unwrap(), async |cluster, app, log| {
        let origin = midnight(&cluster);
        cluster.start(3, app.release()).await;
        sleep_until(&cluster, origin + secs(200)).await;

        assert_eq!(app.history(origin), [(60, true), (120, true), (180, true)]);
        for (index, attempt) in app.attempts().into_iter().enumerate() {
            assert!(attempt.started.duration_since(attempt.scheduled_for).unwrap() < ms(50), "{attempt:?}");
            assert_eq!(attempt.previous_success, (index > 0).then(|| attempt.scheduled_for - MINUTE));
        }
        for replica in 0..3 {
            let metrics = metrics(&cluster, replica);
            assert_eq!(metrics.last_success.unwrap().duration_since(origin).unwrap().as_secs(), 181);
            assert_eq!((metrics.last_duration.as_secs(), metrics.overdue), (1, Duration::ZERO));
            assert_eq!(metrics.next_occurrence, Some(origin + secs(240)));
        }
        let mut warnings = log.with("schedule");
        warnings.retain(|line| line.level <= tracing::Level::WARN);
        assert!(warnings.is_empty(), "{warnings:?}");
    });
}

#[test]
fn errors_and_panics_are_retried_with_backoff() {
    in_both_modes(Schedule::every(MINUTE), async |cluster, app, log| {
        let origin = midnight(&cluster);
        app.panics.set(1);
        app.errors.set(2);
        app.work.set(Duration::ZERO);
        cluster.start(2, app.release()).await;
        sleep_until(&cluster, origin + secs(100)).await;

        let start = |attempt: &super::app::Attempt| attempt.started.duration_since(origin).unwrap().as_secs();
        let starts: Vec<_> = app.attempts().iter().map(|attempt| (attempt.number, start(attempt))).collect();
        assert_eq!(starts, [(1, 60), (2, 61), (3, 63), (4, 67)]);
        assert_eq!(app.history(origin), [(60, false), (60, false), (60, false), (60, true)]);
        assert_eq!((failures(&cluster), skipped(&cluster)), (vec![("error", 2), ("panic", 1)], vec![]));
        assert_eq!((log.with("the job has a bug").len(), log.with("the database is down").len()), (1, 2));
    });
}

#[test]
fn exhausted_retries_skip_the_occurrence_and_make_the_job_overdue_until_a_success() {
    in_both_modes(Schedule::every(HOUR), async |cluster, app, _| {
        let origin = midnight(&cluster);
        app.retries.set(Some(2));
        app.errors.set(3);
        cluster.start(2, app.release()).await;
        skip_to(&cluster, origin + HOUR).await;
        sleep(MINUTE).await;
        assert_eq!((app.attempts().len(), skipped(&cluster)), (3, vec![("failures", 1)]));
        assert_eq!(metrics(&cluster, 0).overdue, Duration::ZERO);

        skip_to(&cluster, origin + HOUR + MINUTE * 20).await;
        assert_eq!([0, 1].map(|replica| metrics(&cluster, replica).overdue.as_secs()), [300, 300]);
        skip_to(&cluster, origin + HOUR * 2).await;
        sleep(secs(20)).await;
        assert_eq!(app.history(origin).last(), Some(&(7200, true)));
        assert_eq!([0, 1].map(|replica| metrics(&cluster, replica).overdue), [Duration::ZERO; 2]);
    });
}

#[test]
fn retry_does_not_delay_the_next_occurrence() {
    in_both_modes(Schedule::every(MINUTE), async |cluster, app, _| {
        let origin = midnight(&cluster);
        app.errors.set(1);
        app.work.set(secs(40));
        cluster.start(2, app.release()).await;
        sleep_until(&cluster, origin + secs(170)).await;

        assert_eq!(app.history(origin), [(60, false), (60, false), (120, true)]);
        assert!(app.attempts()[2].started < origin + secs(120) + ms(100));
        assert_eq!(skipped(&cluster), [("failures", 1)]);
    });
}

#[test]
fn overrun_runs_the_latest_occurrence_and_counts_the_rest() {
    in_both_modes(Schedule::every(secs(20)), async |cluster, app, _| {
        let origin = midnight(&cluster);
        app.work.set(secs(70));
        cluster.start(2, app.release()).await;
        sleep_until(&cluster, origin + secs(30)).await;
        app.work.set(secs(1));
        sleep_until(&cluster, origin + secs(110)).await;

        assert_eq!(app.history(origin), [(20, true), (80, true), (100, true)]);
        assert_eq!(skipped(&cluster), [("overrun", 2)]);
    });
}

#[test]
fn job_becomes_overdue_while_its_thread_is_blocked() {
    in_both_modes(Schedule::every(MINUTE), async |cluster, app, _| {
        let origin = midnight(&cluster);
        cluster.start(1, app.release()).await;
        let overdue = async {
            sleep_until(&cluster, origin + secs(150)).await;
            metrics(&cluster, 0).overdue.as_secs()
        };
        assert_eq!(tokio::join!(cluster.block(0, secs(200)), overdue).1, 30);
    });
}

#[test]
fn task_is_restarted_after_a_panic_outside_the_job() {
    in_both_modes(Schedule::every(MINUTE), async |cluster, app, log| {
        let origin = midnight(&cluster);
        log.panic_at("scheduled job", 3);
        cluster.start(1, app.release()).await;
        sleep_until(&cluster, origin + secs(50)).await;
        assert_eq!(log.pending_panics(), 0);
        log.panic_at("run of a scheduled job completed", 1);
        sleep_until(&cluster, origin + secs(130)).await;
        assert_eq!((app.history(origin), log.pending_panics()), (vec![(60, true), (120, true)], 0));
    });
}

#[test]
fn stop_waits_for_the_run_and_drop_passes_it_on() {
    for is_dropped in [false, true] {
        in_both_modes(Schedule::every(MINUTE), async |cluster, app, _| {
            let origin = midnight(&cluster);
            app.work.set(secs(20));
            cluster.start(1, async |_| ()).await;
            let job = app.schedule_on(cluster.node(0)).await;
            sleep(secs(10)).await;
            cluster.start(1, app.release()).await;
            sleep_until(&cluster, origin + secs(65)).await;
            if is_dropped {
                drop(job);
            } else {
                job.stop().await;
                assert_eq!(app.history(origin), [(60, true)]);
            }
            sleep_until(&cluster, origin + secs(150)).await;

            let expected = [(60, false), (60, true), (120, true)];
            assert_eq!(app.history(origin), expected[usize::from(!is_dropped)..]);
            assert_eq!((app.runner(&cluster), failures(&cluster)), (1, vec![]));
            let stopped = cluster.node(0).metrics();
            assert_eq!((stopped.schedules[JOB].overdue_at, stopped.maps.len()), (None, 0));
        });
    }
}

#[test]
fn name_can_be_scheduled_again_immediately_after_a_drop() {
    in_both_modes(Schedule::every(MINUTE), async |cluster, app, _| {
        let origin = midnight(&cluster);
        app.work.set(secs(20));
        cluster.start(1, async |_| ()).await;
        let job = app.schedule_on(cluster.node(0)).await;
        sleep_until(&cluster, origin + secs(65)).await;
        drop(job);
        let _job = app.schedule_on(cluster.node(0)).await;
        sleep_until(&cluster, origin + secs(150)).await;
        assert_eq!(app.history(origin), [(60, false), (60, true), (120, true)]);
        assert_eq!(metrics(&cluster, 0).next_occurrence, Some(origin + secs(180)));
    });
}

#[cluster_test]
async fn error_inside_a_nested_result_is_a_failure(cluster: TestCluster) {
    cluster.start(1, async |node| Services::start(&node).await.unwrap()).await;
    let builder = cluster.app::<Services>(0).schedule(JOB, Schedule::every(MINUTE)).retries(0);
    let _job =
        builder.start(async |_| timeout(secs(1), async { Err::<(), _>("failed") }).await).await.unwrap();
    sleep(MINUTE + secs(5)).await;
    assert!(metrics(&cluster, 0).last_success.is_none() && metrics(&cluster, 0).failures["error"] > 0);
}

#[cluster_test]
async fn maximum_number_of_jobs_survives_a_deploy(cluster: TestCluster) {
    let runs = Rc::new(RefCell::new(Vec::new()));
    let release = || {
        let runs = runs.clone();
        async move |node| {
            let services = Services::start(&node).await.unwrap();
            let schedule = async |job: usize| {
                let (builder, runs) =
                    (services.schedule(&job.to_string(), Schedule::every(secs(5))), runs.clone());
                builder.start(async move |run| runs.borrow_mut().push((run.scheduled_for(), job))).await
            };
            for job in 0..200 {
                schedule(job).await.unwrap().detach();
            }
            assert!(matches!(schedule(200).await, Err(JobError::TooMany)));
        }
    };
    let first = Schedule::every(secs(5)).next_after(cluster.now() + secs(5)).unwrap();
    cluster.start(2, release()).await;
    sleep_until(&cluster, first).await;
    let reports = cluster.rolling_deploy(release()).await;
    assert!(reports.iter().all(|report| report.lost_maps.is_empty()), "{reports:?}");
    sleep_until(&cluster, first + secs(14)).await;

    let mut runs: Vec<_> = runs.take().into_iter().filter(|(time, _)| *time >= first).collect();
    runs.sort();
    let expected = [0, 5, 10].into_iter().flat_map(|time| (0..200).map(move |job| (first + secs(time), job)));
    assert_eq!(runs, Vec::from_iter(expected));
}

#[cluster_test]
async fn wrong_settings_are_errors_at_startup(cluster: TestCluster) {
    cluster.start(1, async |node| Services::start(&node).await.unwrap()).await;
    let services = cluster.app::<Services>(0);
    let run = async |name: &str, interval| {
        services.schedule(name, Schedule::every(interval)).start(async |_| ()).await
    };

    for name in ["", "a*", "a\n", &"x".repeat(56)] {
        assert!(matches!(run(name, MINUTE).await, Err(JobError::Name(_))), "{name:?}");
    }
    assert!(run(JOB, Duration::ZERO).await.unwrap_err().to_string().contains("100 ms"));
    let longest = "x".repeat(55);
    run(&longest, secs(1)).await.unwrap().detach();
    assert!(matches!(run(&longest, MINUTE).await, Err(JobError::AlreadyScheduled(_))));
    sleep(secs(10)).await;
    assert!(cluster.node(0).metrics().schedules[&*longest].last_success.is_some());

    let builder = services.schedule(JOB, Schedule::every(MINUTE));
    let on_plain_thread =
        std::thread::spawn(move || builder.start(async |_| ()).now_or_never()).join().unwrap();
    assert!(matches!(on_plain_thread, Some(Err(JobError::NoActixSystem))));
    cluster.node(0).shutdown().await;
    assert!(matches!(run(JOB, MINUTE).await, Err(JobError::Stopped(_))));
}
