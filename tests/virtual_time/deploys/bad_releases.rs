//! Randomized deploys of bad releases. Each seed selects a cluster, a release and the course of its rollout.
//!
//! No cart and no login is lost, and no stopped cart comes back. The only requests that may fail are those in
//! flight at a replica that crashes, hangs or has an outage. A replica that never becomes ready runs no job.
//!
//! If one of only two replicas is cut off, the limits of a partition apply:
//!
//! - The replica gets no requests, but its timers change carts, and those changes can be counted as lost.
//! - A stopped cart can come back if its timer has made its first change.
//! - Requests in flight while the copies merge can have an unknown outcome.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use actix_memberlist::testing::{Deploy, FailedDeploy, ReleaseFault, StartupFault, TestCluster};
use actix_memberlist::{Cluster, MapOptions};
use actix_memberlist_services::{Keyed, Run, Schedule, Services};
use memberlist_tests::campaign::{by_tier, narrate, seeds, spawn};
use memberlist_tests::{ms, secs};
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

use super::campaign::KEYS;
use super::ledger::UnknownOutcome;
use super::logins::{self, Logins};
use super::outages::{Outage, Traffic, roll};
use super::service::{fail_startup, healthy, never_ready, serve};
use super::shop::{LATEST_ALARM, Release, Shop, Work, counted_losses};

/// The period of the scheduled job, in seconds.
const JOB_PERIOD: u64 = 5;

const CLOCK_ERROR: Duration = secs(2 * 3600);

#[derive(Clone, Copy, Debug, PartialEq)]
enum NewRelease {
    FailsAtStartup(Duration),
    NeverReady,
    Has(ReleaseFault),
    /// Has this budget for logins, in bytes. It is too small either from the start, or after some time.
    SmallBudget(usize),
    /// Lets logins expire after this time.
    ShortTtl(Duration),
    /// Cannot connect to its peers at first, and already sends requests to keys.
    JoinsLate,
    /// Is healthy, and runs beside the old release, which is then drained.
    Green,
    /// Is healthy, but one replica has an outage this long after the deploy has begun.
    Interrupted(Outage, Duration),
}

impl NewRelease {
    /// Selects the kind of release by the seed, and draws its parameters. `time` is the basis of its durations.
    fn draw(seed: u64, rng: &mut Xoshiro256PlusPlus, time: Duration, replicas: usize) -> Self {
        let outage_start = ms(rng.random_range(0..replicas as u64 * 9000));
        let long_outage = time * 3;
        let short_outage = time / 4;
        let budget = rng.random_range(1000..30_000);

        let releases = [
            Self::FailsAtStartup(time),
            Self::NeverReady,
            Self::Has(ReleaseFault::CrashesAfter(time)),
            Self::Has(ReleaseFault::Slow(ms(400))),
            Self::Has(ReleaseFault::BlocksAfter(time)),
            Self::JoinsLate,
            Self::Green,
            Self::SmallBudget(budget),
            Self::ShortTtl(secs(1) + time),
            Self::Has(ReleaseFault::ClockAhead(CLOCK_ERROR)),
            Self::Has(ReleaseFault::ClockBehind(CLOCK_ERROR)),
            Self::Has(ReleaseFault::WrongKey),
            Self::Interrupted(Outage::Killed, outage_start),
            Self::Interrupted(Outage::Unplugged(long_outage), outage_start),
            Self::Interrupted(Outage::Paused(long_outage), outage_start),
            Self::Interrupted(Outage::Killed, outage_start / 4),
            Self::Interrupted(Outage::Unplugged(short_outage), outage_start),
            Self::Interrupted(Outage::Paused(short_outage), outage_start),
        ];
        releases[seed as usize % releases.len()]
    }

    fn login_options(self) -> MapOptions {
        match self {
            Self::SmallBudget(bytes) => logins::options().max_bytes(bytes),
            Self::ShortTtl(ttl) => logins::options().ttl(ttl),
            _ => logins::options(),
        }
    }
}

