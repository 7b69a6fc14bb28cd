//! The runs that catch up after downtime, and their retries.

use std::rc::Rc;
use std::time::SystemTime;

use actix_memberlist::store::MemoryStore;
use actix_memberlist::testing::TestCluster;
use actix_memberlist::{Cluster, MapOptions};
use actix_memberlist_services::{Schedule, Services};
use memberlist_tests::secs;
use tokio::time::sleep;

use super::app::{App, HOUR, JOB, MINUTE, in_both_modes, midnight, skip_to, skipped};

/// Completes the hourly occurrence at 1:00, and stops the only replica until 5:50. Returns midnight.
async fn stop_for_hours(cluster: &TestCluster, app: &Rc<App>, errors_after_restart: u32) -> SystemTime {
    let origin = midnight(cluster);
    let file = MemoryStore::default();
    let persisted = app.clone();
    let release = Rc::new(async move |node: Cluster| {
        let app = persisted.clone();
        if app.lease_store.is_some() {
            return app.schedule_on(node).await.detach();
        }
        let services = Services::start(&node).await.unwrap();
        let builder = app.configure(services.schedule(JOB, Schedule::every(HOUR)));
        let builder = builder.progress_options(MapOptions::new().persist_in_memory(file.clone()));
        builder.start(async move |run| app.run(&node, run, None).await).await.unwrap().detach();
    });
    let again = release.clone();
    cluster.start(1, async move |node| release(node).await).await;
    skip_to(cluster, origin + HOUR + secs(10)).await;
    cluster.kill(0).await;

    skip_to(cluster, origin + HOUR * 5 + MINUTE * 50).await;
    app.errors.set(errors_after_restart);
    cluster.start(1, async move |node| again(node).await).await;
    origin
}

#[test]
fn downtime_is_followed_by_the_configured_number_of_catch_up_runs() {
    for (catch_up, hours) in [(None, vec![1, 5]), (Some(0), vec![1]), (Some(3), vec![1, 3, 4, 5])] {
        in_both_modes(Schedule::every(HOUR), async |cluster, app, _| {
            app.catch_up.set(catch_up);
            let origin = stop_for_hours(&cluster, &app, 0).await;
            sleep(MINUTE).await;

            let expected: Vec<_> = hours.iter().map(|hour| (hour * 3600, true)).collect();
            assert_eq!(app.history(origin), expected);
            assert_eq!(skipped(&cluster), [("downtime", 5 - hours.len() as u64)]);
        });
    }
}

#[test]
fn failed_catch_up_run_is_retried_within_the_retries_of_its_job() {
    for (retries, hours, skips) in
        [(3, vec![1, 2, 3, 4, 5], vec![]), (2, vec![1, 3, 4, 5], vec![("failures", 1)])]
    {
        in_both_modes(Schedule::every(HOUR), async |cluster, app, _| {
            app.catch_up.set(Some(48));
            app.retries.set(Some(retries));
            let origin = stop_for_hours(&cluster, &app, 3).await;
            sleep(MINUTE * 2).await;

            let completed = app.history(origin).into_iter().filter(|(_, is_complete)| *is_complete);
            assert_eq!(completed.map(|(time, _)| time / 3600).collect::<Vec<_>>(), hours);
            assert_eq!(skipped(&cluster), skips);
        });
    }
}

#[test]
fn retries_of_a_catch_up_run_end_one_period_after_its_first_attempt() {
    in_both_modes(Schedule::every(HOUR), async |cluster, app, _| {
        app.retries.set(Some(1000));
        let origin = stop_for_hours(&cluster, &app, u32::MAX).await;
        // The early attempts, which the last ten runs no longer show, are slower than the later attempts.
        app.work.set(secs(200));
        sleep(MINUTE * 10).await;
        app.work.set(secs(1));
        sleep(MINUTE * 52).await;

        let mut attempts = app.attempts();
        assert_eq!(attempts.last().unwrap().scheduled_for, origin + HOUR * 6);
        attempts.retain(|attempt| attempt.scheduled_for == origin + HOUR * 5);
        let retry_time = attempts.last().unwrap().started.duration_since(attempts[0].started).unwrap();
        assert!((MINUTE * 55..HOUR).contains(&retry_time), "{retry_time:?}");
    });
}
