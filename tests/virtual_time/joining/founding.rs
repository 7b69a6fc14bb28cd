//! Replicas that were never ready found a cluster only if no other cluster may be running.

use std::net::{Ipv6Addr, SocketAddr};
use std::ops::Range;
use std::sync::atomic::Ordering::SeqCst;

use actix_memberlist::discover::JoinState;
use actix_memberlist::shared_values::SyncState;
use actix_memberlist::testing::memory::Firewall;
use actix_memberlist::{ClusterBuilder, Config, Key, MapOptions, Wire};
use memberlist_tests::log::Log;
use memberlist_tests::{World, addr, ms, paused, secs, seed};
use tokio::time::sleep;

use super::resolver::Names;

const NAME: &str = "peers";

fn dns(nodes: Range<usize>) -> Names {
    let names = Names::default();
    names.set(NAME, nodes.map(addr));
    names
}

fn replica(world: &World, names: &Names) -> ClusterBuilder {
    world.builder(world.nodes.len()).resolver(names.clone()).seeds(NAME)
}

fn wrong_key() -> Key {
    Key::from_bytes(&[2; 32]).unwrap()
}

fn ready(world: &World) -> Vec<bool> {
    world.nodes.iter().map(|node| node.readiness().is_ready()).collect()
}

/// Returns one running replica, and two new replicas that it refuses. They hold most of the seeds.
async fn refused_majority() -> (World, Names) {
    let mut world = World::new(1, Config::lan());
    let names = dns(0..3);
    world.add(world.builder(0)).await;
    for _ in 0..2 {
        world.add(replica(&world, &names).key(wrong_key())).await;
    }

    sleep(secs(60)).await;
    assert_eq!(ready(&world), [true, false, false]);
    (world, names)
}

#[test]
fn refusal_outlasts_failed_lookups_and_an_outage() {
    for (dns_fails, has_outage) in [(true, false), (false, true), (true, true)] {
        paused(async move {
            let (world, names) = refused_majority().await;
            names.fails.store(dns_fails, SeqCst);
            if has_outage {
                world.network.unplug(addr(0));
            }
            sleep(secs(60)).await;
            names.fails.store(false, SeqCst);
            sleep(secs(120)).await;

            assert_eq!(ready(&world), [true, false, false]);
            let reason = world.nodes[1].readiness().to_string();
            assert!(reason.contains("different keys"), "{reason}");
        });
    }
}

#[test]
fn refusal_ends_when_its_address_leaves_the_seeds() {
    paused(async {
        let (world, names) = refused_majority().await;
        names.set(NAME, [1, 2].map(addr));
        sleep(secs(14)).await;
        assert_eq!(ready(&world), [true, false, false]);
        sleep(secs(16)).await;
        assert_eq!(ready(&world), [true; 3]);
    });
}

#[test]
fn replica_whose_only_seed_is_refused_stays_unready() {
    paused(async {
        let (mut world, _names) = refused_majority().await;
        world.add(world.builder(3).key(wrong_key()).seeds(seed(1))).await;
        sleep(secs(60)).await;

        assert_eq!(ready(&world), [true, false, false, false]);
        let reason = world.nodes[3].readiness().to_string();
        assert!(reason.contains("a seed refuses this peer"), "{reason}");
    });
}

#[test]
fn with_hashicorp_wire_a_misconfigured_replica_is_unready_only_until_it_has_a_peer() {
    paused(async {
        let mut world = World::new(1, Config { wire: Wire::HashiCorp, ..Config::lan() });
        let names = dns(0..3);
        world.add(world.builder(0)).await;

        world.add(replica(&world, &names).key(wrong_key())).await;
        sleep(secs(120)).await;
        assert_eq!(ready(&world), [true, false]);

        world.add(replica(&world, &names).key(wrong_key())).await;
        sleep(secs(60)).await;
        assert_eq!(ready(&world), [true; 3]);
        assert_eq!(world.nodes[0].view().alive_count(), 1);
    });
}

#[test]
fn minority_waits_15_s_for_closed_ports_and_for_good_for_silent_ones() {
    for are_closed in [true, false] {
        paused(async move {
            let mut world = World::new(2, Config::lan());
            if !are_closed {
                world.network.partition(&[0, 1].map(addr), &[2, 3].map(addr));
            }
            for i in 0..2 {
                world.add(world.builder(i).seeds([0, 1, 2, 3].map(seed))).await;
            }

            sleep(secs(14)).await;
            assert_eq!((world.nodes[0].view().alive_count(), ready(&world)), (2, vec![false; 2]));
            sleep(if are_closed { secs(2) } else { secs(600) }).await;
            assert_eq!(ready(&world), [are_closed; 2]);
        });
    }
}

#[test]
fn majority_of_fixed_addresses_or_of_localhost_does_not_wait() {
    for seeds in [[0, 1, 2].map(seed).join(","), "localhost".to_owned()] {
        paused(async move {
            let mut world = World::new(3, Config::lan());
            let names = Names::default();
            names.set("localhost", [0, 1, 2].map(addr));
            for i in 0..2 {
                world.add(world.builder(i).resolver(names.clone()).seeds(seeds.clone())).await;
            }

            sleep(ms(100)).await;
            assert_eq!(ready(&world), [true; 2], "{seeds}");
        });
    }
}

