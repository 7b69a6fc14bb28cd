//! The session store, across replicas in virtual time. The seed of a test selects its adapter: see [`harness`].

use std::fmt::Debug;
use std::time::Duration;

use actix_memberlist::Cluster;
use actix_memberlist::metrics::MapMetrics;
use actix_memberlist::network::memory::Tap;
use actix_memberlist::store::MemoryStore;
use actix_memberlist::testing::TestCluster;
use actix_memberlist_services::session::{ClusterSessionStore, SessionError, SessionOptions};
use actix_web::cookie::time::Duration as Ttl;
use futures_util::FutureExt;
use futures_util::future::join_all;

use self::harness::{Adapter, browser, calls, case};

mod bad_replicas;
mod cookie_key;
mod cost;
mod end_all;
mod ending;
mod errors;
mod eviction;
mod expiry;
mod failures;
mod half_year;
mod handlers;
mod harness;
mod identity;
mod lagging;
mod limits;
mod logout;
mod middleware;
mod operations;
mod password_change;
mod persistence;
mod revocations;
mod rules;
mod secrets;
mod seeds;
mod setup;
mod stored_records;
mod tower;
mod wrong_clock;

/// Enough time for all nodes to notice a partition, or to merge their copies after it has healed.
const SETTLE: Duration = Duration::from_secs(120);

/// The difference between two clocks, in the tests that have one.
const SKEW: Duration = Duration::from_secs(600);

const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(24 * 3600);

async fn app(node: Cluster) -> ClusterSessionStore {
    ClusterSessionStore::open(&node).await.expect("the store opens")
}

fn app_with(options: SessionOptions) -> impl AsyncFn(Cluster) -> ClusterSessionStore {
    async move |node| ClusterSessionStore::open_with(&node, options.clone()).await.expect("the store opens")
}

/// Returns the stores of the replicas that a load balancer would use.
fn ready_stores(cluster: &TestCluster) -> Vec<ClusterSessionStore> {
    let replicas = cluster.replicas().into_iter().filter(|replica| replica.is_ready());
    replicas
        .map(|replica| replica.app::<ClusterSessionStore>())
        .filter(|store| store.sync_state().is_synced())
        .collect()
}

/// Moves all clocks forward, and lets the replicas react.
async fn advance(cluster: &TestCluster, time: Duration) {
    cluster.advance_clocks(time);
    cluster.run_for(Duration::from_millis(1100)).await;
}

/// Like [`advance`], but the replicas then compare their clocks, as they do at the next lookup of an unknown session.
async fn advance_and_compare_clocks(cluster: &TestCluster, time: Duration) {
    advance(cluster, time).await;
    for store in ready_stores(cluster) {
        let unknown_id = "A".repeat(22);
        assert_eq!(calls::load(&calls::Calls { adapter: Adapter::Tower, store }, &unknown_id).await, None);
    }
}

/// Returns the metrics of the shared value whose name is that of the store plus `suffix`.
fn metrics(node: &Cluster, suffix: &str) -> MapMetrics {
    node.metrics().maps[format!("actix-session{suffix}").as_str()].clone()
}

/// Returns all bytes that a tap has recorded.
fn traffic(tap: &Tap) -> Vec<u8> {
    assert_eq!(tap.missed(), 0, "the recording is incomplete");
    let streams = tap.streams().into_iter().flat_map(|stream| [stream.of(true), stream.of(false)]);
    streams.chain(tap.datagrams().into_iter().map(|datagram| datagram.bytes.to_vec())).flatten().collect()
}
