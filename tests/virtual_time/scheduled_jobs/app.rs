//! An application with one scheduled job whose behaviour a test controls.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::panic::resume_unwind;
use std::rc::Rc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use actix_memberlist::Cluster;
use actix_memberlist::metrics::ScheduleMetrics;
use actix_memberlist::testing::TestCluster;
use actix_memberlist_services::{
    FencingToken, MemoryLeaseStore, Run, Schedule, ScheduleBuilder, ScheduledJob, Services,
};
use memberlist_tests::log::Log;
use memberlist_tests::secs;
use tokio::time::sleep;

use crate::keyed_actors::lease_store::FaultyLeaseStore;

pub const JOB: &str = "billing";
pub const MINUTE: Duration = Duration::from_secs(60);
pub const HOUR: Duration = Duration::from_secs(3600);
pub const DAY: Duration = Duration::from_secs(86_400);

/// One call of the job.
#[derive(Clone, Debug)]
pub struct Attempt {
    pub node: String,
    pub scheduled_for: SystemTime,
    pub number: u32,
    pub previous_success: Option<SystemTime>,
    /// The start on the replica's clock.
    pub started: SystemTime,
    pub token: Option<FencingToken>,
    pub is_complete: bool,
}

/// The state outside the replicas.
pub struct App {
    /// The lease store, if any. All replicas share its injected faults.
    pub lease_store: Option<FaultyLeaseStore>,
    pub schedule: RefCell<Schedule>,

    // The job's options. `None` keeps the default.
    pub retries: Cell<Option<u32>>,
    pub crash_retries: Cell<Option<u32>>,
    pub catch_up: Cell<Option<u32>>,
    pub catch_up_within: Cell<Option<Duration>>,

    /// The duration of a run.
    pub work: Cell<Duration>,
    /// The number of upcoming runs that will return an error.
    pub errors: Cell<u32>,
    /// The number of upcoming runs that will panic.
    pub panics: Cell<u32>,
    /// The names of the replicas on which every run returns an error.
    pub broken: RefCell<Vec<String>>,
    /// Whether a run gives up when a stop is requested.
    pub obeys_stop: Cell<bool>,
    pub attempts: RefCell<Vec<Attempt>>,
}

/// Runs a test without a lease store, and then with one.
pub fn in_both_modes(schedule: Schedule, test: impl AsyncFn(TestCluster, Rc<App>, Log)) {
    for has_lease_store in [false, true] {
        println!("with a lease store: {has_lease_store}");
        in_mode(has_lease_store, schedule.clone(), &test);
    }
}

pub fn in_mode(has_lease_store: bool, schedule: Schedule, test: impl AsyncFnOnce(TestCluster, Rc<App>, Log)) {
    let app = Rc::new(App {
        lease_store: has_lease_store.then(|| FaultyLeaseStore::new(&MemoryLeaseStore::default())),
        schedule: RefCell::new(schedule),
        retries: Cell::default(),
        crash_retries: Cell::default(),
        catch_up: Cell::default(),
        catch_up_within: Cell::default(),
        broken: RefCell::default(),
        work: Cell::new(secs(1)),
        errors: Cell::default(),
        panics: Cell::default(),
        obeys_stop: Cell::default(),
        attempts: RefCell::default(),
    });

    Log::during(|log| {
        TestCluster::run(1, async |cluster| {
            // Every test starts ten seconds after midnight.
            cluster.advance_clocks(time_until_next(DAY, cluster.now()) + secs(10));
            test(cluster, app, log).await;
        });
    });
}

/// Returns the time until the next multiple of `period`.
fn time_until_next(period: Duration, now: SystemTime) -> Duration {
    let since_epoch = now.duration_since(UNIX_EPOCH).unwrap();
    let into_period = since_epoch.as_nanos() % period.as_nanos();
    period - Duration::from_nanos(into_period as u64)
}

/// Decrements a counter unless it is zero. Returns whether it was decremented.
fn take_one(counter: &Cell<u32>) -> bool {
    let Some(rest) = counter.get().checked_sub(1) else { return false };
    counter.set(rest);
    true
}

