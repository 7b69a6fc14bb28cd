//! A node uses its network's wall clock to detect that its host was suspended, and recovers from clock steps.

use actix_memberlist::{Cluster, Config};
use memberlist_tests::log::Log;
use memberlist_tests::wall_clock::WallClock;
use memberlist_tests::{World, secs, seed};
use tokio::time::sleep;

const WARNING: &str = "contact with peers restored after";
const HOUR: u64 = 3600;
const YEAR: u64 = 365 * 24 * HOUR;

async fn node_with_own_clock() -> (World, Cluster, WallClock) {
    let world = World::cluster(1, Config::lan(), 2).await;
    let clock = WallClock::new(&world.network);
    let node = world.builder(2).network(clock.clone()).seeds(seed(0)).start().await.unwrap();
    sleep(secs(30)).await;
    assert!(node.is_in_touch());
    (world, node, clock)
}

#[test]
fn step_forwards_counts_as_a_suspension_until_peers_have_answered() {
    for step in [HOUR, 10 * YEAR] {
        Log::of(async |log| {
            let (_world, node, clock) = node_with_own_clock().await;
            clock.step_forwards(secs(step));
            assert!(!node.is_in_touch());
            sleep(secs(30)).await;
            assert!(node.is_in_touch());
            assert_eq!(log.with(WARNING).len(), 1);
        });
    }
}

#[test]
fn step_backwards_is_harmless_and_hides_no_later_suspension() {
    Log::of(async |log| {
        let (_world, node, clock) = node_with_own_clock().await;
        clock.step_backwards(secs(YEAR));
        for _ in 0..30 {
            assert!(node.is_in_touch());
            sleep(secs(1)).await;
        }
        assert!(log.with(WARNING).is_empty());
        clock.step_forwards(secs(HOUR));
        assert!(!node.is_in_touch());
    });
}
