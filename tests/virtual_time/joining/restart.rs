//! Restarts of one node or of a whole cluster, with or without rejoin files, at old or new addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use actix_memberlist::member_info::Evidence;
use actix_memberlist::store::MemoryStore;
use actix_memberlist::{Cluster, ClusterBuilder, Config, Member, MemberEvent, MemberState, NodeId, Replay};
use futures_util::future::join_all;
use memberlist_tests::campaign::seeds;
use memberlist_tests::{World, addr, drain, events, ms, paused, secs, seed};
use tokio::time::{Instant, sleep};

/// Size of the large clusters.
const MANY: usize = if cfg!(debug_assertions) { 50 } else { 100 };

/// How a starting node finds its peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Discovery {
    /// Through its rejoin file.
    File,
    /// Through two or three seeds.
    Seeds,
}

/// A cluster whose nodes can be restarted.
struct Fleet {
    world: World,
    /// The rejoin file of each node.
    stores: Vec<MemoryStore>,
    /// The address index of each node.
    places: Vec<usize>,
    discovery: Discovery,
    /// The RNG seed of the node that was started last.
    last_rng_seed: u64,
}

impl Fleet {
    /// Forms a cluster through seeds. `discovery` applies to the restarts.
    async fn new(seed: u64, size: usize, discovery: Discovery) -> Self {
        let mut fleet = Self {
            world: World::new(seed, Config::lan()),
            stores: (0..size).map(|_| MemoryStore::new()).collect(),
            places: (0..size).collect(),
            discovery: Discovery::Seeds,
            last_rng_seed: seed * 1_000_000,
        };
        for node in 0..size {
            let builder = fleet.builder(node).memory_store(&fleet.stores[node]);
            fleet.world.add(builder).await;
        }
        assert!(fleet.wait_for_agreement(secs(60)).await.is_some(), "{}", fleet.disagreement());

        fleet.discovery = discovery;
        // Wait until the rejoin files are written and the push/pulls after the joins have finished.
        sleep(secs(30)).await;
        fleet
    }

    /// Returns a builder for a node at its current address, with a fresh RNG seed.
    fn builder(&mut self, node: usize) -> ClusterBuilder {
        self.last_rng_seed += 1;
        let builder = self.world.builder(node).bind_addr(self.addr(node)).rng_seed(self.last_rng_seed);
        match self.discovery {
            Discovery::File => builder.memory_store(&self.stores[node]),
            // All nodes have the same seeds, including the seeds themselves.
            Discovery::Seeds => builder.seeds([0, 1, 2].map(|seed| self.addr(seed).to_string())),
        }
    }

    fn addr(&self, node: usize) -> SocketAddr {
        addr(self.places[node])
    }

    /// Crashes the given nodes and restarts them after `downtime`, with their rejoin files as of the crash.
    /// `new_place` returns a node's next address index.
    async fn restart(&mut self, nodes: &[usize], new_place: impl Fn(usize) -> usize, downtime: Duration) {
        let files: Vec<_> = nodes.iter().map(|&node| self.stores[node].record()).collect();
        assert!(files.iter().all(Option::is_some));
        join_all(nodes.iter().map(|&node| self.world.kill(node))).await;
        sleep(downtime).await;

        for (&node, file) in nodes.iter().zip(files) {
            self.stores[node].put(file);
            self.places[node] = new_place(node);
        }
        for &node in nodes {
            self.world.nodes[node] = self.builder(node).start().await.expect("a node starts");
        }
    }

    /// Returns the running instances with their addresses.
    fn instances(&self) -> BTreeMap<NodeId, SocketAddr> {
        (0..self.world.nodes.len()).map(|node| (self.world.id(node), self.addr(node))).collect()
    }

    /// Returns all errors in the nodes' views: wrong member counts, and members that are not alive or have
    /// the wrong address.
    fn view_errors(&self) -> Vec<String> {
        let instances = self.instances();
        let mut errors = Vec::new();
        for node in &self.world.nodes {
            let view = node.view();
            let observer = &view.local().id;

            let member_count = view.all().count();
            if member_count != instances.len() {
                errors.push(format!("{observer}: {member_count} members"));
            }

            for member in view.all() {
                let Member { id, state, addr, .. } = &**member;
                let expected_addr = instances.get(id);
                if expected_addr != Some(addr) || *state != MemberState::Alive {
                    errors.push(format!("{observer}: {id} {state} at {addr}, expected at {expected_addr:?}"));
                }
            }
        }
        errors
    }

