//! `end_all` ends every session for good, but no later login.

use memberlist_tests::{cluster_test, secs};

use super::browser::*;
use super::*;

#[cluster_test(seeds = 4)]
async fn all_sessions_end_including_those_of_a_replica_that_returns(cluster: TestCluster) {
    let disks = [MemoryStore::new(), MemoryStore::new()];
    let a = start_on(&cluster, &disks[0]).await;
    let absent = start_on(&cluster, &disks[1]).await;
    cluster.set_clock(case(&cluster, &[0, 1]), cluster.now() + SKEW);
    let mut ended = vec![login(&a, "ann").await, open_form(&a).await];
    cluster.partition(&[0], &[1]);
    ended.extend([login(&absent, "bob").await, open_form(&absent).await]);
    cluster.kill(1).await;
    cluster.heal();

    assert_eq!(a.store.end_all().await, Ok(2));
    let later = new_cookie(&a, "renew user=ann", &ended[0]).await;
    cluster.kill(0).await;
    for disk in &disks {
        start_on(&cluster, disk).await;
    }

    cluster.run_for(SETTLE).await;
    for cookie in &ended {
        assert_everywhere(&cluster, cookie, None);
    }
    assert_everywhere(&cluster, &later, Some("ann"));
    assert_eq!(site(&cluster, 1).store.count().await, Ok(1));
}

#[cluster_test(seeds = 2)]
async fn a_session_behind_a_partition_ends_however_it_is_used(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    cluster.partition(&[0], &[1]);
    let mut cookie = login(&b, "ann").await;
    assert_eq!(a.store.end_all().await, Ok(0));

    advance(&cluster, 2 * HOUR).await;
    for script in ["cart=tea", "renew", "clear renew user=bob"] {
        cookie = new_cookie(&b, script, &cookie).await;
    }
    let later = login(&b, "eve").await;

    cluster.heal();
    cluster.run_for(SETTLE).await;
    assert_everywhere(&cluster, &cookie, None);
    assert_everywhere(&cluster, &later, Some("eve"));
}

#[cluster_test(seeds = 5)]
async fn a_login_directly_after_the_call_lasts_until_the_next_call(cluster: TestCluster) {
    let sites: [_; 2] = also_plain(&cluster, start(&cluster).await);
    cluster.set_clock(1, cluster.now() - SKEW);
    let mut cookie = login(&sites[0], "ann").await;
    for caller in [0, 0, 1] {
        assert_eq!(sites[caller].store.end_all().await, Ok(1));
        assert_eq!(users(&sites, &cookie).await, "- -");

        for script in ["user=ann", "renew", "cart=tea", "me"] {
            cookie = new_cookie(&sites[1].sliding(Ttl::DAY), script, &cookie).await;
            assert_eq!(users(&sites, &cookie).await, "ann ann", "{script}");
        }
    }
}

#[cluster_test(seeds = 2)]
async fn only_the_login_of_the_calling_request_survives(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    let other = b.spawn("wait=2000 renew user=bob", "");
    cluster.run_for(secs(1)).await;

    let own = new_cookie(&a, "end-all renew", &login(&a, "admin").await).await;
    assert_everywhere(&cluster, &other.await.cookie_or(""), None);
    assert_everywhere(&cluster, &own, Some("admin"));
}

#[cluster_test(seeds = 2)]
async fn a_call_in_a_spawned_task_spares_no_login(cluster: TestCluster) {
    let [site] = start(&cluster).await;
    let other = site.spawn("wait=2000 renew user=bob", "");
    site.send("spawn wait=1000 end-all", "").await;
    assert_everywhere(&cluster, &other.await.cookie_or(""), None);
}
