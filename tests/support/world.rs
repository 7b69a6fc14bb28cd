//! Clusters of real nodes on an in-memory network, in virtual time. A run is determined by its seed.

use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::time::Duration;

use actix::{Arbiter, System};
use actix_memberlist::testing::memory::MemoryNetwork;
use actix_memberlist::testing::trace::Trace;
use actix_memberlist::{Cluster, ClusterBuilder, Config, MemberEvent, MemberState, Replay, Until};
use futures_util::StreamExt;
use tokio::time::{Instant, sleep, timeout};

use crate::log;

/// Runs a test on a paused clock. Time advances only when all tasks are idle.
pub fn paused<T>(test: impl Future<Output = T>) -> T {
    let mut outcome = None;
    run(Box::pin(async { outcome = Some(test.await) }));
    outcome.expect("the test should have finished")
}

/// The non-generic part of [`paused`], which is compiled once instead of once per test.
fn run(test: Pin<Box<dyn Future<Output = ()> + '_>>) {
    log::ready();
    let runtime = || {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_time().start_paused(true).build().expect("failed to build the runtime")
    };
    System::with_tokio_rt(runtime).block_on(test)
}

/// Waits for `duration` on a paused clock, and returns how often the runtime has woken up. Timers that fire together
/// count once.
pub async fn wakeups_during(duration: Duration) -> u64 {
    let metrics = tokio::runtime::Handle::current().metrics();
    let before = metrics.worker_park_count(0);
    sleep(duration).await;
    metrics.worker_park_count(0) - before
}

/// Returns the address of node `i`.
pub fn addr(i: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, (i / 250) as u8, (i % 250) as u8 + 1], 7946))
}

/// Returns the address of node `i` as a seed string.
pub fn seed(i: usize) -> String {
    addr(i).to_string()
}

/// Returns a duration of `n` seconds.
pub const fn secs(n: u64) -> Duration {
    Duration::from_secs(n)
}

/// Returns a duration of `n` milliseconds.
pub const fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

/// Slightly more than one round trip on the in-memory network. This is enough for a request and a reply that
/// involve no timer.
pub const IMMEDIATE: Duration = ms(10);

/// Returns a configuration with probing, gossip and periodic push/pull disabled.
pub fn silent() -> Config {
    let zero = Duration::ZERO;
    Config { probe_interval: zero, gossip_interval: zero, push_pull_interval: zero, ..Config::lan() }
}

/// Real nodes on an in-memory network.
pub struct World {
    /// The network, into which a test can inject faults.
    pub network: MemoryNetwork,
    /// The trace of the network and of all nodes.
    pub trace: Trace,
    /// The started nodes, by index.
    pub nodes: Vec<Cluster>,
    config: Config,
    seed: u64,
}

impl World {
    /// Creates a world without nodes. All its randomness derives from `seed`.
    pub fn new(seed: u64, config: Config) -> Self {
        let trace = Trace::keeping(200);
        let network = MemoryNetwork::new(seed).with_trace(trace.clone());
        Self { network, trace, nodes: Vec::new(), config, seed }
    }

    /// Disables the network trace, which costs more CPU time than the nodes do. Call this before starting the
    /// first node.
    #[must_use]
    pub fn unrecorded(self) -> Self {
        Self { network: MemoryNetwork::new(self.seed), ..self }
    }

    /// Returns the builder of node `i`, for tests that change its settings.
    pub fn builder(&self, i: usize) -> ClusterBuilder {
        self.renamed(i, &format!("n{i:03}"))
    }

    /// Returns the builder of node `i` with a custom name.
    pub fn renamed(&self, i: usize, name: &str) -> ClusterBuilder {
        Cluster::builder(name)
            .config(self.config.clone())
            .bind_addr(addr(i))
            .plaintext()
            .network(self.network.clone())
            .arbiter(Arbiter::current())
            .rng_seed(self.seed.wrapping_mul(1000).wrapping_add(i as u64))
            .trace(self.trace.clone())
    }

