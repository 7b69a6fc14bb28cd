//! The TTL of a session, its extensions, and its maximum lifetime.

use memberlist_tests::campaign::seeds;
use memberlist_tests::log::Log;
use memberlist_tests::{cluster_test, ms, secs};

use super::browser::*;
use super::*;

#[cluster_test(seeds = 2)]
async fn a_session_expires_after_the_ttl_of_its_last_write(cluster: TestCluster) {
    let [a, b, _] = start(&cluster).await;
    for (first, second) in [(30, None), (30, Some(90)), (90, Some(30))] {
        for is_update in [false, true] {
            let cookie = login(&a.with_ttl(Ttl::seconds(first)), "ann").await;
            if let Some(second) = second.map(Ttl::seconds) {
                cluster.run_for(secs(10)).await;
                if is_update {
                    new_cookie(&b.with_ttl(second), "cart=tea", &cookie).await;
                } else {
                    extend(&b, &cookie, second).await;
                }
            }
            cluster.run_for(secs(second.unwrap_or(first).unsigned_abs()) - ms(100)).await;
            assert_everywhere(&cluster, &cookie, Some("ann"));
            cluster.run_for(ms(200)).await;
            assert_everywhere(&cluster, &cookie, None);
        }
    }
}

#[cluster_test(seeds = 2)]
async fn an_extension_just_before_the_expiry_is_confirmed_by_all_replicas(cluster: TestCluster) {
    let [a, b, _] = start(&cluster).await;
    let cookie = login(&a.with_ttl(Ttl::seconds(5)), "ann").await;
    extend(&b, &cookie, Ttl::HOUR).await;
    cluster.partition(&[1], &[0, 2]);
    cluster.run_for(secs(6)).await;
    assert_everywhere(&cluster, &cookie, Some("ann"));
}

#[cluster_test(seeds = 2)]
async fn a_ttl_above_that_of_the_store_works_up_to_the_maximum_lifetime(cluster: TestCluster) {
    let [a, b] = start_with(&cluster, SessionOptions::new().ttl(8 * HOUR)).await;
    let day = login(&a.with_ttl(Ttl::DAY), "ann").await;
    let endless = login(&a, "bob").await;
    extend(&b, &endless, Ttl::days(3650)).await;
    for (hours, users) in
        [(23, [Some("ann"), Some("bob")]), (29 * 24, [None, Some("bob")]), (2, [None, None])]
    {
        advance_and_compare_clocks(&cluster, hours * HOUR).await;
        assert_everywhere(&cluster, &day, users[0]);
        assert_everywhere(&cluster, &endless, users[1]);
    }
}

#[cluster_test(seeds = 2)]
async fn a_shortened_session_stays_expired_when_its_entries_are_dropped(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    let cookie = login(&a.with_ttl(Ttl::WEEK), "ann").await;
    extend(&b, &cookie, Ttl::MINUTE).await;
    advance_and_compare_clocks(&cluster, DAY).await;
    assert_everywhere(&cluster, &cookie, None);
}

#[cluster_test(seeds = 2)]
async fn extensions_keep_a_session_until_its_maximum_lifetime(cluster: TestCluster) {
    let sites: [_; 3] =
        start_with(&cluster, SessionOptions::new().ttl(secs(60)).max_lifetime(secs(310))).await;
    let cookie = login(&sites[0].with_ttl(Ttl::MINUTE), "ann").await;
    for replica in sites.iter().cycle().take(10) {
        cluster.run_for(secs(30)).await;
        assert_everywhere(&cluster, &cookie, Some("ann"));
        extend(replica, &cookie, Ttl::MINUTE).await;
    }
    let in_flight = sites[1].begin("user=bob", &cookie);
    cluster.run_for(secs(11)).await;
    assert_everywhere(&cluster, &cookie, None);
    let returned = in_flight.await.cookie_or(&cookie);
    assert_everywhere(&cluster, &returned, None);
}

#[cluster_test(seeds = 2)]
async fn the_later_update_wins_and_an_extension_does_not_undo_it(cluster: TestCluster) {
    let [a, b, c] = start(&cluster).await;
    let cookie = login(&a, "ann").await;
    cluster.partition(&[0], &[1, 2]);
    cluster.partition(&[1], &[2]);
    cluster.run_for(SETTLE).await;

    new_cookie(&a, "user=earlier cart=tea", &cookie).await;
    cluster.run_for(secs(1)).await;
    update(&b, &cookie, "later").await;
    cluster.run_for(secs(1)).await;
    extend(&c, &cookie, Ttl::HOUR).await;

    cluster.heal();
    cluster.run_for(SETTLE).await;
    assert_everywhere(&cluster, &cookie, Some("later"));
    assert_eq!(a.send("show=cart", &cookie).await.status, 401);
}

