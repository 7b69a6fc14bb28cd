//! A replica that lacks a session, or has another clock, does not cost the user the cookie.

use memberlist_tests::{cluster_test, ms, secs};
use tokio::time::sleep;

use super::browser::*;
use super::*;

/// Shows a page on a replica that lacks the session. Returns the cookie that the browser has afterwards.
async fn miss(site: &Site, cookie: &str) -> String {
    let mut cookie = cookie.to_owned();
    for site in [site, &site.sliding(Ttl::weeks(2))] {
        let response = site.send("me", &cookie).await;
        assert_eq!(response.status, 401, "the replica does not lag");
        cookie = response.cookie_or(&cookie);
    }
    cookie
}

#[cluster_test(seeds = 2)]
async fn a_replica_behind_a_broken_link_fetches_a_new_session(cluster: TestCluster) {
    let [a, b, _] = start(&cluster).await;
    cluster.partition(&[0], &[1]);
    for round in 0..10 {
        assert_eq!(user(&b, &login(&a, "ann").await).await, "ann", "in round {round}");
    }
}

#[cluster_test(seeds = 2)]
async fn a_cookie_and_its_state_survive_requests_behind_a_partition(cluster: TestCluster) {
    let [a, b, _] = start(&cluster).await;
    cluster.partition(&[0, 2], &[1]);
    let cookie = miss(&b, &login(&a, "ann").await).await;
    assert_eq!(b.send("renew", &cookie).await.cookie, None);
    let separate = new_cookie(&b, "user=guest", &cookie).await;

    cluster.heal();
    cluster.run_for(SETTLE).await;
    assert_everywhere(&cluster, &cookie, Some("ann"));
    assert_everywhere(&cluster, &separate, Some("guest"));
}

#[cluster_test(seeds = 2)]
async fn a_replica_that_resumes_from_a_pause_fetches_a_new_session(cluster: TestCluster) {
    let [a, b, _] = start(&cluster).await;
    let ((), cookie) = tokio::join!(cluster.pause(1, secs(20)), sleep(ms(500)).then(|()| login(&a, "ann")));
    assert_eq!(user(&b, &cookie).await, "ann");

    cluster.run_for(SETTLE).await;
    assert_everywhere(&cluster, &cookie, Some("ann"));
}

/// Logs a user in, and stops all replicas two days later. Starts a replica with an old or empty disk. Returns that
/// replica, the cookie and the current disk.
async fn start_stale_first(cluster: &TestCluster) -> (Site, String, MemoryStore) {
    let current = MemoryStore::new();
    let stale = MemoryStore::new();
    let first = start_on(cluster, &current).await;
    if case(cluster, &[true, false]) {
        start_on(cluster, &stale).await;
        cluster.terminate(1, secs(5)).await;
    }

    advance(cluster, 5 * DAY).await;
    let cookie = login(&first.with_ttl(Ttl::weeks(2)), "ann").await;
    advance(cluster, 2 * DAY).await;
    cluster.terminate(0, secs(5)).await;
    (start_on(cluster, &stale).await.with_ttl(Ttl::weeks(2)), cookie, current)
}

#[cluster_test(seeds = 4)]
async fn a_cookie_survives_a_request_on_a_stale_replica_that_starts_first(cluster: TestCluster) {
    let (stale, cookie, current) = start_stale_first(&cluster).await;
    let cookie = miss(&stale, &cookie).await;

    start_on(&cluster, &current).await;
    cluster.run_for(SETTLE).await;
    assert_everywhere(&cluster, &cookie, Some("ann"));
}

#[cluster_test(seeds = 4)]
async fn a_logout_on_a_stale_replica_that_starts_first_is_final(cluster: TestCluster) {
    let (stale, cookie, current) = start_stale_first(&cluster).await;
    assert_eq!(stale.send("logout", &cookie).await.cookie.as_deref(), Some(REMOVAL));

    start_on(&cluster, &current).await;
    cluster.run_for(SETTLE).await;
    assert_everywhere(&cluster, &cookie, None);
}

