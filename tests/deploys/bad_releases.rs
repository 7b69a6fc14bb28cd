//! Randomized deploys of bad releases. Each seed selects a cluster, a release and the course of its rollout.
//!
//! The healthy replicas lose no cart and no login, and fail no request. The only exception is a key that was
//! assigned to a replica that crashed or hung, because a cart has no second copy. A replica that never becomes
//! ready runs no job.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::panic::catch_unwind;
use std::rc::Rc;
use std::time::{Duration, UNIX_EPOCH};

use actix_memberlist::testing::{Deploy, FailedDeploy, ReleaseFault, Replica, StartupFault, TestCluster};
use actix_memberlist::{Cluster, MapOptions};
use actix_memberlist_services::{Keyed, Run, Schedule, Services};
use memberlist_tests::campaign::{seeds, spawn};
use memberlist_tests::log::Log;
use memberlist_tests::{ms, secs};
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

use super::campaign::{KEYS, Load, send_traffic};
use super::logins::{self, Logins};
use super::service::{fail_startup, healthy, never_ready, serve};
use super::shop::{LATEST_ALARM, Release, Shop, Work, counted_losses};

/// The number of seeds if `BAD_RELEASE_SEEDS` is not set. Consecutive seeds have different kinds of release.
const SEEDS: u64 = if cfg!(feature = "full") { 24 } else { 12 };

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
}

#[derive(Debug)]
struct Scenario {
    is_fenced: bool,
    replicas: usize,
    release: NewRelease,
    deploy: FailedDeploy,
}

impl Scenario {
    fn draw(seed: u64) -> Self {
        let rng = &mut Xoshiro256PlusPlus::seed_from_u64(seed);
        let time = ms(rng.random_range(0..8000));
        let releases = [
            NewRelease::FailsAtStartup(time),
            NewRelease::NeverReady,
            NewRelease::Has(ReleaseFault::CrashesAfter(time)),
            NewRelease::Has(ReleaseFault::Slow(ms(400))),
            NewRelease::Has(ReleaseFault::BlocksAfter(time)),
            NewRelease::JoinsLate,
            NewRelease::Green,
            NewRelease::SmallBudget(rng.random_range(1000..30_000)),
            NewRelease::ShortTtl(secs(1) + time),
            NewRelease::Has(ReleaseFault::ClockAhead(CLOCK_ERROR)),
            NewRelease::Has(ReleaseFault::ClockBehind(CLOCK_ERROR)),
            NewRelease::Has(ReleaseFault::WrongKey),
        ];
        let (release, mut deploy) = (releases[seed as usize % releases.len()], FailedDeploy::default());
        deploy.fault = if let NewRelease::Has(fault) = release { Some(fault) } else { None };
        deploy.duration = ms(rng.random_range(25_000..45_000));
        (deploy.keeps_name, deploy.evicts_old_replica) = (rng.random(), rng.random_ratio(2, 3));
        Self { is_fenced: rng.random(), replicas: *[2, 2, 3, 3, 5].choose(rng).unwrap(), release, deploy }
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
    /// The replicas of the bad release, and the keys that were ever assigned to them.
    bad_replicas: RefCell<Vec<Cluster>>,
    exposed_keys: RefCell<BTreeSet<String>>,
}

impl Trial {
    /// Starts the application. Only the bad release has `login_options`.
    async fn start_app(self: Rc<Self>, node: Cluster, login_options: Option<MapOptions>) -> Keyed {
        let carts = self.clone().start_work(&node).await;
        self.logins.open(&node, login_options).await;
        carts
    }

