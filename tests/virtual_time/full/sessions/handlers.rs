//! Handlers that are spawned, aborted or slow, or that ignore their session, behave alike in all frameworks.

use std::collections::BTreeSet;

use memberlist_tests::{cluster_test, ms, secs};
use tokio::time::{Instant, sleep, timeout};
use tower_sessions::SessionStore;

use super::browser::*;
use super::*;

/// Returns the first steps of a script, which decide in which task its session is read and used. A test needs nine seeds.
fn task(cluster: &TestCluster) -> &'static str {
    case(cluster, &["me", "spawn", "read spawn"])
}

/// Sends a request whose client disconnects after `delay`.
async fn abort(site: &Site, script: &str, cookie: &str, delay: Duration) {
    timeout(delay, site.send(script, cookie)).await.expect_err("the request is still in flight");
}

#[cluster_test(seeds = 6)]
async fn a_handler_gets_a_session_that_its_replica_must_fetch(cluster: TestCluster) {
    let [a, b, _] = start(&cluster).await;
    cluster.partition(&[0], &[1]);
    for round in 0..10 {
        let cookie = login(&a, "ann").await;
        let response = b.send(task(&cluster), &cookie).await;
        assert_eq!((&*response.body, response.cookie), ("ann", None), "in round {round}");
    }
}

#[cluster_test(seeds = 6)]
async fn a_handler_keeps_ends_or_replaces_a_session_that_its_replica_lacks(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    cluster.partition(&[0], &[1]);
    let mut expected = Vec::new();
    for (script, old_user, browser_user) in [
        ("me", Some("ann"), Some("ann")),
        ("renew", Some("ann"), Some("ann")),
        ("user=guest", Some("ann"), Some("guest")),
        ("clear user=guest", Some("ann"), Some("guest")),
        ("renew user=bob", None, Some("bob")),
        ("logout", None, None),
    ] {
        let old = login(&a, "ann").await;
        let new = b.send(&format!("{} {script}", task(&cluster)), &old).await.cookie_or(&old);
        assert_eq!(new.is_empty(), browser_user.is_none(), "{script}");
        expected.extend([(old, old_user), (new, browser_user)]);
    }

    cluster.heal();
    cluster.run_for(SETTLE).await;
    for (cookie, user) in expected {
        assert_everywhere(&cluster, &cookie, user);
    }
}

#[cluster_test(seeds = 6)]
async fn a_request_with_a_replaced_key_changes_the_cookie_only_for_a_login_or_a_logout(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    for (script, expected) in [
        ("me", "ann"),
        ("renew", "ann"),
        ("cart=tea", "ann"),
        ("remove=cart", "ann"),
        ("logout", "-"),
        ("remove=cart logout", "-"),
        ("renew user=bob", "bob"),
        ("renew user=bob save", "bob"),
        ("renew save user=bob", "bob"),
    ] {
        for renewal in ["renew", "spawn renew wait=15000"] {
            let old = login(&a, "ann").await;
            let new = new_cookie(&a, renewal, &old).await;
            let response = b.send(&format!("{} {script}", task(&cluster)), &old).await;
            assert_eq!(user(&a, &response.cookie_or(&new)).await, expected, "{script} after {renewal}");
        }
    }
}

#[cluster_test(seeds = 6)]
async fn a_long_poll_keeps_the_cookie_of_a_login(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    for site in [b.sliding(Ttl::DAY), b] {
        for script in ["wait=15000", "lazy wait=15000 done", "lazy wait=15000"] {
            let ended = open_form(&a).await;
            logout(&a, &ended).await;
            for (name, old) in [("valid", open_form(&a).await), ("ended", ended)] {
                let poll = site.spawn(&format!("{} {script}", task(&cluster)), &old);
                sleep(secs(1)).await;
                new_cookie(&a, "renew user=ann", &old).await;
                assert_eq!(poll.await.cookie, None, "{script} with the {name} cookie");
            }
        }
    }
}

#[cluster_test(seeds = 2)]
async fn a_long_poll_that_writes_keeps_the_cookie_of_a_login(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    let old = open_form(&a).await;
    let poll = b.spawn("lazy wait=15000 cart=tea", &old);
    sleep(secs(1)).await;
    new_cookie(&a, "renew user=ann", &old).await;
    assert_eq!(poll.await.cookie, None);
}

#[cluster_test(seeds = 6)]
async fn a_slow_logout_removes_the_cookie(cluster: TestCluster) {
    let [site] = start(&cluster).await;
    for script in ["wait=2000 logout", "lazy wait=2000 logout"] {
        let response = site.send(&format!("{} {script}", task(&cluster)), &login(&site, "ann").await).await;
        assert_eq!(response.cookie.as_deref(), Some(REMOVAL), "{script}");
    }
}