#[derive(Debug)]
struct Scenario {
    is_fenced: bool,
    replicas: usize,
    release: NewRelease,
    deploy: FailedDeploy,
    has_slow_requests: bool,
}

impl Scenario {
    fn draw(seed: u64) -> Self {
        let rng = &mut Xoshiro256PlusPlus::seed_from_u64(seed);
        let time = ms(rng.random_range(0..8000));
        let replicas = *[2, 2, 3, 3, 5].choose(rng).unwrap();
        let release = NewRelease::draw(seed, rng, time, replicas);

        let mut deploy = FailedDeploy::default();
        deploy.fault = if let NewRelease::Has(fault) = release { Some(fault) } else { None };
        deploy.duration = ms(rng.random_range(25_000..45_000));
        deploy.keeps_name = rng.random();
        deploy.evicts_old_replica = rng.random_ratio(2, 3);

        let is_fenced = rng.random();
        let has_slow_requests = rng.random_ratio(1, 3);
        Self { is_fenced, replicas, release, deploy, has_slow_requests }
    }

    fn is_never_ready(&self) -> bool {
        use ReleaseFault::{ClockAhead, ClockBehind, WrongKey};
        matches!(
            self.release,
            NewRelease::FailsAtStartup(_)
                | NewRelease::NeverReady
                | NewRelease::Has(ClockAhead(_) | ClockBehind(_) | WrongKey)
        )
    }

    /// An outage also costs the logins and the jobs on its replica, so such a scenario has only the carts.
    fn has_outage(&self) -> bool {
        matches!(self.release, NewRelease::Interrupted(..))
    }

    /// Returns whether the outage can be a partition without a majority.
    fn may_split(&self) -> bool {
        self.replicas == 2 && matches!(self.release, NewRelease::Interrupted(Outage::Unplugged(_), _))
    }

    fn crashes_or_hangs(&self) -> bool {
        matches!(self.deploy.fault, Some(ReleaseFault::CrashesAfter(_) | ReleaseFault::BlocksAfter(_)))
    }
}

/// The shop with a scheduled job and logins, and what the test has observed.
struct Trial {
    cluster: TestCluster,
    shop: Rc<Shop>,
    logins: Rc<Logins>,
    /// The occurrences that have run, in seconds since 1970.
    occurrences: RefCell<Vec<u64>>,
    bad_replicas: RefCell<Vec<Cluster>>,
    traffic: Rc<Traffic>,
}

impl Trial {
    fn new(cluster: TestCluster, scenario: &Scenario) -> Rc<Self> {
        let shop = Shop::new(scenario.is_fenced);
        shop.ledger.borrow_mut().may_fail = true;
        shop.ledger.borrow_mut().may_diverge = scenario.may_split() && !scenario.is_fenced;
        shop.has_no_job.set(scenario.has_outage());

        Rc::new(Self {
            cluster,
            shop,
            logins: Rc::default(),
            occurrences: RefCell::default(),
            bad_replicas: RefCell::default(),
            traffic: Rc::default(),
        })
    }

    /// Starts the application. Only the bad release has `login_options`.
    async fn start_app(self: Rc<Self>, node: Cluster, login_options: Option<MapOptions>) -> Keyed {
        if self.shop.has_no_job.get() {
            return self.start_carts(&node).await;
        }
        let carts = self.clone().start_work(&node).await;
        self.logins.open(&node, login_options).await;
        carts
    }

    /// Starts the jobs and the carts.
    async fn start_work(self: Rc<Self>, node: &Cluster) -> Keyed {
        let services = Services::start(node).await.unwrap();
        let trial = self.clone();
        let record = move |run: Run| {
            let occurrence = unix_seconds(run.scheduled_for());
            trial.occurrences.borrow_mut().push(occurrence);
        };

        let schedule = Schedule::every(secs(JOB_PERIOD));
        let job = match self.shop.lease_store.clone() {
            None => services.schedule("report", schedule).start(async move |run| record(run)).await,
            Some(lease_store) => {
                let builder = services.fenced(lease_store).schedule("report", schedule);
                builder.start(async move |run, _| record(run)).await
            }
        };
        job.unwrap().detach();

        self.start_carts(node).await
    }

