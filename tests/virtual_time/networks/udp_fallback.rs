//! Nodes with default settings that switch to packet streams while UDP is blocked.

use actix_memberlist::MemberState::Dead;
use actix_memberlist::testing::memory::Link;
use actix_memberlist::{Config, Wire};
use memberlist_tests::campaign::seeds;
use memberlist_tests::log::{Line, Log};
use memberlist_tests::networks::Environment::{Plain, UdpBlocked};
use memberlist_tests::{World, addr, paused, secs};
use tokio::time::sleep;

use super::{Events, SEEDS, cluster, time_of_tag_change, time_until};

/// Returns the indices of the nodes that currently use the fallback.
fn in_fallback(world: &World) -> Vec<usize> {
    (0..world.nodes.len()).filter(|i| world.nodes[*i].metrics().udp_fallback == 1).collect()
}

#[test]
fn cluster_without_udp_falls_back_and_returns_to_udp() {
    for (nodes, seed) in [2, 5].into_iter().flat_map(|nodes| seeds(SEEDS).map(move |seed| (nodes, seed))) {
        paused(async {
            let case = format!("{nodes} nodes, seed {seed}");
            let world = cluster(UdpBlocked, nodes, seed).await;
            let events = Events::record(&world);
            assert_eq!(in_fallback(&world).len(), nodes, "{case}");
            assert!(!world.nodes[0].is_tcp_only());
            assert!(time_of_tag_change(&world, 1, "green").await <= secs(1), "{case}");
            let lost = world.nodes[0].metrics().udp_lost;
            sleep(secs(5)).await;
            assert!(world.nodes[0].metrics().udp_lost > lost, "{case}: UDP is no longer tested");

            (0..nodes).for_each(|i| world.network.set_udp_blocked(addr(i), false));
            let returned = world.wait_until(secs(3), |world| in_fallback(world).is_empty()).await;
            assert!(returned.is_some(), "{case}: {:?}", in_fallback(&world));
            assert!(time_of_tag_change(&world, 1, "blue").await <= secs(1), "{case}");

            // Unused streams close. Each node keeps the stream to its successor and from its predecessor.
            sleep(secs(130)).await;
            let streams: Vec<_> = world.nodes.iter().map(|node| node.metrics().packet_streams).collect();
            assert!(streams.iter().all(|count| (1..=2).contains(count)), "{case}: {streams:?}");
            assert!(!events.has_suspicion(), "{case}");
        });
    }
}

#[test]
fn host_that_has_lost_tcp_as_well_returns_when_udp_is_reopened() {
    for seed in seeds(SEEDS) {
        paused(async {
            let world = cluster(UdpBlocked, 5, seed).await;
            world.network.set_outward(addr(2), Some(Link { segment_loss: 1.0, ..Link::default() }));
            sleep(secs(120)).await;
            assert_eq!(world.state(0, 2), Some(Dead), "seed {seed}");
            (0..5).for_each(|i| world.network.set_udp_blocked(addr(i), false));
            world.all_see(5, secs(120)).await;
            assert!(in_fallback(&world).is_empty(), "seed {seed}");
        });
    }
}

#[test]
fn one_host_that_loses_udp_stays_a_member_and_its_crash_is_detected() {
    for seed in seeds(SEEDS) {
        paused(async {
            let world = cluster(Plain, 5, seed).await;
            let events = Events::record(&world);
            world.network.set_udp_blocked(addr(2), true);
            sleep(secs(15)).await;
            assert_eq!(in_fallback(&world), [2], "seed {seed}");
            let time = time_of_tag_change(&world, 2, "green").await;
            assert!(time <= secs(1), "seed {seed}, from the host: {time:?}");
            let time = time_of_tag_change(&world, 0, "green").await;
            assert!(time <= secs(5), "seed {seed}, to the host: {time:?}");
            assert_eq!(events.false_death(&[]), None, "seed {seed}");

            world.kill(2).await;
            let time = time_until(&world, &[2], Dead).await;
            assert!(time <= secs(2), "seed {seed}: {time:?}");
        });
    }
}

#[test]
fn peers_of_two_hosts_without_udp_do_not_fall_back() {
    paused(async {
        let world = cluster(Plain, 5, 0).await;
        for host in [1, 3] {
            world.network.set_udp_blocked(addr(host), true);
        }
        sleep(secs(15)).await;

        let changed = world.wait_until(secs(120), |world| in_fallback(world) != [1, 3]).await;
        assert!(changed.is_none(), "{:?}", in_fallback(&world));
    });
}

const BLOCKED_WARNING: &str = "check that UDP is not blocked";

#[test]
fn lossy_network_causes_no_warning_about_blocked_udp() {
    Log::of(async |log| {
        let world = World::cluster(1, Config::lan(), 10).await;
        world.network.set_default(Link { loss: 0.01, ..Link::default() });
        sleep(secs(1800)).await;

        let answered_over_tcp: u64 = world.nodes.iter().map(|node| node.metrics().udp_lost).sum();
        assert!(answered_over_tcp > 100, "{answered_over_tcp}");
        assert_eq!(log.with(BLOCKED_WARNING).len(), 0);
    });
}

#[test]
fn host_without_udp_causes_a_warning_on_either_wire() {
    for wire in [Wire::Native, Wire::HashiCorp] {
        Log::of(async |log| {
            let world = World::cluster(1, Config { wire, ..Config::lan() }, 3).await;
            world.network.set_udp_blocked(addr(2), true);
            sleep(secs(15)).await;

            let is_about_host = |line: &Line| line.fields.starts_with("node=n000 member=n002");
            assert!(log.with(BLOCKED_WARNING).iter().any(is_about_host), "{wire:?}: {:?}", log.lines());
        });
    }
}
