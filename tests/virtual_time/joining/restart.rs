//! Restarts of one node or of a whole cluster, with or without rejoin files, at old or new addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use actix_memberlist::store::MemoryStore;
use actix_memberlist::{
    Cluster, ClusterBuilder, Config, Evidence, Member, MemberEvent, MemberState, NodeId, Replay,
};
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
    stores: Vec<MemoryStore>,
    /// The address index of each node.
    places: Vec<usize>,
    told: Discovery,
    starts: u64,
}

impl Fleet {
    async fn new(seed: u64, n: usize, told: Discovery) -> Self {
        let world = World::new(seed, Config::lan());
        let stores = (0..n).map(|_| MemoryStore::new()).collect();
        let mut fleet = Self {
            world,
            stores,
            places: (0..n).collect(),
            told: Discovery::Seeds,
            starts: seed * 1_000_000,
        };
        for i in 0..n {
            let node = fleet.builder(i).memory_store(&fleet.stores[i]).start().await.expect("a node starts");
            fleet.world.nodes.push(node);
        }
        assert!(fleet.agreement(secs(60)).await.is_some(), "{}", fleet.disagreement());
        fleet.told = told;
        // Wait until the rejoin files are written and the push/pulls after the joins have finished.
        sleep(secs(30)).await;
        fleet
    }

    /// Returns a builder for node `i` at its current address, with a fresh RNG seed.
    fn builder(&mut self, i: usize) -> ClusterBuilder {
        self.starts += 1;
        let builder = self.world.builder(i).bind(addr(self.places[i])).rng_seed(self.starts);
        match self.told {
            Discovery::File => builder.memory_store(&self.stores[i]),
            // All nodes have the same seeds, including the seeds themselves.
            Discovery::Seeds => builder.seeds([0, 1, 2].map(|seed| addr(self.places[seed]).to_string())),
        }
    }

    /// Crashes the given nodes and restarts them after `gap`, with their rejoin files as of the crash.
    async fn restart(&mut self, who: &[usize], places: impl Fn(usize) -> usize, gap: Duration) {
        let files: Vec<_> = who.iter().map(|i| self.stores[*i].record()).collect();
        assert!(files.iter().all(Option::is_some));
        join_all(who.iter().map(|i| self.world.kill(*i))).await;
        sleep(gap).await;
        for (i, file) in who.iter().zip(files) {
            self.stores[*i].put(file);
            self.places[*i] = places(*i);
        }
        for i in who {
            self.world.nodes[*i] = self.builder(*i).start().await.expect("a node starts");
        }
    }

    /// Returns the running instances with their address indices.
    fn all(&self) -> BTreeMap<NodeId, usize> {
        let local = |node: &Cluster| node.view().local().id.clone();
        self.world.nodes.iter().map(local).zip(self.places.iter().copied()).collect()
    }

    /// Returns all errors in the nodes' views: wrong member counts, and members that are not alive or have
    /// the wrong address.
    fn view_errors(&self) -> Vec<String> {
        let all = self.all();
        let mut view_errors = Vec::new();
        for node in &self.world.nodes {
            let view = node.view();
            if view.all().count() != all.len() {
                view_errors.push(format!("{}: {} members", view.local().id, view.all().count()));
            }
            for member in view.all() {
                let place = all.get(&member.id).map(|place| addr(*place));
                if place != Some(member.addr) || member.state != MemberState::Alive {
                    let own = &view.local().id;
                    view_errors.push(format!(
                        "{own}: {} {} at {}, expected at {place:?}",
                        member.id, member.state, member.addr
                    ));
                }
            }
        }
        view_errors
    }

    fn disagreement(&self) -> String {
        let view_errors = self.view_errors();
        format!("{} view errors: {:#?}", view_errors.len(), &view_errors[..view_errors.len().min(20)])
    }

    /// Waits until all views are correct, and returns the time taken.
    async fn agreement(&self, within: Duration) -> Option<Duration> {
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
        let seen = |node: &Cluster| node.metrics().suspect_messages + node.metrics().dead_messages;
        self.world.nodes.iter().map(seen).sum()
    }

    /// Asserts that views converge within 30 s, and then stay correct without suspicions for two minutes.
    async fn settles(&self) {
        let took = self.agreement(secs(30)).await;
        println!("agreement after {took:?}");
        assert!(took.is_some(), "{}", self.disagreement());
        let suspicion_count = self.suspicion_count();
        for _ in 0..24 {
            sleep(secs(5)).await;
            assert_eq!(self.view_errors(), Vec::<String>::new());
        }
        assert_eq!(self.suspicion_count(), suspicion_count);
    }
}