    /// Starts the jobs and the carts.
    async fn start_work(self: Rc<Self>, node: &Cluster) -> Keyed {
        let (services, trial) = (Services::start(node).await.unwrap(), self.clone());
        let record = move |run: Run| {
            trial
                .occurrences
                .borrow_mut()
                .push(run.scheduled_for().duration_since(UNIX_EPOCH).unwrap().as_secs());
        };
        let schedule = Schedule::every(secs(JOB_PERIOD));
        let job = match self.shop.lease_store.clone() {
            None => services.schedule("report", schedule).start(async move |run| record(run)).await,
            Some(store) => {
                services
                    .fenced(store)
                    .schedule("report", schedule)
                    .start(async move |run, _| record(run))
                    .await
            }
        };
        job.unwrap().detach();
        let carts = self.shop.app(Release::Plain)(node.clone()).await;
        node.add_readiness_check(&carts);
        carts
    }

    fn healthy_release(self: &Rc<Self>) -> impl AsyncFn(Cluster) -> Keyed + use<> {
        let trial = self.clone();
        healthy(async move |node| trial.clone().start_app(node, None).await)
    }

    async fn roll_out(self: &Rc<Self>, scenario: &Scenario) {
        let (trial, release) = (self.clone(), scenario.release);
        match release {
            NewRelease::JoinsLate => self.join_late().await,
            NewRelease::Green => self.switch_to_green(scenario.replicas).await,
            _ => {
                let app = async move |node: Cluster| {
                    trial.bad_replicas.borrow_mut().push(node.clone());
                    let options = match release {
                        NewRelease::SmallBudget(bytes) => logins::options().max_bytes(bytes),
                        NewRelease::ShortTtl(ttl) => logins::options().ttl(ttl),
                        _ => logins::options(),
                    };
                    let app = trial.clone().start_app(node.clone(), Some(options));
                    match release {
                        NewRelease::FailsAtStartup(time) => return fail_startup(&node, time, app).await,
                        NewRelease::NeverReady => never_ready(&node),
                        _ => {}
                    }
                    Ok(serve(&node, secs(2), app).await)
                };
                self.cluster.failed_deploy(&scenario.deploy, app).await;
            }
        }
    }

    async fn join_late(self: &Rc<Self>) {
        let (trial, mut deploy) = (self.clone(), Deploy::default());
        deploy.startup_fault = Some(StartupFault::Dial);
        let app = async move |node: Cluster| {
            let carts = trial.clone().start_work(&node).await;
            (0..KEYS).for_each(|key| _ = spawn(trial.shop.add(&carts, key, Work::Quick)));
            trial.logins.open(&node, None).await;
            carts
        };
        self.cluster.deploy(&deploy, healthy(app)).await;
    }

    async fn switch_to_green(self: &Rc<Self>, replicas: usize) {
        let blue = self.cluster.replicas();
        self.cluster.start(replicas, self.healthy_release()).await;
        for number in 0..replicas {
            self.cluster.drain(number).await;
        }
        sleep(secs(10)).await;
        let runs = || blue.iter().map(|replica| job_starts(replica.node())).sum::<u64>();
        let before = runs();
        sleep(secs(3 * JOB_PERIOD)).await;
        assert_eq!(runs(), before, "a drained replica has run a job");
        for replica in &blue {
            let running = replica.node().metrics().jobs["sweep"].running;
            assert_eq!((replica.app::<Keyed>().stats().unwrap().states, running), (0, 0), "{replica:?}");
            self.cluster.kill(0).await;
        }
    }

    async fn watch_placement(self: Rc<Self>, is_on: Rc<Cell<bool>>) {
        while is_on.get() {
            let bad = self.bad_replicas.borrow().last().map(|node| node.view().local().id.clone());
            let observer = self.cluster.replicas().into_iter().find(Replica::is_ready);
            if let (Some(_), Some(observer)) = (&bad, observer) {
                let (carts, keys) = (observer.app::<Keyed>(), (0..KEYS).map(|key| format!("user-{key}")));
                self.exposed_keys.borrow_mut().extend(keys.filter(|key| carts.at(key).node() == bad));
            }
            sleep(ms(100)).await;
        }
    }

