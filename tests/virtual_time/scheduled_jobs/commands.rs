//! Operators list, run, pause and resume a job.

use std::time::Duration;

use actix_memberlist::testing::TestCluster;
use actix_memberlist_services::{JobCommandError, JobOutcome, JobStatus, Schedule, Services};
use memberlist_tests::secs;
use tokio::time::sleep;

use super::app::{
    HOUR, JOB, MINUTE, failures, in_both_modes, in_mode, metrics, midnight, skip_to, skipped, sleep_until,
};
use crate::keyed_actors::lease_store::Condition;

async fn services(cluster: &TestCluster, replica: usize) -> Services {
    Services::start(&cluster.node(replica)).await.unwrap()
}

async fn status(cluster: &TestCluster, replica: usize) -> JobStatus {
    services(cluster, replica).await.jobs().remove(0)
}

fn outcomes(status: &JobStatus) -> Vec<JobOutcome> {
    status.runs.iter().map(|run| run.outcome).collect()
}

#[test]
fn every_replica_lists_the_last_ten_runs_with_their_errors() {
    in_both_modes(Schedule::every(MINUTE), async |cluster, app, _| {
        let origin = midnight(&cluster);
        cluster.start(2, app.release()).await;
        sleep_until(&cluster, origin + 11 * MINUTE + secs(30)).await;
        app.errors.set(1);
        sleep(MINUTE).await;

        let (owner, last) = (app.runner(&cluster), app.attempts().pop().unwrap());
        let (own, other) = (status(&cluster, owner).await, status(&cluster, 1 - owner).await);
        assert_eq!((own.owner.as_ref(), &other.owner, &other.runs), (Some(&last.node), &None, &own.runs));
        assert_eq!((own.runs.len(), own.next_run), (10, Some(origin + 13 * MINUTE)));
        assert_eq!(outcomes(&own)[..3], [JobOutcome::Completed, JobOutcome::Failed, JobOutcome::Completed]);
        let failed = &own.runs[1];
        assert_eq!((failed.error.as_deref(), &failed.node), (Some("the database is down"), &last.node));
        assert_eq!((failed.scheduled_for, failed.duration), (Some(origin + 12 * MINUTE), secs(1)));
    });
}

#[test]
fn pause_ends_by_itself_and_its_occurrences_are_neither_caught_up_nor_overdue() {
    in_both_modes(Schedule::every(MINUTE), async |cluster, app, _| {
        let origin = midnight(&cluster);
        app.catch_up.set(Some(100));
        cluster.start(2, app.release()).await;
        sleep_until(&cluster, origin + secs(90)).await;
        let standby = services(&cluster, 1 - app.runner(&cluster)).await;
        let paused = standby.pause_job(JOB, Some(5 * MINUTE)).await.unwrap();
        assert_eq!((paused.is_paused, paused.next_run), (true, Some(origin + 7 * MINUTE)));

        sleep(4 * MINUTE).await;
        for job in [0, 1].map(|replica| metrics(&cluster, replica)) {
            assert_eq!((job.is_paused, job.overdue), (true, Duration::ZERO));
        }
        sleep(2 * MINUTE).await;
        assert_eq!(app.history(origin), [(60, true), (420, true)]);
        assert_eq!((skipped(&cluster), metrics(&cluster, 0).is_paused), (vec![("paused", 5)], false));
    });
}

#[test]
fn pause_during_a_run_survives_its_crash_and_cancels_its_retry() {
    in_both_modes(Schedule::every(HOUR), async |cluster, app, _| {
        let origin = midnight(&cluster);
        app.work.set(10 * MINUTE);
        cluster.start(3, app.release()).await;
        sleep_until(&cluster, origin + HOUR + secs(5)).await;
        let paused = services(&cluster, 0).await.pause_job(JOB, None).await.unwrap();
        assert_eq!(outcomes(&paused), [JobOutcome::Running]);
        cluster.kill(app.runner(&cluster)).await;

        sleep_until(&cluster, origin + 2 * HOUR + MINUTE).await;
        let resumed = services(&cluster, 0).await.resume_job(JOB).await.unwrap();
        assert_eq!((resumed.is_paused, outcomes(&resumed)), (false, vec![JobOutcome::Lost]));
        sleep_until(&cluster, origin + 3 * HOUR + 11 * MINUTE).await;
        assert_eq!(app.history(origin), [(3600, false), (3 * 3600, true)]);
    });
}

#[test]
fn manual_run_delays_an_occurrence_without_moving_or_skipping_it() {
    in_both_modes(Schedule::every(10 * MINUTE), async |cluster, app, _| {
        let origin = midnight(&cluster);
        app.catch_up.set(Some(0));
        app.work.set(3 * MINUTE);
        cluster.start(2, app.release()).await;
        sleep_until(&cluster, origin + 9 * MINUTE).await;
        let operator = services(&cluster, 1).await;
        let started = operator.run_job(JOB).await.unwrap();
        assert_eq!((started.runs[0].scheduled_for, outcomes(&started)), (None, vec![JobOutcome::Running]));
        assert_eq!(operator.run_job(JOB).await, Err(JobCommandError::Running));

        sleep_until(&cluster, origin + 24 * MINUTE).await;
        assert_eq!(app.history(origin), [(540, true), (600, true), (1200, true)]);
        let attempts = app.attempts();
        assert!(attempts[1].started >= attempts[0].started + 3 * MINUTE, "{attempts:?}");
        assert_eq!((attempts[1].previous_success, skipped(&cluster)), (None, vec![]));
    });
}

