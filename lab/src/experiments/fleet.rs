//! A cluster of many nodes in virtual time.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use actix_memberlist::network::memory::{Link, MemoryNetwork};
use actix_memberlist::{Cluster, ClusterBuilder, Config, MemberState, View};
use actix_rt::Arbiter;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep};

use super::load::Load;
use super::member_events::{EventRecorder, Heard, Said, Told, Views, spawn};
use memberlist_tests::addr;
use memberlist_tests::networks::Environment;

/// A set of nodes on an in-memory network.
pub struct Fleet {
    /// The network, into which experiments inject faults.
    pub network: MemoryNetwork,
    /// The nodes by index. Stopped nodes are `None`.
    pub nodes: Vec<Option<Cluster>>,
    /// Indices of the seed nodes.
    pub seeds: Vec<usize>,
    /// The label of the cluster.
    pub label: String,
    /// The kind of network in which nodes are started.
    pub environment: Environment,
    /// First letter of every node name.
    prefix: char,
    /// Address index of node 0.
    offset: usize,
    recorder: EventRecorder,
    config: Config,
    seed: u64,
    starts: u64,
}

impl Fleet {
    /// Creates an empty fleet on a network with 1 to 2 ms of latency. `seed` determines the entire run.
    pub fn new(seed: u64, config: Config) -> Self {
        let network = MemoryNetwork::new(seed);
        network.set_default(Link::default());
        Self {
            network,
            nodes: Vec::new(),
            seeds: vec![0, 1, 2],
            label: String::new(),
            environment: Environment::Plain,
            prefix: 'n',
            offset: 0,
            recorder: EventRecorder::new('n'),
            config,
            seed,
            starts: 0,
        }
    }

    /// Creates a separate, empty fleet on the same network as `other`.
    pub fn beside(other: &Self, config: Config) -> Self {
        let fleet = Self::new(other.seed.wrapping_add(1 << 32), config);
        Self {
            network: other.network.clone(),
            prefix: 'm',
            offset: 30_000,
            recorder: EventRecorder::new('m'),
            ..fleet
        }
    }

    /// Starts a fleet of `n` nodes and waits for convergence.
    pub async fn of(n: usize, seed: u64, config: Config) -> Self {
        let mut fleet = Self::new(seed, config);
        fleet.gather(n).await;
        fleet
    }

    /// Starts a converged fleet of `n` nodes without a live seed. The nodes join through a temporary node,
    /// which then leaves.
    pub async fn without_seeds(n: usize, seed: u64, config: Config) -> Self {
        let mut fleet = Self::new(seed, config);
        fleet.seeds = vec![n];
        fleet.start(n).await;
        fleet.gather(n).await;
        fleet.leave(n, Duration::from_secs(5));
        let settled = fleet.settle(Duration::from_secs(60)).await;
        assert!(settled.is_some(), "the temporary seed did not leave");
        fleet
    }

    /// Starts `n` nodes and waits until they all know each other.
    pub async fn gather(&mut self, n: usize) {
        for i in 0..n {
            self.start(i).await;
        }
        let settled = self.settle(Duration::from_secs(600)).await;
        assert!(settled.is_some(), "{n} nodes did not converge");
        self.recorder.record_joins();
    }

    /// Starts node `i` with the fleet's seeds.
    pub async fn start(&mut self, i: usize) {
        self.start_at(i, self.addr(i)).await;
    }

    /// Starts node `i` with the fleet's seeds, bound to `at`.
    pub async fn start_at(&mut self, i: usize, at: SocketAddr) {
        let seeds: Vec<_> = self.seeds.iter().map(|seed| self.addr(*seed).to_string()).collect();
        let node = self.builder(i).bind_addr(at).seeds(seeds).start().await.expect("node should start");
        self.add(i, node);
    }

    /// Returns a builder for node `i`, without seeds.
    pub fn builder(&mut self, i: usize) -> ClusterBuilder {
        self.starts += 1;
        let node = Cluster::builder(self.name(i))
            .config(self.config.clone())
            .bind_addr(self.addr(i))
            .label(self.label.clone())
            .plaintext()
            .network(self.network.clone())
            .arbiter(Arbiter::current())
            .without_watchdog()
            .rng_seed(self.seed.wrapping_mul(1_000_000).wrapping_add(self.starts));
        self.environment.prepare(&self.network, self.addr(i), node)
    }

    /// Adds a running node at index `i`.
    pub fn add(&mut self, i: usize, node: Cluster) {
        self.recorder.begin(i, &node);
        if self.nodes.len() <= i {
            self.nodes.resize(i + 1, None);
        }
        self.nodes[i] = Some(node);
    }

