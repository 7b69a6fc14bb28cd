//! Encrypted clusters for the encryption and key rotation tests.

use std::time::Duration;

use actix_memberlist::cluster_keys::Rollout;
use actix_memberlist::{Cluster, ClusterBuilder, Config, Key, MemberState};
use memberlist_tests::{World, secs};

pub(super) fn key(n: u8) -> Key {
    Key::from_bytes(&[n; 32]).expect("a valid key length")
}

/// Returns a builder for node `i` with key `n`. The nodes of [`sealed`] have key 1.
pub(super) fn with_key(world: &World, i: usize, n: u8) -> ClusterBuilder {
    world.builder(i).key(key(n))
}

pub(super) async fn sealed(seed: u64, n: usize) -> World {
    cluster(seed, n, Config::lan()).await
}

/// Starts a cluster whose nodes have a key, but do not encrypt yet.
pub(super) async fn unsealed(seed: u64, n: usize) -> World {
    let config = Config { gossip_verify_incoming: false, gossip_verify_outgoing: false, ..Config::lan() };
    cluster(seed, n, config).await
}

async fn cluster(seed: u64, n: usize, config: Config) -> World {
    let mut world = World::new(seed, config);
    for i in 0..n {
        world.add(with_key(&world, i, 1)).await;
    }
    world.meet().await;
    world
}

/// Waits until the first `count` nodes see each other as alive. Returns `false` on a timeout.
pub(super) async fn agree(world: &World, count: usize) -> bool {
    let all_are_alive = |world: &World| (0..count).all(|i| world.all_hold(0..count, i, MemberState::Alive));
    world.wait_until(secs(60), all_are_alive).await.is_some()
}

/// Returns a node's keys, primary key first.
pub(super) fn keys(node: &Cluster) -> Vec<Key> {
    node.keyring().expect("the node should have a keyring").list()
}

/// Rotates the cluster to key `n`, led by `node`.
pub(super) async fn rotate(node: &Cluster, n: u8, within: Duration) -> Result<Rollout, Rollout> {
    node.keyring().expect("the node should have a keyring").rotate_cluster(node, key(n), within).await
}
