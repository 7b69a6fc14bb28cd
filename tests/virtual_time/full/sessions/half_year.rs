//! Months of traffic through all adapters on three replicas, whose clocks differ by up to ten minutes. Each day has a
//! deploy, a crash, a partition, a pause and several password changes. On some days, a bot with cookies fills the store.
//! Some handlers are spawned or aborted, and some requests are long polls.
//!
//! The budgets and the traffic are scaled down by the same factor. Only the tier `nightly` runs all 183 days.
//!
//! The checks have these excuses, which are limits in the manual:
//!
//! - Until a replica is back in contact, it may lack a login, and may accept a session that has ended.
//! - A full store evicts the sessions that have been unused for longest, so the users stay active during a flood.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use memberlist_tests::campaign::{by_tier, seeds};
use memberlist_tests::secs;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use self::traffic::{Browser, User};
use super::browser::Site;
use super::*;

mod traffic;

/// The factor by which the budgets and the traffic are scaled down.
const SCALE: usize = 1000;

/// The default of both budgets, and the part of a map's memory that does not grow with its entries.
const BUDGET: usize = 80 << 20;
const FIXED_MEMORY: usize = 17 << 10;

/// A crashed replica is replaced by one with the disk of one of this many earlier replicas, which is up to ten days old.
const OLD_DISKS: usize = 40;

/// The number of days between two floods.
const FLOOD_INTERVAL: usize = 8;

/// The sites are in the order of [`Adapter::ALL`].
#[derive(Clone)]
struct Replica {
    sliding: [Site; 3],
    /// These sites do not write a session that a request only reads.
    fixed: [Site; 3],
    disk: MemoryStore,
}

struct Simulation {
    cluster: TestCluster,
    rng: Xoshiro256PlusPlus,
    scale: usize,
    hour: usize,
    /// The replicas that get requests.
    serving: Vec<usize>,
    users: Vec<User>,
    /// The copies of cookies that must not work, each with the reason.
    ended: Vec<(Browser, &'static str)>,
    /// How many of those have been checked.
    checked: usize,
    old_disks: VecDeque<MemoryStore>,
    /// The disk of the next replica that starts. It gets a new disk otherwise.
    next_disk: Rc<RefCell<Option<MemoryStore>>>,
    /// The hour until which a replica may report that it has evicted the sessions of a flood.
    flooded_until: usize,
    /// How often the run has exercised each of its subjects.
    coverage: BTreeMap<&'static str, u64>,
    /// The hours in which each guarantee was broken.
    violations: BTreeMap<String, Vec<usize>>,
}

impl Simulation {
    fn new(cluster: TestCluster, scale: usize) -> Self {
        Self {
            rng: Xoshiro256PlusPlus::seed_from_u64(cluster.seed()),
            cluster,
            scale,
            hour: 0,
            serving: vec![0, 1, 2],
            users: Vec::new(),
            ended: Vec::new(),
            checked: 0,
            old_disks: VecDeque::new(),
            next_disk: Rc::default(),
            flooded_until: 0,
            coverage: BTreeMap::new(),
            violations: BTreeMap::new(),
        }
    }

    fn app(&self) -> impl AsyncFn(Cluster) -> Replica + use<> {
        let budget = BUDGET / self.scale + FIXED_MEMORY;
        let next_disk = self.next_disk.clone();
        async move |node| {
            let disk = next_disk.take().unwrap_or_default();
            let options = SessionOptions::new().max_bytes(budget).max_revocation_bytes(budget);
            let store = app_with(options.persist_in_memory(disk.clone()))(node.clone()).await;
            node.add_readiness_check(&store);

            let fixed = Adapter::ALL.map(|adapter| Site::new(adapter, store.clone()).with_ttl(Ttl::DAY));
            Replica { sliding: fixed.each_ref().map(|site| site.sliding(Ttl::DAY)), fixed, disk }
        }
    }

    fn replica(&self, number: usize) -> Replica {
        self.cluster.app(number)
    }

    fn cover(&mut self, subject: &'static str, count: u64) {
        *self.coverage.entry(subject).or_default() += count;
    }

    fn report(&mut self, violation: String) {
        self.violations.entry(violation).or_default().push(self.hour);
    }

