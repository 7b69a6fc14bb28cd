//! The routes that show and reset a key of a rate limiter.

use actix_memberlist::testing::TestCluster;
use actix_memberlist_admin::{Access, Admin};
use actix_memberlist_services::Services;
use actix_memberlist_services::rate_limit::RateLimiter;
use actix_web::test::TestRequest;
use futures_util::future::join_all;
use memberlist_tests::log::Log;
use memberlist_tests::secs;
use serde_json::{Value, json};

use crate::data::{call, post};

async fn start(cluster: &TestCluster) -> Admin {
    let app = async |node| {
        let services = Services::start(&node).await.unwrap();
        services.rate_limiter("logins", 2, secs(3600)).start().unwrap()
    };
    cluster.start(2, app).await;
    cluster.run_for(secs(2)).await;
    Admin::new(&cluster.node(0)).unwrap()
}

async fn get(admin: &Admin, path: &str) -> (u16, Value) {
    let request = TestRequest::get().uri(&format!("/v1/rate-limits{path}"));
    let (status, body) = call(admin, Access::Anybody, request).await;
    (status, serde_json::from_str(&body).unwrap())
}

async fn reset(admin: &Admin, name: &str, key: &str) -> u16 {
    post(admin, &format!("/v1/rate-limits/{name}/reset"), json!({ "key": key })).await.0
}

#[test]
fn key_is_shown_without_being_counted_and_reset_without_being_logged() {
    Log::during(|log| {
        TestCluster::run(1, async |cluster| {
            let admin = start(&cluster).await;
            admin.data().expose_rate_limiter(&cluster.app(0));
            let limiter: RateLimiter = cluster.app(1);

            for key in (0..10).map(|number| format!("hunter{number}")) {
                for (remaining, wait) in [(2, 0), (1, 0), (0, 1800)] {
                    let (_, shown) = get(&admin, &format!("/logins?key={key}")).await;
                    assert_eq!(shown["remaining"], remaining);
                    assert_eq!(shown["retry_after_seconds"], wait);
                    assert_eq!(limiter.check(&key).await.is_allowed, remaining > 0);
                }
                assert_eq!(reset(&admin, "logins", &key).await, 200);
                assert_eq!(limiter.check(&key).await.remaining, 1);
            }
            assert_eq!(log.with("operator command: rate-limits logins --reset").len(), 10);
            assert!(log.with("hunter").is_empty());
        });
    });
}

#[test]
fn unknown_limiter_private_limiter_and_silent_owner_are_errors() {
    TestCluster::run(1, async |cluster| {
        let admin = start(&cluster).await;
        assert_eq!(get(&admin, "").await.1["limiters"], json!([{ "name": "logins", "exposed": false }]));
        for (name, status) in [("logins", 403), ("login", 404)] {
            assert_eq!(get(&admin, &format!("/{name}?key=ann")).await.0, status);
            assert_eq!(reset(&admin, name, "ann").await, status);
        }

        admin.data().expose_rate_limiter(&cluster.app(0));
        assert_eq!(get(&admin, "").await.1["limiters"], json!([{ "name": "logins", "exposed": true }]));
        cluster.partition(&[0], &[1]);
        assert_eq!(reset(&admin, "logins", "ann").await, 503);

        let show = async |key| get(&admin, &format!("/logins?key={key}")).await.0;
        let statuses = join_all((0..10).map(show)).await;
        assert!(statuses.contains(&200) && statuses.contains(&409), "{statuses:?}");
    });
}