    async fn check_carts(&self, scenario: &Scenario) {
        let (lost, counted) = (self.shop.audit(&self.cluster, KEYS).await, counted_losses(&self.cluster));
        let (ledger, exposed) = (self.shop.ledger.borrow(), self.exposed_keys.borrow());
        let is_spared = |text: &&String| !exposed.contains(text.split(':').next().unwrap());
        let (wrongly_lost, failed): (Vec<_>, Vec<_>) = (
            ledger.lost_keys.iter().filter(is_spared).collect(),
            ledger.failed_requests.iter().filter(is_spared).collect(),
        );
        assert!(
            wrongly_lost.is_empty(),
            "{} carts were lost, such as {}",
            wrongly_lost.len(),
            wrongly_lost[0]
        );
        assert!(failed.is_empty(), "{} requests failed, such as {}", failed.len(), failed[0]);
        // A process that crashes cannot count its own losses.
        assert!(
            counted == lost || scenario.crashes_or_hangs() && counted < lost,
            "{counted} of {lost} losses"
        );
    }

    fn check_jobs(&self, scenario: &Scenario) {
        assert_eq!(self.shop.ledger.borrow().running_jobs, 1, "the singleton does not run");
        if scenario.is_never_ready() {
            let starts: u64 = self.bad_replicas.borrow().iter().map(job_starts).sum();
            assert_eq!(starts, 0, "a replica that was never ready has run a job");
        }
        let (occurrences, now) = (self.occurrences.borrow(), self.cluster.now().duration_since(UNIX_EPOCH));
        assert!(occurrences.last().unwrap() + JOB_PERIOD >= now.unwrap().as_secs(), "the job has stopped");
        if !scenario.crashes_or_hangs() {
            assert!(occurrences.windows(2).all(|pair| pair[1] == pair[0] + JOB_PERIOD), "{occurrences:?}");
        }
    }
}

fn job_starts(node: &Cluster) -> u64 {
    node.metrics().jobs.values().map(|job| job.events["started"]).sum()
}

async fn run(cluster: TestCluster) {
    let scenario = Scenario::draw(cluster.seed());
    let (logins, occurrences, bad_replicas, exposed_keys) = Default::default();
    let shop = Shop::new(scenario.is_fenced);
    let trial =
        Rc::new(Trial { cluster: cluster.clone(), shop, logins, occurrences, bad_replicas, exposed_keys });
    cluster.start(scenario.replicas, trial.healthy_release()).await;
    trial.shop.fill(&cluster, KEYS).await;
    trial.logins.fill(&cluster).await;

    let is_on = Rc::new(Cell::new(true));
    spawn(send_traffic(cluster.clone(), trial.shop.clone(), Load::Steady, is_on.clone()));
    spawn(trial.logins.clone().send_traffic(cluster.clone(), is_on.clone()));
    if scenario.crashes_or_hangs() {
        spawn(trial.clone().watch_placement(is_on.clone()));
    }
    sleep(secs(2)).await;
    trial.roll_out(&scenario).await;
    is_on.set(false);
    sleep(LATEST_ALARM + secs(if scenario.crashes_or_hangs() { 35 } else { 1 })).await;
    trial.check_carts(&scenario).await;
    trial.check_jobs(&scenario);
    trial.logins.audit(&cluster);
}

#[test]
fn bad_releases_cost_the_healthy_replicas_no_state_and_no_request() {
    let (seeds, is_printed) = seeds("BAD_RELEASE", SEEDS);
    let has_failed = |seed: &u64| {
        let run_seed = || catch_unwind(|| TestCluster::run(*seed, run)).is_err();
        let has_failed = if is_printed {
            Log::during(|log| {
                let has_failed = run_seed();
                log.lines().iter().for_each(|line| println!("{} {}", line.text, line.fields));
                has_failed
            })
        } else {
            run_seed()
        };
        if has_failed {
            println!("seed {seed} failed: {:?}", Scenario::draw(*seed));
        }
        has_failed
    };
    let failed: Vec<_> = seeds.filter(has_failed).collect();
    assert!(failed.is_empty(), "BAD_RELEASE_SEED: {failed:?}");
}
