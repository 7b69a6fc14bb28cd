//! The store behind the middleware of `actix-session`.

use actix_memberlist::cluster_test;
use actix_session::config::{BrowserSession, TtlExtensionPolicy};
use memberlist_tests::campaign::spawn;
use memberlist_tests::{ms, secs};

use super::browser::{login, request, spawn_request, users, worker};
use super::*;

#[cluster_test(seeds = 3)]
async fn a_browser_logs_in_and_out_on_different_replicas(cluster: TestCluster) {
    let stores: [_; 3] = start(&cluster).await;
    let cookie = login(&stores[0], "ann").await;
    assert_eq!((cookie.secure(), cookie.http_only()), (Some(true), Some(true)));
    assert_eq!(users(&stores, &cookie).await, "ann ann ann");

    request(&stores[1], "/rename?user=bob", &cookie).await;
    assert_eq!(users(&stores, &cookie).await, "bob bob bob");

    let removal = request(&stores[2], "/logout", &cookie).await.cookie.unwrap();
    assert_eq!(removal.value(), "");
    assert_eq!(users(&stores, &cookie).await, "- - -");

    let again = request(&stores[0], "/login?user=eve", &cookie).await.cookie.unwrap();
    assert_eq!(users(&stores, &again).await, "eve eve eve");
    assert_eq!(users(&stores, &cookie).await, "- - -");
}

#[cluster_test]
async fn a_renewal_replaces_the_key_and_restarts_the_lifetime(cluster: TestCluster) {
    let stores: [_; 2] =
        start_with(&cluster, SessionOptions::new().ttl(secs(60)).max_lifetime(secs(60))).await;
    let mut cookie = login(&stores[0], "ann").await;
    for store in stores.iter().cycle().take(4) {
        cluster.run_for(secs(40)).await;
        let renewed = request(store, "/renew", &cookie).await.cookie.unwrap();
        assert_eq!(users(&stores, &cookie).await, "- -");
        assert_eq!(users(&stores, &renewed).await, "ann ann");
        cookie = renewed;
    }
}

#[cluster_test(seeds = 3)]
async fn concurrent_renewals_both_stay_valid_until_a_logout(cluster: TestCluster) {
    let stores: [_; 2] = start(&cluster).await;
    let cookie = login(&stores[0], "ann").await;
    let (one, other) = tokio::join!(
        request(&stores[0], "/renew?delay_ms=1", &cookie),
        request(&stores[1], "/renew?delay_ms=50", &cookie)
    );
    let (one, other) = (one.cookie.unwrap(), other.cookie.unwrap());
    cluster.run_for(secs(1)).await;
    assert_eq!(
        (users(&stores, &one).await, users(&stores, &other).await),
        ("ann ann".into(), "ann ann".into())
    );

    request(&stores[0], "/logout", &one).await;
    cluster.run_for(ms(100)).await;
    assert_eq!(users(&stores, &other).await, "- -");
}

#[cluster_test]
async fn a_logout_with_a_key_that_was_already_replaced_has_no_effect(cluster: TestCluster) {
    let stores: [_; 2] = start(&cluster).await;
    let old = login(&stores[0], "ann").await;
    let new = request(&stores[0], "/renew", &old).await.cookie.unwrap();
    request(&stores[1], "/logout", &old).await;
    cluster.run_for(secs(1)).await;
    assert_eq!(users(&stores, &new).await, "ann ann");
}

#[cluster_test]
async fn a_login_directly_after_a_logout_in_one_task_works(cluster: TestCluster) {
    let stores: [_; 2] = start(&cluster).await;
    let call = worker(stores[0].middleware()).await;
    let ann = call.send("/login?user=ann", None).await.cookie.unwrap();
    call.send("/logout", Some(&ann)).await;
    let bob = call.send("/login?user=bob", None).await.cookie.unwrap();
    cluster.run_for(secs(1)).await;
    assert_eq!(users(&stores, &ann).await, "- -");
    assert_eq!(users(&stores, &bob).await, "bob bob");
}

#[cluster_test]
async fn a_login_beside_the_logout_of_another_user_on_one_worker_is_not_a_renewal(cluster: TestCluster) {
    let stores: [_; 1] = start(&cluster).await;
    let call = worker(stores[0].middleware()).await;
    let ann = login(&stores[0], "ann").await;
    let renewal = spawn_request(stores[0].middleware(), "/renew?delay_ms=50", Some(&ann));
    let logout = spawn({
        let call = call.clone();
        async move { call.send("/logout", Some(&ann)).await }
    });
    // This task runs directly after the logout, before the store has revoked the renewals.
    let bob = spawn(async move {
        logout.await.unwrap();
        call.send("/login?user=bob", None).await
    });
    assert_eq!(users(&stores, &renewal.await.unwrap().cookie.unwrap()).await, "-");
    assert_eq!(users(&stores, &bob.await.unwrap().cookie.unwrap()).await, "bob");
}

#[cluster_test]
async fn the_middleware_uses_the_ttl_of_the_store_and_can_extend_it_on_each_request(cluster: TestCluster) {
    let stores: [_; 2] = start_with(&cluster, SessionOptions::new().ttl(secs(60))).await;
    let (idle, active) = (login(&stores[0], "ann").await, login(&stores[0], "bob").await);
    let sliding = BrowserSession::default()
        .state_ttl(Ttl::MINUTE)
        .state_ttl_extension_policy(TtlExtensionPolicy::OnEveryRequest);
    for (store, idle_users) in stores.iter().cycle().zip(["ann ann", "- -", "- -", "- -"]) {
        cluster.run_for(secs(40)).await;
        let middleware = store.middleware().session_lifecycle(sliding.clone());
        assert_eq!(spawn_request(middleware, "/me", Some(&active)).await.unwrap().body, "bob");
        assert_eq!(users(&stores, &idle).await, idle_users);
    }
}

#[cluster_test]
async fn an_error_of_the_store_is_status_500_and_keeps_the_session(cluster: TestCluster) {
    let stores: [_; 2] = start_with(&cluster, SessionOptions::new().max_session_bytes(50)).await;
    let cookie = login(&stores[0], "ann").await;
    let response = request(&stores[1], &format!("/rename?user={}", "x".repeat(50)), &cookie).await;
    assert_eq!(response.status, 500);
    assert_eq!(users(&stores, &cookie).await, "ann ann");
}
