//! How quickly a cluster detects a crash.

use std::time::Duration;

use actix_memberlist::{Config, MemberState};
use memberlist_protocol::membership::suspicion::Bounds;
use memberlist_tests::campaign::seeds;
use memberlist_tests::{World, addr, paused, secs};

/// Crashes a node, and returns the time until the last survivor declares it dead.
async fn crash(seed: u64, config: &Config, n: usize) -> Duration {
    let world = World::cluster(seed, config.clone(), n).await;
    world.kill(n - 1).await;
    let dead = |world: &World| world.all_hold(0..n - 1, n - 1, MemberState::Dead);
    let took = world.wait_until(secs(300), dead).await.expect("a crash is noticed");
    for node in &world.nodes {
        let wrong = node.view().all().filter(|m| m.state == MemberState::Dead).count();
        assert!(wrong <= 1, "seed {seed}: a live node was declared dead");
    }
    took
}

#[test]
fn crash_is_known_to_all_within_the_bounds_of_the_paper() {
    for (config, n) in [(Config::local(), 5), (Config::lan(), 5), (Config::lan(), 32)] {
        let bounds = Bounds::new(&config, n);
        let rounds = 4 * config.gossip_interval;
        let worst = config.probe_interval * (2 * n as u32) + bounds.max + rounds;
        let median = config.probe_interval * 2 + bounds.min + rounds;

        let mut times = seeds(0..20).run(|seed| {
            let time = paused(crash(seed, &config, n));
            assert!(time <= worst, "{n} nodes: {time:?} exceeds {worst:?}");
            time
        });

        times.sort();
        println!("{n} nodes: {times:?}");
        assert!(
            times.len() < 20 || times[times.len() / 2] <= median,
            "{n} nodes: the median exceeds {median:?}"
        );
    }
}

/// Crashes a node while another node is isolated and misses the resulting gossip. Returns the time from the
/// end of the partition until the isolated node declares the crashed node dead. If `has_suspicion` is set,
/// the isolated node has already received one suspicion.
async fn missed_dead_message(seed: u64, has_suspicion: bool) -> Duration {
    const NODES: usize = 40;
    const ISOLATED: usize = NODES - 2;
    const CRASHED: usize = NODES - 1;

    let world = World::cluster(seed, Config::lan(), NODES).await;
    // Wait for the push/pulls that follow a join.
    tokio::time::sleep(secs(10)).await;

    let peers: Vec<_> = (0..NODES).filter(|node| *node != ISOLATED).map(addr).collect();
    world.network.partition(&[addr(ISOLATED)], &peers);
    if has_suspicion {
        world.accuse(ISOLATED, CRASHED, "n000");
    }
    world.kill(CRASHED).await;
    tokio::time::sleep(secs(2)).await;

    world.network.heal();
    let is_declared_dead = |world: &World| world.all_hold([ISOLATED], CRASHED, MemberState::Dead);
    world.wait_until(secs(300), is_declared_dead).await.expect("a crash is noticed")
}

#[test]
fn node_that_missed_a_dead_message_does_not_wait_for_the_suspicion_timeout() {
    for has_suspicion in [true, false] {
        for seed in seeds(0..8) {
            let time = paused(missed_dead_message(seed, has_suspicion));
            assert!(time < secs(10), "{time:?}");
        }
    }
}
