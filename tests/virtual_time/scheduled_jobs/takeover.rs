//! A job that moves to another replica: in a deploy, after a crash, after downtime, and when the lease store
//! fails.

use std::cell::Cell;
use std::rc::Rc;

use actix_memberlist::testing::Deploy;
use actix_memberlist::testing::memory::Firewall;
use actix_memberlist_services::{LeaseStore, Schedule};
use memberlist_tests::faults::lose_hosts;
use memberlist_tests::secs;
use tokio::time::sleep;

use super::app::{
    DAY, HOUR, MINUTE, failures, in_both_modes, in_mode, metrics, midnight, skip_to, skipped, sleep_until,
};
use crate::keyed_actors::lease_store::Condition;

#[test]
fn leave_waits_for_a_run_that_is_longer_than_the_lease() {
    in_both_modes(Schedule::every(MINUTE), async |cluster, app, _| {
        let origin = midnight(&cluster);
        app.work.set(secs(20));
        cluster.start(2, app.release()).await;
        sleep_until(&cluster, origin + secs(61)).await;
        let report = cluster.terminate(app.runner(&cluster), secs(30)).await;
        assert!(report.announced && report.lost_maps.is_empty(), "{report:?}");
        assert!(cluster.now() < origin + secs(81), "the leave ends with the run");

        sleep_until(&cluster, origin + secs(150)).await;
        assert_eq!(app.history(origin), [(60, true), (120, true)]);
    });
}

#[test]
fn successor_repeats_an_interrupted_run_even_without_retries() {
    for obeys_stop in [false, true] {
        in_both_modes(Schedule::every(MINUTE * 2), async |cluster, app, _| {
            let origin = midnight(&cluster);
            app.work.set(secs(40));
            app.retries.set(Some(0));
            app.obeys_stop.set(obeys_stop);
            cluster.start(2, app.release()).await;
            sleep_until(&cluster, origin + secs(121)).await;
            cluster.terminate(app.runner(&cluster), secs(10)).await;
            sleep_until(&cluster, origin + secs(200)).await;

            assert_eq!(app.history(origin), [(120, false), (120, true)]);
            let [first, second] = &app.attempts()[..] else { unreachable!() };
            assert_eq!(second.started < origin + secs(124), obeys_stop, "{second:?}");
            assert_eq!((second.number, second.token > first.token), (2, app.lease_store.is_some()));
            assert_eq!((failures(&cluster), skipped(&cluster)), (vec![], vec![]));
        });
    }
}

#[test]
fn last_replica_reports_a_record_that_is_not_persisted() {
    in_mode(false, Schedule::every(MINUTE), async |cluster, app, _| {
        cluster.start(1, app.release()).await;
        sleep(secs(10)).await;
        assert_eq!(cluster.terminate(0, secs(5)).await.lost_maps, ["schedule/billing"]);
    });
}

#[test]
fn successor_reads_the_holder_that_has_the_result() {
    in_mode(false, Schedule::every(MINUTE), async |cluster, app, _| {
        let origin = midnight(&cluster);
        for _ in 0..3 {
            cluster.start(1, app.release()).await;
            sleep(secs(5)).await;
        }
        // The newest replica is the next in line, and misses the writes of the oldest.
        sleep_until(&cluster, origin + secs(59)).await;
        cluster.partition(&[0], &[2]);
        sleep_until(&cluster, origin + secs(64)).await;
        assert_eq!((app.runner(&cluster), metrics(&cluster, 2).last_success), (0, None));
        cluster.kill(0).await;
        sleep_until(&cluster, origin + secs(130)).await;
        assert_eq!((app.history(origin), app.runner(&cluster)), (vec![(60, true), (120, true)], 1));
    });
}

#[test]
fn completion_on_the_isolated_side_of_a_partition_is_known_after_the_heal() {
    in_mode(false, Schedule::every(HOUR), async |cluster, app, _| {
        let origin = midnight(&cluster);
        app.work.set(secs(2));
        cluster.start(3, app.release()).await;
        skip_to(&cluster, origin + HOUR + secs(1)).await;
        let runner = app.runner(&cluster);
        cluster.partition(&[runner], &[(runner + 1) % 3, (runner + 2) % 3]);
        // The other side repeats the run, and is still busy with it after the heal.
        app.work.set(HOUR);
        sleep(secs(40)).await;
        assert_eq!(app.history(origin), [(3600, true), (3600, false)]);
        cluster.heal();
        sleep(secs(40)).await;
        assert_eq!(app.attempts().len(), 2);
        assert!(metrics(&cluster, runner).last_success.is_some());
    });
}