#[test]
fn manual_run_is_not_repeated_and_its_success_ends_an_overdue_state() {
    in_both_modes(Schedule::every(24 * HOUR), async |cluster, app, _| {
        let origin = midnight(&cluster);
        app.retries.set(Some(0));
        app.errors.set(2);
        cluster.start(3, app.release()).await;
        skip_to(&cluster, origin + 24 * HOUR).await;
        sleep(20 * MINUTE).await;

        services(&cluster, 0).await.run_job(JOB).await.unwrap();
        sleep(MINUTE).await;
        services(&cluster, 0).await.run_job(JOB).await.unwrap();
        cluster.kill(app.runner(&cluster)).await;
        sleep(MINUTE).await;
        assert!(!metrics(&cluster, 0).overdue.is_zero());
        services(&cluster, 0).await.run_job(JOB).await.unwrap();
        sleep(MINUTE).await;

        let last = status(&cluster, 0).await;
        let expected = [JobOutcome::Completed, JobOutcome::Lost, JobOutcome::Failed, JobOutcome::Failed];
        assert_eq!(
            (outcomes(&last), last.overdue, app.attempts().len()),
            (expected.into(), Duration::ZERO, 4)
        );
        assert_eq!(failures(&cluster), [("error", 2), ("lost", 1)]);
    });
}

#[test]
fn node_without_the_job_can_pause_it_and_a_wrong_name_is_refused() {
    in_both_modes(Schedule::every(MINUTE), async |cluster, app, _| {
        cluster.start(2, app.release()).await;
        cluster.start(1, async |node| drop(Services::start(&node).await)).await;
        sleep(secs(10)).await;
        let operator = services(&cluster, 2).await;
        assert_eq!(operator.run_job("biling").await, Err(JobCommandError::Unknown("biling".into())));
        operator.pause_job(JOB, None).await.unwrap();
        sleep(3 * MINUTE).await;
        assert!(app.attempts().is_empty() && operator.jobs().is_empty());
    });
}

#[test]
fn pause_is_unconfirmed_while_the_owner_cannot_reach_a_replica() {
    in_mode(false, Schedule::every(HOUR), async |cluster, app, _| {
        cluster.start(3, app.release()).await;
        sleep(HOUR + MINUTE).await;
        let owner = app.runner(&cluster);
        let cut_off = (owner + 1) % 3;
        let operator = (owner + 2) % 3;
        cluster.partition(&[owner], &[cut_off]);

        let result = services(&cluster, operator).await.pause_job(JOB, None).await;
        let Err(JobCommandError::Unconfirmed(reason)) = result else { panic!("{result:?}") };
        assert_eq!(
            reason,
            format!("{} lacks it: no confirmation in time", cluster.node(cut_off).view().local().name())
        );
        assert!(metrics(&cluster, owner).is_paused);
    });
}

#[test]
fn commands_fail_while_the_lease_store_is_down_and_start_no_run_later() {
    in_mode(true, Schedule::every(HOUR), async |cluster, app, _| {
        cluster.start(2, app.release()).await;
        sleep(secs(10)).await;
        let (operator, lease_store) = (services(&cluster, 0).await, app.lease_store.as_ref().unwrap());
        lease_store.condition.set(Condition::Refused);
        assert_eq!(operator.run_job(JOB).await, Err(JobCommandError::NoOwner));
        assert_eq!(operator.pause_job(JOB, None).await, Err(JobCommandError::NoOwner));
        lease_store.condition.set(Condition::Good);
        sleep(MINUTE).await;
        assert!(app.attempts().is_empty() && !metrics(&cluster, 0).is_paused);
    });
}

#[test]
fn only_a_pause_without_a_limit_reports_its_age_even_on_a_new_replica() {
    for (limit, hours) in [(None, 25), (Some(48 * HOUR), 0)] {
        in_both_modes(Schedule::every(HOUR), async |cluster, app, _| {
            let ages = || [0, 1].map(|replica| metrics(&cluster, replica).open_pause.as_secs() / 3600);
            cluster.start(1, app.release()).await;
            services(&cluster, 0).await.pause_job(JOB, limit).await.unwrap();
            cluster.advance_clocks(25 * HOUR);
            cluster.start(1, app.release()).await;
            sleep(MINUTE).await;
            assert_eq!(ages(), [hours; 2]);

            services(&cluster, 0).await.resume_job(JOB).await.unwrap();
            sleep(MINUTE).await;
            assert_eq!(ages(), [0; 2]);
        });
    }
}
