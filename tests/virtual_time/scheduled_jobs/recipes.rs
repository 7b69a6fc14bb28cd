//! Scenarios in which a hand-written job on top of `while_claimed` loses or repeats runs. A scheduled job
//! must not.

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use actix_memberlist::Cluster;
use actix_memberlist::testing::{Deploy, TestCluster};
use actix_memberlist_services::{FencingToken, MemoryLeaseStore, Run, Schedule, Services};
use memberlist_tests::campaign::seeds;
use memberlist_tests::run_ledger::{Ending, RunLedger, unix_seconds};
use memberlist_tests::{ms, secs};
use tokio::time::{Instant, sleep};

const HOUR: u64 = 3600;
const DAY: u64 = 24 * HOUR;

/// A job that only sleeps.
struct Job {
    cron: &'static str,
    duration: Duration,
    lease_store: Option<MemoryLeaseStore>,
    ledger: RunLedger,
}

impl Job {
    fn new(cron: &'static str, duration: Duration, has_lease_store: bool) -> Rc<Self> {
        let lease_store = has_lease_store.then(MemoryLeaseStore::default);
        Rc::new(Self { cron, duration, lease_store, ledger: RunLedger::default() })
    }

    fn app(self: &Rc<Self>) -> impl AsyncFn(Cluster) + use<> {
        let job = self.clone();
        async move |node| {
            let services = Services::start(&node).await.unwrap();
            let schedule = Schedule::cron(job.cron).unwrap();
            let job = job.clone();

            let scheduled = match job.lease_store.clone() {
                None => {
                    let builder = services.schedule("job", schedule);
                    builder.start(async move |run| job.work(&node, run, None).await).await
                }
                Some(lease_store) => {
                    let builder = services.fenced(lease_store).schedule("job", schedule);
                    builder.start(async move |run, token| job.work(&node, run, Some(token)).await).await
                }
            };
            scheduled.unwrap().detach();
        }
    }

    async fn work(&self, node: &Cluster, run: Run, token: Option<FencingToken>) {
        let active = self.ledger.start(node, run.scheduled_for(), token.map(u64::from));
        sleep(self.duration).await;
        active.end(Ending::Completed);
    }

    /// Waits until a run is complete, for at most 200 s, and then for long enough that another replica could take over.
    async fn wait_for_completion_and_repeats(&self) {
        let deadline = Instant::now() + secs(200);
        while self.ledger.completed().is_empty() && Instant::now() < deadline {
            sleep(secs(1)).await;
        }
        sleep(secs(15)).await;
    }

    /// Returns the occurrence of each complete run.
    fn completions(&self) -> Vec<SystemTime> {
        self.ledger.assert_never_early_and_tokens_increase();
        self.ledger.runs().iter().filter(|run| run.is_complete()).map(|run| run.occurrence).collect()
    }
}

/// Advances the clocks to `lead` before a multiple of `period` seconds, and returns that multiple.
fn advance_to_before(cluster: &TestCluster, period: u64, lead: Duration) -> SystemTime {
    let due = SystemTime::UNIX_EPOCH + secs((unix_seconds(cluster.now() + lead) / period + 1) * period);
    cluster.advance_clocks(due.duration_since(cluster.now() + lead).unwrap());
    due
}

fn rollout(ready_delay: Duration) -> Deploy {
    let mut deploy = Deploy::default();
    deploy.ready_delay = ready_delay;
    deploy.grace_period = secs(5);
    deploy
}

/// Runs twelve nights for each cluster size without a lease store, and every third of them with a lease
/// store.
fn for_each_night(test: impl AsyncFn(TestCluster, usize, bool)) {
    for has_lease_store in [false, true] {
        for replicas in 1..=3 {
            for seed in seeds(1..13).step_by(if has_lease_store { 3 } else { 1 }) {
                println!("lease store: {has_lease_store}, replicas: {replicas}, seed: {seed}");
                TestCluster::run(seed, async |cluster| test(cluster, replicas, has_lease_store).await);
            }
        }
    }
}