#[test]
fn replica_that_reached_no_holder_runs_or_counts_the_missed_occurrences_later() {
    // In the second case, an occurrence is due before the record arrives.
    let cases = [(HOUR * 3 + MINUTE * 10, 3, 1), (HOUR * 4 - secs(45), 4, 2)];
    let firewalls = [Firewall::Icmp, Firewall::TcpReset];
    for (firewall, (start, hour, missed)) in
        firewalls.into_iter().flat_map(|wall| cases.map(|case| (wall, case)))
    {
        in_mode(false, Schedule::every(HOUR), async |cluster, app, log| {
            let origin = midnight(&cluster);
            cluster.start(1, app.release()).await;
            skip_to(&cluster, origin + HOUR + secs(10)).await;
            // The only holder keeps its record, but runs nothing.
            let blocked = cluster.block(0, secs(400));
            let newcomer = async {
                skip_to(&cluster, origin + start).await;
                let holder = cluster.replica(0).addr();
                cluster.network().set_firewall(holder, Some(firewall));
                let heal = async {
                    sleep(MINUTE).await;
                    // After resets, the replica assumes that it is the last one. Otherwise it waits for the holder.
                    assert_eq!(cluster.replica(1).is_ready(), firewall == Firewall::TcpReset);
                    assert!(log.with("whose record may be incomplete").is_empty());
                    cluster.network().set_firewall(holder, None);
                };
                tokio::join!(cluster.start(1, app.release()), heal);
                sleep(MINUTE).await;
                cluster.kill(0).await;
                sleep(MINUTE).await;
            };
            tokio::join!(blocked, newcomer);
            assert_eq!(app.history(origin), [(3600, true), (hour * 3600, true)]);
            assert_eq!(skipped(&cluster), [("downtime", missed)]);
        });
    }
}

#[test]
fn rolling_deploy_interrupts_a_long_run_at_most_twice() {
    in_both_modes(Schedule::every(HOUR), async |cluster, app, _| {
        let origin = midnight(&cluster);
        app.work.set(MINUTE * 10);
        cluster.start(8, app.release()).await;
        skip_to(&cluster, origin + HOUR + secs(1)).await;
        let mut deploy = Deploy::default();
        deploy.ready_delay = secs(10);
        cluster.deploy(&deploy, app.release()).await;
        assert!(app.attempts().len() <= 3, "{:?}", app.attempts());
    });
}

/// This requires that one replica is always running, and that the job keeps up with its schedule.
#[test]
fn deploys_skip_nothing_although_each_run_takes_most_of_the_period() {
    in_both_modes(Schedule::every(MINUTE), async |cluster, app, _| {
        let origin = midnight(&cluster);
        app.work.set(secs(45));
        cluster.start(1, app.release()).await;
        sleep_until(&cluster, origin + secs(61)).await;
        for _ in 0..5 {
            cluster.rolling_deploy(app.release()).await;
            sleep(secs(10)).await;
        }
        sleep_until(&cluster, origin + MINUTE * 20 - secs(5)).await;
        let (complete, interrupted): (Vec<_>, Vec<_>) =
            app.history(origin).into_iter().partition(|run| run.1);
        assert_eq!(complete, Vec::from_iter((1..20).map(|minute| (minute * 60, true))));
        assert_eq!((interrupted.len(), skipped(&cluster)), (5, vec![]));
    });
}

#[test]
fn interrupted_run_does_not_hide_the_downtime_after_it() {
    in_mode(true, Schedule::every(HOUR), async |cluster, app, _| {
        let origin = midnight(&cluster);
        app.work.set(secs(20));
        cluster.start(1, app.release()).await;
        skip_to(&cluster, origin + HOUR + secs(10)).await;
        cluster.terminate(0, secs(1)).await;
        skip_to(&cluster, origin + HOUR * 4 + MINUTE).await;
        cluster.start(1, app.release()).await;
        sleep(MINUTE * 2).await;
        assert_eq!(app.history(origin), [(3600, false), (3600, true), (4 * 3600, true)]);
        assert_eq!(skipped(&cluster), [("downtime", 2)]);
    });
}

