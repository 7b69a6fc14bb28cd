//! Sessions are evicted when their budget is full.

use actix_memberlist::shared_values::SyncState;
use memberlist_tests::campaign::seeds;
use memberlist_tests::log::Log;
use memberlist_tests::{cluster_test, ms, secs};

use super::browser::*;
use super::*;

const BUDGET: usize = 128 << 10;

fn options() -> SessionOptions {
    SessionOptions::new().max_bytes(BUDGET)
}

#[track_caller]
fn assert_within_budget(cluster: &TestCluster) {
    for replica in cluster.replicas() {
        let map = metrics(replica.node(), "");
        assert!(map.bytes <= map.budget && map.is_synced && map.differing_holders.is_empty(), "{map:?}");
    }
}

#[cluster_test(seeds = 2)]
async fn crawlers_evict_only_each_other(cluster: TestCluster) {
    let sites: [_; 3] = start_with(&cluster, options()).await;
    // One user has never renewed the session, and the other has never come back after the login.
    let returned = visit(&sites[0], 1).await.remove(0);
    let renewed = login(&sites[1], "bob").await;
    let crawlers = crawl(&sites, 750).await;

    assert_everywhere(&cluster, &returned, Some("guest"));
    assert_eq!(users(&sites, &renewed).await, "bob bob bob");
    assert_eq!(users(&sites, &crawlers[0]).await, "- - -");
    assert_ne!(user(&sites[0], &crawlers[700]).await, "-");
    cluster.rolling_deploy(app_with(options())).await;
    assert_everywhere(&cluster, &returned, Some("guest"));
    assert_within_budget(&cluster);

    crawl(&ready_sites(&cluster), 100).await;
    let map = metrics(&cluster.node(0), "");
    assert!(map.evictions >= 90 && map.evictions_in_use == 0 && map.budget_used < 4096, "{map:?}");
}

#[cluster_test(seeds = 2)]
async fn visitors_who_return_their_cookies_log_no_idle_user_out(cluster: TestCluster) {
    let sites: [_; 3] = start_with(&cluster, options()).await;
    let mut idle = Vec::new();
    for site in &sites {
        idle.push(login(site, "ann").await);
    }
    let mut visitors = Vec::new();
    for site in &sites {
        visitors.extend(visit(site, 200).await);
    }
    // Neither a change nor the cookie of an evicted session makes a visitor a user.
    for cookie in &visitors {
        assert!(sites[0].send("cart=tea", cookie).await.cookie.is_some());
    }

    // Later logins evict visitors too.
    while metrics(&cluster.node(0), "").budget_used < BUDGET as u64 * 3 / 4 {
        idle.push(login(&sites[0], "ann").await);
        assert!(idle.len() < 1000);
    }
    cluster.rolling_deploy(app_with(options())).await;
    let sites = ready_sites(&cluster);
    idle.iter().for_each(|cookie| assert_on(&sites, cookie, Some("ann")));
    assert!(idle.len() > 60, "{} users", idle.len());
    assert_within_budget(&cluster);
}

#[test]
fn visitors_are_protected_from_crawlers_up_to_a_quarter_of_the_budget() {
    for seed in seeds(0..2) {
        Log::during(|log| {
            TestCluster::run(seed, async |cluster| {
                let sites: [_; 1] = start_with(&cluster, options()).await;
                crawl(&sites, 400).await;
                let mut protected = Vec::new();
                while metrics(&cluster.node(0), "").budget_used < BUDGET as u64 / 4 {
                    protected.extend(visit(&sites[0], 1).await);
                }
                assert!(log.with("without a login").is_empty());

                let unprotected = visit(&sites[0], 1).await;
                crawl(&sites, 400).await;
                protected.iter().for_each(|cookie| assert_on(&sites, cookie, Some("guest")));
                assert_eq!(user(&sites[0], &unprotected[0]).await, "-");
                assert_eq!(log.with("without a login").len(), 1);
            });
        });
    }
}