    /// Describes the first view errors, for an assertion message.
    fn disagreement(&self) -> String {
        let errors = self.view_errors();
        let first_errors = &errors[..errors.len().min(20)];
        format!("{} view errors: {first_errors:#?}", errors.len())
    }

    /// Waits until all views are correct, and returns the time taken.
    async fn wait_for_agreement(&self, within: Duration) -> Option<Duration> {
        let start = Instant::now();
        while !self.view_errors().is_empty() {
            if start.elapsed() >= within {
                return None;
            }
            sleep(ms(100)).await;
        }
        Some(start.elapsed())
    }

    /// Returns the number of suspect and dead messages, summed over all nodes.
    fn suspicion_count(&self) -> u64 {
        let all_metrics = self.world.nodes.iter().map(Cluster::metrics);
        all_metrics.map(|metrics| metrics.suspect_messages + metrics.dead_messages).sum()
    }

    /// Asserts that views converge within 30 s, and then stay correct without suspicions for two minutes.
    async fn assert_settles(&self) {
        let elapsed = self.wait_for_agreement(secs(30)).await;
        println!("agreement after {elapsed:?}");
        assert!(elapsed.is_some(), "{}", self.disagreement());

        let suspicion_count = self.suspicion_count();
        for _ in 0..24 {
            sleep(secs(5)).await;
            assert_eq!(self.view_errors(), Vec::<String>::new());
        }
        assert_eq!(self.suspicion_count(), suspicion_count);
    }
}

/// Restarts some nodes of a large cluster, and asserts that the cluster settles.
fn assert_recovers(
    discovery: Discovery,
    nodes: &[usize],
    new_place: impl Fn(usize) -> usize,
    downtime: Duration,
) {
    let first = nodes[0];
    println!("{discovery:?}: {} nodes from {first} at {}, after {downtime:?}", nodes.len(), new_place(first));
    for seed in seeds(2..3) {
        paused(async {
            let mut fleet = Fleet::new(seed, MANY, discovery).await;
            fleet.restart(nodes, &new_place, downtime).await;
            fleet.assert_settles().await;
        });
    }
}

/// An address index that no node has used.
const NEW: usize = 500;

#[test]
fn restarted_node_rejoins_a_large_cluster_at_any_address() {
    for (discovery, place, downtime) in [
        (Discovery::File, 42, ms(100)),
        (Discovery::Seeds, 42, ms(100)),
        (Discovery::File, NEW, ms(100)),
        (Discovery::Seeds, NEW, ms(100)),
        // Restart after the node has been declared dead.
        (Discovery::File, NEW, secs(60)),
    ] {
        assert_recovers(discovery, &[42], |_| place, downtime);
    }
}

#[test]
fn large_cluster_recovers_from_a_full_restart_at_any_addresses() {
    type Place = fn(usize) -> usize;
    let places: [(Discovery, Place); 4] = [
        (Discovery::File, |i| i),
        (Discovery::Seeds, |i| i),
        (Discovery::File, |i| (i * 37 + 11) % MANY),
        (Discovery::Seeds, |i| NEW + i),
    ];
    let all: Vec<_> = (0..MANY).collect();
    for (discovery, place) in places {
        assert_recovers(discovery, &all, place, ms(100));
    }
}

#[test]
fn restarted_nodes_rejoin_with_swapped_addresses() {
    let nodes: Vec<_> = (0..MANY).step_by(5).collect();
    assert_recovers(Discovery::File, &nodes, |i| (i + 35) % MANY, ms(100));
}

/// Returns whether all observers see `expected` as alive, with the same instance and address.
fn all_know(world: &World, observers: impl IntoIterator<Item = usize>, expected: &Member) -> bool {
    let is_expected = |member: &Arc<Member>| {
        member.id == expected.id && member.addr == expected.addr && member.state == MemberState::Alive
    };
    observers.into_iter().all(|observer| {
        let view = world.nodes[observer].view();
        view.get(expected.name()).is_some_and(is_expected)
    })
}

/// When a crashed node restarts.
#[derive(Clone, Copy, PartialEq)]
enum RestartTime {
    Immediately,
    /// After its peers have declared it dead.
    AfterDeath,
}

