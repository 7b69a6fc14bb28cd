//! How soon all peers know of a crashed process or an unplugged host, by cluster size and network.

use std::time::Duration;

use actix_memberlist::MemberEvent;
use actix_memberlist::MemberState::Dead;
use memberlist_tests::campaign::seeds;
use memberlist_tests::networks::{Disturbance, Environment};
use memberlist_tests::{addr, ms, paused, secs};
use tokio::time::sleep;

use super::{Events, SEEDS, cluster, cluster_with, key, seeds_for, time_until};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Failure {
    Crash,
    Unplug,
}

/// Returns the limits for the median and for the slowest run.
fn limits(environment: Environment, failure: Failure) -> (Duration, Duration) {
    match (failure, environment) {
        (Failure::Crash, Environment::Plain | Environment::Icmp) => (ms(300), secs(1)),
        (Failure::Crash, Environment::TcpOnly | Environment::UdpBlocked | Environment::Mesh) => {
            (ms(1500), secs(5))
        }
        // Behind a proxy and without UDP, a crash is indistinguishable from a restart of the proxy.
        (Failure::Crash, Environment::MeshTcpOnly) | (Failure::Unplug, _) => (secs(5), secs(8)),
    }
}

/// Makes one member fail, and returns the time until all peers have declared that member dead.
async fn detect(
    environment: Environment,
    failure: Failure,
    nodes: usize,
    seed: u64,
    keyed: bool,
) -> Duration {
    let world =
        cluster_with(environment, nodes, seed, |_, node| if keyed { node.key(key(1)) } else { node }).await;
    let events = Events::record(&world);
    let victim = seed as usize % nodes;
    if failure == Failure::Unplug {
        environment.unplug(&world.network, addr(victim));
    }
    world.kill(victim).await;
    let time = time_until(&world, &[victim], Dead).await;
    sleep(secs(2)).await;
    assert_eq!(events.false_death(&[victim]), None, "{environment:?}, {nodes} nodes, seed {seed}");
    time
}

fn assert_within_limits(environments: &[Environment], failure: Failure, sizes: &[usize], keyed: bool) {
    for &environment in environments {
        for &nodes in sizes {
            let case = format!("{failure:?}, {environment:?}, {nodes} nodes");
            let (median, worst) = limits(environment, failure);
            let mut times = seeds_for(nodes).run(|seed| {
                let time = paused(detect(environment, failure, nodes, seed, keyed));
                assert!(time <= worst, "{case}: {time:?} exceeds {worst:?}");
                time
            });

            println!("{case}, by seed: {times:?}");
            times.sort_unstable();
            assert!(
                times.len() < 3 || times[times.len() / 2] <= median,
                "{case}: the median exceeds {median:?}"
            );
        }
    }
}

#[test]
fn crash_in_a_small_cluster_is_detected_within_300_ms() {
    for keyed in [false, true] {
        assert_within_limits(&[Environment::Plain], Failure::Crash, &[2, 3, 5], keyed);
    }
}

#[test]
fn crash_is_detected_quickly_without_udp_and_behind_proxies() {
    use Environment::{Mesh, MeshTcpOnly, TcpOnly, UdpBlocked};
    assert_within_limits(&[TcpOnly, UdpBlocked], Failure::Crash, &[2, 3, 5], false);
    assert_within_limits(&[TcpOnly, Mesh, MeshTcpOnly], Failure::Crash, &[2, 3, 5], true);
}

#[test]
fn crash_is_detected_in_a_mesh_without_a_key() {
    use actix_memberlist::Config;
    use actix_memberlist::testing::memory::Sidecar;
    use memberlist_tests::World;

    // Without UDP and a key, helpers cannot verify who asks them for an indirect probe.
    for (tcp_only, limit) in [(false, ms(1500)), (true, secs(10))] {
        for seed in seeds(SEEDS) {
            paused(async {
                let mut world = World::new(seed, Config::lan()).unrecorded();
                for i in 0..3 {
                    world.network.set_sidecar(addr(i), Some(Sidecar::Running));
                    world.add(world.builder(i).tcp_only(tcp_only)).await;
                }
                world.meet().await;
                sleep(secs(3)).await;
                let events = Events::record(&world);
                world.kill(1).await;
                let time = time_until(&world, &[1], Dead).await;
                assert!(time <= limit, "TCP-only: {tcp_only}, seed {seed}: {time:?}");
                assert_eq!(events.false_death(&[1]), None, "TCP-only: {tcp_only}, seed {seed}");
            });
        }
    }
}