#[test]
fn changed_schedule_starts_with_its_next_occurrence() {
    in_both_modes(Schedule::cron("0 3 * * *").unwrap(), async |cluster, app, _| {
        let origin = midnight(&cluster);
        cluster.start(2, app.release()).await;
        skip_to(&cluster, origin + HOUR * 3 + secs(10)).await;
        skip_to(&cluster, origin + HOUR * 12).await;
        app.schedule.replace(Schedule::cron("0 4 * * *").unwrap());
        cluster.rolling_deploy(app.release()).await;
        sleep(secs(10)).await;
        skip_to(&cluster, origin + DAY + HOUR * 3 + secs(10)).await;
        skip_to(&cluster, origin + DAY + HOUR * 4 + secs(10)).await;
        assert_eq!(app.history(origin), [(3 * 3600, true), (28 * 3600, true)]);
        assert_eq!(skipped(&cluster), []);
    });
}

#[test]
fn changed_schedule_first_finishes_the_interrupted_run_of_the_old_one() {
    in_both_modes(Schedule::cron("1 0 * * *").unwrap(), async |cluster, app, _| {
        let origin = midnight(&cluster);
        app.work.set(MINUTE);
        cluster.start(2, app.release()).await;
        sleep_until(&cluster, origin + secs(61)).await;
        app.schedule.replace(Schedule::cron("5 0 * * *").unwrap());
        let mut deploy = Deploy::default();
        (deploy.grace_period, deploy.batch_size) = (secs(5), usize::MAX);
        cluster.deploy(&deploy, app.release()).await;
        sleep_until(&cluster, origin + secs(400)).await;
        assert_eq!(app.history(origin), [(60, false), (60, true), (300, true)]);
    });
}

#[test]
fn record_does_not_grow_with_deploys() {
    in_mode(false, Schedule::every(secs(1)), async |cluster, app, _| {
        app.work.set(secs(0));
        cluster.start(2, app.release()).await;
        let mut deploy = Deploy::default();
        deploy.ready_delay = secs(3);
        for _ in 0..10 {
            cluster.deploy(&deploy, app.release()).await;
        }
        sleep(secs(5)).await;
        assert_eq!(cluster.node(0).metrics().maps["schedule/billing"].entries, 1);
    });
}

#[test]
fn result_survives_a_short_outage_of_the_lease_store() {
    in_mode(true, Schedule::every(MINUTE), async |cluster, app, log| {
        let (origin, condition) = (midnight(&cluster), app.lease_store.as_ref().unwrap().condition.clone());
        cluster.start(1, app.release()).await;
        sleep_until(&cluster, origin + secs(60) + secs(1) / 2).await;
        condition.set(Condition::Refused);
        sleep(secs(20)).await;
        condition.set(Condition::Good);
        sleep_until(&cluster, origin + secs(130)).await;
        assert_eq!((app.history(origin), failures(&cluster)), (vec![(60, true), (120, true)], vec![]));
        assert_eq!(log.with("cannot read or write the record").len(), 1);
    });
}

#[test]
fn job_continues_after_a_call_that_the_lease_store_never_answers() {
    in_mode(true, Schedule::every(MINUTE), async |cluster, app, log| {
        let origin = midnight(&cluster);
        let condition = &app.lease_store.as_ref().unwrap().condition;
        cluster.start(1, app.release()).await;

        sleep_until(&cluster, origin + secs(60) + secs(1) / 2).await;
        condition.set(Condition::Silent);
        sleep(secs(1)).await;
        condition.set(Condition::Good);

        sleep_until(&cluster, origin + secs(130)).await;
        assert_eq!(app.history(origin), [(60, true), (120, true)]);
        let warnings = log.with("cannot read or write the record");
        assert!(
            matches!(&warnings[..], [only] if only.fields.contains("has not answered within")),
            "{warnings:?}"
        );
    });
}

