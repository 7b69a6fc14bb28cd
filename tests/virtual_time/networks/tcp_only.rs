//! Membership in TCP-only mode, also together with members that use UDP.

use actix_memberlist::Cluster;
use actix_memberlist::MemberState::{Alive, Dead, Left};
use actix_memberlist::testing::memory::Tap;
use memberlist_tests::campaign::seeds;
use memberlist_tests::log::Log;
use memberlist_tests::networks::Environment::{MeshTcpOnly, Plain, TcpOnly};
use memberlist_tests::{World, addr, paused, secs, seed as seed_of};
use tokio::time::sleep;
use tracing::Level;

use super::{Events, SEEDS, cluster, cluster_with, key, seeds_for, time_of_tag_change, time_until};

const SIZES: &[usize] = &[2, 3, 5, 60];

fn all_alive(world: &World) -> bool {
    let nodes = world.nodes.len();
    (0..nodes).all(|of| world.all_hold(0..nodes, of, Alive))
}

#[test]
fn tag_change_and_leave_reach_all_members_within_a_second() {
    for (nodes, seed) in SIZES.iter().flat_map(|&nodes| seeds_for(nodes).map(move |seed| (nodes, seed))) {
        paused(async {
            let world = cluster(TcpOnly, nodes, seed).await;
            let time = time_of_tag_change(&world, 1, "green").await;
            assert!(time <= secs(1), "tag change, {nodes} nodes, seed {seed}: {time:?}");

            let events = Events::record(&world);
            let leave = async {
                world.nodes[1].leave(secs(5)).await.expect("the node runs");
                world.kill(1).await;
            };
            let ((), time) = tokio::join!(leave, time_until(&world, &[1], Left));
            assert!(time <= secs(1), "leave, {nodes} nodes, seed {seed}: {time:?}");
            sleep(secs(3)).await;
            assert!(!events.has_suspicion(), "{nodes} nodes, seed {seed}");
            assert_eq!(world.network.stats().datagrams, 0);
        });
    }
}

#[test]
fn idle_cluster_sends_no_datagram_logs_no_warning_and_reuses_its_streams() {
    for environment in [TcpOnly, MeshTcpOnly] {
        Log::of(async |log| {
            let world = cluster_with(environment, 4, 1, |_, node| node.key(key(1))).await;
            assert!(world.nodes.iter().all(Cluster::is_tcp_only));
            let events = Events::record(&world);
            let before = world.network.stats().dials;
            sleep(secs(200)).await;

            let stats = world.network.stats();
            assert_eq!(stats.datagrams, 0, "{environment:?}");
            // The nodes send 800 probes in this time. Only push/pulls need new streams.
            assert!(stats.dials - before < 80, "{environment:?}: {} dials", stats.dials - before);
            assert!(!events.has_suspicion(), "{environment:?}");
            for node in &world.nodes {
                let metrics = node.metrics();
                assert_eq!((metrics.udp_lost, metrics.udp_fallback, node.health()), (0, 0, 0));
                assert!(metrics.packet_streams > 0);
                let proxied = if environment == MeshTcpOnly { metrics.packet_streams } else { 0 };
                assert_eq!(metrics.proxied_streams, proxied, "{environment:?}");
            }
            let mut warnings = log.lines();
            warnings.retain(|line| line.level <= Level::WARN);
            assert!(warnings.is_empty(), "{environment:?}: {warnings:#?}");
        });
    }
}

#[test]
fn node_joins_through_a_seed_and_restarts_at_the_same_address() {
    for seed in seeds(SEEDS) {
        paused(async {
            let mut world = cluster(TcpOnly, 3, seed).await;
            let builder =
                |world: &World| TcpOnly.prepare(&world.network, addr(3), world.builder(3)).seeds(seed_of(0));
            world.add(builder(&world)).await;
            assert!(world.wait_until(secs(1), all_alive).await.is_some(), "seed {seed}");

            // The first restart precedes the verdict, and the second restart follows it.
            for downtime in [secs(0), secs(5)] {
                sleep(secs(3)).await;
                world.kill(3).await;
                sleep(downtime).await;
                world.nodes[3] = builder(&world).start().await.expect("the node starts");
                let id = world.id(3);
                let is_known = |world: &World| {
                    all_alive(world) && world.nodes[..3].iter().all(|node| node.peer(&id).is_some())
                };
                let time = world.wait_until(secs(2), is_known).await;
                assert!(time.is_some(), "seed {seed}, after {downtime:?}: {}", world.disagreements(4));
                let events = Events::record(&world);
                sleep(secs(10)).await;
                assert!(!events.has_suspicion() && all_alive(&world), "seed {seed}, after {downtime:?}");
            }
            assert_eq!(world.network.stats().datagrams, 0);
        });
    }
}

