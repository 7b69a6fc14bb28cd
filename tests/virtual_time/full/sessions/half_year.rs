//! Months of traffic through all adapters on three replicas, whose clocks differ by up to ten minutes. Each day has a
//! deploy, a crash, a partition, a pause and several password changes. On some days, a bot with cookies fills the store.
//! Some handlers are spawned or aborted, and some requests are long polls.
//!
//! Half of the seeds use the default options. The other seeds save the sessions, and some scale the budgets down by
//! the same factor as the traffic. Only the tier `nightly` runs all 183 days.
//!
//! The checks allow one exception, which the manual lists as a limit: until a replica is back in contact, it may lack a
//! login, and may accept a session that has ended.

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

/// The default memory budget of the sessions, and of the revocations.
const BUDGET: usize = 80 << 20;

/// The part of a map's memory that does not grow with its entries.
const FIXED_MEMORY: usize = 17 << 10;

/// A crashed replica is replaced by one with the disk of one of this many earlier replicas, which is up to ten days old.
const OLD_DISKS: usize = 40;

/// The number of days between two floods.
const FLOOD_INTERVAL: usize = 8;

/// The options of the store in one run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Setup {
    Default,
    SavedWithStrictCheck,
    SavedWithSmallBudgets,
}

/// The seed selects one of these.
const SETUPS: [Setup; 4] =
    [Setup::SavedWithSmallBudgets, Setup::Default, Setup::SavedWithStrictCheck, Setup::Default];

/// An incident, which happens before the usual traffic of its hour.
#[derive(Clone, Copy)]
enum Event {
    Deploy,
    Crash,
    Partition,
    Pause,
    Flood,
    PasswordChange,
}

/// The sites are in the order of [`Adapter::ALL`].
#[derive(Clone)]
struct Replica {
    /// These sites extend a session at every request.
    sliding: [Site; Adapter::ALL.len()],
    /// These sites do not write a session that a request only reads.
    fixed: [Site; Adapter::ALL.len()],
    disk: MemoryStore,
}

struct Simulation {
    cluster: TestCluster,
    rng: Xoshiro256PlusPlus,
    setup: Setup,
    scale: usize,
    hour: usize,
    /// The replicas that get requests.
    serving: Vec<usize>,
    users: Vec<User>,
    /// The copies of cookies that must not work, each with the reason.
    ended: Vec<(Browser, &'static str)>,
    /// How many entries of `ended` have been checked.
    checked: usize,
    /// The disks of the replicas that have stopped, newest first.
    old_disks: VecDeque<MemoryStore>,
    /// The disk of the next replica that starts. It gets a new disk otherwise.
    next_disk: Rc<RefCell<Option<MemoryStore>>>,
    /// How often the run has exercised each of its subjects.
    coverage: BTreeMap<&'static str, u64>,
    /// The hours in which each guarantee was broken.
    violations: BTreeMap<String, Vec<usize>>,
}

impl Simulation {
    fn new(cluster: TestCluster, scale: usize) -> Self {
        Self {
            rng: Xoshiro256PlusPlus::seed_from_u64(cluster.seed()),
            setup: SETUPS[cluster.seed() as usize % SETUPS.len()],
            cluster,
            scale,
            hour: 0,
            serving: vec![0, 1, 2],
            users: Vec::new(),
            ended: Vec::new(),
            checked: 0,
            old_disks: VecDeque::new(),
            next_disk: Rc::default(),
            coverage: BTreeMap::new(),
            violations: BTreeMap::new(),
        }
    }

    /// Returns the function that starts the application on a node.
    fn app(&self) -> impl AsyncFn(Cluster) -> Replica + use<> {
        let budget = BUDGET / self.scale + FIXED_MEMORY;
        let next_disk = self.next_disk.clone();
        let setup = self.setup;
        async move |node| {
            let disk = next_disk.take().unwrap_or_default();
            let saved = SessionOptions::new().persist_in_memory(disk.clone());
            let options = match setup {
                Setup::Default => SessionOptions::new(),
                Setup::SavedWithStrictCheck => saved.with_readiness_check(),
                Setup::SavedWithSmallBudgets => saved.max_bytes(budget).max_revocation_bytes(budget),
            };
            let store = app_with(options)(node).await;

            let fixed = Adapter::ALL.map(|adapter| Site::new(adapter, store.clone()).with_ttl(Ttl::DAY));
            let sliding = fixed.each_ref().map(|site| site.sliding(Ttl::DAY));
            Replica { sliding, fixed, disk }
        }
    }

    fn replica(&self, number: usize) -> Replica {
        self.cluster.app(number)
    }

    /// Counts how often the run has exercised `subject`. The test fails if the total of a subject remains zero.
    fn cover(&mut self, subject: &'static str, count: u64) {
        *self.coverage.entry(subject).or_default() += count;
    }