#[cluster_test(seeds = 2)]
async fn a_replica_whose_clock_is_behind_can_update_and_delete(cluster: TestCluster) {
    let [ahead, behind] = start(&cluster).await;
    cluster.set_clock(1, cluster.now() - secs(600));
    let cookie = login(&ahead, "ann").await;
    extend(&ahead, &cookie, Ttl::HOUR).await;
    cluster.run_for(secs(1)).await;
    update(&behind, &cookie, "bob").await;
    assert_everywhere(&cluster, &cookie, Some("bob"));
    logout(&behind, &cookie).await;
    assert_everywhere(&cluster, &cookie, None);
}

#[cluster_test(seeds = 2)]
async fn sessions_free_their_memory_an_hour_after_they_have_expired(cluster: TestCluster) {
    let [a, _] = start(&cluster).await;
    login(&a.with_ttl(Ttl::HOUR), "ann").await;
    for entries in [1, 0] {
        advance(&cluster, HOUR).await;
        cluster.run_for(secs(61)).await;
        assert_eq!([0, 1].map(|number| metrics(&cluster.node(number), "").entries), [entries; 2]);
    }
}

#[cluster_test(seeds = 2)]
async fn remember_me_lasts_two_weeks_or_slides_up_to_the_maximum_lifetime(cluster: TestCluster) {
    let sites = start_with::<2>(&cluster, SessionOptions::new().ttl(8 * HOUR)).await;
    let response = sites[0].with_ttl(Ttl::days(14)).send("renew user=ann", "").await;
    assert_eq!(response.cookie_with_attributes().unwrap().max_age(), Some(Ttl::days(14)));
    let fixed = response.cookie.unwrap();
    let extending = sites[0].sliding(Ttl::days(14));
    let sliding = login(&extending, "bob").await;

    for (days, expected) in
        [(13, ["ann ann", "bob bob"]), (2, ["- -", "bob bob"]), (11, ["- -", "bob bob"]), (5, ["- -", "- -"])]
    {
        advance(&cluster, days * DAY).await;
        extending.send("me", &sliding).await;
        assert_eq!(
            [users(&sites, &fixed).await, users(&sites, &sliding).await],
            expected,
            "after {days} more days"
        );
    }
}

#[cluster_test(seeds = 3)]
async fn the_middleware_has_a_default_ttl_and_can_extend_it_on_each_request(cluster: TestCluster) {
    let sites: [_; 2] = also_plain(&cluster, start_with(&cluster, SessionOptions::new().ttl(HOUR)).await);
    let ttl = Ttl::HOUR;
    let idle = login(&sites[0], "ann").await;
    let active = login(&sites[0], "bob").await;

    for (site, idle_users) in sites.iter().cycle().zip(["ann ann", "ann ann", "- -", "- -"]) {
        advance(&cluster, ttl.unsigned_abs() / 2 - secs(60)).await;
        extend(site, &active, ttl).await;
        assert_eq!(users(&sites, &idle).await, idle_users);
    }
}

#[cluster_test(seeds = 2)]
async fn an_extension_does_not_undo_a_concurrent_change(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    let cookie = login(&b, "ann").await;
    tokio::join!(a.sliding(Ttl::DAY).send("wait=100", &cookie), b.send("wait=10 user=bob", &cookie));
    assert_everywhere(&cluster, &cookie, Some("bob"));
}

#[test]
fn a_ttl_above_the_maximum_lifetime_causes_one_warning() {
    for seed in seeds(0..3) {
        Log::during(|log| {
            TestCluster::run(seed, async |cluster| {
                let [site] = start(&cluster).await;
                for (days, expected) in [(30, 0), (31, 1), (90, 1)] {
                    let cookie = login(&site.with_ttl(Ttl::days(days)), "ann").await;
                    advance(&cluster, DAY).await;
                    extend(&site, &cookie, Ttl::days(days)).await;

                    let levels = Vec::from_iter(log.with("max_lifetime").iter().map(|line| line.level));
                    assert_eq!(
                        levels,
                        [tracing::Level::WARN].repeat(expected),
                        "{days} days with {:?}",
                        site.adapter
                    );
                }
            });
        });
    }
}
