//! The service's routes on a cluster in virtual time: `cargo test --example web_service --features web-tests`.

mod websockets;

use std::cell::{Cell, RefCell};
use std::time::Duration;

use actix_memberlist::prelude::*;
use actix_web::App;
use actix_web::cookie::Cookie;
use actix_web::http::{Method, StatusCode};
use actix_web::test::{TestRequest, call_service, init_service, read_body};

use crate::settings::Settings;
use crate::shop::Shop;

/// Runs the same startup as `main`, without files.
async fn app(node: Cluster) -> Shop {
    let settings = Settings {
        http_addr: String::new(),
        data_dir: None,
        job_period: Duration::from_secs(2),
        job_work: Duration::from_secs(1),
    };
    Shop::start(&node, &settings).await.unwrap_or_else(|error| panic!("the shop did not start: {error}"))
}

/// A browser behind a load balancer. Each request goes to the next ready replica.
struct Client {
    cluster: TestCluster,
    requests: Cell<usize>,
    cookie: RefCell<Option<Cookie<'static>>>,
}

impl Client {
    fn new(cluster: &TestCluster) -> Self {
        Self { cluster: cluster.clone(), requests: Cell::new(0), cookie: RefCell::new(None) }
    }

    async fn send(&self, method: Method, path: &str, body: &str) -> (StatusCode, String) {
        let mut request = TestRequest::with_uri(path).method(method).set_payload(body.to_owned());
        if let Some(cookie) = self.cookie.borrow().clone() {
            request = request.cookie(cookie);
        }
        let mut replicas = self.cluster.replicas();
        replicas.retain(|replica| replica.is_ready());
        let number = self.requests.replace(self.requests.get() + 1);
        let shop: Shop = replicas[number % replicas.len()].app();

        let service = init_service(App::new().service(shop.routes())).await;
        let response = call_service(&service, request.to_request()).await;
        if let Some(cookie) = response.response().cookies().next() {
            self.cookie.replace(Some(cookie.into_owned()));
        }
        let status = response.status();
        (status, String::from_utf8_lossy(&read_body(response).await).into_owned())
    }

    async fn status(&self, path: &str) -> StatusCode {
        self.send(Method::GET, path, "").await.0
    }

    /// Sends a request that must succeed, and returns the response's body.
    async fn ok(&self, method: Method, path: &str, body: &str) -> String {
        let (status, body) = self.send(method, path, body).await;
        assert_eq!(status, StatusCode::OK, "{path}: {body}");
        body
    }
}

#[cluster_test]
async fn login_and_logout_are_visible_on_every_replica(cluster: TestCluster) {
    cluster.start(3, app).await;
    let client = Client::new(&cluster);
    assert_eq!(client.status("/me").await, StatusCode::UNAUTHORIZED);

    client.ok(Method::POST, "/login/ann", "").await;
    for _ in 0..3 {
        assert_eq!(client.ok(Method::GET, "/me", "").await, "ann");
    }

    let old_cookie = client.cookie.borrow().clone();
    client.ok(Method::POST, "/logout", "").await;
    for _ in 0..3 {
        client.cookie.replace(old_cookie.clone());
        assert_eq!(client.status("/me").await, StatusCode::UNAUTHORIZED);
    }
}

#[cluster_test]
async fn logout_everywhere_ends_the_sessions_of_one_user(cluster: TestCluster) {
    cluster.start(3, app).await;
    let [laptop, phone, other] = [(); 3].map(|()| Client::new(&cluster));
    assert_eq!(laptop.send(Method::POST, "/logout-everywhere", "").await.0, StatusCode::UNAUTHORIZED);
    for (client, path) in [(&laptop, "/login/ann"), (&phone, "/login/ann"), (&other, "/login/bob")] {
        client.ok(Method::POST, path, "").await;
    }
    assert_eq!(laptop.ok(Method::POST, "/logout-everywhere", "").await, "2");
    for _ in 0..3 {
        assert_eq!([laptop.status("/me").await, phone.status("/me").await], [StatusCode::UNAUTHORIZED; 2]);
        assert_eq!(other.ok(Method::GET, "/me", "").await, "bob");
    }
}

