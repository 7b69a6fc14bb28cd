//! The scenario for the determinism tests. Within 60 s, a cluster forms, one node crashes, one node leaves,
//! and a partition occurs and heals.

use std::time::Duration;

use actix_memberlist::network::memory::Link;
use actix_memberlist::{Config, MemberState};
use tokio::time::{Instant, sleep, sleep_until};

use memberlist_tests::{World, addr};

/// The durations of the steps, in virtual time.
#[derive(Debug)]
pub struct Outcome {
    /// Time from the first join until every node sees all members.
    pub joined: Duration,
    /// Time from the crash until all peers have declared the node dead.
    pub crash: Duration,
    /// Time from the leave until all peers have seen it.
    pub leave: Duration,
    /// Time from the end of the partition until the remaining nodes see each other as alive.
    pub healed: Duration,
}

/// Runs the scenario with `n` nodes. If `plant` is set, the network delivers in `HashMap` order, which is
/// nondeterministic.
pub async fn tell(seed: u64, n: usize, plant: bool) -> (World, Outcome) {
    let start = Instant::now();
    let mut world = World::new(seed, Config::lan());
    world.network.plant_hash_order(plant);
    // Add some loss, duplication and reordering, as on a real network.
    world.network.set_default(Link {
        latency: Duration::from_micros(200)..Duration::from_millis(3),
        loss: 0.01,
        duplicate: 0.01,
        reorder: 0.02,
        ..Link::default()
    });
    world.start(n).await;

    let before = Instant::now();
    world.join_first().await;
    let whole = |world: &World| world.nodes.iter().all(|node| node.view().alive_count() == n);
    world.wait_until(Duration::from_secs(15), whole).await.expect("cluster should converge");
    let joined = before.elapsed();

    sleep_until(start + Duration::from_secs(5)).await;
    let (crashed, left) = (n - 1, n - 2);
    world.kill(crashed).await;
    let others = 0..n - 1;
    let dead = |world: &World| world.all_hold(others.clone(), crashed, MemberState::Dead);
    let crash = world.wait_until(Duration::from_secs(25), dead).await.expect("crash should be detected");

    let before = Instant::now();
    world.nodes[left].leave(Duration::from_secs(5)).await.expect("leave should succeed");
    let gone = |world: &World| world.all_hold(0..n - 2, left, MemberState::Left);
    world.wait_until(Duration::from_secs(5), gone).await.expect("leave should reach all peers");
    let leave = before.elapsed();
    world.nodes[left].shutdown().await;

    // Long enough for suspicion on both sides.
    let half: Vec<_> = (0..n / 2).map(addr).collect();
    let other: Vec<_> = (n / 2..n).map(addr).collect();
    world.network.partition(&half, &other);
    sleep(Duration::from_secs(6)).await;
    let suspects: usize = world.nodes.iter().map(|node| node.view().count(MemberState::Suspect)).sum();
    assert!(suspects > 0, "the partition caused no suspicion");
    world.network.heal();
    let wrong = |world: &World| -> usize {
        world.nodes[..n - 2].iter().map(|node| n - 2 - node.view().count(MemberState::Alive)).sum()
    };
    let before = Instant::now();
    if world.wait_until(Duration::from_secs(25), |world| wrong(world) == 0).await.is_none() {
        panic!("the halves do not agree: {}", world.disagreements(n - 2));
    }
    let healed = before.elapsed();
    sleep_until(start + Duration::from_secs(60)).await;
    (world, Outcome { joined, crash, leave, healed })
}
