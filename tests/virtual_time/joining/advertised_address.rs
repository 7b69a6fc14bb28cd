//! The advertised address of a node on a host with several networks follows the route to its first peer.

use std::net::{Ipv6Addr, SocketAddr};

use actix_memberlist::network::Host;
use actix_memberlist::store::MemoryStore;
use actix_memberlist::{Cluster, ClusterBuilder, Config, MemberState};
use memberlist_tests::log::Log;
use memberlist_tests::moving_host::{Machine, anywhere, host};
use memberlist_tests::{World, addr, campaign, paused, secs};
use tokio::time::sleep;

const CHANGED: &str = "advertised address changed";

/// Returns the address of the default route of host `i`.
fn public(i: usize) -> SocketAddr {
    ([8, i as u8, 0, 1], 7946).into()
}

/// Returns the address of host `i` on the shared IPv6 network.
fn private(i: usize) -> SocketAddr {
    ([0xfd00, 0, 0, 0, 0, 0, 0, i as u16 + 1], 7946).into()
}

/// Returns a host whose default route is `public(i)`, with one more interface.
fn host_with(i: usize, name: &str, other: SocketAddr) -> Host {
    host(&[("eth0", public(i).ip()), (name, other.ip())])
}

fn on(world: &World, i: usize, machine: Machine) -> ClusterBuilder {
    world.builder(i).bind_addr((Ipv6Addr::UNSPECIFIED, 7946)).network(machine)
}

/// Returns a node that peers reach at both `public(i)` and `private(i)`.
fn dual_stack(world: &World, i: usize) -> ClusterBuilder {
    on(world, i, Machine::at(world, vec![public(i), private(i)], host_with(i, "wg0", private(i))))
}

/// Returns a node that peers reach only at `private(i)`.
fn ipv6_only(world: &World, i: usize) -> ClusterBuilder {
    world.network.unplug(public(i));
    dual_stack(world, i)
}

fn seeds(addrs: &[SocketAddr]) -> Vec<String> {
    addrs.iter().map(ToString::to_string).collect()
}

async fn add(world: &mut World, node: ClusterBuilder) {
    world.nodes.push(node.start().await.unwrap());
}

fn own(node: &Cluster) -> SocketAddr {
    node.view().local().addr
}

/// Checks that every node soon lists node `i` as alive at `expected[i]`, and that this stays so.
async fn assert_stable(world: &World, expected: &[SocketAddr]) {
    let agree = |world: &World| {
        world.nodes.iter().all(|node| {
            expected.iter().enumerate().all(|(i, at)| {
                let view = node.view();
                view.get(&format!("n{i:03}")).is_some_and(|m| m.addr == *at && m.state == MemberState::Alive)
            })
        })
    };
    let report = || {
        format!(
            "{:?}\n{}",
            world.nodes.iter().map(own).collect::<Vec<_>>(),
            world.disagreements(expected.len())
        )
    };
    assert!(world.wait_until(secs(10), agree).await.is_some(), "{}", report());
    assert_eq!(world.wait_until(secs(40), |world| !agree(world)).await, None, "{}", report());
}

#[test]
fn first_node_and_joining_nodes_advertise_the_shared_network() {
    Log::of(async |log| {
        let mut world = World::new(1, Config::lan());
        for i in 0..3 {
            let node = ipv6_only(&world, i);
            add(&mut world, node).await;
            assert_eq!(own(&world.nodes[i]), public(i));
        }
        for node in &world.nodes[1..] {
            node.join(&[&private(0).to_string()]).await.unwrap();
            let seed = node.view().get("n000").map(|seed| seed.addr);
            assert_eq!(seed, Some(private(0)), "the first answer has the right address");
        }
        assert_stable(&world, &[0, 1, 2].map(private)).await;
        let lines = log.with(CHANGED);
        assert_eq!(lines.len(), 3, "{lines:?}");
        assert!(lines.iter().all(|line| line.text.contains("wg0, because it has the route")), "{lines:?}");
    });
}

#[test]
fn nodes_that_start_together_ignore_unreachable_seeds_and_themselves() {
    for seed in campaign::seeds(1..4) {
        paused(async {
            let mut world = World::new(seed, Config::lan());
            for i in 0..3 {
                let all = seeds(&[[0, 1, 2].map(public), [0, 1, 2].map(private)].concat());
                let node = ipv6_only(&world, i).seeds(all);
                add(&mut world, node).await;
            }
            assert_stable(&world, &[0, 1, 2].map(private)).await;
            assert!(
                world.nodes.iter().all(|node| node.view().local().incarnation == 3),
                "one move and one phase each"
            );
        });
    }
}

#[test]
fn default_route_is_kept_if_it_reaches_a_seed_and_later_peers_change_nothing() {
    paused(async {
        let mut world = World::new(1, Config::lan());
        for (i, list) in [vec![], vec![private(0), public(0)], vec![private(0)]].iter().enumerate() {
            let node = dual_stack(&world, i).seeds(seeds(list));
            add(&mut world, node).await;
            sleep(secs(2)).await;
        }
        world.nodes[1].join(&[&private(2).to_string()]).await.unwrap();
        assert_stable(&world, &[public(0), public(1), private(2)]).await;
        assert!(world.nodes[..2].iter().all(|node| node.view().local().incarnation == 2), "one phase each");
    });
}

