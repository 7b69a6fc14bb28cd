//! Address reuse by another cluster, or by a member with a new name. Two clusters must stay separate even
//! without labels or keys.

use std::time::Duration;

use actix_memberlist::discover::FromDns;
use actix_memberlist::store::MemoryStore;
use actix_memberlist::{Cluster, Config, MemberState, Until, Wire};
use memberlist_tests::{World, addr, paused, secs};
use tokio::time::sleep;

use super::resolver::Names;

const MINUTE: Duration = secs(60);

fn names(node: &Cluster) -> Vec<String> {
    let mut names: Vec<_> = node.view().alive().map(|member| member.name().to_owned()).collect();
    names.sort();
    names
}

/// Starts a node with the given name, and joins node `seed` if given.
async fn started(world: &World, i: usize, name: &str, seed: Option<usize>) -> Cluster {
    let node = world.renamed(i, name).rng_seed(900 + i as u64).start().await.expect("a node starts");
    if let Some(seed) = seed {
        node.join(&[&addr(seed).to_string()]).await.expect("a node joins");
    }
    node
}

/// How a node is given the DNS name of its peers.
#[derive(Clone, Copy, Debug)]
enum Discovery {
    ByApplication,
    BySource,
}

/// Starts a cluster of three. The DNS name "db" resolves to nodes 1 and 2, and node 0 joins through that
/// name.
async fn three(seed: u64, discovery: Discovery) -> (World, Names) {
    // Only an isolated node queries its seed source again, so the first result stays in use.
    let config = Config { discover_interval: Duration::ZERO, ..Config::lan() };
    let mut world = World::new(seed, config).unrecorded();
    let names = Names::default();
    names.set("db", [1, 2].map(addr));

    let builder = world.builder(0).resolver(names.clone());
    let others = [started(&world, 1, "n001", None).await, started(&world, 2, "n002", Some(1)).await];
    let node = match discovery {
        Discovery::ByApplication => {
            let node = builder.start().await.expect("a node starts");
            node.join(&["db"]).await.expect("the seeds answer");
            node
        }
        Discovery::BySource => builder.seeds(FromDns::new("db")).start().await.expect("a node starts"),
    };
    assert!(node.ready(Until::Members(3), MINUTE).await.unwrap().is_met());

    world.nodes.push(node);
    world.nodes.extend(others);
    // Gossip also goes to the addresses of members that have just died.
    sleep(secs(10)).await;
    (world, names)
}

#[test]
fn former_address_of_a_dns_name_is_not_joined_again() {
    for discovery in [Discovery::ByApplication, Discovery::BySource] {
        paused(async move {
            let (world, db) = three(1, discovery).await;
            world.kill(2).await;
            db.set("db", [addr(1)]);
            let dead = |world: &World| world.all_hold([0, 1], 2, MemberState::Dead);
            assert!(world.wait_until(MINUTE, dead).await.is_some());
            let strangers = [started(&world, 2, "x0", None).await, started(&world, 12, "x1", Some(2)).await];
            sleep(10 * MINUTE).await;
            for node in &world.nodes[..2] {
                assert_eq!(names(node), ["n000", "n001"], "{discovery:?}");
            }
            for node in &strangers {
                assert_eq!(names(node), ["x0", "x1"], "{discovery:?}");
            }
        });
    }
}

#[test]
fn cluster_with_all_new_names_and_addresses_is_found_by_its_dns_name() {
    for (discovery, places) in [
        (Discovery::ByApplication, [11, 12]),
        (Discovery::BySource, [11, 12]),
        (Discovery::ByApplication, [1, 2]),
    ] {
        paused(async move {
            let (world, db) = three(2, discovery).await;
            world.kill(1).await;
            world.kill(2).await;
            let alone = |world: &World| world.nodes[0].view().alive_count() == 1;
            assert!(world.wait_until(2 * MINUTE, alone).await.is_some());
            // The name temporarily fails to resolve.
            db.forget("db");
            sleep(2 * MINUTE).await;
            let [one, other] = places;
            let others =
                [started(&world, one, "m1", None).await, started(&world, other, "m2", Some(one)).await];
            db.set("db", places.map(addr));
            let found = |world: &World| names(&world.nodes[0]) == ["m1", "m2", "n000"];
            assert!(world.wait_until(2 * MINUTE, found).await.is_some(), "{discovery:?} {places:?}");
            drop(others);
        });
    }
}

/// Starts and kills a cluster of three. Returns the world and the rejoin file of node 0.
async fn killed(seed: u64, config: Config) -> (World, MemoryStore) {
    let mut world = World::new(seed, config).unrecorded();
    let store = MemoryStore::new();
    world.add(world.builder(0).memory_store(&store)).await;
    world.start(2).await;
    world.meet().await;
    sleep(MINUTE).await;
    for i in 0..3 {
        world.kill(i).await;
    }
    (world, store)
}

#[test]
fn rejoin_file_leads_only_to_members_of_its_own_cluster() {
    for wire in [Wire::Native, Wire::HashiCorp] {
        paused(async move {
            let (world, store) = killed(3, Config { wire, ..Config::lan() }).await;
            // Another cluster takes over the address of node 1.
            let strangers = [started(&world, 1, "x0", None).await, started(&world, 12, "x1", Some(1)).await];
            let node =
                world.builder(0).memory_store(&store).rng_seed(7).start().await.expect("a node starts");
            sleep(5 * MINUTE).await;
            assert_eq!(names(&node), ["n000"], "{wire:?}");
            assert!(strangers.iter().all(|node| names(node) == ["x0", "x1"]), "{wire:?}");
            // Node 2 restarts as a new instance, and is found at its old address.
            let back = started(&world, 2, "n002", None).await;
            assert!(node.ready(Until::Members(2), MINUTE).await.unwrap().is_met(), "{wire:?}");
            sleep(5 * MINUTE).await;
            assert_eq!((names(&node), names(&back)), (vec!["n000".into(), "n002".into()], names(&node)));
            assert!(strangers.iter().all(|node| names(node) == ["x0", "x1"]), "{wire:?}");
        });
    }
}

#[test]
fn seed_address_is_joined_again_whatever_node_has_it_now() {
    paused(async {
        let mut world = World::new(4, Config::lan()).unrecorded();
        world.start(2).await;
        world.nodes[0].join(&[&addr(1).to_string()]).await.expect("the peer answers");
        world.kill(1).await;
        let dead = |world: &World| world.state(0, 1) == Some(MemberState::Dead);
        assert!(world.wait_until(2 * MINUTE, dead).await.is_some());
        let next = started(&world, 1, "m1", None).await;
        assert!(world.nodes[0].ready(Until::Members(2), 2 * MINUTE).await.unwrap().is_met());
        assert_eq!(names(&next), ["m1", "n000"]);
    });
}

#[test]
fn restarted_node_rejoins_through_a_new_member_at_an_old_address() {
    paused(async {
        let (world, store) = killed(5, Config::lan()).await;
        let _others = [started(&world, 21, "n001", None).await, started(&world, 2, "m2", Some(21)).await];
        let node = world.builder(0).memory_store(&store).rng_seed(7).start().await.expect("a node starts");
        assert!(node.ready(Until::Members(3), MINUTE).await.unwrap().is_met());
        assert_eq!(names(&node), ["m2", "n000", "n001"]);
    });
}
