//! A joining replica asks a peer to dial it.

use actix_memberlist::discover::JoinState;
use actix_memberlist::testing::memory::{Link, Sidecar};
use actix_memberlist::{ClusterBuilder, Config, MemberState};
use actix_memberlist_services::Services;
use memberlist_tests::campaign::spawn;
use memberlist_tests::one_way::{Blocked, Firewalls};
use memberlist_tests::{World, addr, ms, paused, secs, seed};
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// Returns three ready replicas, and a builder for a fourth. `adapt` applies to all of them.
async fn cluster(adapt: fn(ClusterBuilder) -> ClusterBuilder) -> (World, Firewalls, ClusterBuilder) {
    let mut world = World::new(1, Config::lan());
    let firewalls = Firewalls::new(&world.network);
    let builder = |world: &World| {
        adapt(world.builder(world.nodes.len()).network(firewalls.network()).seeds([0, 1, 2].map(seed)))
    };
    for _ in 0..3 {
        world.add(builder(&world)).await;
    }
    sleep(secs(10)).await;

    let builder = builder(&world);
    (world, firewalls, builder)
}

fn is_ready(world: &World) -> bool {
    world.nodes[3].readiness().is_ready()
}

#[test]
fn replica_that_nobody_can_dial_is_unready_and_runs_no_job_until_its_firewall_opens() {
    let transports: [fn(ClusterBuilder) -> ClusterBuilder; 2] = [|node| node, |node| node.tcp_only(true)];
    for transport in transports {
        paused(async move {
            let (mut world, firewalls, builder) = cluster(transport).await;
            firewalls.block(addr(3), Some(Blocked::Inbound));
            world.add(builder).await;
            let services = Services::start(&world.nodes[3]).await.unwrap();
            let job = spawn(async move { services.while_claimed("job", async || ()).await });

            assert_eq!(world.wait_until(secs(120), is_ready).await, None);
            assert!(!job.is_finished());
            let is_back = |world: &World| world.state(0, 3) != Some(MemberState::Dead);
            assert_eq!(world.wait_until(secs(60), is_back).await, None);
            let state = world.nodes[3].join_state();
            assert!(matches!(state, JoinState::Unreachable { .. }), "{state}");
            assert!(state.to_string().contains(&format!("peers try to reach it at {}", addr(3))), "{state}");

            firewalls.block(addr(3), None);
            world.wait_until(secs(15), is_ready).await.unwrap();
            world.wait_until(secs(2), |world| world.state(0, 3) == Some(MemberState::Alive)).await.unwrap();
            timeout(secs(60), job).await.unwrap().unwrap().unwrap();
        });
    }
}

#[test]
fn peers_that_cannot_dial_do_not_keep_a_healthy_replica_unready() {
    for healthy in 0..3 {
        paused(async move {
            let (mut world, firewalls, builder) = cluster(|node| node).await;
            for broken in (0..3).filter(|peer| *peer != healthy) {
                firewalls.block(addr(broken), Some(Blocked::Outbound));
            }
            world.add(builder).await;
            world.wait_until(secs(1), is_ready).await.unwrap();
        });
    }
}

#[test]
fn replica_behind_a_slow_link_is_not_taken_for_unreachable() {
    paused(async {
        let (mut world, _firewalls, builder) = cluster(|node| node).await;
        let slow = Link { latency: ms(900)..ms(901), ..Link::default() };
        world.network.set_inward(addr(3), Some(slow.clone()));
        world.network.set_outward(addr(3), Some(slow));
        world.add(builder).await;
        world.wait_until(secs(20), is_ready).await.unwrap();
    });
}

/// Returns the number of connections that all nodes open in the first 100 ms of a join. Only a node with a seed source
/// runs the check.
async fn connections_of_a_join(
    adapt: fn(ClusterBuilder) -> ClusterBuilder,
    has_mesh: bool,
    has_seed_source: bool,
) -> u64 {
    let (mut world, firewalls, builder) = cluster(adapt).await;
    for node in (0..4).filter(|_| has_mesh) {
        world.network.set_sidecar(addr(node), Some(Sidecar::Running));
    }
    let dialled = |world: &World| world.nodes.iter().map(|node| node.metrics().streams_dialled).sum::<u64>();
    let before = dialled(&world);

    let end = Instant::now() + ms(100);
    if has_seed_source {
        world.add(builder).await;
    } else {
        world.add(adapt(world.builder(3).network(firewalls.network()))).await;
        world.nodes[3].join(&[&seed(0), &seed(1), &seed(2)]).await.unwrap();
    }
    sleep_until(end).await;
    assert!(is_ready(&world));
    dialled(&world) - before
}

#[test]
fn check_opens_one_connection_also_without_udp_and_in_a_mesh() {
    let transports: [fn(ClusterBuilder) -> ClusterBuilder; 2] = [|node| node, |node| node.tcp_only(true)];
    for (transport, has_mesh) in [(transports[0], false), (transports[1], false), (transports[1], true)] {
        let [unchecked, checked] = [false, true]
            .map(|has_seed_source| paused(connections_of_a_join(transport, has_mesh, has_seed_source)));
        assert_eq!(checked, unchecked + 1);
    }
}