fn restarted(told: Discovery, who: &[usize], places: impl Fn(usize) -> usize, gap: Duration) {
    println!("{told:?}: {} nodes from {} at {}, after {gap:?}", who.len(), who[0], places(who[0]));
    for seed in seeds(2..3) {
        paused(async {
            let mut fleet = Fleet::new(seed, MANY, told).await;
            fleet.restart(who, &places, gap).await;
            fleet.settles().await;
        });
    }
}

/// An address index that no node has used.
const NEW: usize = 500;

#[test]
fn restarted_node_rejoins_a_large_cluster_at_any_address() {
    for (told, place, gap) in [
        (Discovery::File, 42, ms(100)),
        (Discovery::Seeds, 42, ms(100)),
        (Discovery::File, NEW, ms(100)),
        (Discovery::Seeds, NEW, ms(100)),
        // Restart after the node has been declared dead.
        (Discovery::File, NEW, secs(60)),
    ] {
        restarted(told, &[42], |_| place, gap);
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
    for (told, place) in places {
        restarted(told, &all, place, ms(100));
    }
}

#[test]
fn restarted_nodes_rejoin_with_swapped_addresses() {
    let who: Vec<_> = (0..MANY).step_by(5).collect();
    restarted(Discovery::File, &who, |i| (i + 35) % MANY, ms(100));
}

/// Returns whether all given nodes see `member` as alive, with the same instance and address.
fn hold(world: &World, whom: impl IntoIterator<Item = usize>, member: &Member) -> bool {
    let is_it = |m: &Arc<Member>| (&m.id, m.addr, m.state) == (&member.id, member.addr, MemberState::Alive);
    whom.into_iter().all(|i| world.nodes[i].view().get(member.name()).is_some_and(is_it))
}

/// Restarts the last node of a cluster at `at`. If `dies_first` is set, waits until its peers have declared
/// it dead.
async fn restart(dies_first: bool, at: SocketAddr) {
    let world = World::cluster(44, Config::lan(), 5).await;
    let mut watch = events(&world.nodes[0], Replay::None);
    let old = world.nodes[4].view().local().id.clone();
    world.kill(4).await;
    if dies_first {
        let dead = |w: &World| w.all_hold(0..4, 4, MemberState::Dead);
        assert!(world.wait_until(secs(60), dead).await.is_some(), "{}", world.disagreements(4));
    }
    let again = world.builder(4).bind(at).rng_seed(4).start().await.expect("the address is free");
    let new = again.view().local().clone();
    assert_ne!(old, new.id);
    again.join(&[&seed(1)]).await.expect("the join succeeds");
    let known = |w: &World| hold(w, 0..4, &new);
    assert!(world.wait_until(secs(5), known).await.is_some(), "{}", world.disagreements(4));
    // Stale gossip about the old instance has no effect.
    for _ in 0..60 {
        sleep(secs(1)).await;
        assert!(known(&world), "{}", world.disagreements(4));
    }
    assert_eq!(again.view().alive_count(), 5);

    let told: Vec<_> = drain(&mut watch).await;
    let joined =
        told.iter().filter(|e| matches!(e, MemberEvent::Joined { member, .. } if member.id == new.id));
    assert_eq!(joined.count(), 1, "{told:?}");
    let mut ended = told.iter().filter(|event| matches!(event, MemberEvent::Dead { .. }));
    let (Some(MemberEvent::Dead { member, why, .. }), None) = (ended.next(), ended.next()) else {
        panic!("{told:?}")
    };
    assert_eq!(member.id, old);
    assert_eq!(why.evidence == Evidence::Replaced, !dies_first, "{:?}", why.evidence);
}

#[test]
fn immediate_restart_replaces_the_old_instance() {
    paused(restart(false, addr(4)));
}

#[test]
fn a_node_that_was_declared_dead_comes_back_at_another_address() {
    paused(restart(true, addr(9)));
}

/// Restarts a node four times with the same RNG seed: twice with one rejoin file, then with a new file, then
/// without a file. Checks that its peers learn of each instance, and returns all instance IDs.
async fn instances() -> Vec<NodeId> {
    let mut world = World::cluster(78, Config::lan(), 3).await;
    let mut seen = vec![world.nodes[1].view().local().id.clone()];
    let store = MemoryStore::new();
    for store in [Some(&store), Some(&store), Some(&MemoryStore::new()), None] {
        world.kill(1).await;
        let builder = world.builder(1).seeds([seed(0)]);
        let builder = store.into_iter().fold(builder, |builder, store| builder.memory_store(store));
        world.nodes[1] = builder.start().await.expect("the node restarts");
        let new = world.nodes[1].view().local().clone();
        world.wait_until(secs(5), |w| hold(w, [0, 2], &new)).await.expect("peers know the new instance");
        seen.push(new.id.clone());
    }
    seen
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
        world.wait_until(ms(1500), |w| hold(w, [0, 2], &new)).await.expect("all peers know the new instance");
    });
}