    fn set_clock(&mut self, number: usize) {
        let offsets = [Duration::ZERO, SKEW, SKEW.mul_f64(self.rng.random())];
        self.cluster.set_clock(number, self.cluster.now() + offsets[self.rng.random_range(0..3)]);
    }

    fn retire(&mut self, number: usize) {
        let sessions = metrics(&self.cluster.node(number), "");
        let revoked = metrics(&self.cluster.node(number), ".revoked");
        assert!(sessions.bytes <= sessions.budget, "{sessions:?}");
        assert!(revoked.bytes <= revoked.budget, "{revoked:?}");
        if sessions.evictions_in_use > 0 && self.hour >= self.flooded_until {
            self.report("sessions in use were evicted without a flood".to_owned());
        }

        self.cover("evicted sessions", sessions.evictions);
        self.cover("evicted sessions of bots with cookies", sessions.evictions_in_use);
        self.cover("evicted revocations", revoked.evictions);
        self.old_disks.push_front(self.replica(number).disk);
        self.old_disks.truncate(OLD_DISKS);
    }

    async fn deploy(&mut self) {
        for number in 0..3 {
            self.retire(number);
        }
        self.cluster.rolling_deploy(self.app()).await;
        for number in 0..3 {
            self.set_clock(number);
        }
    }

    async fn crash(&mut self) {
        let number = self.rng.random_range(0..3);
        self.retire(number);
        self.cluster.kill(number).await;
        self.serving = vec![0, 1];
        self.visit().await;
        self.change_password().await;

        let disk = self.old_disks.remove(self.rng.random_range(0..self.old_disks.len()));
        self.next_disk.replace(disk);
        self.cluster.start(1, self.app()).await;
        self.set_clock(2);
        self.serving = vec![0, 1, 2];
    }

    async fn partition(&mut self) {
        self.cluster.partition(&[0], &[1, 2]);
        self.visit().await;
        self.change_password().await;
        self.log_in_beside(0).await;
        self.visit_lagging(0).await;
        self.use_ended().await;

        self.cluster.run_for(secs(self.rng.random_range(0..30))).await;
        self.cluster.heal();
        self.cluster.run_for(secs(45)).await;
    }

    async fn pause(&mut self) {
        let number = self.rng.random_range(0..3);
        let duration = secs(self.rng.random_range(1..40));
        let cluster = self.cluster.clone();
        self.serving.remove(number);
        let traffic = async {
            self.visit().await;
            self.change_password().await;
            self.log_in_beside(number).await;
        };
        tokio::join!(biased; cluster.pause(number, duration), traffic);

        // The requests that have waited for the replica run before it catches up.
        self.serving = vec![0, 1, 2];
        self.visit_lagging(number).await;
        self.use_ended().await;
        self.cluster.run_for(secs(45)).await;
    }

    async fn run_day(&mut self, has_flood: bool) {
        let events = rand::seq::index::sample(&mut self.rng, 24, 6).into_vec();
        for hour in 0..24 {
            if let Some(event) = events.iter().position(|time| *time == hour) {
                match event {
                    0 => self.deploy().await,
                    1 => self.crash().await,
                    2 => self.partition().await,
                    3 => self.pause().await,
                    4 if has_flood => self.flood().await,
                    _ => self.change_password().await,
                }
                self.abort_renewal().await;
                self.check_ended().await;
            }

            self.visit().await;
            self.log_users_in().await;
            self.run_bots().await;
            advance(&self.cluster, HOUR).await;
            self.hour += 1;
        }
    }
}

#[test]
fn no_login_fails_no_active_user_is_logged_out_and_no_ended_session_returns() {
    let days = by_tier(8, 8, 183);
    for seed in seeds(0..1) {
        TestCluster::run(seed, async |cluster| {
            let mut simulation = Simulation::new(cluster, SCALE);
            simulation.cluster.start(3, simulation.app()).await;
            for day in 0..days {
                simulation.run_day(day % FLOOD_INTERVAL == 0).await;
            }

            let Simulation { ended, coverage, violations, .. } = &simulation;
            println!("seed {seed}: {days} days, {} ended sessions, {coverage:?}", ended.len());
            violations.iter().for_each(|(violation, hours)| println!("{violation}, in the hours {hours:?}"));
            assert!(violations.is_empty(), "{:?}", violations.keys());
            assert!(coverage.values().min() > Some(&0), "the run is too short: {coverage:?}");
        });
    }
}