#[test]
fn write_with_an_unknown_outcome_costs_no_run() {
    in_mode(true, Schedule::every(MINUTE), async |cluster, app, _| {
        let (origin, condition): (_, Rc<Cell<Condition>>) =
            (midnight(&cluster), app.lease_store.as_ref().unwrap().condition.clone());
        app.retries.set(Some(0));
        cluster.start(2, app.release()).await;
        sleep_until(&cluster, origin + secs(59)).await;
        condition.set(Condition::OutcomeUnknown);
        sleep(secs(3) / 2).await;
        condition.set(Condition::Good);
        sleep(secs(10)).await;
        assert_eq!((app.history(origin), failures(&cluster)), (vec![(60, true)], vec![]));
    });
}

#[test]
fn unreadable_row_is_reported_and_left_unchanged() {
    in_mode(true, Schedule::every(MINUTE), async |cluster, app, log| {
        let lease_store = app.lease_store.clone().unwrap();
        lease_store.compare_and_swap("schedule/billing", 0, b"other data".to_vec()).await.unwrap();
        cluster.start(1, app.release()).await;
        sleep(secs(150)).await;
        assert!(app.attempts().is_empty() && !metrics(&cluster, 0).overdue.is_zero());
        assert!(!log.with("delete the row to start again").is_empty());

        assert!(lease_store.compare_and_swap("schedule/billing", 1, Vec::new()).await.unwrap());
        sleep(secs(10)).await;
        assert_eq!(app.attempts().len(), 1);
    });
}

#[test]
fn successor_repeats_the_run_of_a_crashed_replica() {
    in_both_modes(Schedule::every(HOUR), async |cluster, app, _| {
        let origin = midnight(&cluster);
        app.work.set(secs(20));
        cluster.start(3, app.release()).await;
        skip_to(&cluster, origin + HOUR + secs(10)).await;

        cluster.kill(app.runner(&cluster)).await;
        sleep(MINUTE * 3).await;
        assert_eq!(app.history(origin), [(3600, false), (3600, true)]);
    });
}

#[test]
fn successor_repeats_the_run_of_a_lost_machine() {
    in_both_modes(Schedule::every(HOUR), async |cluster, app, _| {
        let origin = midnight(&cluster);
        app.work.set(secs(20));
        cluster.start(5, app.release()).await;
        skip_to(&cluster, origin + HOUR + secs(10)).await;

        // The machine has the runner and one more replica. A kill renumbers the later replicas.
        let runner = app.runner(&cluster);
        let machine = [runner.max(1), 0];
        lose_hosts(&cluster, &machine.map(|number| cluster.replica(number))).await;

        sleep(MINUTE * 3).await;
        assert_eq!(app.history(origin), [(3600, false), (3600, true)]);
    });
}

#[test]
fn both_sides_of_a_partition_run_an_occurrence_unless_the_job_is_fenced() {
    in_both_modes(Schedule::every(MINUTE * 3), async |cluster, app, _| {
        let origin = midnight(&cluster);
        cluster.start(5, app.release()).await;
        sleep(secs(10)).await;

        cluster.partition(&[0, 1], &[2, 3, 4]);
        sleep_until(&cluster, origin + secs(200)).await;
        cluster.heal();
        sleep_until(&cluster, origin + secs(380)).await;

        let sides = if app.lease_store.is_some() { 1 } else { 2 };
        assert_eq!(app.history(origin), [vec![(180, true); sides], vec![(360, true)]].concat());
    });
}

/// Without a lease store or a progress file, the job's record is lost. The job then restarts as a new job, and waits
/// for its next occurrence.
#[test]
fn stop_of_all_replicas_loses_the_missed_occurrences_unless_the_job_is_fenced() {
    in_both_modes(Schedule::every(HOUR), async |cluster, app, _| {
        let origin = midnight(&cluster);
        cluster.start(2, app.release()).await;
        skip_to(&cluster, origin + HOUR + secs(10)).await;
        for _ in 0..2 {
            cluster.terminate(0, secs(5)).await;
        }

        skip_to(&cluster, origin + HOUR * 2 + MINUTE * 10).await;
        cluster.start(2, app.release()).await;
        sleep(MINUTE).await;
        skip_to(&cluster, origin + HOUR * 3 + secs(10)).await;

        let hours: &[u64] = if app.lease_store.is_some() { &[1, 2, 3] } else { &[1, 3] };
        let expected: Vec<_> = hours.iter().map(|hour| (hour * 3600, true)).collect();
        assert_eq!(app.history(origin), expected);
    });
}