#[test]
fn addresses_of_an_unused_ip_version_do_not_count_as_seeds() {
    paused(async {
        let mut world = World::new(4, Config::lan());
        let unused =
            [1, 2].map(|host| SocketAddr::from((Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, host), 7946)));
        let names = Names::default();
        names.set(NAME, [addr(0), addr(1), unused[0], unused[1]]);
        for addr in unused {
            world.network.set_firewall(addr, Some(Firewall::Icmp));
            world.add(replica(&world, &names)).await;
        }

        sleep(secs(30)).await;
        assert_eq!(ready(&world), [true; 2]);
    });
}

#[test]
fn ready_replica_stays_ready_when_a_dead_or_refusing_seed_appears() {
    paused(async {
        let mut world = World::new(5, Config::lan());
        let names = dns(0..1);
        world.add(replica(&world, &names)).await;
        world.wait_until(secs(16), |world| ready(world)[0]).await.unwrap();

        world.add(world.builder(1).key(wrong_key())).await;
        names.set(NAME, [0, 1, 2].map(addr));
        assert_eq!(world.wait_until(secs(120), |world| !ready(world)[0]).await, None);
    });
}

#[test]
fn first_replicas_that_see_only_themselves_in_dns_found_one_cluster() {
    paused(async {
        let mut world = World::new(6, Config::lan());
        let views = [0..1, 1..2, 2..3].map(dns);
        for names in &views {
            world.add(replica(&world, names)).await;
        }
        sleep(ms(14_900)).await;
        assert_eq!(ready(&world), [false; 3]);

        views.iter().for_each(|names| names.set(NAME, [0, 1, 2].map(addr)));
        sleep(secs(1)).await;
        for node in &world.nodes {
            assert_eq!((node.join_state(), node.view().alive_count()), (JoinState::Joined, 3));
        }
    });
}

#[test]
fn shared_value_of_a_first_start_opens_when_the_cluster_is_founded() {
    for (running, listed, has_dead_host) in [(1, 1, false), (2, 3, true), (2, 5, false)] {
        paused(async move {
            let mut world = World::new(7, Config::lan());
            if has_dead_host {
                world.network.unplug(addr(2));
            }
            for _ in 0..running {
                world.add(replica(&world, &dns(0..listed))).await;
            }

            let cell =
                world.nodes[running - 1].shared_cell_with::<u8>("cell", MapOptions::new()).await.unwrap();
            assert_eq!(cell.sync_state(), SyncState::First, "{running} of {listed}");
            assert!(ready(&world)[running - 1]);
        });
    }
}

#[test]
fn replica_whose_lookups_fail_is_ready_once_a_ready_peer_joins_it() {
    paused(async {
        let mut world = World::new(8, Config::lan());
        let names = dns(0..2);
        names.fails.store(true, SeqCst);
        world.add(replica(&world, &names)).await;
        world.add(world.builder(1)).await;
        sleep(secs(30)).await;
        assert_eq!(ready(&world), [false, true]);

        world.nodes[1].join(&[&seed(0)]).await.unwrap();
        sleep(secs(1)).await;
        assert_eq!(ready(&world), [true; 2]);
    });
}

#[test]
fn log_names_the_kubernetes_setting_if_dns_lists_no_replica() {
    Log::of(async |log| {
        let mut world = World::new(9, Config::lan());
        world.add(replica(&world, &Names::default())).await;
        sleep(secs(59)).await;
        assert!(log.with("publishNotReadyAddresses").is_empty(), "DNS may be lagging");
        sleep(secs(15)).await;
        assert_eq!((ready(&world), log.with("publishNotReadyAddresses").len()), (vec![false], 1));
    });
}

#[test]
fn searching_group_of_more_than_16_nodes_joins_only_a_sample_again() {
    let [small, large] = [16, 17].map(|size| {
        paused(async move {
            let mut world = World::new(10, Config::lan());
            let names = dns(0..size);
            for _ in 0..size {
                world.add(replica(&world, &names)).await;
            }
            sleep(secs(5)).await;

            let before = world.nodes[0].metrics();
            sleep(secs(11)).await;
            assert_eq!(ready(&world), vec![true; size]);
            let after = world.nodes[0].metrics();
            (after.streams_dialled - before.streams_dialled) / (after.discoveries - before.discoveries)
        })
    });
    assert!(small >= 7 && large < 7, "{small} and {large} dials for each search");
}

#[test]
fn explicit_join_returns_with_the_decision() {
    paused(async {
        let mut world = World::cluster(11, Config::lan(), 1).await;
        world.add(world.builder(1).seeds(seed(9))).await;
        sleep(secs(20)).await;

        world.nodes[1].join(&[&seed(0)]).await.unwrap();
        assert_eq!(world.nodes[1].join_state(), JoinState::Joined);
    });
}
