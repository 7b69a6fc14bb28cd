//! A replica whose clock is hours off for a short time.

use memberlist_tests::{cluster_test, ms, secs};

use super::browser::{login, start_on, users};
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
