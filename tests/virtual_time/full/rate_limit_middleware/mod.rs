//! The rate limiter's middleware for actix-web, and its layer in axum.

mod addresses;
mod recipes;
mod response_headers;

use std::net::SocketAddr;

use actix_memberlist::testing::TestCluster;
use actix_memberlist_services::Services;
use actix_memberlist_services::rate_limit::{ClientAddress, RateLimiter};
use actix_web::test::{TestRequest, call_service, init_service};
use actix_web::{App, web};
use axum::Router;
use axum::body::Body;
use axum::extract::connect_info::MockConnectInfo;
use axum::extract::{ConnectInfo, Request};
use memberlist_tests::secs;
use tower::ServiceExt;

/// The path, the peer, `X-Forwarded-For`, and the expected `Retry-After` of each request.
const REQUESTS: [(&str, &str, &str, Option<&str>); 7] = [
    ("/", "203.0.113.1:1", "1.1.1.1", None),
    ("/", "203.0.113.1:2", "2.2.2.2", Some("30")),
    ("/free", "203.0.113.1:2", "", None),
    ("/", "10.0.0.1:1", "3.3.3.3, 203.0.113.1", Some("30")),
    ("/", "10.0.0.1:1", "2001:db8::1", None),
    ("/", "10.0.0.2:1", "2001:db8::2", Some("30")),
    ("/", "10.0.0.1:1", "2001:db8:0:1::1", None),
];

fn with_services(test: impl AsyncFnOnce(Services)) {
    TestCluster::run(1, async |cluster| {
        cluster.start(1, async |node| Services::start(&node).await.unwrap()).await;
        test(cluster.app(0)).await;
    });
}

fn with_limiter(test: impl AsyncFnOnce(RateLimiter, ClientAddress)) {
    with_services(async |services| {
        let limiter = services.rate_limiter("api", 1, secs(30)).start().unwrap();
        test(limiter, ClientAddress::behind(["10.0.0.0/8"]).unwrap()).await;
    });
}

fn status(retry_after: Option<&str>) -> u16 {
    if retry_after.is_some() { 429 } else { 200 }
}

#[test]
fn actix_web_responds_with_429_and_believes_only_trusted_proxies() {
    with_limiter(async |limiter, clients| {
        let limit = limiter
            .middleware(move |request| (request.path() == "/").then(|| clients.of_actix_request(request)));
        let app = init_service(App::new().wrap(limit).default_service(web::to(async || "ok"))).await;
        for (path, peer, forwarded, expected) in REQUESTS {
            let request = TestRequest::with_uri(path).peer_addr(peer.parse().unwrap());
            let response =
                call_service(&app, request.insert_header(("x-forwarded-for", forwarded)).to_request()).await;
            assert!(!response.headers().contains_key("ratelimit"));
            let retry_after = response.headers().get("retry-after").map(|value| value.to_str().unwrap());
            assert_eq!(
                (response.status().as_u16(), retry_after),
                (status(expected), expected),
                "{peer} {forwarded}"
            );
        }
    });
}

#[test]
fn axum_responds_with_429_and_believes_only_trusted_proxies() {
    with_limiter(async |limiter, clients| {
        let limit = limiter.layer(move |request: &Request| {
            let peer = request.extensions().get::<ConnectInfo<SocketAddr>>().map(|peer| peer.ip());
            (request.uri().path() == "/").then(|| clients.of_http_request(peer, request))
        });
        let app = Router::new().fallback(async || "ok").layer(limit);
        for (path, peer, forwarded, expected) in REQUESTS {
            let request = Request::get(path).extension(ConnectInfo(peer.parse::<SocketAddr>().unwrap()));
            let request = request.header("x-forwarded-for", forwarded).body(Body::empty()).unwrap();
            let response = app.clone().oneshot(request).await.unwrap();
            assert!(!response.headers().contains_key("ratelimit"));
            let retry_after = response.headers().get("retry-after").map(|value| value.to_str().unwrap());
            assert_eq!(
                (response.status().as_u16(), retry_after),
                (status(expected), expected),
                "{peer} {forwarded}"
            );
        }
    });
}

#[test]
fn layer_by_address_finds_the_client_and_prefers_a_real_address_to_a_mock() {
    with_limiter(async |limiter, clients| {
        let mock = MockConnectInfo(SocketAddr::from(([192, 0, 2, 1], 1)));
        let app = Router::new()
            .fallback(async || "ok")
            .layer(limiter.layer_by_address(clients.clone()))
            .layer(mock);
        for (path, peer, forwarded, expected) in REQUESTS.into_iter().filter(|request| request.0 == "/") {
            let request = Request::get(path).extension(ConnectInfo(peer.parse::<SocketAddr>().unwrap()));
            let request = request.header("x-forwarded-for", forwarded).body(Body::empty()).unwrap();
            assert_eq!(
                app.clone().oneshot(request).await.unwrap().status(),
                status(expected),
                "{peer} {forwarded}"
            );
        }

        let (parts, ()) = Request::get("/").extension(mock).body(()).unwrap().into_parts();
        assert_eq!(clients.of_axum_parts(&parts), "192.0.2.1");
    });
}
