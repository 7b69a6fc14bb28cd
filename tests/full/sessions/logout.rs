//! No write that races with a logout revives the session.

use actix_memberlist::cluster_test;
use memberlist_tests::{ms, secs};
use tokio::time::sleep;

use super::browser::{self, request, spawn_request, users};
use super::*;

/// The time of the logout in a race. The racing request ends at each millisecond before and after it.
const LOGOUT_AT_MS: u64 = 12;

#[cluster_test(seeds = 5)]
async fn an_update_or_extension_on_another_replica_does_not_revive_a_session(cluster: TestCluster) {
    let [a, b, c] = start(&cluster).await;
    for delay in 0..2 * LOGOUT_AT_MS {
        let key = login(&a, "ann").await;
        let logout = async {
            sleep(ms(LOGOUT_AT_MS)).await;
            a.delete(&key).await.unwrap();
            assert_everywhere(&cluster, &key, None);
        };
        let updating = async {
            sleep(ms(delay)).await;
            update(&b, &key, "bob").await
        };
        let extending = async {
            sleep(ms(delay)).await;
            c.update_ttl(&key, &TTL).await.unwrap();
        };
        let ((), returned, ()) = tokio::join!(logout, updating, extending);
        cluster.run_for(secs(1)).await;
        assert_everywhere(&cluster, &key, None);
        assert_everywhere(&cluster, &returned, None);
    }
}

#[cluster_test(seeds = 3)]
async fn a_request_in_flight_does_not_carry_a_session_past_a_logout(cluster: TestCluster) {
    let stores: [_; 3] = start(&cluster).await;
    for (action, racing_store) in [("rename", 0), ("rename", 1), ("renew", 0), ("renew", 1)] {
        for delay in 0..2 * LOGOUT_AT_MS {
            let cookie = browser::login(&stores[0], "ann").await;
            let send =
                |store: usize, uri: String| spawn_request(stores[store].middleware(), &uri, Some(&cookie));
            let logout = send(0, format!("/logout?delay_ms={LOGOUT_AT_MS}"));
            let racing = send(racing_store, format!("/{action}?user=bob&delay_ms={delay}"));
            let (logout, racing) = (logout.await.unwrap(), racing.await.unwrap());
            assert_eq!(logout.status, 401);
            assert_eq!(racing.status, 200, "the racing request has loaded the session");

            cluster.run_for(ms(100)).await;
            for cookie in [&cookie, &racing.cookie.unwrap()] {
                assert_eq!(users(&stores, cookie).await, "- - -", "{action} after {delay} ms");
            }
        }
    }
}

#[cluster_test(seeds = 3)]
async fn writes_across_a_partition_do_not_revive_a_session(cluster: TestCluster) {
    let [a, b, _] = start(&cluster).await;
    let (updated, extended) = (login(&a, "ann").await, login(&a, "ann").await);
    let expiring = a.save(state("ann"), &Ttl::SECOND).await.unwrap();
    cluster.partition(&[0], &[1, 2]);
    for key in [&updated, &extended, &expiring] {
        a.delete(key).await.unwrap();
    }
    cluster.run_for(SETTLE).await;

    update(&b, &updated, "bob").await;
    b.update_ttl(&extended, &TTL).await.unwrap();
    let reissued = update(&b, &expiring, "bob").await;
    let keys = [updated, extended, reissued];
    for key in &keys {
        assert!(load(&b, key).await.is_some(), "the other side does not know of the logout yet");
    }

    cluster.heal();
    cluster.run_for(SETTLE).await;
    keys.iter().for_each(|key| assert_everywhere(&cluster, key, None));
}

#[cluster_test(seeds = 3)]
async fn renewals_across_a_partition_do_not_revive_a_session(cluster: TestCluster) {
    let stores: [_; 3] = start(&cluster).await;
    let mut cookie = browser::login(&stores[0], "ann").await;
    cluster.partition(&[0], &[1, 2]);
    assert_eq!(request(&stores[0], "/logout", &cookie).await.status, 401);
    for store in &stores[1..] {
        cookie = request(store, "/renew", &cookie).await.cookie.unwrap();
    }
    cluster.run_for(SETTLE).await;
    assert_eq!(users(&stores, &cookie).await, "- ann ann");

    cluster.heal();
    cluster.run_for(SETTLE).await;
    assert_eq!(users(&stores, &cookie).await, "- - -");
}

#[cluster_test]
async fn a_logout_outlives_a_partition_that_is_much_longer_than_the_ttl(cluster: TestCluster) {
    let [a, b] = start_with(&cluster, SessionOptions::new().ttl(secs(3600))).await;
    let (key, control) = (login(&a, "ann").await, login(&a, "bob").await);
    cluster.partition(&[0], &[1]);
    a.delete(&key).await.unwrap();
    cluster.run_for(SETTLE).await;
    for _ in 0..24 {
        cluster.advance_clocks(secs(1800));
        cluster.run_for(secs(5)).await;
        b.update_ttl(&key, &TTL).await.unwrap();
        b.update_ttl(&control, &TTL).await.unwrap();
    }
    assert_eq!(load(&b, &key).await, Some(state("ann")));

    cluster.heal();
    cluster.run_for(SETTLE).await;
    assert_everywhere(&cluster, &key, None);
    assert_everywhere(&cluster, &control, Some("bob"));
}

#[cluster_test]
async fn a_logout_stays_final_after_all_replicas_were_replaced(cluster: TestCluster) {
    let [a, _, _] = start(&cluster).await;
    let key = login(&a, "ann").await;
    a.delete(&key).await.unwrap();
    cluster.rolling_deploy(app).await;
    let returned = update(&cluster.app(0), &key, "bob").await;
    assert_everywhere(&cluster, &returned, None);
}

#[cluster_test]
async fn a_paused_replica_catches_up_with_a_logout(cluster: TestCluster) {
    let [a, _, paused] = start(&cluster).await;
    let key = login(&a, "ann").await;
    let logout = async {
        sleep(ms(10)).await;
        a.delete(&key).await.unwrap();
    };
    tokio::join!(cluster.pause(2, secs(60)), logout);
    let returned = update(&paused, &key, "bob").await;
    assert_eq!(load(&a, &returned).await, None);
    cluster.run_for(SETTLE).await;
    assert_everywhere(&cluster, &returned, None);
}

#[cluster_test(seeds = 3)]
async fn a_logout_revokes_a_key_that_was_issued_on_the_other_side_of_a_partition(cluster: TestCluster) {
    let stores: [_; 3] = start(&cluster).await;
    let old = browser::login(&stores[0], "ann").await;
    cluster.partition(&[0, 1], &[2]);
    cluster.run_for(SETTLE).await;
    let renewed = request(&stores[0], "/renew", &old).await.cookie.unwrap();
    let new = browser::login(&stores[0], "bob").await;
    for (cookie, before) in [(&renewed, "ann ann -"), (&new, "bob bob -")] {
        assert_eq!(users(&stores, cookie).await, before);
        request(&stores[2], "/logout", cookie).await;
    }
    let again = request(&stores[2], "/login?user=eve", &new).await.cookie.unwrap();

    cluster.heal();
    cluster.run_for(SETTLE).await;
    assert_eq!(users(&stores, &renewed).await, "- - -");
    assert_eq!(users(&stores, &new).await, "- - -");
    assert_eq!(users(&stores, &again).await, "eve eve eve");
}
