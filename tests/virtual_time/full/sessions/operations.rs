//! Each method of `SessionStore`, called on one replica and observed on all replicas. The tests with two seeds
//! are about the keys of `actix-session`, whose `update` can return a new key.

use std::collections::BTreeSet;

use actix_session::storage::generate_session_key;
use memberlist_tests::{cluster_test, secs};
use serde_json::json;

use super::calls::*;
use super::*;

#[cluster_test(seeds = 5)]
async fn save_update_and_delete_are_visible_everywhere_when_they_return(cluster: TestCluster) {
    let stores: [_; 3] = start(&cluster).await;
    let bystander = login(&stores[0], "bystander").await;
    for first in 0..30 {
        let store = |offset: usize| &stores[(first + offset * (first / 3)) % 3];
        let key = login(store(0), "ann").await;
        assert_everywhere(&cluster, &key, Some("ann"));
        assert_eq!(update(store(1), &key, "bob").await, key);
        assert_everywhere(&cluster, &key, Some("bob"));
        store(2).delete(&key).await.unwrap();
        assert_everywhere(&cluster, &key, None);
    }
    assert_everywhere(&cluster, &bystander, Some("bystander"));
}

#[cluster_test(seeds = 2)]
async fn load_returns_exactly_the_last_state_of_any_json(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    let rich = json!({
        "": null, "text": "\u{0}\"ü\n🦀", "numbers": [u64::MAX, i64::MIN, 0.5], "nested": { "list": [{}, [], true] },
    });
    let rich = rich.as_object().unwrap();
    let key = a.save(rich.clone(), &TTL).await.unwrap();
    assert_eq!(load(&b, &key).await.as_ref(), Some(rich));

    b.update(&key, State::new(), &TTL).await.unwrap();
    assert_eq!(load(&a, &key).await, Some(State::new()));
}

#[cluster_test]
async fn each_save_returns_a_new_key_of_64_alphanumeric_characters(cluster: TestCluster) {
    let [store] = start(&cluster).await;
    let mut keys = BTreeSet::new();
    for _ in 0..100 {
        let key = login(&store, "ann").await;
        assert!(key.len() == 64 && key.chars().all(|c| c.is_ascii_alphanumeric()), "{key}");
        assert!(keys.insert(key));
    }
}

#[cluster_test]
async fn unknown_and_foreign_keys_identify_no_session(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    let other_store = app_with(SessionOptions::new().name("other"))(cluster.node(0)).await;
    let other_store = Calls::of(&cluster, other_store);
    let texts =
        [String::new(), "0".repeat(64), "f".repeat(64), "ü".repeat(32), "€".repeat(21), "a".repeat(4064)];
    let mut keys = Vec::from(texts);
    keys.extend([generate_session_key().into(), login(&other_store, "other").await]);
    for key in &keys {
        assert_everywhere(&cluster, key, None);
        a.update_ttl(key, &TTL).await.unwrap();

        // A client must not be able to choose its key.
        let issued = update(&a, key, "ann").await;
        assert_everywhere(&cluster, &issued, Some("ann"));
        assert_everywhere(&cluster, key, None);
        b.delete(key).await.unwrap();
    }
    assert_eq!(load(&other_store, keys.last().unwrap()).await, Some(state("other")));
}

#[cluster_test(seeds = 2)]
async fn a_key_with_any_character_changed_identifies_no_session(cluster: TestCluster) {
    let [store] = start(&cluster).await;
    let key = login(&store, "ann").await;
    for index in 0..key.len() {
        let mut changed = key.clone();
        changed.replace_range(index..=index, if key[index..].starts_with('1') { "2" } else { "1" });
        assert_everywhere(&cluster, &changed, None);
    }
}

#[cluster_test]
async fn an_expired_key_stays_expired_and_update_issues_a_new_key(cluster: TestCluster) {
    let [a, b, c] = start(&cluster).await;
    let key = a.save(state("ann"), &Ttl::SECOND).await.unwrap();
    cluster.run_for(secs(2)).await;

    b.update_ttl(&key, &TTL).await.unwrap();
    let issued = update(&c, &key, "bob").await;
    cluster.run_for(secs(1)).await;
    assert_everywhere(&cluster, &key, None);
    assert_everywhere(&cluster, &issued, Some("bob"));

    // The logout of a request that began before the expiry ends the new key too.
    a.delete(&key).await.unwrap();
    assert_everywhere(&cluster, &issued, None);
}