    async fn start_carts(&self, node: &Cluster) -> Keyed {
        self.shop.app(Release::Plain)(node.clone()).await
    }

    fn healthy_release(self: &Rc<Self>) -> impl AsyncFn(Cluster) -> Keyed + use<> {
        let trial = self.clone();
        healthy(async move |node| trial.clone().start_app(node, None).await)
    }

    async fn roll_out(self: &Rc<Self>, scenario: &Scenario) {
        match scenario.release {
            NewRelease::JoinsLate => self.join_late().await,
            NewRelease::Green => self.switch_to_green(scenario.replicas).await,
            NewRelease::Interrupted(outage, delay) => self.deploy_with_outage(outage, delay).await,
            _ => self.deploy_bad_release(scenario).await,
        }
    }

    async fn join_late(self: &Rc<Self>) {
        let trial = self.clone();
        let app = async move |node: Cluster| {
            let carts = trial.clone().start_work(&node).await;
            for key in 0..KEYS {
                spawn(trial.shop.add(&carts, key, Work::Quick));
            }
            trial.logins.open(&node, None).await;
            carts
        };

        let mut deploy = Deploy::default();
        deploy.startup_fault = Some(StartupFault::Dial);
        self.cluster.deploy(&deploy, healthy(app)).await;
    }

    /// Runs a blue-green deploy: starts new (green) replicas, then drains and kills the old (blue) ones.
    async fn switch_to_green(self: &Rc<Self>, replicas: usize) {
        let blue = self.cluster.replicas();
        self.cluster.start(replicas, self.healthy_release()).await;
        for number in 0..replicas {
            self.cluster.drain(number).await;
        }
        sleep(secs(10)).await;

        let blue_job_starts = || blue.iter().map(|replica| job_starts(replica.node())).sum::<u64>();
        let starts_before = blue_job_starts();
        sleep(secs(3 * JOB_PERIOD)).await;
        assert_eq!(blue_job_starts(), starts_before, "a drained replica has run a job");

        for replica in &blue {
            let running_jobs = replica.node().metrics().jobs["sweep"].running;
            let hosted_keys = replica.app::<Keyed>().stats().unwrap().keys;
            assert_eq!((hosted_keys, running_jobs), (0, 0), "{replica:?}");
            self.cluster.kill(0).await;
        }
    }

    async fn deploy_with_outage(self: &Rc<Self>, outage: Outage, delay: Duration) {
        let deploy = roll(&self.cluster, || self.healthy_release());
        let interrupt = async {
            sleep(delay).await;
            let rng = &mut Xoshiro256PlusPlus::seed_from_u64(!self.cluster.seed());
            self.traffic.inflict(&self.cluster, outage, rng).await;
        };
        tokio::join!(biased; deploy, interrupt);
    }

    async fn deploy_bad_release(self: &Rc<Self>, scenario: &Scenario) {
        let trial = self.clone();
        let release = scenario.release;
        let is_faulty = scenario.crashes_or_hangs();

        let app = async move |node: Cluster| {
            trial.bad_replicas.borrow_mut().push(node.clone());
            if is_faulty {
                let id = node.view().local().id.clone();
                trial.traffic.faulty.borrow_mut().push(id);
            }

            let startup = trial.clone().start_app(node.clone(), Some(release.login_options()));
            match release {
                NewRelease::FailsAtStartup(time) => return fail_startup(&node, time, startup).await,
                NewRelease::NeverReady => never_ready(&node),
                _ => {}
            }
            Ok(serve(&node, secs(2), startup).await)
        };
        self.cluster.failed_deploy(&scenario.deploy, app).await;
    }

    async fn check_carts(&self, scenario: &Scenario) {
        let lost = self.shop.audit(&self.cluster, KEYS).await;
        let counted = counted_losses(&self.cluster);
        // The audit has created the closed carts again, and the statistics follow with a delay.
        sleep(secs(1)).await;

        let ledger = self.shop.ledger.borrow();
        assert_eq!(lost, 0, "carts were lost, such as {}", ledger.lost_keys[0]);
        self.check_requests(scenario);
        assert!(counted == 0 || ledger.may_diverge, "{counted} states were counted as lost");
        self.check_backups();
    }

