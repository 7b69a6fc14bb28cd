//! Clusters of real nodes on an in-memory network and a paused clock. A run is a function of its seed.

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

/// Runs a test on a paused clock: time passes only when all tasks wait.
pub fn paused<T>(test: impl Future<Output = T>) -> T {
    let mut outcome = None;
    run(Box::pin(async { outcome = Some(test.await) }));
    outcome.expect("it has ended")
}

/// The part of [`paused`] that is not generic, so that it is compiled once and not for each test.
fn run(test: Pin<Box<dyn Future<Output = ()> + '_>>) {
    log::ready();
    let runtime = || {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_time().start_paused(true).build().expect("a runtime")
    };
    System::with_tokio_rt(runtime).block_on(test)
}

/// The address of node `i` of a world.
pub fn addr(i: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, (i / 250) as u8, (i % 250) as u8 + 1], 7946))
}

/// The address of node `i` as a seed.
pub fn seed(i: usize) -> String {
    addr(i).to_string()
}

/// A number of seconds.
pub const fn secs(n: u64) -> Duration {
    Duration::from_secs(n)
}

/// A number of milliseconds.
pub const fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

/// A little more than two latencies of the network in memory: the time for a request and an answer
/// that wait for no timer.
pub const AT_ONCE: Duration = ms(10);

/// The settings of a node without probes, gossip and push/pull of its own.
pub fn silent() -> Config {
    let zero = Duration::ZERO;
    Config { probe_interval: zero, gossip_interval: zero, push_pull_interval: zero, ..Config::lan() }
}

/// Real nodes over a network in memory.
pub struct World {
    /// The network, whose faults a test sets.
    pub network: MemoryNetwork,
    /// The trace of the network and of all nodes.
    pub trace: Trace,
    /// The nodes that were started, by number.
    pub nodes: Vec<Cluster>,
    config: Config,
    seed: u64,
}

impl World {
    /// A world without nodes. Everything that happens in it is a function of `seed`.
    pub fn new(seed: u64, config: Config) -> Self {
        let trace = Trace::keeping(200);
        let network = MemoryNetwork::new(seed).with_trace(trace.clone());
        Self { network, trace, nodes: Vec::new(), config, seed }
    }

    /// The same world without a trace, which takes more time than the nodes themselves. Call it
    /// before the first node is started.
    #[must_use]
    pub fn unrecorded(self) -> Self {
        Self { network: MemoryNetwork::new(self.seed), ..self }
    }

    /// The builder of node `i`, for tests that change its settings.
    pub fn builder(&self, i: usize) -> ClusterBuilder {
        self.renamed(i, &format!("n{i:03}"))
    }

    /// The builder of node `i` with another name.
    pub fn renamed(&self, i: usize, name: &str) -> ClusterBuilder {
        Cluster::builder(name)
            .config(self.config.clone())
            .bind(addr(i))
            .plaintext()
            .network(self.network.clone())
            .arbiter(Arbiter::current())
            .seed(self.seed.wrapping_mul(1000).wrapping_add(i as u64))
            .trace(self.trace.clone())
    }

    /// Starts `n` more nodes, which know no others.
    pub async fn start(&mut self, n: usize) {
        for _ in 0..n {
            let i = self.nodes.len();
            let node = self.builder(i).start().await.expect("a node starts");
            self.nodes.push(node);
        }
    }

    /// Starts `n` nodes that have joined each other through the first.
    pub async fn cluster(seed: u64, config: Config, n: usize) -> Self {
        let mut world = Self::new(seed, config);
        world.start(n).await;
        world.join_first().await;
        for node in &world.nodes {
            assert_eq!(node.ready(Until::Members(n), Duration::from_secs(30)).await, Ok(true));
        }
        world
    }

    /// Lets all other nodes join the first, at the same time.
    pub async fn join_first(&self) {
        let joins = self.nodes[1..].iter().map(|node| node.join(&["10.0.0.1:7946"]));
        for joined in futures_util::future::join_all(joins).await {
            joined.expect("a node joins");
        }
    }

    /// Ends node `i` without a leave.
    pub async fn kill(&self, i: usize) {
        self.nodes[i].shutdown().await;
    }

    /// Waits until `done`, for at most `within`. Returns how long it took.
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

    /// The state of node `of` in the view of node `i`.
    pub fn state(&self, i: usize, of: usize) -> Option<MemberState> {
        self.nodes[i].view().get(&format!("n{of:03}")).map(|m| m.state)
    }

    /// The pairs of the first `n` nodes of which one does not hold the other for alive, for the
    /// message of a failed test.
    pub fn disagreements(&self, n: usize) -> String {
        let mut text = String::new();
        let mut dropped = std::collections::BTreeMap::new();
        for (name, count) in self.nodes[..n].iter().flat_map(|node| node.metrics().dropped) {
            *dropped.entry(name).or_insert(0) += count;
        }
        dropped.retain(|_, count| *count > 0);
        text += &format!("dropped: {dropped:?}");
        for (i, node) in self.nodes[..n].iter().enumerate() {
            let view = node.view();
            for (of, other) in self.nodes[..n].iter().enumerate() {
                let own = other.view().local().incarnation;
                match view.get(&format!("n{of:03}")) {
                    Some(m) if m.state == MemberState::Alive => {}
                    Some(m) => {
                        text += &format!("\nn{i:03}: {} {} at {}, own {own}", m.id, m.state, m.incarnation)
                    }
                    None => text += &format!("\nn{i:03}: n{of:03} unknown, own {own}"),
                }
            }
        }
        text
    }

    /// Whether node `of` is in that state in the view of each node of `whom`.
    pub fn all_hold(&self, whom: impl IntoIterator<Item = usize>, of: usize, state: MemberState) -> bool {
        whom.into_iter().all(|i| self.state(i, of) == Some(state))
    }
}

/// The events of a stream that have arrived by now.
pub async fn drain(events: &mut (impl futures_util::Stream<Item = MemberEvent> + Unpin)) -> Vec<MemberEvent> {
    let mut seen = Vec::new();
    while let Ok(Some(event)) = timeout(Duration::from_millis(1), events.next()).await {
        seen.push(event);
    }
    seen
}

/// A node's events as a stream that can be polled in place.
pub fn events(
    node: &Cluster,
    replay: Replay,
) -> impl futures_util::Stream<Item = MemberEvent> + Unpin + use<> {
    Box::pin(node.events(replay))
}
