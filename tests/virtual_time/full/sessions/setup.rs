//! The store's readiness option, and its complete layer for axum.

use ::tower::ServiceExt;
use actix_memberlist::{MapOptions, Readiness};
use actix_memberlist_services::session::tower_sessions_0_15::CompleteSessionLayer;
use axum::Router;
use axum::body::Body;
use axum::http::Request;
use axum::response::Response;
use memberlist_tests::{cluster_test, secs};
use tower_sessions::cookie::SameSite;
use tower_sessions::{Expiry, Session};

use super::*;

/// Stores the same fields each time, so only the first request changes the session.
async fn visit(layer: CompleteSessionLayer, cookie: &str) -> Response {
    let handler = async |session: Session| {
        for field in ["a", "b", "c", "d", "e", "f"] {
            session.insert(field, 1).await.unwrap();
        }
    };
    let request = Request::get("/").header("cookie", cookie).body(Body::empty()).unwrap();
    Router::new().fallback(handler).layer(layer).oneshot(request).await.unwrap()
}

/// Returns the cookie and its attributes.
fn cookie(response: &Response) -> Option<(&str, &str)> {
    response.headers().get("set-cookie")?.to_str().unwrap().split_once("; ")
}

#[cluster_test]
async fn layer_sets_a_secure_cookie_that_expires_with_the_session(cluster: TestCluster) {
    cluster.start(1, app_with(SessionOptions::new().ttl(HOUR))).await;
    let store: ClusterSessionStore = cluster.app(0);
    let response = visit(store.layer(), "").await;
    let (id, attributes) = cookie(&response).unwrap();
    assert_eq!(attributes, "HttpOnly; SameSite=Strict; Secure; Path=/; Max-Age=3600");

    advance(&cluster, HOUR - secs(3)).await;
    assert_eq!(cookie(&visit(store.layer(), id).await), None);
    assert_eq!(store.count().await, Ok(1));
    advance(&cluster, secs(1)).await;
    assert_eq!(store.count().await, Ok(0));

    cluster.node(0).leave(secs(1)).await.unwrap();
    assert_eq!(visit(store.layer(), "").await.status(), 503);
}

#[cluster_test]
async fn layer_applies_each_cookie_setting(cluster: TestCluster) {
    cluster.start(1, app).await;
    let store: ClusterSessionStore = cluster.app(0);
    let layer = store
        .layer()
        .with_name("sid")
        .with_secure(false)
        .with_http_only(false)
        .with_same_site(SameSite::Lax)
        .with_path("/shop")
        .with_domain("example.com")
        .with_expiry(Expiry::OnInactivity(Ttl::MINUTE))
        .with_always_save(true);

    let response = visit(layer.clone(), "").await;
    let (id, attributes) = cookie(&response).unwrap();
    assert!(id.starts_with("sid="), "{id}");
    assert_eq!(attributes, "SameSite=Lax; Path=/shop; Domain=example.com; Max-Age=60");
    assert_eq!(cookie(&visit(layer, id).await), Some((id, attributes)));
}

#[test]
fn layer_replicates_the_same_bytes_in_each_run_of_a_test() {
    let run = || {
        TestCluster::run(1, async |cluster| {
            let tap = Tap::default();
            cluster.network().tap(tap.clone());
            cluster.start(2, app).await;
            for _ in 0..10 {
                assert_eq!(visit(cluster.app::<ClusterSessionStore>(0).layer(), "").await.status(), 200);
            }
            traffic(&tap)
        })
    };
    assert!(run() == run(), "the replicas have sent different bytes");
}

#[cluster_test(seeds = 2)]
async fn store_that_opens_after_the_first_readiness_is_checked_only_with_the_option(cluster: TestCluster) {
    let (options, expected) = match cluster.seed() % 2 {
        0 => {
            (SessionOptions::new().with_readiness_check(), r#"waiting for the session store "actix-session""#)
        }
        _ => (SessionOptions::new(), "ready"),
    };
    cluster.start(1, app).await;
    cluster.start(1, async |_| ()).await;
    cluster.partition(&[0], &[1]);

    let node = cluster.node(1);
    let open = ClusterSessionStore::open_with(&node, options);
    let (store, while_opening) = tokio::join!(biased; open, async { node.readiness() });
    let store = store.unwrap();
    assert!(!store.sync_state().is_synced());
    assert_eq!(while_opening.to_string(), expected);
    assert_eq!(node.readiness().to_string(), expected);

    cluster.heal();
    cluster.run_for(SETTLE).await;
    assert_eq!(node.readiness(), Readiness::Ready);
}

#[cluster_test(seeds = 3)]
async fn release_that_cannot_take_over_the_sessions_is_unready_beside_a_ready_peer(cluster: TestCluster) {
    let small = SessionOptions::new().max_bytes(32 << 10);
    let (options, expected) = match cluster.seed() % 3 {
        0 => (small, [false, true]),
        1 => (small.with_readiness_check(), [false, false]),
        _ => (small.without_readiness_check(), [true, true]),
    };
    let [old] = browser::start(&cluster).await;
    browser::visit(&old, 125).await;
    // `start` returns only when the replica is ready.
    let _ = tokio::time::timeout(SETTLE, cluster.start(1, app_with(options))).await;
    let beside_a_ready_peer = cluster.replica(1).is_ready();

    cluster.node(0).set_tag("drain", "true").await.unwrap();
    cluster.run_for(secs(5)).await;
    assert!(!cluster.app::<ClusterSessionStore>(1).sync_state().is_synced());
    assert_eq!([beside_a_ready_peer, cluster.replica(1).is_ready()], expected);
}

#[cluster_test]
async fn store_that_fails_to_open_leaves_no_check(cluster: TestCluster) {
    cluster.start(2, async |_| ()).await;
    cluster.node(0).shared_cell_with::<u8>("actix-session", MapOptions::new()).await.unwrap().set(1).unwrap();

    let node = cluster.node(1);
    ClusterSessionStore::open_with(&node, SessionOptions::new().with_readiness_check()).await.unwrap_err();
    assert_eq!(node.readiness(), Readiness::Ready);
}
