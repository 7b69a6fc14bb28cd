//! The service on a cluster in virtual time: `cargo test --example axum --features axum-tests`.

use std::cell::Cell;
use std::net::SocketAddr;
use std::time::Duration;

use actix_memberlist::prelude::*;
use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::ConnectInfo;
use axum::http::header::{COOKIE, SET_COOKIE};
use axum::http::{Request, StatusCode};
use axum::response::Response;
use futures_util::future::join_all;
use tower::ServiceExt;

use super::{REQUESTS_PER_SECOND, start};

/// Does what `main` does, without a socket.
async fn replica(node: Cluster) -> Router {
    let shutdown = GracefulShutdown::on_signal(&node).unwrap();
    let router = shutdown.startup(start(&node)).await.unwrap();

    #[expect(clippy::disallowed_methods, reason = "the task belongs to the replica")]
    actix::spawn(async move {
        let server = async {
            shutdown.stop_serving().await;
            Ok(())
        };
        shutdown.run(server).await
    });
    router
}

/// A browser whose requests go to the ready replicas in turn.
struct Client {
    cluster: TestCluster,
    addr: SocketAddr,
    cookie: String,
    requests: Cell<usize>,
}

impl Client {
    fn new(cluster: &TestCluster, number: u8) -> Self {
        let addr = SocketAddr::from(([192, 0, 2, number], 50_000));
        Self { cluster: cluster.clone(), addr, cookie: String::new(), requests: Cell::new(0) }
    }

    async fn send(&self, method: &str, path: &str) -> Response {
        let mut replicas = self.cluster.replicas();
        replicas.retain(|replica| replica.is_ready());
        let router: Router = replicas[self.requests.get() % replicas.len()].app();
        self.requests.update(|count| count + 1);

        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(COOKIE, &self.cookie)
            .extension(ConnectInfo(self.addr));
        router.oneshot(request.body(Body::empty()).unwrap()).await.unwrap()
    }

    /// Returns the body of a response, which must be successful.
    async fn text(&self, method: &str, path: &str) -> String {
        let (head, body) = self.send(method, path).await.into_parts();
        let body = to_bytes(body, usize::MAX).await.unwrap();
        assert!(head.status.is_success(), "{method} {path}: {} {body:?}", head.status);
        String::from_utf8(body.into()).unwrap()
    }

    async fn list(&self, method: &str, path: &str) -> Vec<String> {
        serde_json::from_str(&self.text(method, path).await).unwrap()
    }

    async fn log_in(&mut self, user: &str) {
        let response = self.send("POST", &format!("/login/{user}")).await;
        assert_eq!(response.status(), StatusCode::OK);

        let cookie = response.headers()[SET_COOKIE].to_str().unwrap();
        self.cookie = cookie.split(';').next().unwrap().to_owned();
    }
}

/// Uses a session, a cart and the shared set until `is_done`. Returns the items that it has added to both.
async fn shop(mut client: Client, user: String, is_done: &Cell<bool>) -> Vec<String> {
    let mut items = Vec::new();
    while !is_done.get() {
        client.log_in(&user).await;
        client.cluster.run_for(Duration::from_millis(500)).await;
        assert_eq!(client.text("GET", "/me").await, user);

        let item = format!("{user}-{}", items.len());
        client.text("PUT", &format!("/words/{item}")).await;
        let cart = client.list("POST", &format!("/carts/{user}/{item}")).await;
        items.push(item);
        assert_eq!(cart, items);
    }
    items
}

/// Returns the sorted items of four users who shop during a rollback and a complete deploy.
async fn deploy_under_requests(cluster: &TestCluster) -> Vec<String> {
    let is_done = Cell::new(false);
    let deploys = async {
        let mut rollback = Deploy::default();
        rollback.rollback_halfway = true;
        let mut reports = cluster.deploy(&rollback, replica).await;
        reports.extend(cluster.rolling_deploy(replica).await);
        is_done.set(true);
        reports
    };
    let users = (1..=4).map(|number| shop(Client::new(cluster, number), format!("user{number}"), &is_done));

    let (reports, items) = tokio::join!(deploys, join_all(users));
    assert_eq!(reports.iter().filter(|report| report.announced).count(), 7, "{reports:?}");

    let mut items = items.concat();
    items.sort();
    items
}

#[cluster_test]
async fn rollback_and_deploy_fail_no_request_and_lose_nothing(cluster: TestCluster) {
    cluster.start(3, replica).await;
    let mut ann = Client::new(&cluster, 9);
    ann.log_in("ann").await;

    let items = deploy_under_requests(&cluster).await;
    assert!(items.len() > 100, "only {} items were added", items.len());
    cluster.run_for(Duration::from_secs(1)).await;

    let mut words = ann.list("GET", "/words").await;
    words.sort();
    assert_eq!(words, items);
    assert_eq!(ann.text("GET", "/me").await, "ann");

    ann.text("POST", "/logout").await;
    assert_eq!(ann.send("GET", "/me").await.status(), StatusCode::UNAUTHORIZED);
}

#[cluster_test]
async fn replicas_share_the_limit_of_each_address(cluster: TestCluster) {
    cluster.start(3, replica).await;
    cluster.run_for(Duration::from_secs(10)).await;

    let limit = REQUESTS_PER_SECOND as usize;
    let bot = Client::new(&cluster, 1);
    let responses = join_all((0..2 * limit).map(|_| bot.send("GET", "/me"))).await;
    let allowed =
        responses.iter().filter(|response| response.status() != StatusCode::TOO_MANY_REQUESTS).count();

    // The allowance grows during the few milliseconds that the checks take.
    assert!((limit..limit + 10).contains(&allowed), "{allowed}");
    Client::new(&cluster, 2).log_in("ann").await;
}