#[test]
fn beyond_the_capacity_the_longest_unused_sessions_go_and_are_reported() {
    for seed in seeds(0..3) {
        Log::during(|log| {
            TestCluster::run(seed, async |cluster| {
                let [a, b, _] = start_with(&cluster, options().ttl(7 * DAY)).await;
                let a = a.with_ttl(Ttl::WEEK);

                let regular = login(&a, "guest").await;
                let mut others = Vec::new();
                for hour in 0..30 {
                    assert_ne!(user(&b, &regular).await, "-", "in hour {hour}");
                    for _ in 0..20 {
                        others.push(login(&a, "guest").await);
                        // A login form survives the requests of a few crawlers.
                        let form = open_form(&a).await;
                        crawl(std::slice::from_ref(&a), 2).await;
                        // In the first hours, its return would protect the form, which would count as evicted later.
                        if hour > 5 {
                            assert_ne!(user(&b, &form).await, "-", "in hour {hour}");
                        }
                    }
                    assert_within_budget(&cluster);
                    advance(&cluster, HOUR).await;
                }
                let evicted = metrics(&cluster.node(0), "").evictions_in_use as usize;
                assert!((350..480).contains(&evicted), "{evicted} of {}", others.len());
                for (number, cookie) in others[..=evicted].iter().enumerate() {
                    // Only the last load writes a mark, which may evict another session.
                    assert_eq!(
                        user(&a, cookie).await == "guest",
                        number == evicted,
                        "session {number} of {evicted} evicted"
                    );
                }
                assert!(!log.with("sessions were evicted").is_empty());
            });
        });
    }
}

#[cluster_test(seeds = 2)]
async fn expired_sessions_go_before_sessions_that_were_unused_for_longer(cluster: TestCluster) {
    let [a, _] = start_with(&cluster, options().ttl(7 * DAY)).await;
    let idle = login(&a.with_ttl(Ttl::WEEK), "bob").await;
    user(&a, &idle).await;
    for _ in 0..5 {
        visit(&a.with_ttl(Ttl::HOUR), 100).await;
        advance(&cluster, HOUR + secs(120)).await;
    }
    assert_everywhere(&cluster, &idle, Some("bob"));
    assert_eq!(metrics(&cluster.node(0), "").evictions_in_use, 0);
}

#[cluster_test(seeds = 2)]
async fn loads_write_one_mark_an_hour(cluster: TestCluster) {
    let disk = MemoryStore::new();
    let [replica] = start_with(&cluster, options().persist_in_memory(disk.clone())).await;
    let cookie = open_form(&replica).await;
    let mut saves = Vec::new();
    for minutes in [0, 1, 58, 2, 1] {
        advance(&cluster, secs(60 * minutes)).await;
        let before = disk.saves();
        assert_eq!(user(&replica, &cookie).await, "guest");
        cluster.run_for(ms(200)).await;
        saves.push(disk.saves() - before);
    }
    assert_eq!(saves, [1, 0, 0, 1, 0]);
}

