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
use super::member_events::{Ear, Heard, Said, Told, Views, spawn};
use memberlist_tests::addr;

/// Nodes over a network in memory.
pub struct Fleet {
    /// The network, whose faults an experiment sets.
    pub network: MemoryNetwork,
    /// The nodes that run, by number.
    pub nodes: Vec<Option<Cluster>>,
    /// The numbers of the nodes that a node joins when it starts.
    pub seeds: Vec<usize>,
    /// The label of the cluster.
    pub label: String,
    /// The first letter of each name.
    prefix: char,
    /// The number of the address of node 0.
    offset: usize,
    ear: Ear,
    config: Config,
    seed: u64,
    starts: u64,
}

impl Fleet {
    /// A fleet without nodes, on a network with a latency of one to two milliseconds. All that
    /// happens is a function of `seed`.
    pub fn new(seed: u64, config: Config) -> Self {
        let network = MemoryNetwork::new(seed);
        network.set_default(Link::default());
        Self {
            network,
            nodes: Vec::new(),
            seeds: vec![0, 1, 2],
            label: String::new(),
            prefix: 'n',
            offset: 0,
            ear: Ear::new('n'),
            config,
            seed,
            starts: 0,
        }
    }

    /// A second fleet on the network of `other`. Their nodes do not know each other.
    pub fn beside(other: &Self, config: Config) -> Self {
        let fleet = Self::new(other.seed.wrapping_add(1 << 32), config);
        Self { network: other.network.clone(), prefix: 'm', offset: 30_000, ear: Ear::new('m'), ..fleet }
    }

    /// A fleet of `n` nodes that all know each other.
    pub async fn of(n: usize, seed: u64, config: Config) -> Self {
        let mut fleet = Self::new(seed, config);
        fleet.gather(n).await;
        fleet
    }

    /// A fleet of `n` nodes that all know each other, but no seeds: the node through which they
    /// have joined has left.
    pub async fn without_seeds(n: usize, seed: u64, config: Config) -> Self {
        let mut fleet = Self::new(seed, config);
        fleet.seeds = vec![n];
        fleet.start(n).await;
        fleet.gather(n).await;
        fleet.leave(n, Duration::from_secs(5));
        let settled = fleet.settle(Duration::from_secs(60)).await;
        assert!(settled.is_some(), "whom they have joined has not left");
        fleet
    }

    /// Starts `n` nodes and waits until they all know each other.
    pub async fn gather(&mut self, n: usize) {
        for i in 0..n {
            self.start(i).await;
        }
        let settled = self.settle(Duration::from_secs(600)).await;
        assert!(settled.is_some(), "{n} nodes have not found each other");
        self.ear.hear_joins();
    }

    /// Starts node `i`, which knows the seeds.
    pub async fn start(&mut self, i: usize) {
        self.start_at(i, self.addr(i)).await;
    }

    /// Starts node `i`, which knows the seeds, at an address that is not its own.
    pub async fn start_at(&mut self, i: usize, at: SocketAddr) {
        let seeds: Vec<_> = self.seeds.iter().map(|seed| self.addr(*seed).to_string()).collect();
        let node = self.builder(i).bind(at).seeds(seeds).start().await.expect("a node starts");
        self.add(i, node);
    }

    /// The builder of node `i`, without seeds.
    pub fn builder(&mut self, i: usize) -> ClusterBuilder {
        self.starts += 1;
        Cluster::builder(self.name(i))
            .config(self.config.clone())
            .bind(self.addr(i))
            .label(self.label.clone())
            .plaintext()
            .network(self.network.clone())
            .arbiter(Arbiter::current())
            .without_watchdog()
            .seed(self.seed.wrapping_mul(1_000_000).wrapping_add(self.starts))
    }

    /// Adds node `i`, which has been started.
    pub fn add(&mut self, i: usize, node: Cluster) {
        self.ear.begin(i, &node);
        if self.nodes.len() <= i {
            self.nodes.resize(i + 1, None);
        }
        self.nodes[i] = Some(node);
    }

    /// Waits until the nodes agree, for at most `within`. Returns how long it took.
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

    /// The number of each running node, and the node.
    pub fn running(&self) -> impl Iterator<Item = (usize, &Cluster)> {
        self.nodes.iter().enumerate().filter_map(|(i, node)| node.as_ref().map(|node| (i, node)))
    }

