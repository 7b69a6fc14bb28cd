//! The only seed of a cluster restarts. It knows no peer, so its peers must find it.

use std::time::Duration;

use actix_memberlist::{Config, Until};
use memberlist_tests::log::Log;
use memberlist_tests::loopback::started;
use memberlist_tests::{World, addr, ms, paused, secs, seed};
use tokio::time::{Instant, sleep};
use tracing::Level;

use super::resolver::Names;

#[derive(Clone, Copy, Debug)]
enum Stop {
    Leave,
    Crash,
    /// The host drops all packets until the seed restarts.
    PowerCut,
}

/// Starts `size` nodes that all have node 0 as their only seed.
async fn cluster(rng_seed: u64, config: Config, size: usize) -> World {
    let mut world = World::new(rng_seed, config).unrecorded();
    for i in 0..size {
        world.add(world.builder(i).seeds(seed(0))).await;
    }
    sleep(secs(40) + ms(rng_seed * 1370)).await;
    assert!(world.nodes.iter().all(|node| node.view().alive_count() == size));
    world
}

async fn stop_seed(world: &World, stop: Stop) {
    match stop {
        Stop::Leave => drop(world.nodes[0].leave(secs(5)).await.unwrap()),
        Stop::Crash => {}
        Stop::PowerCut => world.network.unplug(addr(0)),
    }
    world.kill(0).await;
}

/// Restarts the seed, and returns the time until it knows all members.
async fn restart_seed(world: &mut World) -> Duration {
    world.network.plug_in(addr(0));
    let start = Instant::now();
    world.nodes[0] = started(world.builder(0).seeds(seed(0))).await;
    assert!(world.nodes[0].ready(Until::Members(world.nodes.len()), secs(60)).await.unwrap().is_met());
    start.elapsed()
}

/// Returns the number of searches for seeds that all peers make in the next `period`.
async fn searches_during(world: &World, period: Duration) -> u64 {
    let total = || world.nodes[1..].iter().map(|node| node.metrics().discoveries).sum::<u64>();
    let before = total();
    sleep(period).await;
    total() - before
}

#[test]
fn restarted_seed_is_found_within_two_seconds() {
    let mut slow = Vec::new();
    for stop in [Stop::Leave, Stop::Crash, Stop::PowerCut] {
        for downtime in [0, 1, 8, 200] {
            for (rng_seed, size) in (0..).zip([2, 3, 3, 8]) {
                let took = paused(async {
                    let mut world = cluster(rng_seed, Config::lan(), size).await;
                    stop_seed(&world, stop).await;
                    sleep(secs(downtime)).await;
                    restart_seed(&mut world).await
                });
                if took > secs(2) {
                    slow.push(format!("{stop:?}, down for {downtime} s, {size} nodes: {took:?}"));
                }
            }
        }
    }
    assert!(slow.is_empty(), "{slow:#?}");
}

#[test]
fn seed_that_returns_with_another_name_and_address_is_found_through_dns() {
    paused(async {
        let (mut world, names) = (World::new(1, Config::lan()), Names::default());
        names.set("seed", [addr(0)]);
        for i in 0..3 {
            world.add(world.builder(i).resolver(names.clone()).seeds("seed")).await;
        }
        // The second round shows that the peers watch the replacement too.
        for (old, new) in [(0, 3), (3, 4)] {
            sleep(secs(5)).await;
            world.nodes[old].leave(secs(5)).await.unwrap();
            world.kill(old).await;
            names.forget("seed");
            sleep(secs(3)).await;
            names.set("seed", [addr(new)]);
            world.add(world.builder(new).resolver(names.clone()).seeds("seed")).await;
            assert!(world.nodes[new].ready(Until::Members(3), secs(2)).await.unwrap().is_met());
        }
    });
}

#[test]
fn fast_retries_are_few_in_a_large_cluster_and_end_after_ten_minutes() {
    paused(async {
        let config = Config { discover_interval: secs(3600), ..Config::lan() };
        let world = cluster(1, config, 30).await;
        stop_seed(&world, Stop::Leave).await;
        let searches = searches_during(&world, secs(60)).await;
        assert!((3 * 60..7 * 60).contains(&searches), "29 peers searched {searches} times in a minute");
        sleep(secs(545)).await;
        assert_eq!(searches_during(&world, secs(60)).await, 0);
    });
}

#[test]
fn fast_retries_log_no_warnings() {
    Log::of(async |log| {
        let world = cluster(1, Config { discover_interval: secs(3600), ..Config::lan() }, 3).await;
        stop_seed(&world, Stop::Leave).await;
        log.clear();
        assert!(searches_during(&world, secs(120)).await > 200);
        let warnings = log.lines().into_iter().filter(|line| line.level <= Level::WARN);
        assert_eq!(warnings.map(|line| line.text).collect::<Vec<_>>(), [""; 0]);
    });
}

#[test]
fn discover_interval_of_zero_disables_fast_retries() {
    paused(async {
        let world = cluster(1, Config { discover_interval: Duration::ZERO, ..Config::lan() }, 3).await;
        stop_seed(&world, Stop::Leave).await;
        assert_eq!(searches_during(&world, secs(60)).await, 0);
    });
}

#[test]
fn no_fast_retries_are_made_while_another_seed_is_a_member() {
    paused(async {
        let mut world = World::new(1, Config { discover_interval: secs(3600), ..Config::lan() });
        for i in 0..3 {
            world.add(world.builder(i).seeds([seed(0), seed(1)])).await;
        }
        sleep(secs(10)).await;
        stop_seed(&world, Stop::Leave).await;
        assert_eq!(searches_during(&world, secs(60)).await, 0);
    });
}

#[test]
fn seed_that_has_left_and_keeps_running_gets_a_bounded_number_of_exchanges() {
    paused(async {
        let world = cluster(1, Config { discover_interval: secs(3600), ..Config::lan() }, 3).await;
        world.nodes[0].leave(secs(5)).await.unwrap();
        assert_eq!(searches_during(&world, secs(120)).await, 2 * 10);
    });
}

#[test]
fn crashed_seed_joins_the_first_peer_that_probes_it() {
    paused(async {
        let mut world = cluster(1, Config::lan(), 3).await;
        stop_seed(&world, Stop::Crash).await;
        world.nodes[0] = started(world.builder(0).seeds(seed(0))).await;
        let is_probed = |world: &World| world.nodes[0].metrics().dropped["not_for_me"] > 0;
        world.wait_until(secs(4), is_probed).await.expect("a peer probes the previous instance");
        // The probe fails only after a second.
        assert!(world.nodes[0].ready(Until::Members(3), ms(200)).await.unwrap().is_met());
    });
}

#[test]
fn restarted_node_with_other_seeds_does_not_join_the_peer_that_probes_it() {
    paused(async {
        let config = Config { heal_interval: Duration::ZERO, ..Config::lan() };
        let mut world = World::cluster(1, config, 3).await;
        sleep(secs(10)).await;
        world.kill(0).await;
        world.nodes[0] = started(world.builder(0).seeds(seed(9))).await;
        sleep(secs(15)).await;
        assert!(world.nodes[0].metrics().dropped["not_for_me"] > 0);
        assert_eq!(world.nodes[0].view().members().len(), 1);
    });
}