#[cluster_test(seeds = 2)]
async fn a_replica_with_a_small_budget_asks_its_peers_and_evicts_nothing_for_them(cluster: TestCluster) {
    let [a, _] = start(&cluster).await;
    cluster.start(1, app_with(options())).await;
    let small = site(&cluster, 2);
    let cookies = visit(&a, 500).await;
    assert!(metrics(&cluster.node(2), "").evictions_in_use > 200);

    cluster.run_for(secs(1)).await;
    let tap = Tap::default();
    cluster.network().tap(tap.clone());
    for other in [0, 1] {
        cluster.network().reset_streams(cluster.replica(2).addr(), cluster.replica(other).addr());
    }
    cluster.run_for(2 * SETTLE).await;
    let contains = |text: &[u8]| traffic(&tap).windows(text.len()).any(|window| window == text);
    assert!(contains(b"memberlist.map.compare"), "the copies were not compared");
    assert!(!contains(br#""user":"guest""#), "sessions were transferred again");

    logout(&a, &cookies[0]).await;
    assert_eq!(user(&small, &cookies[0]).await, "-");
    new_cookie(&small, "cart=tea", &cookies[1]).await;
    assert_eq!(a.send("show=cart", &cookies[1]).await.body, "tea");
    assert_eq!(small.store.end_where("user", "eve").await, Err(SessionError::Incomplete));
    cluster.start(1, app).await;
    for replica in ready_sites(&cluster) {
        for cookie in &cookies[1..] {
            assert_eq!(user(&replica, cookie).await, "guest");
        }
    }
    assert_eq!(metrics(&cluster.node(3), "").entries, metrics(&cluster.node(0), "").entries);
    assert_within_budget(&cluster);

    // A first visit has no session to ask for.
    cluster.partition(&[0, 1, 3], &[2]);
    assert_eq!(small.send("user=guest", "").await.status, 200);
}

#[cluster_test(seeds = 2)]
async fn a_release_whose_budget_is_too_small_for_the_users_stays_unsynced(cluster: TestCluster) {
    let [a, _] = start(&cluster).await;
    crawl(std::slice::from_ref(&a), 125).await;
    cluster.start(1, app_with(options().max_bytes(BUDGET / 4))).await;
    assert_eq!(cluster.app::<ClusterSessionStore>(2).sync_state(), SyncState::Synced);
    cluster.terminate(2, secs(5)).await;

    let cookies = visit(&a, 125).await;
    cluster.start(1, app_with(options().max_bytes(BUDGET / 4).without_readiness_check())).await;
    cluster.run_for(SETTLE).await;
    assert_eq!(cluster.app::<ClusterSessionStore>(2).sync_state(), SyncState::Unsynced);
    let sites = ready_sites(&cluster);
    cookies.iter().for_each(|cookie| assert_on(&sites, cookie, Some("guest")));
}

#[cluster_test(seeds = 2)]
async fn a_bot_that_logs_in_logs_no_active_user_out(cluster: TestCluster) {
    let [site] = start_with(&cluster, options()).await;
    let idle = login(&site, "bob").await;
    let active = join_all((0..5).map(|_| login(&site, "ann"))).await;

    // The bot fills the store in about ten minutes.
    for round in 0..45 {
        join_all((0..10).map(|_| login(&site, "bot"))).await;
        for cookie in &active {
            assert_eq!(user(&site, cookie).await, "ann", "in round {round}");
        }
        advance(&cluster, secs(30)).await;
    }
    assert_eq!(user(&site, &idle).await, "-", "the store was never full");
}

#[cluster_test(seeds = 4)]
async fn a_login_form_survives_crawlers_in_a_full_store(cluster: TestCluster) {
    let sites: [_; 2] = start_with(&cluster, options()).await;
    cluster.set_clock(1, cluster.now() - case(&cluster, &[Duration::ZERO, SKEW]));
    visit(&sites[0], 250).await;
    advance(&cluster, HOUR).await;
    crawl(&sites[..1], 40).await;

    // The reserve has room for about a dozen sessions.
    let form = open_form(&sites[1]).await;
    for _ in 0..6 {
        cluster.run_for(secs(15)).await;
        crawl(&sites[..1], 1).await;
    }
    assert_eq!(users(&sites, &form).await, "guest guest");
}

#[cluster_test(seeds = 4)]
async fn loads_write_one_mark_in_30_seconds_once_half_of_the_budget_is_used(cluster: TestCluster) {
    let disk = MemoryStore::new();
    let [replica] = start_with(&cluster, options().persist_in_memory(disk.clone())).await;
    cluster.set_clock(0, cluster.now() + case(&cluster, &[Duration::ZERO, SKEW]));
    let cookie = login(&replica, "ann").await;
    cluster.set_clock(0, cluster.now());

    for (percent, expected) in [(45, [0, 0, 0]), (52, [1, 0, 1])] {
        while metrics(&cluster.node(0), "").bytes < BUDGET as u64 * percent / 100 {
            open_form(&replica).await;
        }
        let mut saves = Vec::new();
        for seconds in [31, 29, 2] {
            cluster.run_for(secs(seconds)).await;
            let before = disk.saves();
            assert_eq!(user(&replica, &cookie).await, "ann");
            cluster.run_for(ms(200)).await;
            saves.push((disk.saves() - before).min(1));
        }
        assert_eq!(saves, expected, "at {percent} %");
    }
}
