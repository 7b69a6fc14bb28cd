//! Ending all sessions of one user.

use std::pin::pin;

use actix_memberlist::cluster_test;
use memberlist_tests::ms;
use serde_json::json;
use tokio::time::sleep;

use super::browser::{self, Own, request, users};
use super::*;

#[cluster_test]
async fn all_sessions_of_one_user_end_on_every_replica(cluster: TestCluster) {
    let stores: [_; 3] = start(&cluster).await;
    crawl(&stores, 600).await;
    let (bob, ended) = (login(&stores[0], "bob").await, login(&stores[0], "ann").await);
    stores[0].delete(&ended).await.unwrap();
    stores[0].save(state("ann"), &Ttl::ZERO).await.unwrap();
    let mut keys = Vec::new();
    for store in &stores {
        keys.push(login(store, "ann").await);
    }
    // One session has two entries, and another has changed its user since its second entry was written.
    load(&stores[0], &keys[0]).await;
    let renamed = login(&stores[0], "ann").await;
    load(&stores[0], &renamed).await;
    update(&stores[0], &renamed, "joe").await;

    assert_eq!(stores[1].end_where("user", "ann").await, Ok(3));
    for key in &keys {
        assert_everywhere(&cluster, key, None);
        assert_everywhere(&cluster, &update(&stores[2], key, "ann").await, None);
    }
    assert_everywhere(&cluster, &bob, Some("bob"));
    assert_everywhere(&cluster, &renamed, Some("joe"));
    assert_eq!(stores[2].end_where("user", "ann").await, Ok(0));
    assert_everywhere(&cluster, &login(&stores[0], "ann").await, Some("ann"));
}

#[cluster_test]
async fn a_field_can_be_a_json_pointer(cluster: TestCluster) {
    let [store] = start(&cluster).await;
    for state in [
        json!({ "a/b": { "id": 7 } }),
        json!({ "a/b": { "id": "7" } }),
        json!({ "/a": 7 }),
        json!({ "a": 8 }),
    ] {
        store.save(state.as_object().unwrap().clone(), &TTL).await.unwrap();
    }
    for (field, value, count) in
        [("id", 7, 0), ("", 7, 0), ("/", 7, 0), ("/a~1b/id", 7, 1), ("/a", 7, 1), ("/a", 8, 1)]
    {
        assert_eq!(store.end_where(field, &value).await, Ok(count), "{field}");
    }
    assert_eq!(store.end_matching(|_| true).await, Ok(1));
}

#[cluster_test]
async fn a_session_that_is_renewed_during_the_search_does_not_escape(cluster: TestCluster) {
    let [store] = start(&cluster).await;
    crawl(std::slice::from_ref(&store), 1000).await;
    let front = Own(store.clone());
    for _ in 0..20 {
        let mut cookie = browser::login(&front, "ann").await;
        let worker = browser::worker(ClusterSessionMiddleware::new(&store)).await;
        let mut search = pin!(store.end_where("user", "ann"));
        // Each poll reads one page of sessions.
        while (&mut search).now_or_never().is_none() {
            cookie = worker.send("/renew", Some(&cookie)).await.cookie.unwrap_or(cookie);
            sleep(ms(1)).await;
        }
        assert_eq!(browser::user(&front, &cookie).await, None);
    }
}

#[cluster_test]
async fn a_concurrent_renewal_does_not_escape(cluster: TestCluster) {
    let stores = start::<2>(&cluster).await.map(Own);
    for delay in 0..24 {
        let cookie = browser::login(&stores[0], "ann").await;
        let end = async {
            sleep(ms(12)).await;
            stores[0].0.end_where("user", "ann").await.unwrap();
        };
        let renew = format!("/renew?delay_ms={delay}");
        let ((), renewal) = tokio::join!(end, request(&stores[1], &renew, &cookie));
        assert_eq!(users(&stores, &renewal.cookie.unwrap()).await, "- -", "after {delay} ms");
    }
}
