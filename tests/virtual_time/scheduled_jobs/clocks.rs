//! Replicas whose clocks are late or ahead.

use std::time::Duration;

use actix_memberlist_services::Schedule;
use memberlist_tests::secs;
use tokio::time::sleep;

use super::app::{
    DAY, HOUR, MINUTE, in_both_modes, in_mode, metrics, midnight, skip_to, skipped, sleep_until,
};

const YEAR: Duration = Duration::from_secs(365 * 86_400);

#[test]
fn late_successor_waits_and_repeats_nothing() {
    in_both_modes(Schedule::every(MINUTE), async |cluster, app, _| {
        let origin = midnight(&cluster);
        cluster.start(2, app.release()).await;
        sleep_until(&cluster, origin + secs(190)).await;
        let runner = app.runner(&cluster);
        cluster.set_clock(1 - runner, origin + secs(40));
        cluster.terminate(runner, secs(5)).await;
        sleep(secs(210)).await;
        assert_eq!(app.history(origin), [(60, true), (120, true), (180, true), (240, true)]);
        assert!(app.attempts().iter().all(|attempt| attempt.started >= attempt.scheduled_for));
    });
}

#[test]
fn replica_that_is_far_behind_passes_the_job_on() {
    for offset in [HOUR * 2, DAY * 3, YEAR] {
        in_both_modes(Schedule::every(MINUTE), async |cluster, app, log| {
            let origin = midnight(&cluster);
            cluster.start(3, app.release()).await;
            sleep_until(&cluster, origin + secs(70)).await;
            let late = app.runner(&cluster);
            cluster.set_clock(late, cluster.now() - offset);
            sleep_until(&cluster, origin + secs(250)).await;

            assert_eq!(app.history(origin), [(60, true), (120, true), (180, true), (240, true)]);
            let reports: Vec<_> =
                (0..3).filter(|replica| metrics(&cluster, *replica).is_record_ahead).collect();
            assert_eq!((reports, log.with("far ahead of this node's clock").len()), (vec![late], 1));
        });
    }
}

#[test]
fn replica_that_starts_far_behind_does_not_treat_the_job_as_new() {
    in_both_modes(Schedule::every(MINUTE), async |cluster, app, _| {
        let origin = midnight(&cluster);
        cluster.start(1, app.release()).await;
        sleep(secs(5)).await;
        cluster.start(1, async |_| ()).await;
        cluster.set_clock(1, cluster.now() - HOUR * 2);
        app.schedule_on(cluster.node(1)).await.detach();
        sleep_until(&cluster, origin + secs(70)).await;
        assert_eq!(cluster.terminate(0, secs(5)).await.lost_maps, [""; 0]);
        sleep_until(&cluster, origin + secs(130)).await;
        assert_eq!((app.history(origin), metrics(&cluster, 0).is_record_ahead), (vec![(60, true)], true));
    });
}

#[test]
fn only_replica_repeats_nothing_while_it_is_days_behind() {
    in_both_modes(Schedule::every(DAY), async |cluster, app, _| {
        let origin = midnight(&cluster);
        cluster.start(1, app.release()).await;
        sleep(secs(10)).await;
        for day in 1..=4 {
            skip_to(&cluster, origin + DAY * day + secs(10)).await;
        }
        cluster.set_clock(0, origin + DAY * 2 - secs(30));
        sleep(MINUTE).await;
        assert_eq!((app.attempts().len(), metrics(&cluster, 0).is_record_ahead), (4, true));
    });
}