#[test]
fn node_of_another_cluster_does_not_decide_the_address() {
    paused(async {
        let mut world = World::new(1, Config::lan());
        for i in 0..2 {
            let node = dual_stack(&world, i);
            add(&mut world, node).await;
        }
        let other = dual_stack(&world, 2).label("other").start().await.unwrap();
        other.join(&[&private(0).to_string()]).await.unwrap_err();
        assert_eq!(own(&world.nodes[0]), public(0));
        world.nodes[1].join(&[&private(2).to_string()]).await.unwrap_err();
        world.nodes[1].join(&[&public(0).to_string()]).await.unwrap();
        assert_stable(&world, &[0, 1].map(public)).await;
    });
}

#[test]
fn configured_address_is_kept() {
    paused(async {
        let mut world = World::new(1, Config::lan());
        for i in 0..2 {
            let node = dual_stack(&world, i).advertise_addr(public(i)).seeds(seeds(&[private(0)]));
            add(&mut world, node).await;
        }
        assert_stable(&world, &[0, 1].map(public)).await;
    });
}

#[test]
fn loopback_link_local_and_bridge_routes_are_not_advertised() {
    for (name, [a, b]) in [("lo", [127, 0]), ("eth1", [169, 254]), ("docker0", [172, 17])] {
        paused(async {
            let mut world = World::new(1, Config::lan());
            let local = |i: usize| SocketAddr::from(([a, b, 0, i as u8 + 1], 7946));
            for i in 0..2 {
                let machine = Machine::at(&world, vec![public(i), local(i)], host_with(i, name, local(i)));
                let node = on(&world, i, machine).seeds(seeds(&[local(0)]));
                add(&mut world, node).await;
            }
            assert_stable(&world, &[0, 1].map(public)).await;
        });
    }
}

#[test]
fn node_that_joins_over_loopback_follows_the_address_of_its_seed() {
    paused(async {
        let mut world = World::new(1, Config::lan());
        let local = |i: usize| SocketAddr::from(([127, 0, 0, i as u8 + 1], 7946));
        for (i, seed) in [private(0), private(0), local(0)].into_iter().enumerate() {
            let all = [("eth0", public(i)), ("wg0", private(i)), ("lo", local(i))];
            let machine = Machine::at(
                &world,
                all.map(|(_, at)| at).into(),
                host(&all.map(|(name, at)| (name, at.ip()))),
            );
            world.network.unplug(public(i));
            let node = on(&world, i, machine).seeds(seeds(&[seed]));
            add(&mut world, node).await;
            sleep(secs(2)).await;
        }
        assert_eq!(own(&world.nodes[2]), private(2));
        assert_stable(&world, &[0, 1, 2].map(private)).await;
    });
}

#[test]
fn address_follows_its_interface_but_not_the_default_route() {
    paused(async {
        let mut world = World::cluster(1, Config::lan(), 1).await;
        let machine = Machine::at(&world, vec![public(1), addr(1), addr(11)], host_with(1, "wg0", addr(1)));
        let node = on(&world, 1, machine.clone()).seeds(seeds(&[addr(0)]));
        add(&mut world, node).await;
        assert_stable(&world, &[addr(0), addr(1)]).await;

        machine.set_host(host(&[("eth0", public(1).ip())]));
        sleep(secs(30)).await;
        assert_eq!(own(&world.nodes[1]), addr(1), "the private interface is only down");

        machine.moves(2, host_with(1, "wg0", addr(11)));
        sleep(secs(30)).await;
        assert_stable(&world, &[addr(0), addr(11)]).await;
    });
}

#[test]
fn restarted_nodes_return_to_their_address_without_a_name_conflict() {
    // Node 0 has no seeds, so its peers must find it. Node 1 has only its rejoin file.
    for restarted in [0, 1] {
        Log::of(async |log| {
            let (mut world, store) = (World::new(1, Config::lan()), MemoryStore::new());
            let builder = |world: &World, i| match i {
                1 => ipv6_only(world, i).memory_store(&store),
                _ => ipv6_only(world, i),
            };
            for i in 0..3 {
                let node = builder(&world, i).seeds(seeds(&[private(0)][..i.min(1)]));
                add(&mut world, node).await;
            }
            sleep(secs(30)).await;
            world.kill(restarted).await;
            world.nodes[restarted] = builder(&world, restarted).start().await.unwrap();
            assert_stable(&world, &[0, 1, 2].map(private)).await;
            for words in ["conflict", "same name", "refused"] {
                let lines = log.with(words);
                assert!(lines.iter().all(|line| line.level > tracing::Level::WARN), "{lines:?}");
            }
        });
    }
}

#[test]
fn node_bound_to_ipv4_warns_once_about_an_ipv6_seed() {
    Log::of(async |log| {
        let world = World::new(1, Config::lan());
        let _seed = ipv6_only(&world, 0).advertise_addr(private(0)).start().await.unwrap();
        let node = ipv6_only(&world, 1).bind_addr(anywhere()).start().await.unwrap();
        for _ in 0..2 {
            node.join(&[&private(0).to_string()]).await.unwrap();
        }
        assert_eq!(own(&node), public(1));
        assert_eq!(log.with("bind to [::]").len(), 1);
    });
}