    /// Checks that only requests have failed that met a faulty replica, or the merge after a partition.
    fn check_requests(&self, scenario: &Scenario) {
        let faulty = self.traffic.faulty.borrow();
        let is_excused = |request: &UnknownOutcome| {
            let met_merge = scenario.may_split() && self.traffic.was_recovering(request.failed_at);
            met_merge || request.was_in_flight_at(&faulty)
        };

        let ledger = self.shop.ledger.borrow();
        let unexcused = ledger.unknown_outcomes.iter().filter(|request| !is_excused(request));
        let failed: Vec<_> = unexcused.map(|request| &request.text).chain(&ledger.failed_requests).collect();
        assert!(failed.is_empty(), "{} requests failed, such as {}", failed.len(), failed[0]);
    }

    /// Checks that the cluster has one actor for each key, and one backup unless there is only one replica.
    fn check_backups(&self) {
        let replicas = self.cluster.replicas();
        let stats: Vec<_> = replicas.iter().map(|replica| replica.app::<Keyed>().stats().unwrap()).collect();
        let keys: usize = stats.iter().map(|stats| stats.keys).sum();
        let backups: usize = stats.iter().map(|stats| stats.backups).sum();

        let expected_backups = if replicas.len() > 1 { KEYS } else { 0 };
        assert_eq!((keys, backups), (KEYS, expected_backups), "{stats:?}");
    }

    fn check_jobs(&self, scenario: &Scenario) {
        assert_eq!(self.shop.ledger.borrow().running_jobs, 1, "the singleton does not run");
        if scenario.is_never_ready() {
            let starts: u64 = self.bad_replicas.borrow().iter().map(job_starts).sum();
            assert_eq!(starts, 0, "a replica that was never ready has run a job");
        }

        let occurrences = self.occurrences.borrow();
        let next_occurrence = occurrences.last().unwrap() + JOB_PERIOD;
        assert!(next_occurrence >= unix_seconds(self.cluster.now()), "the job has stopped");
        if !scenario.crashes_or_hangs() {
            let are_consecutive = occurrences.is_sorted_by(|previous, next| *next == previous + JOB_PERIOD);
            assert!(are_consecutive, "{occurrences:?}");
        }
    }
}

fn job_starts(node: &Cluster) -> u64 {
    node.metrics().jobs.values().map(|job| job.events["started"]).sum()
}

fn unix_seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap().as_secs()
}

async fn run(cluster: TestCluster) {
    let scenario = Scenario::draw(cluster.seed());
    narrate(|| format!("{scenario:?}"));
    let trial = Trial::new(cluster.clone(), &scenario);
    cluster.start(scenario.replicas, trial.healthy_release()).await;
    trial.shop.fill(&cluster, KEYS).await;

    let are_logins_on = Rc::new(Cell::new(true));
    if !scenario.has_outage() {
        trial.logins.fill(&cluster).await;
        spawn(trial.logins.clone().send_traffic(cluster.clone(), are_logins_on.clone()));
    }
    trial.traffic.is_slow.set(scenario.has_slow_requests);
    spawn(trial.traffic.clone().run(cluster.clone(), trial.shop.clone()));
    sleep(secs(2)).await;

    trial.roll_out(&scenario).await;
    are_logins_on.set(false);
    trial.traffic.is_over.set(true);
    let recovery_time = if scenario.crashes_or_hangs() || scenario.has_outage() { secs(20) } else { secs(3) };
    sleep(LATEST_ALARM + recovery_time).await;

    trial.check_carts(&scenario).await;
    if !scenario.has_outage() {
        trial.check_jobs(&scenario);
        trial.logins.audit(&cluster);
    }
}

#[test]
fn bad_releases_cost_the_healthy_replicas_no_state_and_no_request() {
    // Consecutive seeds have different kinds of release.
    seeds(0..by_tier(9, 36, 2000)).run(|seed| TestCluster::run(seed, run));
}
