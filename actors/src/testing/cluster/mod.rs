//! A cluster of an application's replicas, for tests in virtual time.

use std::cell::RefCell;
use std::fmt;
use std::net::SocketAddr;
use std::ops::{Range, RangeInclusive};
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

/// The one-way latency between the nodes of a test cluster.
const LATENCY: Range<Duration> = Duration::from_micros(200)..Duration::from_millis(2);

/// Each test seed has its own block of this many random seeds for its nodes.
const NODE_SEEDS_PER_TEST: u64 = 1 << 24;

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
/// Actors, `actix::spawn`, `handler_fn`, `keyed_on_threads` and `start_on_thread` run on the test's thread, and are
/// paused and killed with their replica. A `tokio::spawn` task is not. Neither is a request to a router, unless you
/// send it inside [`Replica::spawn`]. Real sockets and additional threads do not follow virtual time. The first replica
/// does not wait 15 s for DNS.
///
/// A run is reproducible only if the application uses no other source of randomness or time. The random seed also
/// determines session keys, and the ids and election timeouts of Raft voters.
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
///
/// # The cost of a test
/// The cost grows with the replicas and with the simulated duration. The table shows the CPU time of five simulated
/// minutes on three idle replicas, on a Xeon core at 2.0 GHz:
///
/// | each replica runs | without optimization | with the repository's profile `optimized` |
/// |---|---|---|
/// | only the node | 1.5 s | 0.09 s |
/// | a rate limiter | 1.6 s | 0.1 s |
/// | a host of keyed actors with `keep_state` | 2.2 s | 0.15 s |
/// | a job that is due every two seconds | 3.5 s | 0.5 s |
///
/// With `keep_state`, each start or stop of a replica adds about a second without optimization. An idle session store
/// costs about as much as a rate limiter. A simulated hour takes at least a second with optimization, and 18 s without.
/// To test a nightly job, [advance the clocks](Self::advance_clocks) to a minute before the job is due.
///
/// In `[profile.dev.package]`, set `opt-level = 2` and `debug-assertions = false` for `actix`, `actix-memberlist`,
/// `actix-memberlist-services`, `memberlist-protocol` and `tokio`. That adds about three minutes to the first build on
/// two cores. Level 1 gains much less, because a crate then calls the unoptimized generic code of its dependencies. If
/// your tests use encryption, also copy the other lines of the profile `optimized`.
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
    /// The nodes that are members of the cluster but run no application.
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
        // `run_boxed` is not generic over `T`, so the result is passed back through a variable.
        let mut result = None;
        let result_slot = &mut result;
        let run_test = async move |cluster| *result_slot = Some(test(cluster).await);
        Self::run_boxed(seed, Box::new(|cluster| Box::pin(run_test(cluster))));
        result.unwrap_or_else(|| unreachable!("the test has finished"))
    }

    /// The non-generic part of [`run`](Self::run), so that each test does not compile the runtime again.
    fn run_boxed<'a>(seed: u64, test: Box<dyn FnOnce(Self) -> LocalBoxFuture<'a, ()> + 'a>) {
        System::with_tokio_rt(paused_runtime).block_on(async {
            let cluster = Self::new(seed);
            test(cluster.clone()).await;
            cluster.shut_down().await;
        });
    }

    /// Implements [`cluster_test`](crate::cluster_test). Runs the test once for each random seed in
    /// `0..count`, and stops at the first failure. Returns the result of the last run, or resumes its panic.
    #[doc(hidden)]
    #[allow(clippy::print_stderr, reason = "the test runner shows this beside the failure")]
    pub fn run_seeds<T>(count: u64, test: impl AsyncFn(Self) -> T, is_failure: impl Fn(&T) -> bool) -> T {
        let seeds = seeds_to_run(count);
        let mut seed = *seeds.start();
        loop {
            let outcome = catch_unwind(AssertUnwindSafe(|| Self::run(seed, &test)));
            let has_failed = match &outcome {
                Ok(result) => is_failure(result),
                Err(_panic) => true,
            };

            if has_failed {
                eprintln!("To repeat the run that failed, set {SEED_VARIABLE}={seed}");
            }
            if has_failed || seed == *seeds.end() {
                return outcome.unwrap_or_else(|panic| resume_unwind(panic));
            }
            seed += 1;
        }
    }

    fn new(seed: u64) -> Self {
        let network = MemoryNetwork::new(seed);
        network.set_default(Link { latency: LATENCY, ..Link::default() });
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
    /// - `app` has returned, which ends the [startup](crate::GracefulShutdown#startup).
    /// - The node has joined the cluster.
    /// - The node's [readiness checks](Cluster::add_readiness_check) have passed.
    ///
    /// # Panics
    /// Panics if a node cannot start, if `app` panics, or if a replica is not ready after ten minutes.
    pub async fn start<T: 'static>(&self, count: usize, app: impl AsyncFn(Cluster) -> T + 'static) {
        let app = replica::erase(app);
        let mut new_replicas = Vec::new();
        for _ in 0..count {
            let identity = self.0.dns.new_identity("replica");
            new_replicas.push((identity, app.clone()));
        }
        self.start_replicas(new_replicas, None).await;
    }

    /// Starts `count` nodes that join the cluster but run no application. These nodes are not replicas, so
    /// deploys do not replace them.
    ///
    /// # Panics
    /// Panics if a node cannot start, or has not joined after ten minutes.
    pub async fn start_bystanders(&self, count: usize) {
        for _ in 0..count {
            let identity = self.0.dns.new_identity("bystander");
            // Only the first bystander is listed in DNS. It is the seed of the others if no replica is running.
            let is_first_bystander = self.0.bystanders.borrow().is_empty();
            if is_first_bystander {
                self.0.dns.publish(identity.addr);
            }

            let (node, _clock) = self.start_node(&identity, None, None).await;
            self.0.bystanders.borrow_mut().push(node.clone());
            replica::wait_until_ready(&node).await;
        }
    }

    /// Starts the nodes one after the other, and then runs the applications concurrently until all are ready.
    async fn start_replicas(
        &self,
        new_replicas: Vec<(Identity, Application)>,
        startup_fault: Option<StartupFault>,
    ) -> Vec<Replica> {
        let mut replicas = Vec::new();
        for (identity, application) in new_replicas {
            let replica = self.launch(identity, application, startup_fault, None).await;
            replicas.push(replica);
        }

        // The fault must end while the startups are running, because no replica can join before it has ended.
        let end_dial_fault = async {
            if startup_fault == Some(StartupFault::Dial) {
                sleep(DIAL_FAULT_DURATION).await;
                for replica in &replicas {
                    self.set_host_link(replica.addr(), None);
                }
            }
        };
        let startups = join_all(replicas.iter().map(Replica::run_until_ready));
        tokio::join!(end_dial_fault, startups);
        replicas
    }

    /// Starts the node of a new replica, and lists the replica in DNS and in this cluster. The caller must run the
    /// application's startup.
    async fn launch(
        &self,
        identity: Identity,
        application: Application,
        startup_fault: Option<StartupFault>,
        release_fault: Option<ReleaseFault>,
    ) -> Replica {
        self.0.dns.publish(identity.addr);
        let (node, clock) = self.start_node(&identity, startup_fault, release_fault).await;
        let replica = Replica::start(identity, node, clock, self.0.dns.clone(), application);
        self.0.replicas.borrow_mut().push(replica.clone());
        replica
    }

    /// Starts a node with the given faults, and returns it with its wall clock. The caller must end a
    /// `StartupFault::Dial`.
    async fn start_node(
        &self,
        identity: &Identity,
        startup_fault: Option<StartupFault>,
        release_fault: Option<ReleaseFault>,
    ) -> (Cluster, WallClock) {
        if startup_fault == Some(StartupFault::Dial) {
            self.set_host_link(identity.addr, Some(Link { refuse: true, ..Link::default() }));
        }

        let clock = WallClock::new(&self.0.network);
        let mut builder = self.node_builder(identity, &clock, startup_fault);
        if let Some(fault) = release_fault {
            builder = fault.misconfigure(builder, &clock);
        }

        match builder.start().await {
            Ok(node) => (node, clock),
            Err(error) => panic!("{} cannot start: {error}", identity.name),
        }
    }

    /// Returns the builder of a node, with the test's [`configure`](Self::configure) function applied.
    fn node_builder(
        &self,
        identity: &Identity,
        clock: &WallClock,
        startup_fault: Option<StartupFault>,
    ) -> ClusterBuilder {
        let fails_first_lookup = startup_fault == Some(StartupFault::Lookup);
        let rng_seed = self.0.seed.wrapping_mul(NODE_SEEDS_PER_TEST).wrapping_add(identity.number.into());
        let builder = Cluster::builder(&identity.name)
            .bind_addr(identity.addr)
            .plaintext()
            .network(clock.clone())
            .in_test_cluster()
            .resolver(self.0.dns.resolver(fails_first_lookup))
            .seeds(environment::SERVICE_NAME)
            .arbiter(Arbiter::current())
            .rng_seed(rng_seed);

        let configure = self.0.configure.borrow();
        configure(builder)
    }

    /// Sets the link conditions of all traffic from and to a host. `None` restores the default.
    fn set_host_link(&self, addr: SocketAddr, link: Option<Link>) {
        self.0.network.set_outward(addr, link.clone());
        self.0.network.set_inward(addr, link);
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

    /// Marks a replica as drained, like `memberlist drain`. Its keyed actors, singletons and jobs then move to other
    /// replicas. The drain lasts until [`undrain`](Self::undrain), even if the application replaces its tags.
    ///
    /// # Panics
    /// Panics if the node cannot change its tags.
    pub async fn drain(&self, number: usize) {
        let drain = Some(true);
        if let Err(error) = self.node(number).node().change_tags(Vec::new(), drain).await {
            panic!("cannot drain replica {number}: {error}");
        }
    }

    /// Ends the drain of a replica, like `memberlist drain --off`.
    ///
    /// # Panics
    /// Panics if the node cannot change its tags.
    pub async fn undrain(&self, number: usize) {
        let drain = Some(false);
        if let Err(error) = self.node(number).node().change_tags(Vec::new(), drain).await {
            panic!("cannot end the drain of replica {number}: {error}");
        }
    }

    /// Drops all traffic between two groups of replicas, until [`heal`](Self::heal).
    #[track_caller]
    pub fn partition(&self, one: &[usize], other: &[usize]) {
        self.0.network.partition(&self.addrs(one), &self.addrs(other));
    }

    fn addrs(&self, numbers: &[usize]) -> Vec<SocketAddr> {
        numbers.iter().map(|&number| self.replica(number).addr()).collect()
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

/// Returns a runtime with a virtual clock, which advances whenever all tasks are idle.
fn paused_runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap_or_else(|error| panic!("cannot create a runtime: {error}"))
}

/// Returns the seed in [`SEED_VARIABLE`] if that is set. Otherwise returns the first `count` seeds, but at least one.
fn seeds_to_run(count: u64) -> RangeInclusive<u64> {
    let text = std::env::var(SEED_VARIABLE).unwrap_or_default();
    if text.trim().is_empty() {
        return 0..=count.saturating_sub(1);
    }
    let Ok(seed) = text.trim().parse() else { panic!("{SEED_VARIABLE} must be a number, but is {text:?}") };
    seed..=seed
}