    /// Like [`Self::cover`], for one opportunity to exercise `subject`.
    fn cover_if(&mut self, subject: &'static str, is_exercised: bool) {
        self.cover(subject, u64::from(is_exercised));
    }

    fn report(&mut self, violation: String) {
        self.violations.entry(violation).or_default().push(self.hour);
    }

    /// Sets a replica's clock ahead by nothing, by [`SKEW`], or by a random part of it.
    fn skew_clock(&mut self, number: usize) {
        let random_offset = SKEW.mul_f64(self.rng.random());
        let offsets = [Duration::ZERO, SKEW, random_offset];
        let offset = offsets[self.rng.random_range(0..offsets.len())];
        self.cluster.set_clock(number, self.cluster.now() + offset);
    }

    /// Checks the metrics of a replica that is about to stop, and keeps its disk.
    fn retire(&mut self, number: usize) {
        let sessions = metrics(&self.cluster.node(number), "");
        let revoked = metrics(&self.cluster.node(number), ".revoked");
        assert!(sessions.bytes <= sessions.budget, "{sessions:?}");
        assert!(revoked.bytes <= revoked.budget, "{revoked:?}");
        if sessions.evictions_in_use > 0 {
            self.report("protected sessions were evicted".to_owned());
        }

        if self.setup == Setup::SavedWithSmallBudgets {
            self.cover("evicted sessions", sessions.evictions);
            self.cover("evicted revocations", revoked.evictions);
        }

        self.old_disks.push_front(self.replica(number).disk);
        self.old_disks.truncate(OLD_DISKS);
    }

    async fn deploy(&mut self) {
        for number in 0..3 {
            self.retire(number);
        }
        self.cluster.rolling_deploy(self.app()).await;
        for number in 0..3 {
            self.skew_clock(number);
        }
    }

    /// Kills a replica, sends traffic to the other two, and starts a replacement with an old disk.
    async fn crash(&mut self) {
        let number = self.rng.random_range(0..3);
        self.retire(number);
        self.cluster.kill(number).await;
        self.serving = vec![0, 1];
        self.visit().await;
        self.change_password().await;

        let disk_index = self.rng.random_range(0..self.old_disks.len());
        let disk = self.old_disks.remove(disk_index);
        self.next_disk.replace(disk);
        self.cluster.start(1, self.app()).await;
        self.skew_clock(2);
        self.serving = vec![0, 1, 2];
    }

    /// Separates replica 0 from its peers for a while, during which all replicas get requests.
    async fn partition(&mut self) {
        self.cluster.partition(&[0], &[1, 2]);
        self.visit().await;
        self.change_password().await;
        self.log_in_beside(0).await;
        self.visit_lagging(0).await;
        self.use_ended().await;

        let time_until_heal = secs(self.rng.random_range(0..30));
        self.cluster.run_for(time_until_heal).await;
        self.cluster.heal();
        self.cluster.run_for(secs(45)).await;
    }

    /// Pauses a replica, while the other two get the traffic.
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

    async fn run_event(&mut self, event: Event) {
        match event {
            Event::Deploy => self.deploy().await,
            Event::Crash => self.crash().await,
            Event::Partition => self.partition().await,
            Event::Pause => self.pause().await,
            Event::Flood => self.flood().await,
            Event::PasswordChange => self.change_password().await,
        }
        self.abort_renewal().await;
        self.check_ended().await;
    }

    /// Runs 24 hours of traffic. Each of the day's events happens in a different random hour.
    async fn run_day(&mut self, has_flood: bool) {
        let events = [
            Event::Deploy,
            Event::Crash,
            Event::Partition,
            Event::Pause,
            if has_flood { Event::Flood } else { Event::PasswordChange },
            Event::PasswordChange,
        ];
        let event_hours = rand::seq::index::sample(&mut self.rng, 24, events.len()).into_vec();

        for hour in 0..24 {
            if let Some(index) = event_hours.iter().position(|event_hour| *event_hour == hour) {
                self.run_event(events[index]).await;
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
fn no_login_fails_no_user_is_logged_out_and_no_ended_session_returns() {
    let days = by_tier(8, 8, 183);
    for seed in seeds(0..by_tier(2, 4, 2)) {
        TestCluster::run(seed, async |cluster| {
            let mut simulation = Simulation::new(cluster, SCALE);
            simulation.cluster.start(3, simulation.app()).await;
            for day in 0..days {
                simulation.run_day(day % FLOOD_INTERVAL == 0).await;
            }

            let Simulation { ended, coverage, violations, .. } = &simulation;
            println!("seed {seed}: {days} days, {} ended sessions, {coverage:?}", ended.len());
            for (violation, hours) in violations {
                println!("{violation}, in the hours {hours:?}");
            }
            assert!(violations.is_empty(), "{:?}", violations.keys());
            assert!(coverage.values().min() > Some(&0), "the run is too short: {coverage:?}");
        });
    }
}
