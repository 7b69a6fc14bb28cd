//! A cluster of an application's replicas, for tests in virtual time.

use std::cell::RefCell;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use actix::{Arbiter, System};
use futures_util::future::LocalBoxFuture;
use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;
use tokio::time::sleep;

use self::environment::{Dns, Identity, WallClock};
use self::replica::Application;
use crate::network::Network;
use crate::network::memory::{Link, MemoryNetwork};
use crate::runtime::tasks::join_all;
use crate::{Cluster, ClusterBuilder, LeaveReport};

mod deploy;
mod drain;
mod environment;
mod failed_deploy;
mod replica;
mod tasks;

pub use self::deploy::{Deploy, DeployOrder, StartupFault};
pub use self::failed_deploy::{FailedDeploy, ReleaseFault};
pub use self::replica::Replica;
pub use self::tasks::TaskSet;

/// The environment variable that holds a random seed. If it is set, a cluster test runs with only that seed.
const SEED_VARIABLE: &str = "MEMBERLIST_TEST_SEED";

/// How long a new replica's connections are refused under `StartupFault::Dial`. This simulates a network
/// policy that takes effect late.
const DIAL_FAULT_DURATION: Duration = Duration::from_secs(5);

/// Runs replicas of an application on an in-memory network, in virtual time. Requires the feature `testing`.
///
/// An application is an async function that receives a started node. Its return value, such as a handle to
/// keyed actors, is available through [`app`](Self::app). The actors and tasks that the application starts
/// belong to its replica, and are paused and stopped with that replica.
///
/// Time advances only while all tasks are idle, so a test never waits, but it does all periodic work. Test
/// runs with the same random seed are identical. The application must use `actix::clock` or `tokio::time` to
/// sleep, and [`Cluster::now`] to read the wall clock.
///
/// Replicas are numbered from 0, oldest first. When a replica stops, the later replicas are renumbered.
/// Methods that take a replica number panic if there is no such replica. Clones of a `TestCluster` control
/// the same cluster, so one task can send traffic while another task deploys.
///
/// ```
/// use actix_memberlist::Cluster;
/// use actix_memberlist::testing::TestCluster;
///
/// async fn app_v1(_node: Cluster) -> &'static str {
///     "v1"
/// }
///
/// async fn app_v2(_node: Cluster) -> &'static str {
///     "v2"
/// }
///
/// // In a test file, write `#[actix_memberlist::cluster_test]` above this function instead of calling `run`.
/// async fn all_replicas_are_replaced(cluster: TestCluster) {
///     cluster.start(3, app_v1).await;
///     cluster.rolling_deploy(app_v2).await;
///     assert_eq!(cluster.app::<&str>(0), "v2");
/// }
///
/// TestCluster::run(1, all_replicas_are_replaced);
/// ```
#[derive(Clone)]
pub struct TestCluster(Rc<TestClusterState>);

type Configure = Rc<dyn Fn(ClusterBuilder) -> ClusterBuilder>;

struct TestClusterState {
    seed: u64,
    network: MemoryNetwork,
    dns: Dns,
    rng: RefCell<Xoshiro256PlusPlus>,
    configure: RefCell<Configure>,
    /// Every replica that was started, oldest first.
    replicas: RefCell<Vec<Replica>>,
    bystanders: RefCell<Vec<Cluster>>,
}

impl fmt::Debug for TestCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestCluster").field("seed", &self.0.seed).field("replicas", &self.replicas()).finish()
    }
}

impl TestCluster {
    /// Runs a test with an empty cluster, in a new actix system with a virtual clock. The random seed `seed`
    /// determines network latencies, the protocol's random choices and
    /// [`random_deploy`](Self::random_deploy).
    ///
    /// # Panics
    /// Panics if called inside another async runtime.
    pub fn run<T>(seed: u64, test: impl AsyncFnOnce(Self) -> T) -> T {
        let mut result = None;
        let slot = &mut result;
        Self::run_boxed(
            seed,
            Box::new(move |cluster| Box::pin(async move { *slot = Some(test(cluster).await) })),
        );
        result.unwrap_or_else(|| unreachable!("the test has finished"))
    }

