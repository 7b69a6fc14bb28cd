//! Each method of `SessionStore`, called on one replica and observed on all replicas.

use std::collections::BTreeSet;

use actix_memberlist::cluster_test;
use actix_session::storage::generate_session_key;
use memberlist_tests::{ms, secs};
use serde_json::json;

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

#[cluster_test]
async fn load_returns_exactly_the_last_state_of_any_json(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    let rich = json!({
        "": null, "text": "\u{0}\"ü\n🦀", "numbers": [u64::MAX, i64::MIN, 0.5], "nested": { "list": [{}, [], true] },
    });
    let rich = rich.as_object().unwrap();
    let key = a.save(rich.clone(), &TTL).await.unwrap();
    assert_eq!(load(&b, &key).await.as_ref(), Some(rich));

    b.update(copy(&key), State::new(), &TTL).await.unwrap();
    assert_eq!(load(&a, &key).await, Some(State::new()));
}

#[cluster_test]
async fn each_save_returns_a_new_key_of_64_alphanumeric_characters(cluster: TestCluster) {
    let [store] = start(&cluster).await;
    let mut keys = BTreeSet::new();
    for _ in 0..100 {
        let key = String::from(login(&store, "ann").await);
        assert!(key.len() == 64 && key.chars().all(|c| c.is_ascii_alphanumeric()), "{key}");
        assert!(keys.insert(key));
    }
}

