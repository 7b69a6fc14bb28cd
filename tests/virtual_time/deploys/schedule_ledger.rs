//! The scheduled job of the deploy campaign, and the audit of its runs.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use actix_memberlist::testing::{Deploy, TestCluster};
use actix_memberlist::{Cluster, LeaveReport, NodeId};
use actix_memberlist_services::{FencingToken, MemoryLeaseStore, Run, Schedule, Services};
use memberlist_tests::campaign::{narrate, spawn};
use memberlist_tests::run_ledger::{Ending, RunLedger, RunRecord, unix_seconds};
use memberlist_tests::{ms, secs};
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep};

use super::campaign::stops_all_first;

const NAME: &str = "invoices";

/// The shared map that holds the record of a job without a lease store.
const RECORD: &str = "schedule/invoices";

const NO_SUCCESSOR: &str = "no successor";

/// The time in which a replica sends a completion to its peers. A crash within that time causes a repeat.
const RECORDING_TIME: Duration = ms(50);

/// The settings of the scheduled job, drawn from a seed.
#[derive(Debug)]
pub struct Plan {
    has_lease_store: bool,
    /// The period, in seconds.
    period: u64,
    /// The duration of a run. It is at most half the period, so that a successor can catch up.
    duration: Duration,
    /// Whether a run gives up when a stop is requested.
    obeys_stop: bool,
    /// The time between the start of a new replica and that of its schedule.
    scheduling_delay: Duration,
}

impl Plan {
    fn draw(rng: &mut Xoshiro256PlusPlus) -> Self {
        let period = *[1, 1, 2, 4, 8].choose(rng).unwrap();
        Self {
            has_lease_store: rng.random(),
            period,
            duration: ms(*[0, 200, 500, 500].choose(rng).unwrap() * period),
            obeys_stop: rng.random_ratio(1, 4),
            scheduling_delay: ms(if rng.random_ratio(1, 4) { rng.random_range(1..3000) } else { 0 }),
        }
    }

    /// Returns why this deploy of `replicas` replicas may skip occurrences, or `None` if it must not.
    fn excuse(&self, deploy: &Deploy, replicas: usize) -> Option<&'static str> {
        // The last holder of a shared map waits for at least an eighth of the grace period.
        let time = deploy.ready_delay + deploy.grace_period / 8 - ms(50);
        if stops_all_first(deploy, replicas) {
            Some(NO_SUCCESSOR)
        } else {
            (!self.has_lease_store && self.scheduling_delay > time)
                .then_some("the successor schedules too late")
        }
    }
}

/// The scheduled job on all replicas of a run.
pub struct ScheduleLedger {
    pub plan: Plan,
    cluster: TestCluster,
    lease_store: MemoryLeaseStore,
    runs: RunLedger,
    scheduling_delay: Cell<Duration>,
    /// The start of the deploy. The schedule exists by then, so all later occurrences are due.
    deploy_start: Cell<SystemTime>,
    /// When the last new replica scheduled the job.
    last_scheduled: Cell<SystemTime>,
    excuse: Cell<Option<&'static str>>,
    crash: RefCell<Option<(NodeId, Instant)>>,
}

/// The outcome of a deploy for the scheduled job.
pub struct Outcome {
    pub excuse: Option<&'static str>,
    pub missed_occurrences: u64,
    pub interrupted_runs: u64,
}

impl ScheduleLedger {
    pub fn new(cluster: &TestCluster) -> Rc<Self> {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(cluster.seed().rotate_left(32) ^ 2);
        Rc::new(Self {
            plan: Plan::draw(&mut rng),
            cluster: cluster.clone(),
            lease_store: MemoryLeaseStore::default(),
            runs: RunLedger::default(),
            scheduling_delay: Cell::default(),
            deploy_start: Cell::new(cluster.now()),
            last_scheduled: Cell::new(cluster.now()),
            excuse: Cell::default(),
            crash: RefCell::default(),
        })
    }

    /// Adds the scheduled job to an application.
    pub fn beside<T, A: AsyncFn(Cluster) -> T>(
        self: &Rc<Self>,
        app: A,
    ) -> impl AsyncFn(Cluster) -> T + use<T, A> {
        let this = self.clone();
        async move |node| {
            let result = app(node.clone()).await;
            let services = Services::start(&node).await.unwrap();

            let this = this.clone();
            let delay = this.scheduling_delay.get();
            if delay.is_zero() {
                this.schedule(&services, node).await;
            } else {
                spawn(async move {
                    sleep(delay).await;
                    this.schedule(&services, node).await;
                });
            }
            result
        }
    }

