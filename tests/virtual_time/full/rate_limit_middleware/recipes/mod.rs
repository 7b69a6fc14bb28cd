//! Runs the recipes of `docs/services/rate-limits.md`. Each submodule is a copy of one code block.

mod login;
mod users;

use std::future::ready;

use actix_memberlist::Cluster;
use actix_memberlist::testing::TestCluster;
use actix_memberlist_services::Services;
use actix_memberlist_services::session::ClusterSessionStore;
use actix_memberlist_services::session::tower_sessions_0_15::ClusterSessionLayer;
use axum::Router;
use axum::body::Body;
use axum::extract::{Path, Request};
use axum::routing::get;
use futures_util::future::join_all;
use memberlist_tests::{cluster_test, secs};
use tower::ServiceExt;
use tower_sessions::{Session, SessionManagerLayer};

use self::login::{Login, LoginLimits};

#[test]
fn manual_contains_the_tested_recipes() {
    let manual = include_str!("../../../../../docs/services/rate-limits.md");
    for recipe in [include_str!("login.rs"), include_str!("users.rs")] {
        assert!(manual.contains(&format!("```rust\n{recipe}```")), "{recipe}");
    }
}

async fn start_logins(cluster: &TestCluster) -> [LoginLimits; 3] {
    cluster.start(3, async |node| LoginLimits::start(&Services::start(&node).await.unwrap()).unwrap()).await;
    cluster.run_for(secs(2)).await;
    [0, 1, 2].map(|replica| cluster.app::<LoginLimits>(replica))
}

/// Sends twelve concurrent guesses from different addresses, and returns how many were verified.
async fn guess(replicas: &[LoginLimits; 3], account: &str) -> usize {
    let attempts = (0..12).map(async |number| {
        let verify = async {
            tokio::time::sleep(secs(1)).await;
            false
        };
        replicas[number % 3].attempt(&format!("203.0.113.{number}"), account, verify).await
    });
    join_all(attempts).await.into_iter().filter(|login| *login == Login::WrongPassword).count()
}

#[cluster_test]
async fn login_allows_five_guesses_and_a_success_restores_them(cluster: TestCluster) {
    let replicas = start_logins(&cluster).await;
    assert_eq!(guess(&replicas, "ann").await, 5);

    for replica in &replicas {
        let Login::RetryAfter(wait) = replica.attempt("home", "ann", ready(true)).await else {
            panic!("a locked account was verified");
        };
        assert!(wait > secs(700) && wait <= secs(720), "{wait:?}");
    }

    for replica in &replicas {
        for other in replicas.iter().cycle().take(4) {
            assert_eq!(other.attempt("home", "bob", ready(false)).await, Login::WrongPassword);
        }
        assert_eq!(replica.attempt("home", "bob", ready(true)).await, Login::Accepted);
    }
    assert_eq!([guess(&replicas, "ann").await, guess(&replicas, "bob").await], [0, 5]);
}

#[cluster_test]
async fn login_never_resets_an_address_and_a_refused_address_locks_no_account(cluster: TestCluster) {
    let replicas = start_logins(&cluster).await;
    for replica in replicas.iter().cycle().take(100) {
        assert_eq!(replica.attempt("office", "eve", ready(true)).await, Login::Accepted);
    }

    for replica in &replicas {
        assert!(matches!(replica.attempt("office", "ann", ready(false)).await, Login::RetryAfter(_)));
    }
    assert_eq!(guess(&replicas, "ann").await, 5);
}

async fn site(node: Cluster) -> Router {
    let store = ClusterSessionStore::open(&node).await.unwrap();
    node.add_readiness_check(&store);
    let services = Services::start(&node).await.unwrap();
    let limiter = services.rate_limiter("users", 2, secs(600)).start().unwrap();

    let log_in =
        async |session: Session, Path(user): Path<String>| session.insert("user", user).await.unwrap();
    let routes = Router::new().route("/login/{user}", get(log_in)).fallback(async || "ok");
    users::limit_users(routes, &limiter)
        .layer(SessionManagerLayer::new(store.clone()))
        .layer(ClusterSessionLayer::new(&store))
}

#[cluster_test]
async fn axum_limits_each_user_across_sessions_and_replicas(cluster: TestCluster) {
    cluster.start(2, site).await;
    cluster.run_for(secs(2)).await;
    let send = async |replica: usize, path: &str, cookie: &str| {
        let request = Request::get(path).header("cookie", cookie).body(Body::empty()).unwrap();
        cluster.app::<Router>(replica).oneshot(request).await.unwrap()
    };

    for (replica, user, status) in [(0, "ann", 200), (1, "ann", 200), (0, "ann", 429), (1, "bob", 200)] {
        let login = send(0, &format!("/login/{user}"), "").await;
        let (cookie, _) = login.headers()["set-cookie"].to_str().unwrap().split_once(';').unwrap();
        assert_eq!(send(replica, "/", cookie).await.status(), status, "{user}");
    }
}