#[test]
fn crash_among_60_members_is_detected_quickly() {
    use Environment::{Mesh, MeshTcpOnly, Plain, TcpOnly};
    assert_within_limits(&[Plain, TcpOnly, Mesh, MeshTcpOnly], Failure::Crash, &[60], false);
    assert_within_limits(&[Plain], Failure::Crash, &[60], true);
}

#[test]
fn unplugged_host_is_detected_within_5_s_on_every_network() {
    assert_within_limits(&Environment::ALL, Failure::Unplug, &[2, 3, 5], false);
}

#[test]
fn unplugged_host_among_60_members_is_detected_within_5_s() {
    use Environment::{Icmp, Mesh, Plain, TcpOnly};
    assert_within_limits(&[Plain, TcpOnly, Mesh, Icmp], Failure::Unplug, &[60], false);
}

/// Unread data makes the kernel reset the connection that carries the packets.
#[test]
fn crash_with_unread_packets_is_detected_quickly_without_udp() {
    for (nodes, seed) in [2, 3, 5].into_iter().flat_map(|nodes| seeds(SEEDS).map(move |seed| (nodes, seed))) {
        paused(async {
            let world = cluster(Environment::TcpOnly, nodes, seed).await;
            world.network.pause(addr(1));
            for other in (0..nodes).filter(|other| *other != 1) {
                world.nodes[other].send_to_address(addr(1), "unread".into()).unwrap();
            }
            sleep(ms(20)).await;
            world.kill(1).await;
            let time = time_until(&world, &[1], Dead).await;
            assert!(time <= secs(1), "{nodes} nodes, seed {seed}: {time:?}");
        });
    }
}

#[test]
fn consecutive_crashes_are_each_detected_quickly_down_to_the_last_member() {
    for seed in seeds(SEEDS) {
        paused(async {
            let world = cluster(Environment::Plain, 5, seed).await;
            let mut victims = Vec::new();
            for victim in (0..4).map(|n| (seed as usize + 2 * n) % 5) {
                victims.push(victim);
                world.kill(victim).await;
                let time = time_until(&world, &victims, Dead).await;
                assert!(time <= secs(1), "seed {seed}, victims {victims:?}: {time:?}");
                // A node watches its new successor within one probe interval.
                sleep(ms(1100)).await;
            }
        });
    }
}

#[test]
fn two_simultaneous_crashes_are_both_detected() {
    // If the victims are neighbours, no survivor watches the second victim, so a regular probe must find it.
    for nodes in [3, 4, 8] {
        for seed in seeds(SEEDS) {
            paused(async {
                let world = cluster(Environment::Plain, nodes, seed).await;
                let events = Events::record(&world);
                let victims = [0, 1 + seed as usize % (nodes - 1)];
                tokio::join!(world.kill(victims[0]), world.kill(victims[1]));
                let time = time_until(&world, &victims, Dead).await;
                assert!(time <= secs(2), "{nodes} nodes, seed {seed}: {time:?}");
                assert_eq!(events.false_death(&victims), None, "{nodes} nodes, seed {seed}");
            });
        }
    }
}

#[test]
fn crash_is_detected_quickly_after_a_middlebox_reset_the_watched_stream() {
    for seed in seeds(SEEDS) {
        paused(async {
            let world = cluster(Environment::Plain, 2, seed).await;
            Disturbance::IdleResets(secs(5)).run(&world.network, addr(1)).await;
            assert!(world.network.stats().broken > 0);
            sleep(secs(2)).await;
            world.kill(1).await;
            let time = time_until(&world, &[1], Dead).await;
            assert!(time <= secs(1), "seed {seed}: {time:?}");
        });
    }
}

#[test]
fn unplugged_peer_is_unreachable_before_it_is_dead_even_with_two_members() {
    for environment in [Environment::Plain, Environment::Icmp, Environment::TcpOnly, Environment::Mesh] {
        for (nodes, seed) in [2, 5].into_iter().flat_map(|nodes| seeds(SEEDS).map(move |seed| (nodes, seed)))
        {
            paused(async {
                let case = format!("{environment:?}, {nodes} nodes, seed {seed}");
                let world = cluster(environment, nodes, seed).await;
                let events = Events::record(&world);
                environment.unplug(&world.network, addr(1));
                world.kill(1).await;
                let reported = |_: &_| {
                    events.0.borrow().iter().any(|event| matches!(event, MemberEvent::Unreachable { .. }))
                };
                assert!(world.wait_until(secs(4), reported).await.is_some(), "{case}");
                assert_ne!(world.state(0, 1), Some(Dead), "{case}");
            });
        }
    }
}