    /// Starts `n` more nodes without joining them.
    pub async fn start(&mut self, n: usize) {
        for _ in 0..n {
            let i = self.nodes.len();
            let node = self.builder(i).start().await.expect("the node failed to start");
            self.nodes.push(node);
        }
    }

    /// Starts a cluster of `n` nodes, with node 0 as the seed.
    pub async fn cluster(seed: u64, config: Config, n: usize) -> Self {
        let mut world = Self::new(seed, config);
        world.start(n).await;
        world.join_first().await;
        for node in &world.nodes {
            assert!(node.ready(Until::Members(n), Duration::from_secs(30)).await.unwrap().is_met());
        }
        world
    }

    /// Joins all other nodes to node 0 concurrently.
    pub async fn join_first(&self) {
        let joins = self.nodes[1..].iter().map(|node| node.join(&["10.0.0.1:7946"]));
        for joined in futures_util::future::join_all(joins).await {
            joined.expect("join failed");
        }
    }

    /// Stops node `i` without a graceful leave.
    pub async fn kill(&self, i: usize) {
        self.nodes[i].shutdown().await;
    }

    /// Waits until `done` returns `true`. Returns the elapsed time, or `None` if `within` expires first.
    pub async fn wait_until(
        &self,
        within: Duration,
        mut done: impl FnMut(&Self) -> bool,
    ) -> Option<Duration> {
        let start = Instant::now();
        while !done(self) {
            if start.elapsed() >= within {
                return None;
            }
            sleep(Duration::from_millis(5)).await;
        }
        Some(start.elapsed())
    }

    /// Returns the state of node `of` in the view of node `i`.
    pub fn state(&self, i: usize, of: usize) -> Option<MemberState> {
        self.nodes[i].view().get(&format!("n{of:03}")).map(|member| member.state)
    }

    /// Lists which of the first `n` nodes do not see each other as alive, for use in an assertion message.
    pub fn disagreements(&self, n: usize) -> String {
        let nodes = &self.nodes[..n];
        let mut dropped = std::collections::BTreeMap::new();
        for (name, count) in nodes.iter().flat_map(|node| node.metrics().dropped) {
            *dropped.entry(name).or_insert(0) += count;
        }
        dropped.retain(|_, count| *count > 0);

        let mut lines = vec![format!("dropped: {dropped:?}")];
        for (i, node) in nodes.iter().enumerate() {
            let view = node.view();
            for (of, other) in nodes.iter().enumerate() {
                let own_incarnation = other.view().local().incarnation;
                let entry = match view.get(&format!("n{of:03}")) {
                    Some(member) if member.state == MemberState::Alive => continue,
                    Some(member) => format!("{} {} at {}", member.id, member.state, member.incarnation),
                    None => format!("n{of:03} unknown"),
                };
                lines.push(format!("n{i:03}: {entry}, own {own_incarnation}"));
            }
        }
        lines.join("\n")
    }

    /// Returns whether every node in `whom` sees node `of` in `state`.
    pub fn all_hold(&self, whom: impl IntoIterator<Item = usize>, of: usize, state: MemberState) -> bool {
        whom.into_iter().all(|i| self.state(i, of) == Some(state))
    }
}

/// Returns the events that have already arrived on a stream.
pub async fn drain(events: &mut (impl futures_util::Stream<Item = MemberEvent> + Unpin)) -> Vec<MemberEvent> {
    let mut seen = Vec::new();
    while let Ok(Some(event)) = timeout(Duration::from_millis(1), events.next()).await {
        seen.push(event);
    }
    seen
}

/// Returns a node's member events as an `Unpin` stream.
pub fn events(
    node: &Cluster,
    replay: Replay,
) -> impl futures_util::Stream<Item = MemberEvent> + Unpin + use<> {
    Box::pin(node.events(replay))
}