    async fn schedule(self: Rc<Self>, services: &Services, node: Cluster) {
        self.last_scheduled.set(self.cluster.now());
        let schedule = Schedule::every(secs(self.plan.period));
        let job = if self.plan.has_lease_store {
            let builder = services.fenced(self.lease_store.clone()).schedule(NAME, schedule);
            builder.start(async move |run, token| self.work(&node, run, Some(token)).await).await
        } else {
            services.schedule(NAME, schedule).start(async move |run| self.work(&node, run, None).await).await
        };
        // The replica may have left during the scheduling delay.
        if let Ok(job) = job {
            job.detach();
        }
    }

    async fn work(&self, node: &Cluster, run: Run, token: Option<FencingToken>) -> Result<(), &'static str> {
        let active = self.runs.start(node, run.scheduled_for(), token.map(u64::from));
        narrate(|| format!("{:?}, attempt {}", self.runs.active().unwrap(), run.attempt()));
        tokio::select! {
            biased;
            () = sleep(self.plan.duration) => active.end(Ending::Completed),
            () = run.stop_requested(), if self.plan.obeys_stop => return Err("a stop was requested"),
        }
        Ok(())
    }

    /// Records that this node is about to crash.
    pub fn note_crash(&self, node: &Cluster) {
        self.crash.replace(Some((node.view().local().id.clone(), Instant::now())));
    }

    pub fn begin_deploy(&self, deploy: &Deploy) {
        self.scheduling_delay.set(self.plan.scheduling_delay);
        self.deploy_start.set(self.cluster.now());
        let crash = self.crash.borrow().as_ref().map(|_| "a crash");
        self.excuse.set(self.plan.excuse(deploy, self.cluster.replicas().len()).or(crash));
    }

    /// Compares the runs with the schedule, the counters and the leave reports, well after the deploy.
    pub fn audit(&self, reports: &[LeaveReport]) -> Outcome {
        self.runs.assert_never_early_and_tokens_increase();
        let overlaps = self.runs.overlaps();
        assert!(overlaps.is_empty(), "scheduled runs overlap: {overlaps:#?}");
        let mut repeats = self.runs.repeats();
        repeats.retain(|(first, _)| !self.ended_just_before_crash(first));
        assert!(repeats.is_empty(), "complete runs were repeated: {repeats:#?}");

        let missed = self.missed_occurrences();
        let excuse = self.excuse.get();
        assert!(missed.is_empty() || excuse.is_some(), "a planned deploy skipped {missed:?}");

        let skipped = self.counted_skips();
        let is_record_lost = reports.iter().flat_map(|report| &report.lost_maps).any(|name| name == RECORD);
        if is_record_lost {
            assert!(excuse.is_some() && !self.plan.has_lease_store, "a leave reports the record as lost");
            // The successor treats the schedule as new, so only the report accounts for the gap.
            assert!(skipped <= missed.len() as u64, "{skipped} skips were counted, for {missed:?}");
            let end_of_gap = unix_seconds(self.last_scheduled.get());
            assert!(missed.iter().all(|time| *time <= end_of_gap), "missed after {end_of_gap}: {missed:?}");
        } else {
            assert!(
                self.plan.has_lease_store || excuse != Some(NO_SUCCESSOR),
                "no leave reports the lost record"
            );
            assert_eq!(skipped, missed.len() as u64, "the skip counters differ from the ledger: {missed:?}");
        }

        let interrupted_runs = self.runs.count(Ending::Interrupted);
        Outcome { excuse, missed_occurrences: missed.len() as u64, interrupted_runs }
    }

    fn ended_just_before_crash(&self, run: &RunRecord) -> bool {
        let crash = self.crash.borrow();
        crash.as_ref().zip(run.end).is_some_and(|((victim, crashed_at), (end, _))| {
            *victim == run.replica && *crashed_at - end <= RECORDING_TIME
        })
    }

    /// Returns the occurrences without a complete run, in seconds since 1970.
    fn missed_occurrences(&self) -> Vec<u64> {
        let period = self.plan.period;
        let completed: Vec<_> = self.runs.completed().into_iter().map(unix_seconds).collect();
        assert!(completed.iter().all(|time| time % period == 0), "not on the schedule: {completed:?}");

        let last = *completed.last().expect("no run is complete");
        let now = unix_seconds(self.cluster.now());
        assert!(now - last < 2 * period, "the job is behind after the deploy: {last} at {now}");

        let first_run = unix_seconds(self.runs.runs()[0].occurrence);
        let first_in_deploy = (unix_seconds(self.deploy_start.get()) / period + 1) * period;
        let first = first_run.min(first_in_deploy);
        (first..last).step_by(period as usize).filter(|time| !completed.contains(time)).collect()
    }

    fn counted_skips(&self) -> u64 {
        let replicas = self.cluster.all_replicas();
        let jobs = replicas.iter().filter_map(|replica| replica.node().metrics().schedules.remove(NAME));
        jobs.flat_map(|job| job.skipped.into_values()).sum()
    }
}
