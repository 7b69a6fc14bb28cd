//! Progress files that are outdated, or cannot be saved.

use std::io::ErrorKind::StorageFull;
use std::rc::Rc;

use actix_memberlist::store::MemoryStore;
use actix_memberlist::testing::TestCluster;
use actix_memberlist::{Cluster, Json, MapOptions, SharedMap};
use actix_memberlist_services::{JobCommandError, Schedule, Services};
use memberlist_tests::{ms, secs};
use serde_json::Value;
use tokio::time::sleep;

use super::app::{App, DAY, HOUR, JOB, MINUTE, in_mode, metrics, midnight, skipped, sleep_until};

const MAP: &str = "schedule/billing";

type Records = SharedMap<(String, u64), Json<Value>>;

fn in_file(disk: &MemoryStore) -> MapOptions {
    MapOptions::new().persist_in_memory(disk.clone())
}

async fn start(cluster: &TestCluster, app: &Rc<App>, disk: &MemoryStore) {
    let app = app.clone();
    let options = in_file(disk);
    let release = async move |node: Cluster| {
        let services = Services::start(&node).await.unwrap();
        let job = services.schedule(JOB, app.schedule.borrow().clone()).progress_options(options.clone());
        let app = app.clone();
        job.start(async move |run| app.run(&node, run, None).await).await.unwrap().detach();
        services
    };
    cluster.start(1, release).await;
    sleep(secs(30)).await;
}

/// Starts replicas with empty disks. The first replica owns the job.
async fn start_all<const N: usize>(cluster: &TestCluster, app: &Rc<App>) -> [MemoryStore; N] {
    let disks = [(); N].map(|()| MemoryStore::new());
    for disk in &disks {
        start(cluster, app, disk).await;
    }
    disks
}

async fn set_paused(cluster: &TestCluster, is_paused: bool) {
    let services: Services = cluster.app(0);
    let result = if is_paused { services.pause_job(JOB, None).await } else { services.resume_job(JOB).await };
    assert_eq!(result.unwrap().is_paused, is_paused);
    sleep(secs(1)).await;
}

/// Returns the disks of two stopped replicas. The second replica has missed the last command.
async fn miss_command(cluster: &TestCluster, app: &Rc<App>, is_pause: bool) -> [MemoryStore; 2] {
    let disks = start_all(cluster, app).await;
    set_paused(cluster, !is_pause).await;
    cluster.terminate(1, secs(5)).await;
    set_paused(cluster, is_pause).await;
    cluster.terminate(0, secs(5)).await;
    disks
}

async fn runs_in_three_minutes(app: &App) -> usize {
    let before = app.attempts().len();
    sleep(3 * MINUTE).await;
    app.attempts().len() - before
}

#[test]
fn later_command_wins_if_an_outdated_replica_starts_first() {
    for (is_pause, runs) in [(true, 0), (false, 3)] {
        in_mode(false, Schedule::every(MINUTE), async |cluster, app, _| {
            let [current, outdated] = miss_command(&cluster, &app, is_pause).await;
            start(&cluster, &app, &outdated).await;
            sleep(MINUTE).await;
            assert_eq!(metrics(&cluster, 0).is_paused, !is_pause);

            start(&cluster, &app, &current).await;
            assert_eq!(runs_in_three_minutes(&app).await, runs);
        });
    }
}

#[test]
fn later_command_wins_if_an_outdated_replica_removes_all_keys_that_it_knows() {
    for (is_pause, runs) in [(true, 0), (false, 3)] {
        in_mode(false, Schedule::every(MINUTE), async |cluster, app, _| {
            let [current, outdated] = miss_command(&cluster, &app, is_pause).await;
            let take_over = async move |node: Cluster| {
                let records: Records = node.shared_map_with(MAP, in_file(&outdated)).await.unwrap();
                let (_, record) = records.to_vec().pop().unwrap();
                records.clear().unwrap();
                records.insert(("outdated".into(), 1), record).unwrap();
            };
            cluster.start(1, take_over).await;

            start(&cluster, &app, &current).await;
            assert_eq!(runs_in_three_minutes(&app).await, runs);
        });
    }
}