    /// The non-generic part of [`run`](Self::run), so that each test does not compile the runtime again.
    fn run_boxed<'a>(seed: u64, test: Box<dyn FnOnce(Self) -> LocalBoxFuture<'a, ()> + 'a>) {
        let runtime = || {
            let built =
                tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
            built.unwrap_or_else(|error| panic!("cannot create a runtime: {error}"))
        };
        System::with_tokio_rt(runtime).block_on(async {
            let cluster = Self::new(seed);
            test(cluster.clone()).await;
            cluster.shut_down().await;
        });
    }

    /// Implements [`cluster_test`](crate::cluster_test). Runs the test once for each random seed in
    /// `0..count`, and stops at the first failure.
    #[doc(hidden)]
    #[allow(clippy::print_stderr, reason = "the test runner shows this beside the failure")]
    pub fn run_seeds<T>(count: u64, test: impl AsyncFn(Self) -> T, is_failure: impl Fn(&T) -> bool) -> T {
        let (mut seed, last) = match std::env::var(SEED_VARIABLE).ok().filter(|text| !text.trim().is_empty())
        {
            None => (0, count.saturating_sub(1)),
            Some(text) => match text.trim().parse() {
                Ok(seed) => (seed, seed),
                Err(_) => panic!("{SEED_VARIABLE} must be a number, but is {text:?}"),
            },
        };
        loop {
            let outcome = catch_unwind(AssertUnwindSafe(|| Self::run(seed, &test)));
            let has_failed = outcome.as_ref().map_or(true, &is_failure);
            if has_failed {
                eprintln!("To repeat the run that failed, set {SEED_VARIABLE}={seed}");
            }
            if has_failed || seed == last {
                return outcome.unwrap_or_else(|panic| resume_unwind(panic));
            }
            seed += 1;
        }
    }

    fn new(seed: u64) -> Self {
        let network = MemoryNetwork::new(seed);
        network.set_default(Link {
            latency: Duration::from_micros(200)..Duration::from_millis(2),
            ..Link::default()
        });
        Self(Rc::new(TestClusterState {
            seed,
            network,
            dns: Dns::default(),
            rng: RefCell::new(Xoshiro256PlusPlus::seed_from_u64(seed)),
            configure: RefCell::new(Rc::new(|builder| builder)),
            replicas: RefCell::default(),
            bystanders: RefCell::default(),
        }))
    }

    async fn shut_down(&self) {
        for replica in self.0.replicas.take() {
            replica.kill().await;
        }
        for node in self.0.bystanders.take() {
            node.shutdown().await;
        }
    }

    /// Sets a function that customizes node builders, for example to set a `Config` or tags. The function
    /// applies to every node that starts after this call. It must not change the address, the network, the
    /// seeds or the arbiter.
    pub fn configure(&self, configure: impl Fn(ClusterBuilder) -> ClusterBuilder + 'static) {
        self.0.configure.replace(Rc::new(configure));
    }

    /// Starts `count` more replicas concurrently, and waits until they are ready. A replica is ready when all
    /// of these conditions hold:
    ///
    /// - `app` has returned.
    /// - The node has joined the cluster.
    /// - The node's [readiness checks](Cluster::add_readiness_check) have passed.
    ///
    /// # Panics
    /// Panics if a node cannot start, if `app` panics, or if a replica is not ready after ten minutes.
    pub async fn start<T: 'static>(&self, count: usize, app: impl AsyncFn(Cluster) -> T + 'static) {
        let app = replica::erase(app);
        self.start_replicas(
            (0..count).map(|_| (self.0.dns.new_identity("replica"), app.clone())).collect(),
            None,
        )
        .await;
    }

    /// Starts `count` nodes that join the cluster but run no application. These nodes are not replicas, so
    /// deploys do not replace them.
    ///
    /// # Panics
    /// Panics if a node cannot start, or has not joined after ten minutes.
    pub async fn start_bystanders(&self, count: usize) {
        for _ in 0..count {
            let identity = self.0.dns.new_identity("bystander");
            if self.0.bystanders.borrow().is_empty() {
                self.0.dns.publish(identity.addr);
            }
            let (node, _) = self.start_node(&identity, None, None).await;
            self.0.bystanders.borrow_mut().push(node.clone());
            replica::wait_until_ready(&node).await;
        }
    }

    async fn start_replicas(
        &self,
        new: Vec<(Identity, Application)>,
        fault: Option<StartupFault>,
    ) -> Vec<Replica> {
        let mut replicas = Vec::new();
        for (identity, application) in new {
            replicas.push(self.launch(identity, application, fault, None).await);
        }
        let end_dial_fault = async {
            if fault == Some(StartupFault::Dial) {
                sleep(DIAL_FAULT_DURATION).await;
                for replica in &replicas {
                    self.0.network.set_outward(replica.addr(), None);
                    self.0.network.set_inward(replica.addr(), None);
                }
            }
        };
        tokio::join!(end_dial_fault, join_all(replicas.iter().map(Replica::wait_until_ready)));
        replicas
    }

    /// Starts the node of a new replica. The caller must run the application's startup.
    async fn launch(
        &self,
        identity: Identity,
        application: Application,
        fault: Option<StartupFault>,
        release_fault: Option<ReleaseFault>,
    ) -> Replica {
        self.0.dns.publish(identity.addr);
        let (node, clock) = self.start_node(&identity, fault, release_fault).await;
        let replica = Replica::start(identity, node, clock, self.0.dns.clone(), application);
        self.0.replicas.borrow_mut().push(replica.clone());
        replica
    }

    async fn start_node(
        &self,
        identity: &Identity,
        fault: Option<StartupFault>,
        release_fault: Option<ReleaseFault>,
    ) -> (Cluster, WallClock) {
        let TestClusterState { seed, network, dns, configure, .. } = &*self.0;
        if fault == Some(StartupFault::Dial) {
            let blocked = Link { refuse: true, ..Link::default() };
            network.set_outward(identity.addr, Some(blocked.clone()));
            network.set_inward(identity.addr, Some(blocked));
        }
        let clock = WallClock::new(network);
        let builder = Cluster::builder(&identity.name)
            .bind(identity.addr)
            .plaintext()
            .network(clock.clone())
            .in_test_cluster()
            .resolver(dns.resolver(fault == Some(StartupFault::Lookup)))
            .seeds(environment::SERVICE_NAME)
            .arbiter(Arbiter::current())
            .rng_seed(seed.wrapping_mul(1 << 24).wrapping_add(identity.number.into()));
        let mut builder = (configure.borrow())(builder);
        if let Some(fault) = release_fault {
            builder = fault.misconfigure(builder, &clock);
        }
        match builder.start().await {
            Ok(node) => (node, clock),
            Err(error) => panic!("{} cannot start: {error}", identity.name),
        }
    }

    /// Returns the running replicas, oldest first, including replicas that are starting or leaving.
    pub fn replicas(&self) -> Vec<Replica> {
        self.0.replicas.borrow().iter().filter(|replica| replica.node().is_running()).cloned().collect()
    }

    /// Returns every replica that was started, including stopped replicas, whose metrics remain readable.
    pub fn all_replicas(&self) -> Vec<Replica> {
        self.0.replicas.borrow().clone()
    }

    /// Returns the running replica at index `number`, where 0 is the oldest. The handle keeps referring to
    /// the same process even if its index changes later.
    #[track_caller]
    pub fn replica(&self, number: usize) -> Replica {
        let mut replicas = self.replicas();
        assert!(number < replicas.len(), "there is no replica {number}: {} are running", replicas.len());
        replicas.swap_remove(number)
    }

    /// Returns the node of a replica.
    #[track_caller]
    pub fn node(&self, number: usize) -> Cluster {
        self.replica(number).node().clone()
    }

    /// Returns a clone of the value that a replica's application has returned. See [`Replica::app`].
    #[track_caller]
    pub fn app<T: Clone + 'static>(&self, number: usize) -> T {
        self.replica(number).app()
    }

    /// Stops a replica gracefully, like `SIGTERM`. The process is killed if it has not exited after
    /// `grace_period`.
    ///
    /// If the application is running a [`GracefulShutdown::on_signal`](crate::GracefulShutdown::on_signal),
    /// that shutdown begins. Otherwise the node leaves the cluster.
    pub async fn terminate(&self, number: usize, grace_period: Duration) -> LeaveReport {
        self.replica(number).terminate(grace_period).await
    }

    /// Stops a replica without leaving the cluster, like a crash.
    pub async fn kill(&self, number: usize) {
        self.replica(number).kill().await;
    }

    /// Pauses a replica's node and application for `duration`, like `SIGSTOP`. Returns when the replica
    /// resumes.
    pub async fn pause(&self, number: usize, duration: Duration) {
        let replica = self.replica(number);
        self.0.network.stop(replica.addr());
        replica.block(duration).await;
        self.0.network.continue_process(replica.addr());
    }

    /// Pauses only a replica's application for `duration`, as if a handler were blocking its thread. The node
    /// remains a healthy member. Returns when the application resumes.
    pub async fn block(&self, number: usize, duration: Duration) {
        self.replica(number).block(duration).await;
    }

    /// Drops all traffic between two groups of replicas, until [`heal`](Self::heal).
    #[track_caller]
    pub fn partition(&self, one: &[usize], other: &[usize]) {
        let addrs =
            |group: &[usize]| group.iter().map(|number| self.replica(*number).addr()).collect::<Vec<_>>();
        self.0.network.partition(&addrs(one), &addrs(other));
    }

    /// Heals all partitions.
    pub fn heal(&self) {
        self.0.network.heal();
    }

    /// Sets the wall clock of one replica. The clock keeps running from `time`, and timers are not affected.
    #[track_caller]
    pub fn set_clock(&self, number: usize, time: SystemTime) {
        self.replica(number).set_clock(time);
    }

    /// Advances the simulation's wall clock and every node's wall clock by `duration`, for example to skip
    /// the idle hours before a scheduled job.
    ///
    /// A clock that was [set](Self::set_clock) keeps its offset, and replicas that start later see the new
    /// time. No virtual time passes, so timers are not affected and a large step costs no more than a small
    /// step.
    ///
    /// Call [`run_for`](Self::run_for) afterwards, because replicas notice the new time only when they next
    /// read the clock. After a large step, each node assumes that its host was suspended, and reconfirms its
    /// membership with its peers.
    pub fn advance_clocks(&self, duration: Duration) {
        self.0.network.advance_time_of_day(duration);
    }

    /// Returns the simulation's true wall-clock time. Changing a replica's clock with
    /// [`set_clock`](Self::set_clock) does not affect this time.
    pub fn now(&self) -> SystemTime {
        self.0.network.time_of_day()
    }

    /// Runs the cluster for `duration` of virtual time.
    pub async fn run_for(&self, duration: Duration) {
        sleep(duration).await;
    }

    /// Returns the network, on which you can inject further faults such as loss and latency.
    pub fn network(&self) -> &MemoryNetwork {
        &self.0.network
    }

    /// Returns the random seed of this test run.
    pub fn seed(&self) -> u64 {
        self.0.seed
    }
}