#[cluster_test(seeds = 6)]
async fn a_slow_read_with_a_sliding_expiry_does_not_undo_a_change(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    let cookie = login(&a, "ann").await;
    let read = b.sliding(Ttl::DAY).spawn(&format!("{} wait=200", task(&cluster)), &cookie);
    a.send("wait=100 cart=tea", &cookie).await;
    read.await;
    assert_eq!(a.send("show=cart", &cookie).await.body, "tea");
}

#[cluster_test(seeds = 4)]
async fn a_handler_can_undo_a_change_that_it_has_saved(cluster: TestCluster) {
    let [site] = start(&cluster).await;
    let cookie = login(&site, "ann").await;
    site.send(&format!("{} cart=tea save remove=cart", task(&cluster)), &cookie).await;
    assert_eq!(site.send("show=cart", &cookie).await.status, 401);
}

#[cluster_test(seeds = 2)]
async fn a_long_poll_does_not_set_a_cookie_that_has_expired_meanwhile(cluster: TestCluster) {
    let [site] = start(&cluster).await.map(|site| site.sliding(Ttl::seconds(10)));
    for (script, is_set) in [("wait=9000 done", true), ("wait=11000 done", false)] {
        assert_eq!(site.send(script, &login(&site, "ann").await).await.cookie.is_some(), is_set, "{script}");
    }
}

#[cluster_test(seeds = 6)]
async fn an_aborted_or_failed_renewal_keeps_the_cookie_of_a_parallel_renewal(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    for script in ["wait=5 renew wait=300", "wait=5 renew wait=50 fail", "wait=105 renew"] {
        for parallel in ["wait=5 renew", "wait=200 renew"] {
            let old = login(&a, "ann").await;
            let broken = timeout(ms(100), a.send(&format!("{} {script}", task(&cluster)), &old));
            let (broken, new) = tokio::join!(broken, new_cookie(&b, parallel, &old));
            assert_ne!(broken.map(|response| response.status), Ok(200));

            sleep(secs(1)).await;
            assert_eq!(user(&a, &new).await, "ann", "{script} beside {parallel}");
        }
    }
}

#[cluster_test(seeds = 6)]
async fn a_logout_beside_a_long_poll_ends_a_parallel_renewal_before_it_returns(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    // The store does not learn of `flush` after `cycle_id`, so the request's own task must have read the session.
    let is_unlinked = task(&cluster) == "spawn";
    for script in
        ["logout", "logout cart=bye", if is_unlinked { "read renew logout" } else { "renew logout" }]
    {
        for parallel in ["wait=5 renew", "wait=100 renew"] {
            let old = login(&a, "ann").await;
            let _poll = a.begin("done", &old);
            let logout = a.send(&format!("{} wait=50 {script}", task(&cluster)), &old);
            let (_, renewal) = tokio::join!(logout, b.send(parallel, &old));
            assert_eq!(renewal.status, 200);
            assert_eq!(user(&b, &renewal.cookie_or(&old)).await, "-", "{script} beside {parallel}");
        }
    }
}

#[cluster_test(seeds = 6)]
async fn a_renewal_works_beside_an_explicit_save_or_load(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    for script in [
        "cart=tea save renew",
        "reload renew cart=tea",
        "renew save cart=tea",
        "renew save renew cart=tea",
        "cart=tea save reload renew",
    ] {
        let old = login(&a, "ann").await;
        let new = new_cookie(&a, &format!("{} {script}", task(&cluster)), &old).await;
        assert_eq!(b.send("auth show=cart", &new).await.body, "tea", "{script}");
        assert_everywhere(&cluster, &old, None);
    }
}

/// `actix-session` applies a logout only after the handler has returned.
#[cluster_test]
async fn an_aborted_logout_ends_a_parallel_renewal_with_axum(cluster: TestCluster) {
    let sites = start::<2>(&cluster).await.map(|site| Site::new(Adapter::Tower, site.store));
    for task in ["me", "spawn", "read spawn"] {
        for script in ["wait=20 logout", "wait=20 logout cart=bye"] {
            assert_aborted_logout_is_final(&sites, &format!("{task} {script}")).await;
        }
    }

    // A spawned task outlives its request.
    assert_aborted_logout_is_final(&sites, "spawn wait=105 logout").await;
}

async fn assert_aborted_logout_is_final(sites: &[Site], script: &str) {
    for site in sites {
        for renewal in ["wait=5 renew", "spawn wait=200 renew"] {
            let old = login(site, "ann").await;
            let slow_script = format!("{script} wait=300");
            let logout = abort(&sites[0], &slow_script, &old, ms(100));
            let (response, ()) = tokio::join!(site.send(renewal, &old), logout);
            assert_eq!(response.status, 200);

            sleep(ms(100)).await;
            assert_eq!(users(sites, &response.cookie_or(&old)).await, "- -", "{script} beside {renewal}");
        }
    }
}