impl App {
    /// Returns the application of a replica.
    pub fn release(self: &Rc<Self>) -> impl AsyncFn(Cluster) + 'static + use<> {
        let app = self.clone();
        async move |node| app.schedule_on(node).await.detach()
    }

    pub async fn schedule_on(self: &Rc<Self>, node: Cluster) -> ScheduledJob {
        let services = Services::start(&node).await.unwrap();
        let schedule = self.schedule.borrow().clone();
        let app = self.clone();

        let job = match self.lease_store.clone() {
            None => {
                let builder = self.configure(services.schedule(JOB, schedule));
                builder.start(async move |run| app.run(&node, run, None).await).await
            }
            Some(lease_store) => {
                let builder = self.configure(services.fenced(lease_store).schedule(JOB, schedule));
                builder.start(async move |run, token| app.run(&node, run, Some(token)).await).await
            }
        };
        job.unwrap()
    }

    pub fn configure<S>(&self, mut builder: ScheduleBuilder<S>) -> ScheduleBuilder<S> {
        if let Some(retries) = self.retries.get() {
            builder = builder.retries(retries);
        }
        if let Some(retries) = self.crash_retries.get() {
            builder = builder.crash_retries(retries);
        }
        if let Some(age) = self.catch_up_within.get() {
            builder = builder.catch_up_within(age);
        }
        if let Some(occurrences) = self.catch_up.get() {
            builder = builder.catch_up(occurrences);
        }
        builder
    }

    /// The job: records an attempt, works, and then panics, fails or succeeds as the test has arranged.
    pub async fn run(
        &self,
        node: &Cluster,
        run: Run,
        token: Option<FencingToken>,
    ) -> Result<(), &'static str> {
        let index = self.attempts.borrow().len();
        self.attempts.borrow_mut().push(Attempt {
            node: node.view().local().name().to_owned(),
            scheduled_for: run.scheduled_for(),
            number: run.attempt(),
            previous_success: run.previous_success(),
            started: node.now(),
            token,
            is_complete: false,
        });

        tokio::select! {
            biased;
            () = run.stop_requested(), if self.obeys_stop.get() => return Err("stopped"),
            () = sleep(self.work.get()) => {}
        }

        if take_one(&self.panics) {
            resume_unwind(Box::new("the job has a bug"));
        }
        let is_broken = self.broken.borrow().iter().any(|name| name == node.view().local().name());
        if take_one(&self.errors) || is_broken {
            return Err("the database is down");
        }

        self.attempts.borrow_mut()[index].is_complete = true;
        Ok(())
    }

    pub fn attempts(&self) -> Vec<Attempt> {
        self.attempts.borrow().clone()
    }

    /// Returns each attempt's occurrence in seconds after `origin`, and whether the attempt was complete.
    pub fn history(&self, origin: SystemTime) -> Vec<(u64, bool)> {
        let seconds = |attempt: &Attempt| attempt.scheduled_for.duration_since(origin).unwrap().as_secs();
        self.attempts.borrow().iter().map(|attempt| (seconds(attempt), attempt.is_complete)).collect()
    }

    /// Returns the number of the replica that has started the last attempt.
    pub fn runner(&self, cluster: &TestCluster) -> usize {
        let name = self.attempts.borrow().last().unwrap().node.clone();
        cluster.replicas().iter().position(|replica| replica.node().view().local().name() == name).unwrap()
    }
}

/// Returns the midnight before the start of a test. Call this first.
pub fn midnight(cluster: &TestCluster) -> SystemTime {
    cluster.now() + time_until_next(DAY, cluster.now()) - DAY
}

pub async fn sleep_until(cluster: &TestCluster, time: SystemTime) {
    sleep(time.duration_since(cluster.now()).unwrap()).await;
}

/// Sets all clocks to half a minute before `time`, and waits for the rest.
pub async fn skip_to(cluster: &TestCluster, time: SystemTime) {
    cluster.advance_clocks(time.duration_since(cluster.now()).unwrap() - secs(30));
    sleep_until(cluster, time).await;
}

pub fn metrics(cluster: &TestCluster, replica: usize) -> ScheduleMetrics {
    cluster.node(replica).metrics().schedules[JOB].clone()
}

pub fn skipped(cluster: &TestCluster) -> Vec<(&'static str, u64)> {
    total(cluster, |metrics| metrics.skipped)
}

pub fn failures(cluster: &TestCluster) -> Vec<(&'static str, u64)> {
    total(cluster, |metrics| metrics.failures)
}

/// Adds up counters over all replicas that have ever run, and leaves out zeros.
fn total(
    cluster: &TestCluster,
    counters: fn(ScheduleMetrics) -> BTreeMap<&'static str, u64>,
) -> Vec<(&'static str, u64)> {
    let mut totals = BTreeMap::new();
    for replica in cluster.all_replicas() {
        let Some(job_metrics) = replica.node().metrics().schedules.remove(JOB) else { continue };
        for (reason, count) in counters(job_metrics) {
            *totals.entry(reason).or_default() += count;
        }
    }
    totals.into_iter().filter(|(_, count)| *count > 0).collect()
}