#[test]
fn outdated_replica_erases_no_run_that_it_has_missed() {
    for downtime in [HOUR, 2 * DAY] {
        in_mode(false, Schedule::every(HOUR), async |cluster, app, _| {
            let [current, outdated] = start_all(&cluster, &app).await;
            cluster.terminate(1, secs(5)).await;
            cluster.app::<Services>(0).run_job(JOB).await.unwrap();
            cluster.terminate(0, secs(5)).await;
            cluster.advance_clocks(downtime);

            start(&cluster, &app, &outdated).await;
            start(&cluster, &app, &current).await;
            let runs = cluster.app::<Services>(0).jobs().remove(0).runs;
            assert_eq!(Vec::from_iter(runs.iter().map(|run| &run.node)), ["replica-3", "replica-1"]);
        });
    }
}

#[test]
fn entries_of_former_owners_and_pauses_do_not_accumulate() {
    // Tombstones are kept for 72 hours.
    for (age, entries) in [(35 * HOUR, 2), (37 * HOUR, 10)] {
        in_mode(false, Schedule::every(HOUR), async |cluster, app, _| {
            let [disk] = start_all(&cluster, &app).await;
            for _ in 0..11 {
                cluster.terminate(0, secs(5)).await;
                cluster.advance_clocks(age);
                start(&cluster, &app, &disk).await;
                set_paused(&cluster, false).await;
            }
            assert_eq!(cluster.node(0).metrics().maps[MAP].entries, entries);
        });
    }
}

/// If a replica crashes while it records a skipped occurrence, the skip can be counted twice. With a lease store,
/// that skip can go uncounted instead.
#[test]
fn skip_is_counted_if_the_owner_crashes_during_the_flush() {
    in_mode(false, Schedule::every(MINUTE), async |cluster, app, _| {
        let due = midnight(&cluster) + 2 * MINUTE;
        start_all::<3>(&cluster, &app).await;
        set_paused(&cluster, true).await;

        // One standby receives the skip, while the owner waits for the other standby.
        sleep_until(&cluster, due - ms(100)).await;
        cluster.partition(&[0], &[2]);
        sleep(ms(300)).await;
        cluster.kill(0).await;
        cluster.heal();

        sleep(secs(45)).await;
        assert_eq!(skipped(&cluster), [("paused", 1)]);
    });
}

#[test]
fn job_leaves_a_full_disk_and_can_be_paused() {
    in_mode(false, Schedule::every(MINUTE), async |cluster, app, _| {
        let [owner, _, first_standby] = start_all(&cluster, &app).await;
        owner.fail(Some(StorageFull));
        first_standby.fail(Some(StorageFull));

        for (is_paused, runs) in [(true, 0), (false, 3)] {
            set_paused(&cluster, is_paused).await;
            assert_eq!(runs_in_three_minutes(&app).await, runs);
        }
        assert_eq!(app.runner(&cluster), 1);
    });
}

#[test]
fn job_stays_on_one_replica_while_all_disks_are_full() {
    in_mode(false, Schedule::every(MINUTE), async |cluster, app, log| {
        let disks: [_; 3] = start_all(&cluster, &app).await;
        disks.iter().for_each(|disk| disk.fail(Some(StorageFull)));
        assert_eq!(runs_in_three_minutes(&app).await, 3);
        assert_eq!(log.with("passing a scheduled job").len(), 2);
        let result = cluster.app::<Services>(0).resume_job(JOB).await;
        assert!(matches!(result, Err(JobCommandError::Unconfirmed(_))), "{result:?}");

        disks[0].fail(None);
        assert_eq!((runs_in_three_minutes(&app).await, app.runner(&cluster)), (3, 0));
    });
}