#[cluster_test]
async fn rate_limit_holds_across_replicas_and_a_deploy(cluster: TestCluster) {
    cluster.start(3, app).await;
    cluster.run_for(Duration::from_secs(1)).await;
    let (client, began) = (Client::new(&cluster), cluster.now());
    let count_allowed = async || {
        let mut allowed = 0;
        while client.status("/limited/ann").await != StatusCode::TOO_MANY_REQUESTS {
            allowed += 1;
        }
        allowed
    };
    assert_eq!(count_allowed().await, 100);
    assert_eq!(client.status("/limited/bob").await, StatusCode::OK);

    cluster.rolling_deploy(app).await;
    let allowed = count_allowed().await;
    let regained = cluster.now().duration_since(began).expect("time passes").as_millis() / 600;
    assert!(
        regained < 100 && regained.abs_diff(allowed) <= 1,
        "{allowed} were allowed, and {regained} were due"
    );
}

#[cluster_test(seeds = 5)]
async fn deploys_under_traffic_lose_nothing(cluster: TestCluster) {
    cluster.start(3, app).await;
    let client = Client::new(&cluster);
    client.ok(Method::POST, "/login/ann", "").await;
    client.ok(Method::PUT, "/flags/theme", "dark").await;

    let is_deploying = Cell::new(true);
    let deploys = async {
        let mut all_together = Deploy::default();
        all_together.batch_size = 3;
        for deploy in [Deploy::default(), all_together] {
            for report in cluster.deploy(&deploy, app).await {
                assert_eq!((report.lost_states, report.lost_maps), (0, Vec::new()));
            }
        }
        is_deploying.set(false);
    };
    let traffic = async {
        let mut items = Vec::new();
        while is_deploying.get() {
            items.push(format!("item-{}", items.len()));
            let cart = client.ok(Method::POST, &format!("/carts/ann/{}", items[items.len() - 1]), "").await;
            assert_eq!(cart, serde_json::json!(items).to_string());
            assert_eq!(client.ok(Method::GET, "/me", "").await, "ann");
            assert_eq!(client.ok(Method::GET, "/flags/theme", "").await, "dark");
            cluster.run_for(Duration::from_millis(50)).await;
        }
    };
    tokio::join!(deploys, traffic);

    cluster.run_for(Duration::from_secs(5)).await;
    let job = &cluster.node(0).metrics().schedules["report"];
    assert!(job.last_success > Some(cluster.now() - Duration::from_secs(5)), "{job:?}");
    assert_eq!(job.skipped.values().sum::<u64>(), 0, "{job:?}");
}

#[cluster_test]
async fn sessions_and_flags_survive_two_crashes_in_a_row(cluster: TestCluster) {
    cluster.start(3, app).await;
    let client = Client::new(&cluster);
    client.ok(Method::POST, "/login/ann", "").await;
    client.ok(Method::PUT, "/flags/theme", "dark").await;

    for _ in 0..2 {
        cluster.kill(0).await;
        assert_eq!(client.ok(Method::GET, "/me", "").await, "ann");
        assert_eq!(client.ok(Method::GET, "/flags/theme", "").await, "dark");
        cluster.run_for(Duration::from_secs(1)).await;
        client.ok(Method::POST, "/carts/ann/tea", "").await;
    }
}

#[cluster_test]
async fn wrong_requests_get_client_errors(cluster: TestCluster) {
    cluster.start(1, app).await;
    let client = Client::new(&cluster);
    assert_eq!(client.status("/flags/unknown").await, StatusCode::NOT_FOUND);
    assert_eq!(client.status(&format!("/carts/{}", "x".repeat(2000))).await, StatusCode::URI_TOO_LONG);

    let add_large_item = format!("/carts/ann/{}", "x".repeat(60_000));
    for _ in 0..4 {
        client.ok(Method::POST, &add_large_item, "").await;
    }
    assert_eq!(client.send(Method::POST, &add_large_item, "").await.0, StatusCode::PAYLOAD_TOO_LARGE);
}
