//! Ending all sessions of one user.

use std::pin::pin;

use memberlist_tests::{cluster_test, ms};

use tokio::time::sleep;

use super::browser::*;
use super::*;

#[cluster_test(seeds = 2)]
async fn all_sessions_of_one_user_end_on_every_replica(cluster: TestCluster) {
    let sites: [_; 3] = start(&cluster).await;
    crawl(&sites, 600).await;
    let bob = login(&sites[0], "bob").await;
    let ended = login(&sites[0], "ann").await;
    logout(&sites[0], &ended).await;
    sites[0].with_ttl(Ttl::ZERO).send("user=ann", "").await;
    let mut cookies = Vec::new();
    for replica in &sites {
        cookies.push(login(replica, "ann").await);
    }
    // One session has two entries, and another has changed its user since its second entry was written.
    extend(&sites[0], &cookies[0], Ttl::WEEK).await;
    let renamed = login(&sites[0], "ann").await;
    extend(&sites[0], &renamed, Ttl::WEEK).await;
    update(&sites[0], &renamed, "joe").await;

    let in_flight = Vec::from_iter(cookies.iter().map(|cookie| sites[2].begin("cart=tea", cookie)));
    assert_eq!(sites[1].store.end_where("user", "ann").await, Ok(3));
    for (cookie, request) in cookies.iter().zip(in_flight) {
        assert_everywhere(&cluster, cookie, None);
        assert_everywhere(&cluster, &request.await.cookie_or(cookie), None);
    }
    assert_everywhere(&cluster, &bob, Some("bob"));
    assert_everywhere(&cluster, &renamed, Some("joe"));
    assert_eq!(sites[2].store.end_where("user", "ann").await, Ok(0));
    assert_everywhere(&cluster, &login(&sites[0], "ann").await, Some("ann"));
}

#[cluster_test(seeds = 2)]
async fn a_session_that_is_renewed_during_the_search_does_not_escape(cluster: TestCluster) {
    let [replica] = start(&cluster).await;
    crawl(std::slice::from_ref(&replica), 1000).await;
    for _ in 0..7 {
        let mut cookie = login(&replica, "ann").await;
        let mut search = pin!(replica.store.end_where("user", "ann"));
        // Each poll reads one page of sessions.
        while (&mut search).now_or_never().is_none() {
            cookie = replica.send("auth renew", &cookie).await.cookie.unwrap_or(cookie);
            sleep(ms(1)).await;
        }
        assert_eq!(user(&replica, &cookie).await, "-");
    }
}

#[cluster_test(seeds = 2)]
async fn a_concurrent_renewal_does_not_escape(cluster: TestCluster) {
    let sites = start::<2>(&cluster).await;
    for delay in 0..24 {
        let cookie = login(&sites[0], "ann").await;
        let end = async {
            sleep(ms(12)).await;
            sites[0].store.end_where("user", "ann").await.unwrap();
        };
        let renew = format!("wait={delay} renew");
        let ((), renewal) = tokio::join!(end, sites[1].send(&renew, &cookie));
        assert_eq!(users(&sites, &renewal.cookie_or(&cookie)).await, "- -", "after {delay} ms");
    }
}
