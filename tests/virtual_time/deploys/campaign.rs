//! Randomized deploy tests. Each seed selects a cluster, a deploy, a load and a change between releases.
//!
//! A deploy that gives a successor enough time must lose nothing. In every other deploy, the loss counters
//! must equal the ledger. No cart ever gets a wrong or an outdated state, each timer fires once, and one job
//! runs at a time. The rules for shared values are in `values.rs` and `value_ledger.rs`. The rules for a
//! scheduled job are in `schedule_ledger.rs`.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use actix_memberlist::testing::{Deploy, DeployOrder, Replica, TestCluster};
use actix_memberlist::{Cluster, Config, LeaveReport};
use actix_memberlist_services::Keyed;
use memberlist_tests::campaign::{by_tier, narrate, seeds, spawn};
use memberlist_tests::{ms, secs};
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

use super::schedule_ledger::{self, ScheduleLedger};
use super::shop::{LATEST_ALARM, Release, Shop, Work, counted_losses};
use super::values::{self, Values, Version};

/// Enough keys that some slow carts share their slot with idle ones.
pub(super) const KEYS: usize = 200;

#[derive(Clone, Copy, Debug)]
pub(super) enum Load {
    Idle,
    Steady,
    /// Every other request takes this long.
    Slow(Duration),
    /// Every tenth request blocks the thread for this long.
    Blocking(Duration),
}

#[derive(Debug)]
struct Scenario {
    is_fenced: bool,
    replicas: usize,
    /// The number of members that do not run the application.
    bystanders: usize,
    /// The old and the new release.
    releases: (Release, Release),
    load: Load,
    hosting_delay: Duration,
    job_panics: u32,
    /// Whether a replica crashes just before the deploy.
    has_crash: bool,
}

impl Scenario {
    fn draw(rng: &mut Xoshiro256PlusPlus) -> Self {
        use Release::{Migrating, Plain, WithNote, WithOptions};
        let replicas = *[1, 1, 2, 2, 2, 3, 3, 3, 3, 10].choose(rng).unwrap();
        let slow_request_time = ms(rng.random_range(50..2800));
        let loads = [Load::Idle, Load::Steady, Load::Slow(slow_request_time), Load::Blocking(ms(40))];
        let releases =
            [(Plain, Plain), (Plain, WithNote), (WithNote, Plain), (Plain, WithOptions), (Plain, Migrating)];
        Self {
            is_fenced: rng.random(),
            replicas,
            bystanders: if rng.random_ratio(1, 100) { 100 } else { 0 },
            releases: *releases.choose(rng).unwrap(),
            load: *loads.choose(rng).unwrap(),
            hosting_delay: if rng.random_ratio(1, 4) {
                ms(rng.random_range(1..3000))
            } else {
                Duration::ZERO
            },
            job_panics: if rng.random_ratio(1, 4) { replicas as u32 + 1 } else { 0 },
            has_crash: replicas > 1 && rng.random_ratio(1, 12),
        }
    }

    /// Returns why this deploy may lose states, or `None` if it must not.
    fn excuse(&self, deploy: &Deploy) -> Option<&'static str> {
        let survivors = self.replicas - usize::from(self.has_crash);
        if stops_all_first(deploy, survivors) {
            Some("no successor")
        } else if self.hosting_delay > handoff_time(deploy) + deploy.ready_delay {
            Some("the successor hosts too late")
        } else {
            None
        }
    }

    fn may_fail_requests(&self, deploy: &Deploy) -> bool {
        let is_too_slow =
            matches!(self.load, Load::Slow(request_time) if request_time > handoff_time(deploy));
        self.has_crash || is_too_slow || self.excuse(deploy).is_some()
    }
}

fn handoff_time(deploy: &Deploy) -> Duration {
    // Actors get 60 % of the grace period. Requests still begin until the peers know of the leave.
    deploy.grace_period * 6 / 10 - ms(300)
}

/// Returns whether the deploy stops all of `replicas` replicas before it starts a successor.
pub(super) fn stops_all_first(deploy: &Deploy, replicas: usize) -> bool {
    let replaced = if deploy.rollback_halfway { replicas.div_ceil(2) } else { replicas };
    deploy.order != DeployOrder::StartFirst && deploy.batch_size.min(replaced) == replicas
}

