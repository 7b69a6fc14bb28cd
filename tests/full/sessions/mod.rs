//! The session store, across replicas in virtual time.

use std::fmt::Debug;
use std::time::Duration;

use actix_memberlist::Cluster;
use actix_memberlist::metrics::MapMetrics;
use actix_memberlist::network::memory::Tap;
use actix_memberlist::store::MemoryStore;
use actix_memberlist::testing::TestCluster;
use actix_memberlist_services::session::{
    ClusterSessionMiddleware, ClusterSessionStore, SessionError, SessionOptions,
};
use actix_session::storage::{SessionKey, SessionStore};
use actix_web::cookie::time::Duration as Ttl;
use futures_util::FutureExt;
use futures_util::future::join_all;
use serde_json::{Map, Value};

mod bad_replicas;
mod browser;
mod cookie_key;
mod cost;
mod ending;
mod eviction;
mod failures;
mod half_year;
mod identity;
mod limits;
mod logout;
mod middleware;
mod operations;
mod own_middleware;
mod persistence;
mod revocations;
mod secrets;
mod seeds;
mod tower;

type State = Map<String, Value>;

/// The TTL that tests pass to the store, unless the TTL is their subject.
const TTL: Ttl = Ttl::HOUR;

/// Enough time for all nodes to notice a partition, or to merge their copies after it has healed.
const SETTLE: Duration = Duration::from_secs(120);

const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(24 * 3600);

async fn app(node: Cluster) -> ClusterSessionStore {
    ClusterSessionStore::open(&node).await.expect("the store opens")
}

fn app_with(options: SessionOptions) -> impl AsyncFn(Cluster) -> ClusterSessionStore {
    async move |node| ClusterSessionStore::open_with(&node, options.clone()).await.expect("the store opens")
}

async fn start<const N: usize>(cluster: &TestCluster) -> [ClusterSessionStore; N] {
    start_with(cluster, SessionOptions::new()).await
}

async fn start_with<const N: usize>(
    cluster: &TestCluster,
    options: SessionOptions,
) -> [ClusterSessionStore; N] {
    cluster.start(N, app_with(options)).await;
    std::array::from_fn(|number| cluster.app(number))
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

/// Returns the metrics of the shared value whose name is that of the store plus `suffix`.
fn metrics(node: &Cluster, suffix: &str) -> MapMetrics {
    node.metrics().maps[format!("actix-session{suffix}").as_str()].clone()
}

/// Creates sessions with a CSRF token, whose cookies never come back.
async fn crawl(stores: &[ClusterSessionStore], count: usize) -> Vec<SessionKey> {
    let mut keys = Vec::new();
    while keys.len() < count {
        let visit = async |store: &ClusterSessionStore| {
            store.save(State::from_iter([("csrf".to_owned(), "x".repeat(64).into())]), &Ttl::DAY).await
        };
        let visits = join_all(stores.iter().cycle().take(20.min(count - keys.len())).map(visit)).await;
        keys.extend(visits.into_iter().map(|key| key.expect("the session is saved")));
    }
    keys
}

fn state(user: &str) -> State {
    State::from_iter([("user".to_owned(), user.into())])
}

fn key_from(text: impl Into<String>) -> SessionKey {
    text.into().try_into().expect("a short key")
}

fn copy(key: &SessionKey) -> SessionKey {
    key_from(key.as_ref())
}

async fn login(store: &ClusterSessionStore, user: &str) -> SessionKey {
    store.save(state(user), &TTL).await.expect("the session is saved")
}

async fn update(store: &ClusterSessionStore, key: &SessionKey, user: &str) -> SessionKey {
    store.update(copy(key), state(user), &TTL).await.expect("the session is updated")
}

async fn load(store: &ClusterSessionStore, key: &SessionKey) -> Option<State> {
    store.load(key).await.expect("the store is readable")
}

/// Checks the session on every ready replica. No virtual time passes, so a change that is still in flight fails the check.
#[track_caller]
fn assert_everywhere(cluster: &TestCluster, key: &SessionKey, user: Option<&str>) {
    let stores = ready_stores(cluster);
    assert!(!stores.is_empty(), "no replica is ready");
    for (number, store) in stores.iter().enumerate() {
        let loaded = load(store, key).now_or_never().expect("a synced replica does not wait");
        assert_eq!(loaded, user.map(state), "on ready replica {number}");
    }
}

/// Returns the store's error inside an error of `SessionStore`.
#[track_caller]
fn cause<T: Debug>(result: Result<T, impl std::error::Error + 'static>) -> SessionError {
    let error = result.expect_err("the call fails");
    error.source().and_then(|source| source.downcast_ref()).cloned().expect("a SessionError")
}

/// Returns all bytes that a tap has recorded.
fn traffic(tap: &Tap) -> Vec<u8> {
    assert_eq!(tap.missed(), 0, "the recording is incomplete");
    let streams = tap.streams().into_iter().flat_map(|stream| [stream.of(true), stream.of(false)]);
    streams.chain(tap.datagrams().into_iter().map(|datagram| datagram.bytes.to_vec())).flatten().collect()
}