#[cluster_test(seeds = 4)]
async fn end_where_on_a_stale_replica_that_starts_first_is_final(cluster: TestCluster) {
    let (stale, cookie, current) = start_stale_first(&cluster).await;
    assert_eq!(stale.store.end_where("user", "ann").await, Ok(0));

    start_on(&cluster, &current).await;
    cluster.run_for(SETTLE).await;
    assert_everywhere(&cluster, &cookie, None);
}

#[cluster_test(seeds = 2)]
async fn a_browser_whose_session_is_lost_for_good_gets_a_new_session(cluster: TestCluster) {
    let [first] = start(&cluster).await;
    let lost = [login(&first, "ann").await, login(&first, "ann").await];
    cluster.terminate(0, secs(5)).await;

    let [a, b] = start(&cluster).await;
    let form = new_cookie(&a, "user=guest", &lost[0]).await;
    assert_everywhere(&cluster, &form, Some("guest"));
    for old in [&form, &lost[1]] {
        assert_everywhere(&cluster, &new_cookie(&b, "renew user=bob", old).await, Some("bob"));
    }
    lost.iter().for_each(|cookie| assert_everywhere(&cluster, cookie, None));
}

#[cluster_test(seeds = 4)]
async fn a_parallel_request_keeps_a_new_login_if_the_clocks_differ(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    for skew in [secs(15), SKEW, HOUR - secs(300)] {
        cluster.set_clock(case(&cluster, &[0, 1]), cluster.now() + skew);
        let form = open_form(&a).await;
        let cookie = new_cookie(&b, "renew user=ann", &form).await;
        for delay in [0, 8] {
            cluster.run_for(secs(delay)).await;
            for script in ["me", "cart=tea"] {
                assert_eq!(a.send(script, &form).await.cookie, None, "{script} with {skew:?} of skew");
            }
        }
        assert_everywhere(&cluster, &cookie, Some("ann"));

        // A client that has missed its new cookie does not wait for the other clock.
        cluster.run_for(secs(3)).await;
        assert_everywhere(&cluster, &new_cookie(&a, "user=guest", &form).await, Some("guest"));
    }
}

#[cluster_test(seeds = 4)]
async fn a_cookie_survives_a_request_on_a_replica_that_has_missed_its_extensions(cluster: TestCluster) {
    let [a, b] = start(&cluster).await.map(|site| site.sliding(Ttl::minutes(30)));
    let cookie = login(&a, "ann").await;
    cluster.partition(&[0], &[1]);

    // The other replica still has the expired session, or has dropped it.
    for _ in 0..case(&cluster, &[2, 6]) {
        advance(&cluster, HOUR / 3).await;
        assert_eq!(user(&a, &cookie).await, "ann");
    }
    cluster.run_for(SETTLE).await;
    let cookie = miss(&b, &cookie).await;

    cluster.heal();
    cluster.run_for(SETTLE).await;
    assert_everywhere(&cluster, &cookie, Some("ann"));
}

#[cluster_test(seeds = 2)]
async fn a_logout_is_final_on_a_replica_that_has_missed_the_extensions(cluster: TestCluster) {
    let [a, b] = start(&cluster).await.map(|site| site.sliding(Ttl::minutes(30)));
    let cookie = login(&a, "ann").await;
    cluster.partition(&[0], &[1]);
    cluster.run_for(SETTLE).await;
    for _ in 0..2 {
        advance(&cluster, HOUR / 3).await;
        assert_eq!(user(&a, &cookie).await, "ann");
    }
    logout(&b, &cookie).await;

    cluster.heal();
    cluster.run_for(SETTLE).await;
    assert_everywhere(&cluster, &cookie, None);
}

#[cluster_test(seeds = 2)]
async fn a_login_works_with_the_cookie_of_a_lost_or_expired_session(cluster: TestCluster) {
    let [first] = start(&cluster).await;
    let lost = login(&first, "ann").await;
    cluster.kill(0).await;
    let [site] = start(&cluster).await;
    let expired = login(&site.sliding(Ttl::MINUTE), "ann").await;
    advance(&cluster, HOUR / 2).await;

    for old in [lost, expired] {
        let old = miss(&site, &old).await;
        for script in ["lazy clear user=bob", "user=bob", "renew user=bob"] {
            assert_eq!(user(&site, &new_cookie(&site, script, &old).await).await, "bob", "{script}");
        }
    }
}