    /// A running node.
    ///
    /// # Panics
    /// If it does not run.
    pub fn node(&self, i: usize) -> &Cluster {
        self.nodes[i].as_ref().expect("it runs")
    }

    /// Whether each running node holds all running nodes for alive, and no others.
    pub fn agrees(&self) -> bool {
        let count = self.running().count();
        // If they do not agree, mostly their numbers of members differ, and those are quick to
        // compare.
        let numbers = |view: &View| (view.count(MemberState::Alive), view.alive_count());
        let runs =
            |name: &str| self.ear.number(name).is_some_and(|i| matches!(self.nodes.get(i), Some(Some(_))));
        self.running().all(|(_, node)| numbers(&node.view()) == (count, count))
            && self.running().map(|(_, node)| node.view()).all(|view| view.alive().all(|m| runs(m.name())))
    }

    /// Whether node `by` counts node `of` among the members.
    pub fn counts(&self, by: &Cluster, of: usize) -> bool {
        by.view().get(&self.name(of)).is_some_and(|member| member.state.is_present())
    }

    /// Adds the memberships that running nodes see now to `views`, those of the nodes in `but` left
    /// out.
    pub(super) fn note(&self, but: &BTreeSet<usize>, views: &mut Views) {
        self.running().filter(|(i, _)| !but.contains(i)).for_each(|(i, _)| self.ear.note(i, views));
    }

    /// Up to `count` running nodes at random, none of them a seed.
    pub fn some(&self, count: usize, seed: u64) -> BTreeSet<usize> {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let all: Vec<_> = self.running().map(|(i, _)| i).filter(|i| !self.seeds.contains(i)).collect();
        let mut some = BTreeSet::new();
        while some.len() < count.min(all.len()) {
            some.insert(all[rng.random_range(0..all.len())]);
        }
        some
    }

    /// Ends node `i` without a leave. Its host answers that nothing listens there.
    pub async fn kill(&mut self, i: usize) {
        if let Some(node) = self.nodes[i].take() {
            self.ear.end(i);
            node.shutdown().await;
        }
    }

    /// Ends node `i` and its host: nothing answers there any more.
    pub async fn crash(&mut self, i: usize) {
        self.network.unplug(self.addr(i));
        self.kill(i).await;
    }

    /// Lets node `i` leave, which may take `within`, and then ends it, both in the background.
    pub fn leave(&mut self, i: usize, within: Duration) {
        if let Some(node) = self.nodes[i].take() {
            self.ear.end(i);
            spawn(async move {
                let _ = node.leave(within).await;
                node.shutdown().await;
            });
        }
    }

    /// The events since the last call.
    pub fn heard(&self) -> Vec<Heard> {
        self.ear.take()
    }

    /// Of the events since the last call of [`Self::heard`]: how often a node declared a running
    /// instance dead, and how often it suspected one.
    pub fn false_alarms(&self) -> (usize, usize) {
        let heard = self.heard();
        let count = |said| heard.iter().filter(|heard| heard.runs && heard.said == said).count();
        (count(Said::Dead), count(Said::Suspected))
    }

    /// How often a node of another fleet was taken in.
    pub fn strangers(&self) -> usize {
        self.ear.strangers()
    }

    /// The traffic of all running nodes so far.
    pub fn load(&self) -> Load {
        self.running().map(|(_, node)| Load::of(node)).sum()
    }

    /// Ends all nodes, and sums up their events.
    pub async fn end(mut self) -> Told {
        let told = self.ear.told();
        for i in 0..self.nodes.len() {
            self.kill(i).await;
        }
        told
    }

    /// Sets the links to node `i` and from it. `None` is a link without faults.
    pub fn around(&self, i: usize, inward: Option<Link>, outward: Option<Link>) {
        self.network.set_inward(self.addr(i), inward);
        self.network.set_outward(self.addr(i), outward);
    }

    /// The address of node `i`.
    pub fn addr(&self, i: usize) -> SocketAddr {
        addr(self.offset + i)
    }

    /// The name of node `i`.
    pub fn name(&self, i: usize) -> String {
        format!("{}{i:05}", self.prefix)
    }
}