    /// Waits for convergence and returns the time taken, or `None` if `within` elapses first.
    pub async fn settle(&self, within: Duration) -> Option<Duration> {
        let begin = Instant::now();
        while !self.agrees() {
            if begin.elapsed() > within {
                return None;
            }
            sleep(Duration::from_millis(100)).await;
        }
        Some(begin.elapsed())
    }

    /// Returns the running nodes with their indices.
    pub fn running(&self) -> impl Iterator<Item = (usize, &Cluster)> {
        self.nodes.iter().enumerate().filter_map(|(i, node)| node.as_ref().map(|node| (i, node)))
    }

    /// Returns node `i`.
    ///
    /// # Panics
    /// Panics if the node is not running.
    pub fn node(&self, i: usize) -> &Cluster {
        self.nodes[i].as_ref().expect("node should be running")
    }

    /// Returns whether every running node lists exactly the running nodes as alive.
    pub fn agrees(&self) -> bool {
        let count = self.running().count();
        // Compare member counts first, because that is cheap and detects most disagreements.
        let numbers = |view: &View| (view.count(MemberState::Alive), view.alive_count());
        let runs = |name: &str| {
            self.recorder.number(name).is_some_and(|i| matches!(self.nodes.get(i), Some(Some(_))))
        };
        self.running().all(|(_, node)| numbers(&node.view()) == (count, count))
            && self.running().map(|(_, node)| node.view()).all(|view| view.alive().all(|m| runs(m.name())))
    }

    /// Returns whether node `by` considers node `of` a member.
    pub fn counts(&self, by: &Cluster, of: usize) -> bool {
        by.view().get(&self.name(of)).is_some_and(|member| member.state.is_present())
    }

    /// Adds the current view of every running node to `views`, except for the nodes in `but`.
    pub(super) fn note(&self, but: &BTreeSet<usize>, views: &mut Views) {
        self.running().filter(|(i, _)| !but.contains(i)).for_each(|(i, _)| self.recorder.note(i, views));
    }

    /// Returns up to `count` random running nodes, excluding seeds.
    pub fn some(&self, count: usize, seed: u64) -> BTreeSet<usize> {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let all: Vec<_> = self.running().map(|(i, _)| i).filter(|i| !self.seeds.contains(i)).collect();
        let mut some = BTreeSet::new();
        while some.len() < count.min(all.len()) {
            some.insert(all[rng.random_range(0..all.len())]);
        }
        some
    }

    /// Stops node `i` without leaving. Its host stays up and refuses connections.
    pub async fn kill(&mut self, i: usize) {
        if let Some(node) = self.nodes[i].take() {
            self.recorder.end(i);
            node.shutdown().await;
        }
    }

    /// Stops node `i` and unplugs its host, so packets get no response.
    pub async fn crash(&mut self, i: usize) {
        self.network.unplug(self.addr(i));
        self.kill(i).await;
    }

    /// Makes node `i` leave with timeout `within` and then shut down, in the background.
    pub fn leave(&mut self, i: usize, within: Duration) {
        if let Some(node) = self.nodes[i].take() {
            self.recorder.end(i);
            spawn(async move {
                let _ = node.leave(within).await;
                node.shutdown().await;
            });
        }
    }

    /// Returns the events recorded since the last call.
    pub fn heard(&self) -> Vec<Heard> {
        self.recorder.take()
    }

    /// Returns how often a running instance was declared dead and how often one was suspected, since the last
    /// call to [`Self::heard`].
    pub fn false_alarms(&self) -> (usize, usize) {
        let heard = self.heard();
        let count = |said| heard.iter().filter(|heard| heard.runs && heard.said == said).count();
        (count(Said::Dead), count(Said::Suspected))
    }

    /// Returns how often a node of another fleet was admitted.
    pub fn strangers(&self) -> usize {
        self.recorder.strangers()
    }

    /// Returns the cumulative traffic of all running nodes.
    pub fn load(&self) -> Load {
        self.running().map(|(_, node)| Load::of(node)).sum()
    }

    /// Stops all nodes and returns a summary of their events.
    pub async fn end(mut self) -> Told {
        let told = self.recorder.told();
        for i in 0..self.nodes.len() {
            self.kill(i).await;
        }
        told
    }

    /// Sets the inbound and outbound links of node `i`. `None` removes the override.
    pub fn around(&self, i: usize, inward: Option<Link>, outward: Option<Link>) {
        self.network.set_inward(self.addr(i), inward);
        self.network.set_outward(self.addr(i), outward);
    }

    /// Returns the address of node `i`.
    pub fn addr(&self, i: usize) -> SocketAddr {
        addr(self.offset + i)
    }

    /// Returns the name of node `i`.
    pub fn name(&self, i: usize) -> String {
        format!("{}{i:05}", self.prefix)
    }
}
