//! Nodes that a seed refuses do not found a second cluster, and do not keep the running cluster from growing.

use std::net::SocketAddr;

use actix_memberlist::discover::{JoinState, Resolver, Resolving};
use actix_memberlist::network::memory::Link;
use actix_memberlist::shared_values::SyncState;
use actix_memberlist::{Cluster, ClusterBuilder, Config, Key, MapOptions};
use memberlist_tests::log::Log;
use memberlist_tests::{World, addr, ms, paused, secs, seed};
use tokio::time::sleep;

const OLD: u8 = 1;
const NEW: u8 = 2;

/// Resolves every name to the addresses of the nodes 0 to 4.
struct Service;

impl Resolver for Service {
    fn resolve(&self, _name: &str, _port: u16) -> Resolving {
        Box::pin(std::future::ready(Ok((0..5).map(addr).collect::<Vec<SocketAddr>>())))
    }
}

/// Returns a builder whose seeds are the nodes 0 to 4, as a list of addresses or as one name.
fn builder(world: &World, i: usize, key: u8, has_list: bool) -> ClusterBuilder {
    let builder = world.builder(i).key(Key::from_bytes(&[key; 32]).unwrap()).resolver(Service);
    if has_list { builder.seeds((0..5).map(seed).collect::<Vec<_>>()) } else { builder.seeds("web.test") }
}

/// Starts one more node for each key, and gives the nodes time to join.
async fn start(world: &mut World, keys: &[u8], has_list: bool) {
    for key in keys {
        world.add(builder(world, world.nodes.len(), *key, has_list)).await;
    }
    sleep(secs(30)).await;
}

fn ready(world: &World) -> Vec<bool> {
    world.nodes.iter().map(|node| node.readiness().is_ready()).collect()
}

async fn sync_state(node: &Cluster) -> SyncState {
    node.shared_cell_with::<u8>("cell", MapOptions::new()).await.unwrap().sync_state()
}

#[test]
fn nodes_with_a_changed_key_stay_unready_while_nodes_with_the_old_key_join() {
    for has_list in [true, false] {
        Log::of(async |log| {
            let mut world = World::new(1, Config::lan());
            start(&mut world, &[OLD, OLD], has_list).await;
            // The refusals arrive long after the new nodes have reached each other.
            let set_latency = |world: &World, link: Option<Link>| {
                (0..2).for_each(|old| world.network.set_inward(addr(old), link.clone()));
            };
            set_latency(&world, Some(Link { latency: ms(200)..ms(200), ..Link::default() }));
            start(&mut world, &[NEW, NEW], has_list).await;
            set_latency(&world, None);
            assert_eq!(ready(&world), [true, true, false, false]);
            assert_eq!(world.nodes[2].view().alive_count(), 2);
            assert_eq!(sync_state(&world.nodes[2]).await, SyncState::Unsynced);
            let reason = world.nodes[3].readiness().to_string();
            assert!(reason.contains("different keys"), "{reason}");
            assert!(!log.with("not ready because a seed refuses").is_empty());

            world.add(builder(&world, 4, OLD, has_list)).await;
            sleep(secs(1)).await;
            assert_eq!(ready(&world), [true, true, false, false, true]);

            // Without the old cluster, no data is at stake.
            for i in [0, 1, 4] {
                world.kill(i).await;
            }
            sleep(secs(14)).await;
            assert_eq!(ready(&world), [false; 5]);
            // Each node needs up to three searches to learn that neither it nor its peer is refused any more.
            sleep(secs(21)).await;
            assert_eq!(ready(&world), [false, false, true, true, false]);
        });
    }
}

#[test]
fn first_start_with_one_wrong_key_stalls_until_a_bootstrap() {
    paused(async {
        let mut world = World::new(2, Config::lan());
        start(&mut world, &[NEW, OLD, OLD, OLD], true).await;
        assert_eq!(ready(&world), [false; 4]);

        world.nodes[3].bootstrap();
        assert_eq!(world.nodes[3].join_state(), JoinState::Joined);
        sleep(secs(10)).await;
        assert_eq!(ready(&world), [false, true, true, true]);
        assert_eq!(sync_state(&world.nodes[1]).await, SyncState::First);
    });
}

#[test]
fn bootstrap_on_the_builder_makes_a_lone_node_ready_after_it_has_tried_its_seeds() {
    paused(async {
        let mut world = World::new(3, Config::lan());
        world.add(builder(&world, 0, OLD, true).bootstrap(true)).await;
        assert_eq!(world.nodes[0].join_state(), JoinState::Joining);
        assert_eq!(sync_state(&world.nodes[0]).await, SyncState::First);
        assert_eq!(ready(&world), [true]);
    });
}

#[test]
fn seed_that_closes_connections_without_a_response_does_not_stall_a_first_start() {
    paused(async {
        let mut world = World::new(5, Config::lan());
        // Like a proxy without a backend, this node accepts connections from its peers and closes them.
        let config = Config {
            cidrs_allowed: Some(vec![format!("{}/32", addr(0).ip()).parse().unwrap()]),
            ..Config::lan()
        };
        world.add(world.builder(0).config(config)).await;
        start(&mut world, &[OLD, OLD, OLD], true).await;
        assert_eq!(ready(&world), [true; 4]);
    });
}

#[test]
fn only_the_node_with_the_wrong_key_is_told_to_change_its_key() {
    Log::of(async |log| {
        let mut world = World::new(9, Config::lan());
        start(&mut world, &[OLD, OLD], true).await;
        start(&mut world, &[NEW], true).await;
        sleep(secs(120)).await;
        let told = |advice| {
            let lines = log.with(advice);
            ["n000", "n001", "n002"]
                .map(|node| lines.iter().any(|line| line.fields.contains(&format!("node={node}"))))
        };
        assert_eq!(told("Correct the key, label or version of this node"), [false, false, true]);
        assert!(told("correct the key or label of that peer")[..2].contains(&true));
    });
}
