//! The store for `actix-session`, across replicas in virtual time.

use std::fmt::Debug;
use std::time::Duration;

use actix_memberlist::Cluster;
use actix_memberlist::network::memory::Tap;
use actix_memberlist::testing::TestCluster;
use actix_memberlist_services::session::{ClusterSessionStore, SessionError, SessionOptions};
use actix_session::storage::{SessionKey, SessionStore};
use actix_web::cookie::time::Duration as Ttl;
use futures_util::FutureExt;
use serde_json::{Map, Value};

mod bad_replicas;
mod browser;
mod cookie_key;
mod cost;
mod failures;
mod limits;
mod logout;
mod middleware;
mod operations;
mod secrets;

type State = Map<String, Value>;

/// The TTL that tests pass to the store, unless the TTL is their subject.
const TTL: Ttl = Ttl::HOUR;

/// Enough time for all nodes to notice a partition, or to merge their copies after it has healed.
const SETTLE: Duration = Duration::from_secs(120);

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