/// Restarts the last node of a cluster at `new_addr`, and checks the views and events of its peers.
async fn restart(time: RestartTime, new_addr: SocketAddr) {
    let world = World::cluster(44, Config::lan(), 5).await;
    let mut event_stream = events(&world.nodes[0], Replay::None);
    let old_id = world.id(4);
    world.kill(4).await;
    if time == RestartTime::AfterDeath {
        let is_dead = |world: &World| world.all_hold(0..4, 4, MemberState::Dead);
        assert!(world.wait_until(secs(60), is_dead).await.is_some(), "{}", world.disagreements(4));
    }

    let restarted =
        world.builder(4).bind_addr(new_addr).rng_seed(4).start().await.expect("the address is free");
    let new_member = restarted.view().local().clone();
    assert_ne!(old_id, new_member.id);
    restarted.join(&[&seed(1)]).await.expect("the join succeeds");
    let is_known = |world: &World| all_know(world, 0..4, &new_member);
    assert!(world.wait_until(secs(5), is_known).await.is_some(), "{}", world.disagreements(4));

    // Stale gossip about the old instance has no effect.
    for _ in 0..60 {
        sleep(secs(1)).await;
        assert!(is_known(&world), "{}", world.disagreements(4));
    }
    assert_eq!(restarted.view().alive_count(), 5);

    // The new instance has joined once, and only the old instance has died.
    let events = drain(&mut event_stream).await;
    let joins = events
        .iter()
        .filter(|event| matches!(event, MemberEvent::Joined { member, .. } if member.id == new_member.id));
    assert_eq!(joins.count(), 1, "{events:?}");

    let deaths: Vec<_> = events.iter().filter(|event| matches!(event, MemberEvent::Dead { .. })).collect();
    let [MemberEvent::Dead { member, why, .. }] = deaths[..] else { panic!("{events:?}") };
    assert_eq!(member.id, old_id);
    let was_replaced = why.evidence == Evidence::Replaced;
    assert_eq!(was_replaced, time == RestartTime::Immediately, "{:?}", why.evidence);
}

#[test]
fn immediate_restart_replaces_the_old_instance() {
    paused(restart(RestartTime::Immediately, addr(4)));
}

#[test]
fn a_node_that_was_declared_dead_comes_back_at_another_address() {
    paused(restart(RestartTime::AfterDeath, addr(9)));
}

/// Restarts a node four times with the same RNG seed: twice with one rejoin file, then with a new file, then
/// without a file. Checks that its peers learn of each instance, and returns all instance IDs.
async fn instances() -> Vec<NodeId> {
    let mut world = World::cluster(78, Config::lan(), 3).await;
    let mut ids = vec![world.id(1)];

    let store = MemoryStore::new();
    for store in [Some(&store), Some(&store), Some(&MemoryStore::new()), None] {
        world.kill(1).await;
        let mut builder = world.builder(1).seeds([seed(0)]);
        if let Some(store) = store {
            builder = builder.memory_store(store);
        }
        world.nodes[1] = builder.start().await.expect("the node restarts");

        let new_member = world.nodes[1].view().local().clone();
        let is_known = |world: &World| all_know(world, [0, 2], &new_member);
        world.wait_until(secs(5), is_known).await.expect("peers know the new instance");
        ids.push(new_member.id.clone());
    }
    ids
}

#[test]
fn restart_with_the_same_seed_is_a_new_instance_and_repeatable() {
    let first = paused(instances());
    assert_eq!(first.iter().collect::<BTreeSet<_>>().len(), 5, "{first:?}");
    assert_eq!(first, paused(instances()));
}

#[test]
fn restart_during_a_suspicion_rejoins_immediately() {
    paused(async {
        let mut world = World::cluster(77, Config::lan(), 3).await;
        world.kill(1).await;
        let suspected = |w: &World| w.state(0, 1) == Some(MemberState::Suspect);
        world.wait_until(secs(20), suspected).await.expect("the node is suspected");
        world.nodes[1] = world.builder(1).rng_seed(4242).start().await.expect("the node restarts");
        world.nodes[1].join(&["10.0.0.1:7946"]).await.expect("the join succeeds");
        let new = world.nodes[1].view().local().clone();
        // The suspicion of the old instance would have lasted four seconds.
        world
            .wait_until(ms(1500), |w| all_know(w, [0, 2], &new))
            .await
            .expect("all peers know the new instance");
    });
}
