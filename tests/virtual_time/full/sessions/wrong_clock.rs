//! A replica whose clock is wrong for a short time.

use memberlist_tests::{cluster_test, ms, secs};

use super::browser::{also_plain, login, start, start_on, start_with, user, users};
use super::*;

#[cluster_test(seeds = 12)]
async fn logins_succeed_once_a_wrong_clock_is_corrected_and_after_a_restart(cluster: TestCluster) {
    let disks = [MemoryStore::new(), MemoryStore::new(), MemoryStore::new()];
    let mut sites = Vec::new();
    for disk in &disks {
        sites.push(start_on(&cluster, disk).await);
    }
    // This session has expired on a clock that is ahead.
    let earlier = login(&sites[0].with_ttl(Ttl::minutes(30)), "ann").await;

    let now = cluster.now();
    let wrong_times = [now + HOUR * 2, now + DAY * 400, now - HOUR * 2];
    let cases = wrong_times.map(|time| [(time, false), (time, true)]).concat();
    let (wrong_time, restarts) = case(&cluster, &cases);
    cluster.set_clock(2, wrong_time);
    let response = sites[2].send("renew user=bob", "").await;
    assert!(wrong_time < now || response.status >= 500, "{response:?}");
    cluster.run_for(secs(15)).await;

    cluster.set_clock(2, cluster.now());
    if restarts {
        cluster.kill(2).await;
        sites[2] = start_on(&cluster, &disks[2]).await;
    }
    cluster.run_for(ms(1500)).await;

    for site in &sites {
        let cookie = login(site, "eve").await;
        assert_eq!(users(&sites, &cookie).await, "eve eve eve");
    }
    assert_eq!(users(&sites, &earlier).await, "ann ann ann");
}

/// Sends `script` to a replica whose clock is wrong. Unless that fails, the session must have ended for good.
async fn assert_ends_or_fails(cluster: &TestCluster, sites: &[browser::Site], script: &str, cookie: &str) {
    let response = sites[2].send(script, cookie).await;
    let users_at_once = users(&sites[..2], cookie).await;
    cluster.run_for(secs(30)).await;
    cluster.set_clock(2, cluster.now());
    cluster.run_for(SETTLE).await;

    if response.status < 500 {
        assert_eq!(users_at_once, "- -", "{response:?}");
        assert_eq!(users(sites, cookie).await, "- - -", "{response:?}");
    }
}

#[cluster_test(seeds = 5)]
async fn a_logout_ends_the_session_or_fails_right_after_the_clock_was_set(cluster: TestCluster) {
    let sites = also_plain(&cluster, start::<3>(&cluster).await);
    // The offsets exceed the tolerance, the TTL, the maximum lifetime, and the retention of the entries.
    for offset in [HOUR * 2, DAY * 2, DAY * 30 + HOUR, DAY * 31 + HOUR * 2] {
        for is_ahead in [true, false] {
            let cookie = login(&sites[0], "ann").await;
            cluster.set_clock(2, if is_ahead { cluster.now() + offset } else { cluster.now() - offset });
            println!("the clock is off by {offset:?}; ahead: {is_ahead}");
            assert_ends_or_fails(&cluster, &sites, "logout", &cookie).await;
        }
    }
}

#[cluster_test(seeds = 4)]
async fn a_logout_ends_a_session_that_has_expired_only_on_a_clock_that_is_minutes_ahead(
    cluster: TestCluster,
) {
    let short = SessionOptions::new().ttl(SKEW / 2);
    let sites: [_; 3] =
        start_with(&cluster, case(&cluster, &[short.clone(), short.max_lifetime(SKEW * 3 / 4)])).await;
    let cookie = login(&sites[0], "ann").await;
    cluster.set_clock(2, cluster.now() + SKEW);

    assert_eq!(sites[2].send("lazy logout", &cookie).await.status, 401);
    assert_eq!(users(&sites, &cookie).await, "- - -");
}

#[cluster_test(seeds = 2)]
async fn a_valid_cookie_is_not_removed_because_the_clock_was_set(cluster: TestCluster) {
    let [a, _, c] = start(&cluster).await;
    let cookie = login(&a, "ann").await;
    cluster.set_clock(2, cluster.now() + DAY * 32);

    let response = c.send("me", &cookie).await;
    assert_eq!((response.status, response.cookie), (503, None));
    assert_eq!(user(&a, &cookie).await, "ann");
}