/// Sends requests through the replicas that are ready, as a load balancer does, while `is_on`.
pub(super) async fn send_traffic(cluster: TestCluster, shop: Rc<Shop>, load: Load, is_on: Rc<Cell<bool>>) {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(cluster.seed());
    while is_on.get() {
        let work = match load {
            Load::Idle => return,
            Load::Slow(time) if rng.random() => Work::Slow(time),
            Load::Blocking(time) if rng.random_ratio(1, 10) => Work::Blocking(time),
            _ => Work::Quick,
        };
        let ready: Vec<_> = cluster.replicas().into_iter().filter(Replica::is_ready).collect();
        if let Some(replica) = ready.choose(&mut rng) {
            let key = rng.random_range(0..KEYS);
            let request = shop.add(&replica.app(), key, work);
            replica.spawn(request);
        }
        sleep(ms(rng.random_range(0..100))).await;
    }
}

/// The outcome of a run.
struct Outcome {
    /// Why states could be lost.
    excuse: Option<&'static str>,
    lost_states: u64,
    values: values::Outcome,
    schedule: schedule_ledger::Outcome,
}

/// One scenario on a cluster whose replicas run the shop, shared values and a scheduled job.
struct Trial {
    cluster: TestCluster,
    scenario: Scenario,
    shop: Rc<Shop>,
    values: Rc<Values>,
    schedule: Rc<ScheduleLedger>,
}

impl Trial {
    fn new(cluster: TestCluster, scenario: Scenario) -> Self {
        let shop = Shop::new(scenario.is_fenced);
        shop.ledger.borrow_mut().may_fail = scenario.has_crash;
        let values = Values::new(&cluster);
        let schedule = ScheduleLedger::new(&cluster);
        Self { cluster, scenario, shop, values, schedule }
    }

    fn app(&self, release: Release, version: Version) -> impl AsyncFn(Cluster) -> Keyed + use<> {
        let shop = self.shop.app(release);
        let shop_with_schedule = self.schedule.beside(shop);
        self.values.beside(shop_with_schedule, version)
    }

    /// Starts the old release, and creates its carts and shared values.
    async fn start_old_release(&self) {
        let Self { cluster, scenario, shop, values, .. } = self;
        let (old_release, _) = scenario.releases;
        cluster.start_bystanders(scenario.bystanders.max(values.plan.bystanders)).await;
        cluster.start(scenario.replicas, self.app(old_release, Version::Old)).await;
        sleep(secs(3)).await;

        shop.fill(cluster, KEYS).await;
        values.fill().await;
    }

    async fn crash(&self, victim: usize) {
        self.values.note_crash(&self.cluster.node(victim));
        self.schedule.note_crash(&self.cluster.node(victim));
        self.cluster.kill(victim).await;
    }

    async fn deploy_new_release(&self, deploy: &Deploy) -> Vec<LeaveReport> {
        let Self { cluster, scenario, shop, values, schedule } = self;
        let (_, new_release) = scenario.releases;
        if new_release == Release::WithOptions {
            cluster
                .configure(|builder| builder.config(Config { max_message_size: 1 << 20, ..Config::lan() }));
        }
        shop.hosting_delay.set(scenario.hosting_delay);
        shop.job_panics.set(scenario.job_panics);
        values.begin_deploy(deploy);
        schedule.begin_deploy(deploy);

        let reports = cluster.deploy(deploy, self.app(new_release, Version::New)).await;
        narrate(|| format!("deployed: {reports:?}"));
        reports
    }

    /// Checks the shared values, the carts and the jobs, right after the traffic has ended.
    async fn audit(&self, deploy: &Deploy, reports: &[LeaveReport]) -> Outcome {
        let Self { cluster, scenario, shop, values, schedule } = self;

        // The audit must run before the latest writes expire.
        sleep(ms(200)).await;
        let values_outcome = values.audit(reports);

        // After a crash, wait for the lease to expire and for the handoff to a dead successor to time out.
        let settling_time = if scenario.has_crash { secs(45) } else { LATEST_ALARM };
        sleep(settling_time).await;
        let excuse = scenario.excuse(deploy);
        let lost = shop.audit(cluster, KEYS).await;
        assert!(lost == 0 || excuse.is_some(), "{lost} states were lost in a planned deploy");
        check_counts(cluster, reports, lost);
        check_requests_and_job(scenario, deploy, shop);

        if scenario.has_crash && cluster.replicas().len() == 1 {
            // After a crash during a run, the job waits up to a minute for a second replica.
            sleep(secs(60)).await;
        }
        let schedule_outcome = schedule.audit(reports);

        Outcome { excuse, lost_states: lost, values: values_outcome, schedule: schedule_outcome }
    }
}