#[test]
fn record_from_a_clock_that_was_ahead_does_not_suppress_runs() {
    for (offset, replicas, is_corrected) in
        [(YEAR, 1, true), (YEAR, 3, true), (YEAR, 3, false), (HOUR * 5, 1, true), (HOUR * 5, 3, false)]
    {
        println!("{offset:?} {replicas} {is_corrected}");
        in_both_modes(Schedule::every(MINUTE), async |cluster, app, log| {
            let origin = midnight(&cluster);
            cluster.start(replicas, app.release()).await;
            sleep_until(&cluster, origin + secs(70)).await;
            let wrong = app.runner(&cluster);
            cluster.set_clock(wrong, cluster.now() + offset);
            sleep(secs(20)).await;
            assert_eq!(app.attempts()[1].scheduled_for, origin + offset + MINUTE);
            if is_corrected {
                cluster.set_clock(wrong, cluster.now());
            } else {
                cluster.kill(wrong).await;
            }
            sleep_until(&cluster, origin + secs(250)).await;

            assert_eq!(app.history(origin)[2..], [(120, true), (180, true), (240, true)]);
            assert_eq!(app.attempts()[2].previous_success, Some(origin + MINUTE));
            assert!(!log.with("far ahead of this node's clock").is_empty());
            assert_eq!(log.with("after a wrong clock").len(), 1);
            assert!((0..cluster.replicas().len()).all(|replica| !metrics(&cluster, replica).is_record_ahead));
        });
    }
}

#[test]
fn record_that_was_created_in_the_future_does_not_suppress_runs() {
    in_both_modes(Schedule::every(MINUTE), async |cluster, app, _| {
        let origin = midnight(&cluster);
        cluster.start(1, async |_| ()).await;
        cluster.set_clock(0, cluster.now() + YEAR);
        app.schedule_on(cluster.node(0)).await.detach();
        sleep(secs(10)).await;
        cluster.set_clock(0, cluster.now());
        sleep_until(&cluster, origin + secs(130)).await;
        assert_eq!(app.history(origin), [(60, true), (120, true)]);
    });
}

#[test]
fn corrected_clock_resumes_where_it_was_after_a_year_behind() {
    in_both_modes(Schedule::every(MINUTE), async |cluster, app, _| {
        let origin = midnight(&cluster);
        cluster.start(1, app.release()).await;
        sleep_until(&cluster, origin + secs(70)).await;
        cluster.set_clock(0, cluster.now() - YEAR);
        sleep(secs(20)).await;
        cluster.set_clock(0, cluster.now());
        sleep_until(&cluster, origin + secs(130)).await;
        assert_eq!((app.history(origin), skipped(&cluster)), (vec![(60, true), (120, true)], vec![]));
    });
}

#[test]
fn crashed_run_is_retried_after_a_boot_with_a_clock_far_behind() {
    in_mode(true, Schedule::every(DAY), async |cluster, app, _| {
        let origin = midnight(&cluster);
        cluster.start(1, app.release()).await;
        skip_to(&cluster, origin + DAY + secs(10)).await;
        app.work.set(secs(40));
        skip_to(&cluster, origin + DAY * 2 + secs(10)).await;
        cluster.kill(0).await;
        cluster.start(1, async |_| ()).await;
        cluster.set_clock(0, cluster.now() - YEAR);
        app.schedule_on(cluster.node(0)).await.detach();
        sleep(secs(40)).await;
        cluster.set_clock(0, cluster.now());
        // After a crash, the only replica waits for a minute.
        sleep(MINUTE * 2).await;
        assert_eq!(app.history(origin), [(86_400, true), (172_800, false), (172_800, true)]);
        assert_eq!(app.attempts()[2].previous_success, Some(origin + DAY));
    });
}

#[test]
fn downtime_is_counted_after_a_clock_was_ahead() {
    in_mode(true, Schedule::every(HOUR), async |cluster, app, _| {
        let origin = midnight(&cluster);
        cluster.start(1, app.release()).await;
        skip_to(&cluster, origin + HOUR + secs(10)).await;
        cluster.set_clock(0, cluster.now() + HOUR * 9);
        sleep(secs(20)).await;
        cluster.set_clock(0, cluster.now());
        sleep(MINUTE).await;
        cluster.kill(0).await;
        skip_to(&cluster, origin + HOUR * 9 + MINUTE * 10).await;
        cluster.start(1, app.release()).await;
        sleep(MINUTE).await;
        assert_eq!(app.history(origin).last(), Some(&(9 * 3600, true)));
        assert_eq!(metrics(&cluster, 0).skipped["downtime"], 7);
    });
}