#[cluster_test]
async fn a_route_that_ignores_the_session_neither_waits_nor_fails_nor_sets_a_cookie_with_axum(
    cluster: TestCluster,
) {
    let [a, b] = start(&cluster).await.map(|site| Site::new(Adapter::Tower, site.store));
    let expired = login(&a.with_ttl(Ttl::ZERO), "ann").await;
    let ended = login(&a, "ann").await;
    logout(&a, &ended).await;
    let replaced = open_form(&a).await;
    let valid = renew(&a, &replaced).await;
    let assert_ignored = async |cookie: &str| {
        let began = Instant::now();
        let response = b.send("lazy done", cookie).await;
        assert_eq!((response.status, response.cookie, began.elapsed()), (200, None, Duration::ZERO));
    };
    for cookie in [&expired, &ended, &replaced, &valid] {
        assert_ignored(cookie).await;
    }

    // Only a quick request that reads the session removes a useless cookie.
    assert_eq!(b.send("wait=990", &ended).await.cookie.as_deref(), Some(REMOVAL));
    assert_eq!(b.send("wait=1010", &ended).await.cookie, None);

    cluster.partition(&[0], &[1]);
    assert_ignored(&login(&a, "ann").await).await;
    cluster.kill(1).await;
    assert_ignored(&valid).await;
    assert_eq!(b.send("me", &valid).await.status, 503);
}

#[cluster_test]
async fn a_direct_deletion_ends_a_renewal_in_a_spawned_task_with_axum(cluster: TestCluster) {
    let [site] = start(&cluster).await.map(|site| Site::new(Adapter::Tower, site.store));
    let cookie = login(&site, "ann").await;
    let renewal = site.spawn("read spawn wait=200 renew", &cookie);
    sleep(ms(100)).await;

    let id = cookie.trim_start_matches("id=").parse().unwrap();
    SessionStore::delete(&site.store, &id).await.unwrap();
    assert_eq!(user(&site, &renewal.await.cookie_or(&cookie)).await, "-");
}

#[cluster_test]
async fn a_direct_load_finds_no_expired_session_after_a_crash_with_axum(cluster: TestCluster) {
    let [site, _] = start(&cluster).await.map(|site| Site::new(Adapter::Tower, site.store));
    let script = login(&site.with_ttl(Ttl::MINUTE), "bob").await.replace("id=", "peek=");
    let admin = login(&site, "admin").await;
    cluster.kill(1).await;

    for is_found in ["true", "false"] {
        for cookie in ["", &admin] {
            assert_eq!(site.send(&format!("lazy {script}"), cookie).await.body, is_found);
        }
        cluster.run_for(SETTLE).await;
    }
}

#[cluster_test(seeds = 2)]
async fn a_stack_that_is_built_by_hand_takes_the_first_load_as_its_own(cluster: TestCluster) {
    let build = [Site::by_hand, Site::with_own_manager][cluster.seed() as usize % 2];
    let [a, b] = start(&cluster).await.map(|site| build(&Site::new(Adapter::Tower, site.store)));
    for task in ["lazy", "read spawn"] {
        let old = login(&a, "ann").await;
        let new = new_cookie(&a, &format!("{task} renew"), &old).await;
        assert_eq!(b.send(task, &old).await.cookie, None);

        let renewal = b.begin("renew", &new);
        a.send(&format!("{task} logout"), &new).await;
        assert_eq!(user(&b, &renewal.await.cookie_or(&new)).await, "-");
    }

    cluster.partition(&[0], &[1]);
    let missing = login(&a, "ann").await;
    assert_eq!(b.send("lazy", &missing).await.cookie, None);
    assert_eq!(user(&b, &new_cookie(&b, "lazy clear user=bob", &missing).await).await, "bob");
}

#[cluster_test]
async fn a_handler_in_a_spawned_task_stores_only_its_own_fields_with_axum(cluster: TestCluster) {
    let [site] = start(&cluster).await.map(|site| Site::new(Adapter::Tower, site.store));
    let mut cookie = login(&site, "ann").await;
    for script in ["spawn cart=tea", "spawn renew", "spawn renew save cart=rum"] {
        cookie = new_cookie(&site, script, &cookie).await;

        let id = cookie.trim_start_matches("id=").parse().unwrap();
        let record = SessionStore::load(&site.store, &id).await.unwrap().unwrap();
        let fields = BTreeSet::from_iter(record.data.keys().map(String::as_str));
        assert_eq!((record.id, fields), (id, BTreeSet::from(["cart", "user"])), "{script}");
    }
}