#[test]
fn partition_heals() {
    for (environment, seed) in
        [TcpOnly, MeshTcpOnly].into_iter().flat_map(|e| seeds(SEEDS).map(move |s| (e, s)))
    {
        paused(async {
            let world = cluster(environment, 6, seed).await;
            world.network.partition(&[0, 1, 2].map(addr), &[3, 4, 5].map(addr));
            sleep(secs(90)).await;
            for of in 0..6 {
                let (own, other) = if of < 3 { (0..3, 3..6) } else { (3..6, 0..3) };
                let is_split = world.all_hold(own, of, Alive) && world.all_hold(other, of, Dead);
                assert!(is_split, "{environment:?}, seed {seed}: {}", world.disagreements(6));
            }
            world.network.heal();
            let healed = world.wait_until(secs(60), all_alive).await;
            assert!(healed.is_some(), "{environment:?}, seed {seed}: {}", world.disagreements(6));
            assert_eq!(world.network.stats().datagrams, 0);
        });
    }
}

#[test]
fn segment_loss_causes_no_death() {
    use actix_memberlist::testing::memory::Link;
    for (nodes, seed) in [2, 5].into_iter().flat_map(|nodes| seeds(SEEDS).map(move |seed| (nodes, seed))) {
        paused(async {
            let world = cluster(TcpOnly, nodes, seed).await;
            let events = Events::record(&world);
            world.network.set_default(Link::lossy(0.05));
            sleep(secs(120)).await;
            assert_eq!(events.false_death(&[]), None, "{nodes} nodes, seed {seed}");
        });
    }
}

#[test]
fn key_is_rotated_without_a_suspicion() {
    for seed in seeds(SEEDS) {
        paused(async {
            let world = cluster_with(TcpOnly, 4, seed, |_, node| node.key(key(1))).await;
            let events = Events::record(&world);
            let keyring = world.nodes[0].keyring().expect("the node has a key");
            keyring.rotate_cluster(&world.nodes[0], key(2), secs(20)).await.expect("all members rotate");
            sleep(secs(10)).await;
            for node in &world.nodes {
                assert_eq!(node.keyring().expect("the node has a key").list(), [key(2)]);
            }
            assert!(!events.has_suspicion(), "seed {seed}");
            assert!(time_of_tag_change(&world, 2, "green").await <= secs(1), "seed {seed}");
            world.kill(3).await;
            assert!(time_until(&world, &[3], Dead).await <= secs(2), "seed {seed}");
        });
    }
}

#[test]
fn members_with_and_without_the_setting_form_one_cluster() {
    for seed in seeds(SEEDS) {
        paused(async {
            let world = cluster_with(Plain, 4, seed, |i, node| node.tcp_only(i % 2 == 0)).await;
            let (events, tap) = (Events::record(&world), Tap::default());
            world.network.tap(tap.clone());
            sleep(secs(20)).await;
            for of in [0, 1] {
                assert!(time_of_tag_change(&world, of, "green").await <= secs(1), "seed {seed}, node {of}");
            }
            assert!(!events.has_suspicion(), "seed {seed}");
            let is_tcp_only = |at| at == addr(0) || at == addr(2);
            assert!(!tap.datagrams().iter().any(|d| is_tcp_only(d.from) && is_tcp_only(d.to)));
            let victim = seed as usize % 4;
            world.kill(victim).await;
            assert!(time_until(&world, &[victim], Dead).await <= secs(2), "seed {seed}");
        });
    }
}

#[test]
#[cfg_attr(debug_assertions, ignore = "takes over half a minute in a debug build")]
fn cluster_with_more_members_than_packet_streams_stays_healthy() {
    const NODES: usize = 270;
    paused(async {
        let world = cluster(TcpOnly, NODES, 1).await;
        let events = Events::record(&world);
        // Pinging every peer needs more streams than a node may dial.
        for peer in world.nodes[0].peers() {
            let member = peer.member().expect("the peer is a member");
            world.nodes[0].ping(member.name(), member.addr).await.expect("the peer answers");
        }
        assert!(time_of_tag_change(&world, 0, "green").await <= secs(2));
        sleep(secs(5)).await;
        assert!(!events.has_suspicion());
        world.kill(7).await;
        assert!(time_until(&world, &[7], Dead).await <= secs(2));
        assert_eq!(world.network.stats().datagrams, 0);
    });
}