#[cluster_test]
async fn unknown_and_foreign_keys_identify_no_session(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    let other_store = app_with(SessionOptions::new().name("other"))(cluster.node(0)).await;
    let texts =
        [String::new(), "0".repeat(64), "f".repeat(64), "ü".repeat(32), "€".repeat(21), "a".repeat(4064)];
    let mut keys = Vec::from(texts.map(key_from));
    keys.extend([generate_session_key(), login(&other_store, "other").await]);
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

#[cluster_test]
async fn a_key_with_any_character_changed_identifies_no_session(cluster: TestCluster) {
    let [store] = start(&cluster).await;
    let key = String::from(login(&store, "ann").await);
    for index in 0..key.len() {
        let mut changed = key.clone();
        changed.replace_range(index..=index, if key[index..].starts_with('1') { "2" } else { "1" });
        assert_everywhere(&cluster, &key_from(changed), None);
    }
}

#[cluster_test]
async fn a_session_expires_after_the_ttl_of_its_last_write(cluster: TestCluster) {
    let [a, b, _] = start(&cluster).await;
    for (first, second) in [(30, None), (30, Some(90)), (90, Some(30))] {
        for is_update in [false, true] {
            let key = a.save(state("ann"), &Ttl::seconds(first)).await.unwrap();
            if let Some(second) = second.map(Ttl::seconds) {
                cluster.run_for(secs(10)).await;
                if is_update {
                    b.update(copy(&key), state("ann"), &second).await.unwrap();
                } else {
                    b.update_ttl(&key, &second).await.unwrap();
                }
            }
            cluster.run_for(secs(second.unwrap_or(first).unsigned_abs()) - ms(100)).await;
            assert_everywhere(&cluster, &key, Some("ann"));
            cluster.run_for(ms(200)).await;
            assert_everywhere(&cluster, &key, None);
        }
    }
}

#[cluster_test]
async fn an_extension_just_before_the_expiry_is_confirmed_by_all_replicas(cluster: TestCluster) {
    let [a, b, _] = start(&cluster).await;
    let key = a.save(state("ann"), &Ttl::seconds(5)).await.unwrap();
    b.update_ttl(&key, &TTL).await.unwrap();
    cluster.partition(&[1], &[0, 2]);
    cluster.run_for(secs(6)).await;
    assert_everywhere(&cluster, &key, Some("ann"));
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

#[cluster_test]
async fn a_ttl_of_zero_or_less_expires_the_session_even_where_the_clock_is_behind(cluster: TestCluster) {
    let [a, b, _] = start(&cluster).await;
    cluster.set_clock(2, cluster.now() - secs(60));
    for ttl in [Ttl::ZERO, -Ttl::NANOSECOND, Ttl::MIN] {
        let saved = a.save(state("ann"), &ttl).await.unwrap();
        assert_everywhere(&cluster, &saved, None);

        let updated = b.update(login(&a, "ann").await, state("bob"), &ttl).await.unwrap();
        assert_everywhere(&cluster, &updated, None);

        let shortened = login(&a, "ann").await;
        b.update_ttl(&shortened, &ttl).await.unwrap();
        assert_everywhere(&cluster, &shortened, None);
    }
}

#[cluster_test]
async fn a_ttl_above_that_of_the_store_works_up_to_the_maximum_lifetime(cluster: TestCluster) {
    let [a, b] = start_with(&cluster, SessionOptions::new().ttl(8 * HOUR)).await;
    let (day, endless) = (a.save(state("ann"), &Ttl::DAY).await.unwrap(), login(&a, "bob").await);
    b.update_ttl(&endless, &Ttl::MAX).await.unwrap();
    for (hours, users) in
        [(23, [Some("ann"), Some("bob")]), (29 * 24, [None, Some("bob")]), (2, [None, None])]
    {
        advance(&cluster, hours * HOUR).await;
        assert_everywhere(&cluster, &day, users[0]);
        assert_everywhere(&cluster, &endless, users[1]);
    }
}

#[cluster_test]
async fn a_shortened_session_stays_expired_when_its_entries_are_dropped(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    let key = a.save(state("ann"), &Ttl::WEEK).await.unwrap();
    b.update_ttl(&key, &Ttl::MINUTE).await.unwrap();
    advance(&cluster, DAY).await;
    assert_everywhere(&cluster, &key, None);
}

#[cluster_test]
async fn extensions_keep_a_session_until_its_maximum_lifetime(cluster: TestCluster) {
    let stores: [_; 3] =
        start_with(&cluster, SessionOptions::new().ttl(secs(60)).max_lifetime(secs(310))).await;
    let key = stores[0].save(state("ann"), &Ttl::MINUTE).await.unwrap();
    for store in stores.iter().cycle().take(10) {
        cluster.run_for(secs(30)).await;
        assert_everywhere(&cluster, &key, Some("ann"));
        store.update_ttl(&key, &Ttl::MINUTE).await.unwrap();
    }
    cluster.run_for(secs(11)).await;
    assert_everywhere(&cluster, &key, None);
    let returned = stores[1].update(key, state("bob"), &Ttl::MINUTE).await.unwrap();
    assert_everywhere(&cluster, &returned, None);
}

#[cluster_test(seeds = 3)]
async fn the_later_update_wins_and_an_extension_does_not_undo_it(cluster: TestCluster) {
    let [a, b, c] = start(&cluster).await;
    let key = login(&a, "ann").await;
    cluster.partition(&[0], &[1, 2]);
    cluster.partition(&[1], &[2]);
    cluster.run_for(SETTLE).await;

    let mut earlier = state("earlier");
    earlier.insert("cart".to_owned(), "apples".into());
    a.update(copy(&key), earlier, &TTL).await.unwrap();
    cluster.run_for(secs(1)).await;
    update(&b, &key, "later").await;
    cluster.run_for(secs(1)).await;
    c.update_ttl(&key, &TTL).await.unwrap();

    cluster.heal();
    cluster.run_for(SETTLE).await;
    assert_everywhere(&cluster, &key, Some("later"));
}

#[cluster_test]
async fn a_replica_whose_clock_is_behind_can_update_and_delete(cluster: TestCluster) {
    let [ahead, behind] = start(&cluster).await;
    cluster.set_clock(1, cluster.now() - secs(600));
    let key = login(&ahead, "ann").await;
    ahead.update_ttl(&key, &TTL).await.unwrap();
    cluster.run_for(secs(1)).await;
    update(&behind, &key, "bob").await;
    assert_everywhere(&cluster, &key, Some("bob"));
    behind.delete(&key).await.unwrap();
    assert_everywhere(&cluster, &key, None);
}

#[cluster_test]
async fn a_save_directly_after_repeated_deletes_is_a_new_login(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    let old = login(&a, "ann").await;
    b.delete(&old).await.unwrap();
    b.delete(&old).await.unwrap();
    let new = login(&b, "bob").await;
    assert_everywhere(&cluster, &new, Some("bob"));
    assert_everywhere(&cluster, &old, None);
}
