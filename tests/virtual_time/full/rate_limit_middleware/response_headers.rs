//! The headers `RateLimit` and `RateLimit-Policy`, in both frameworks.

use std::time::Duration;

use actix_memberlist_services::rate_limit::RateLimiter;
use actix_web::test::{TestRequest, call_service, init_service};
use actix_web::{App, web};
use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use memberlist_tests::secs;
use tower::ServiceExt;

use super::with_services;

const NAMES: [&str; 2] = ["ratelimit-policy", "ratelimit"];

/// Returns the status and the headers on which both frameworks agree. `outer` applies only to the path `/both`, and
/// no limiter applies to `/free`.
async fn get(inner: &RateLimiter, outer: &RateLimiter, path: &'static str) -> (u16, [String; 2]) {
    let app = App::new()
        .default_service(web::to(async || "ok"))
        .wrap(inner.middleware_with_headers(move |_| (path != "/free").then(|| "actix".to_owned())))
        .wrap(outer.middleware_with_headers(move |_| (path == "/both").then(|| "actix".to_owned())));
    let actix = call_service(&init_service(app).await, TestRequest::with_uri(path).to_request()).await;

    let outer_key = move |_: &Request| async move { (path == "/both").then(|| "axum".to_owned()) };
    let router = Router::new()
        .fallback(async || "ok")
        .layer(inner.layer(move |_: &Request| (path != "/free").then(|| "axum".to_owned())).with_headers())
        .layer(outer.layer_async(outer_key).with_headers());
    let axum = router.oneshot(Request::get(path).body(Body::empty()).unwrap()).await.unwrap();

    let headers = NAMES.map(|name| {
        let values: Vec<_> = actix.headers().get_all(name).map(|value| value.to_str().unwrap()).collect();
        assert_eq!(Vec::from_iter(axum.headers().get_all(name)), values);
        values.join(", ")
    });
    assert_eq!(actix.status().as_u16(), axum.status().as_u16());
    (axum.status().as_u16(), headers)
}

#[test]
fn headers_follow_the_usage_of_each_limiter_that_applies() {
    with_services(async |services| {
        let api = services.rate_limiter("api", 6, secs(60)).burst(2).start().unwrap();
        let site = services.rate_limiter("site", 100, secs(60)).start().unwrap();
        let expected = |status, usage: &str| (status, [r#""api";q=2;w=20"#, usage].map(String::from));

        assert_eq!(get(&api, &site, "/free").await, (200, [String::new(), String::new()]));
        assert_eq!(get(&api, &site, "/").await, expected(200, r#""api";r=1;t=10"#));
        assert_eq!(get(&api, &site, "/").await, expected(200, r#""api";r=0;t=10"#));
        tokio::time::sleep(secs(3)).await;
        assert_eq!(get(&api, &site, "/").await, expected(429, r#""api";r=0;t=7"#));

        tokio::time::sleep(secs(7)).await;
        let both = [r#""api";q=2;w=20, "site";q=100;w=60"#, r#""api";r=0;t=10, "site";r=99;t=1"#];
        assert_eq!(get(&api, &site, "/both").await, (200, both.map(String::from)));
    });
}

#[test]
fn policy_is_valid_for_any_name_and_keeps_the_rate_in_whole_seconds() {
    with_services(async |services| {
        for (name, requests, millis, burst, expected) in [
            ("thirds", 3, 1000, 3, r#""thirds";q=3;w=1"#),
            ("fast", 1000, 1000, 10, r#""fast";q=1000;w=1"#),
            ("odd", 1, 1001, 1, r#""odd";q=1;w=2"#),
            ("é \"\\%", 1, 1000, 1, r#""%C3%A9%20%22%5C%25";q=1;w=1"#),
        ] {
            let period = Duration::from_millis(millis);
            let limiter = services.rate_limiter(name, requests, period).burst(burst).start().unwrap();
            let (_, [policy, _]) = get(&limiter, &limiter, "/").await;
            assert_eq!(policy, expected);
        }
    });
}