async fn run(cluster: TestCluster) -> Outcome {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(!cluster.seed());
    let trial = Trial::new(cluster, Scenario::draw(&mut rng));
    let Trial { cluster, scenario, shop, values, schedule } = &trial;
    trial.start_old_release().await;

    let mut deploy = cluster.random_deploy();
    if rng.random_ratio(1, 25) {
        deploy.batch_size = usize::MAX;
    }
    // The old release cannot read what a migration writes.
    deploy.rollback_halfway &= scenario.releases.1 != Release::Migrating;
    narrate(|| format!("{scenario:?}\n{:?}\n{:?}\n{deploy:?}", values.plan, schedule.plan));

    let is_traffic_on = Rc::new(Cell::new(true));
    spawn(send_traffic(cluster.clone(), shop.clone(), scenario.load, is_traffic_on.clone()));
    spawn(values.clone().send_traffic(is_traffic_on.clone()));
    sleep(ms(rng.random_range(0..1000))).await;

    if scenario.has_crash {
        let victim = rng.random_range(0..scenario.replicas);
        trial.crash(victim).await;
    }
    let reports = trial.deploy_new_release(&deploy).await;
    sleep(secs(4)).await;
    is_traffic_on.set(false);

    let outcome = trial.audit(&deploy, &reports).await;
    values.return_old_disks().await;
    values.run_outage(&deploy).await;
    outcome
}

fn check_requests_and_job(scenario: &Scenario, deploy: &Deploy, shop: &Shop) {
    let ledger = shop.ledger.borrow();
    assert_eq!(ledger.running_jobs, 1, "the job does not run after the deploy");

    // If several hosts leave together, or no other host is available yet, a request may reach a host just as
    // it leaves.
    let may_meet_leave = deploy.batch_size > 1 || scenario.replicas == 1;
    let is_expected = |error: &&String| may_meet_leave && error.ends_with("the peer has left");
    let failed: Vec<_> = ledger.failed_requests.iter().filter(|error| !is_expected(error)).collect();
    assert!(scenario.may_fail_requests(deploy) || failed.is_empty(), "requests failed: {failed:?}");
}

/// Checks the metrics and the leave reports against the ledger. Only the uncertain states may be counted in excess.
fn check_counts(cluster: &TestCluster, reports: &[LeaveReport], lost: u64) {
    let reported: u64 = reports.iter().map(|report| report.lost_states).sum();
    let uncertain: u64 = reports.iter().map(|report| report.uncertain_states).sum();
    assert_eq!(counted_losses(cluster), reported, "the loss counters differ from the leave reports");
    assert!((reported - uncertain..=reported).contains(&lost), "{lost} states were lost: {reports:?}");
}

#[test]
fn planned_deploys_lose_nothing_and_all_other_losses_are_counted() {
    let outcomes = seeds(0..by_tier(6, 24, 2000)).run(|seed| TestCluster::run(seed, run));

    let mut summary = BTreeMap::<_, (u64, u64)>::new();
    for Outcome { excuse, lost_states, values, schedule } in &outcomes {
        for (subject, excuse, lost) in [
            ("states", *excuse, *lost_states),
            ("values", values.excuse, values.lost_values),
            ("occurrences", schedule.excuse, schedule.missed_occurrences),
        ] {
            let (runs, all_lost) = summary.entry((subject, excuse.unwrap_or("planned"))).or_default();
            *runs += 1;
            *all_lost += lost;
        }
    }

    let complete_flushes: u64 = outcomes.iter().map(|outcome| outcome.values.complete_flushes).sum();
    let interrupted_runs: u64 = outcomes.iter().map(|outcome| outcome.schedule.interrupted_runs).sum();
    println!("runs and losses: {summary:?}\ncomplete flushes: {complete_flushes}");
    println!("interrupted runs of the scheduled job: {interrupted_runs}");
}