#[cluster_test(seeds = 2)]
async fn a_ttl_of_zero_or_less_expires_the_session_even_where_the_clock_is_behind(cluster: TestCluster) {
    let [a, b, _] = start(&cluster).await;
    cluster.set_clock(2, cluster.now() - secs(60));
    for ttl in [Ttl::ZERO, -Ttl::NANOSECOND, Ttl::MIN] {
        let saved = a.save(state("ann"), &ttl).await.unwrap();
        assert_everywhere(&cluster, &saved, None);

        let updated = b.update(&login(&a, "ann").await, state("bob"), &ttl).await.unwrap();
        assert_everywhere(&cluster, &updated, None);

        let shortened = login(&a, "ann").await;
        b.update_ttl(&shortened, &ttl).await.unwrap();
        assert_everywhere(&cluster, &shortened, None);
    }
}

#[cluster_test(seeds = 2)]
async fn a_save_directly_after_repeated_deletes_is_a_new_login(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    let old = login(&a, "ann").await;
    b.delete(&old).await.unwrap();
    b.delete(&old).await.unwrap();
    let new = login(&b, "bob").await;
    assert_everywhere(&cluster, &new, Some("bob"));
    assert_everywhere(&cluster, &old, None);
}

#[cluster_test(seeds = 2)]
async fn a_deploy_can_change_all_options_except_the_name(cluster: TestCluster) {
    let [a, _] = start(&cluster).await;
    let kept = login(&a, "ann").await;
    let ended = login(&a, "bob").await;
    a.delete(&ended).await.unwrap();
    let options = SessionOptions::new().ttl(secs(7200)).max_lifetime(secs(9000)).timeout(secs(5));
    let options = options.max_bytes(1 << 20).max_revocation_bytes(1 << 20).max_session_bytes(100);
    cluster.rolling_deploy(app_with(options)).await;
    assert_everywhere(&cluster, &kept, Some("ann"));
    assert_everywhere(&cluster, &update(&Calls::of(&cluster, cluster.app(0)), &ended, "bob").await, None);
}

#[cluster_test(seeds = 2)]
async fn a_logout_stays_final_after_all_replicas_were_replaced(cluster: TestCluster) {
    let [a, _, _] = start(&cluster).await;
    let key = login(&a, "ann").await;
    a.delete(&key).await.unwrap();
    cluster.rolling_deploy(app).await;
    let returned = update(&Calls::of(&cluster, cluster.app(0)), &key, "bob").await;
    assert_everywhere(&cluster, &returned, None);
}

#[cluster_test(seeds = 2)]
async fn a_field_can_be_a_json_pointer(cluster: TestCluster) {
    let [a] = start(&cluster).await;
    for state in [
        json!({ "a/b": { "id": 7 } }),
        json!({ "a/b": { "id": "7" } }),
        json!({ "a/b": { "id": 70 } }),
        json!({ "/a": 7 }),
        json!({ "a": 8 }),
    ] {
        a.save(state.as_object().unwrap().clone(), &TTL).await.unwrap();
    }
    for (field, value, count) in
        [("id", 7, 0), ("", 7, 0), ("/", 7, 0), ("/a~1b/id", 7, 2), ("/a", 7, 1), ("/a", 8, 1)]
    {
        assert_eq!(a.store.end_where(field, &value).await, Ok(count), "{field}");
    }
    assert_eq!(a.store.end_matching(|_| true).await, Ok(1));
}

#[cluster_test(seeds = 2)]
async fn the_longest_ttl_ends_at_the_maximum_lifetime(cluster: TestCluster) {
    let [a] = start(&cluster).await;
    let key = login(&a, "ann").await;
    a.update_ttl(&key, &Ttl::MAX).await.unwrap();
    for (time, user) in [(30 * DAY - HOUR, Some("ann")), (2 * HOUR, None)] {
        advance_and_compare_clocks(&cluster, time).await;
        assert_everywhere(&cluster, &key, user);
    }
}

#[cluster_test]
async fn a_key_that_update_issues_across_a_partition_does_not_revive_a_session(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    let expiring = a.save(state("ann"), &Ttl::SECOND).await.unwrap();
    cluster.partition(&[0], &[1]);
    a.delete(&expiring).await.unwrap();
    cluster.run_for(SETTLE).await;
    let reissued = update(&b, &expiring, "bob").await;
    assert_eq!(load(&b, &reissued).await, Some(state("bob")));

    cluster.heal();
    cluster.run_for(SETTLE).await;
    assert_everywhere(&cluster, &reissued, None);
}