/// Replaces all replicas around midnight, which is 4 s later with each seed.
async fn deploy_around_midnight(cluster: &TestCluster, replicas: usize, job: &Rc<Job>) {
    let midnight = advance_to_before(cluster, DAY, secs(10 + 4 * cluster.seed()));
    cluster.start(replicas, job.app()).await;
    sleep(secs(30)).await;
    cluster.deploy(&rollout(secs(10)), job.app()).await;
    job.wait_for_completion_and_repeats().await;
    assert_eq!(job.completions(), [midnight], "{:#?}", job.ledger.runs());
    assert!(job.ledger.repeats().is_empty() && job.ledger.overlaps().is_empty(), "{:#?}", job.ledger.runs());
}

#[test]
fn short_nightly_job_starts_once_during_a_deploy() {
    for_each_night(async |cluster, replicas, has_lease_store| {
        let job = Job::new("0 0 * * *", Duration::ZERO, has_lease_store);
        deploy_around_midnight(&cluster, replicas, &job).await;
        assert_eq!(job.ledger.runs().len(), 1, "{:#?}", job.ledger.runs());
    });
}

#[test]
fn nightly_job_that_outlasts_the_grace_period_is_completed_by_a_successor() {
    let interrupted_nights = Cell::new(0);
    for_each_night(async |cluster, replicas, has_lease_store| {
        let job = Job::new("0 0 * * *", secs(60), has_lease_store);
        deploy_around_midnight(&cluster, replicas, &job).await;
        interrupted_nights.update(|nights| nights + job.ledger.count(Ending::Interrupted).min(1));
    });
    assert!(interrupted_nights.get() >= 24, "only {interrupted_nights:?} of 48 deploys interrupted a run");
}

#[test]
fn nightly_job_starts_once_after_a_replica_was_cut_off_before_midnight() {
    for_each_night(async |cluster, replicas, has_lease_store| {
        let job = Job::new("0 0 * * *", Duration::ZERO, has_lease_store);
        let midnight = advance_to_before(&cluster, DAY, secs(90));
        cluster.start(replicas, job.app()).await;
        sleep(secs(30)).await;
        let addr = cluster.replica(cluster.seed() as usize % replicas).addr();
        cluster.network().unplug(addr);
        sleep(ms(2500 * cluster.seed())).await;
        cluster.network().plug_in(addr);
        job.wait_for_completion_and_repeats().await;
        assert_eq!((job.completions(), job.ledger.runs().len()), (vec![midnight], 1));
    });
}

#[test]
fn three_replicas_make_one_run_per_occurrence() {
    for has_lease_store in [false, true] {
        TestCluster::run(1, async |cluster| {
            let job = Job::new("0 0 * * *", secs(30), has_lease_store);
            let midnight = advance_to_before(&cluster, DAY, secs(10));
            cluster.start(3, job.app()).await;
            // There is time for each replica to run the job in turn.
            sleep(secs(200)).await;
            assert_eq!((job.completions(), job.ledger.runs().len()), (vec![midnight], 1));
        });
    }
}

#[test]
fn hourly_job_is_not_repeated_by_three_deploys_within_the_hour() {
    for has_lease_store in [false, true] {
        TestCluster::run(1, async |cluster| {
            let job = Job::new("0 * * * *", Duration::ZERO, has_lease_store);
            let first = advance_to_before(&cluster, HOUR, secs(30));
            cluster.start(3, job.app()).await;
            sleep(secs(60)).await;
            for _ in 0..3 {
                cluster.deploy(&rollout(secs(20)), job.app()).await;
            }
            advance_to_before(&cluster, HOUR, secs(20));
            sleep(secs(40)).await;
            assert_eq!((job.completions(), job.ledger.runs().len()), (vec![first, first + secs(HOUR)], 2));
        });
    }
}
