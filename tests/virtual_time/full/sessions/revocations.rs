//! Revocations are evicted, and their sessions stay ended.

use memberlist_tests::{cluster_test, secs};
use tower_sessions::session::Id;

use super::browser::*;
use super::*;

const BUDGET: usize = 32 << 10;

fn options() -> SessionOptions {
    SessionOptions::new().ttl(20 * DAY).max_revocation_bytes(BUDGET)
}

/// Logs a user in for longer than each test lasts, and lets the cookie come back.
async fn long_login(replica: &Site, name: &str) -> String {
    let cookie = login(&replica.with_ttl(Ttl::days(20)), name).await;
    assert_eq!(user(replica, &cookie).await, name);
    cookie
}

/// A direct call leaves one revocation with each adapter, and succeeds even if a burst fills the small budget.
async fn leave_revocation(store: &calls::Calls) {
    store.delete(&calls::login(store, "eve").await).await.unwrap();
}

/// Ends so many sessions over ten hours that all earlier revocations are evicted.
async fn log_out_many(cluster: &TestCluster, through: usize) {
    let store = calls::Calls::of(cluster, cluster.app(through));
    let node = cluster.node(through);
    let before = metrics(&node, ".revoked");
    for _ in 0..10 {
        join_all((0..25).map(|_| leave_revocation(&store))).await;
        advance(cluster, HOUR).await;
    }
    let map = metrics(&node, ".revoked");
    assert!(map.evictions - before.evictions > before.entries + 100 && map.bytes < BUDGET as u64, "{map:?}");
}

#[cluster_test(seeds = 2)]
async fn a_replica_that_returns_from_a_long_partition_revives_no_session(cluster: TestCluster) {
    let [a, _, isolated] = start_with(&cluster, options()).await;
    let idle = long_login(&a, "ann").await;
    let used = long_login(&a, "ann").await;
    let kept = long_login(&a, "bob").await;
    cluster.network().unplug(cluster.replica(2).addr());
    for cookie in [&idle, &used] {
        logout(&a, cookie).await;
    }
    log_out_many(&cluster, 0).await;
    // None of the replicas that had the revocations is left.
    for _ in 0..2 {
        cluster.start(1, app_with(options())).await;
        cluster.terminate(0, secs(10)).await;
    }
    update(&isolated, &used, "eve").await;
    let recent = long_login(&isolated, "joe").await;
    assert_eq!(user(&isolated, &idle).await, "ann", "the replica was not isolated");

    cluster.heal();
    cluster.run_for(SETTLE).await;
    assert_eq!(ready_sites(&cluster).len(), 3);
    for (cookie, user) in [(&idle, None), (&used, None), (&kept, Some("bob")), (&recent, Some("joe"))] {
        assert_everywhere(&cluster, cookie, user);
    }
}

#[cluster_test(seeds = 4)]
async fn an_old_file_revives_no_session(cluster: TestCluster) {
    let disks = [MemoryStore::new(), MemoryStore::new()];
    let start_on = async |disk: usize| {
        cluster.start(1, app_with(options().persist_in_memory(disks[disk].clone()))).await
    };
    start_on(0).await;
    start_on(1).await;
    let replica = site(&cluster, 0);
    let ended = long_login(&replica, "ann").await;
    let kept = long_login(&replica, "bob").await;
    // The revocations of the old file and those of the running replica do not fit into one budget.
    log_out_many(&cluster, 0).await;
    cluster.terminate(1, secs(5)).await;
    logout(&replica, &ended).await;
    let later = long_login(&replica, "joe").await;
    log_out_many(&cluster, 0).await;

    // The old file meets a running replica, or is the first to start after a stop of all replicas.
    if case(&cluster, &[true, false]) {
        start_on(1).await;
        assert_everywhere(&cluster, &ended, None);
    } else {
        cluster.kill(0).await;
        start_on(1).await;
        assert_everywhere(&cluster, &ended, Some("ann"));
        start_on(0).await;
        cluster.run_for(secs(5)).await;
    }
    cluster.rolling_deploy(app_with(options())).await;
    for (cookie, user) in [(&ended, None), (&kept, Some("bob")), (&later, Some("joe"))] {
        assert_everywhere(&cluster, cookie, user);
    }
}

#[cluster_test(seeds = 2)]
async fn an_isolated_replica_that_evicts_ends_only_the_sessions_that_it_has_logged_out(cluster: TestCluster) {
    let [a, _, isolated] = start_with(&cluster, options()).await;
    let ended = long_login(&a, "ann").await;
    let kept = long_login(&a, "bob").await;
    cluster.partition(&[0, 1], &[2]);
    logout(&isolated, &ended).await;
    cluster.run_for(2 * SETTLE).await;
    let during = long_login(&a, "joe").await;
    log_out_many(&cluster, 2).await;
    cluster.heal();
    cluster.run_for(SETTLE).await;
    for (cookie, user) in [(&ended, None), (&kept, Some("bob")), (&during, Some("joe"))] {
        assert_everywhere(&cluster, cookie, user);
    }
}

#[cluster_test(seeds = 2)]
async fn a_logout_on_a_quiet_isolated_replica_takes_effect_after_a_long_partition(cluster: TestCluster) {
    let [a, _, isolated] = start_with(&cluster, options()).await;
    let ended = long_login(&a, "ann").await;
    cluster.partition(&[0, 1], &[2]);
    logout(&isolated, &ended).await;
    cluster.run_for(SETTLE).await;
    log_out_many(&cluster, 0).await;
    cluster.heal();
    cluster.run_for(SETTLE).await;
    assert_everywhere(&cluster, &ended, None);
}

#[cluster_test(seeds = 4)]
async fn a_replica_that_returns_catches_up_before_it_decides_which_sessions_are_valid(cluster: TestCluster) {
    let [a, ..] = start_with::<3>(&cluster, options()).await;
    let sliding = login(&a.with_ttl(Ttl::hours(12)), "ann").await;
    log_out_many(&cluster, 0).await;
    cluster.partition(&[0, 1], &[2]);
    extend(&a, &sliding, Ttl::WEEK).await;
    cluster.run_for(SETTLE).await;
    let during = long_login(&a, "joe").await;
    // These make the sessions arrive later than the revocations.
    join_all((0..30).map(async |_| long_login(&a, &"x".repeat(50_000)).await)).await;
    log_out_many(&cluster, 0).await;
    cluster.heal();
    cluster.run_for(SETTLE).await;
    assert!(metrics(&cluster.node(2), ".revoked").bytes < BUDGET as u64);
    assert_everywhere(&cluster, &sliding, Some("ann"));
    assert_everywhere(&cluster, &during, Some("joe"));
}

#[cluster_test(seeds = 2)]
async fn a_replica_that_has_evicted_sessions_for_its_small_budget_ends_none_of_them(cluster: TestCluster) {
    let [large] = start_with(&cluster, options()).await;
    cluster.start(1, app_with(options().max_bytes(32 << 10))).await;
    let cookies = join_all((0..100).map(|_| long_login(&large, "ann"))).await;
    log_out_many(&cluster, 0).await;
    cluster.run_for(SETTLE).await;
    let small = metrics(&cluster.node(1), ".revoked");
    assert!(small.evictions > 0 && small.bytes < small.budget, "{small:?}");

    cluster.partition(&[0], &[1]);
    cluster.run_for(SETTLE).await;
    let small = calls::Calls::of(&cluster, cluster.app(1));
    for _ in 0..100 {
        leave_revocation(&small).await;
    }
    advance(&cluster, 2 * HOUR).await;
    cluster.heal();
    cluster.run_for(SETTLE).await;
    for cookie in &cookies {
        assert_eq!(user(&large, cookie).await, "ann");
    }
}

#[cluster_test(seeds = 2)]
async fn an_old_file_that_starts_first_ends_no_session_that_was_extended_since(cluster: TestCluster) {
    let disks = [MemoryStore::new(), MemoryStore::new()];
    let start_on = async |disk: usize| {
        cluster.start(1, app_with(options().persist_in_memory(disks[disk].clone()))).await
    };
    start_on(0).await;
    start_on(1).await;
    let replica = site(&cluster, 0);
    let sliding = login(&replica.with_ttl(Ttl::hours(12)), "ann").await;
    log_out_many(&cluster, 0).await;
    cluster.terminate(1, secs(5)).await;
    extend(&replica, &sliding, Ttl::WEEK).await;
    let later = long_login(&replica, "joe").await;
    log_out_many(&cluster, 0).await;
    cluster.terminate(0, secs(5)).await;

    start_on(1).await;
    cluster.run_for(SETTLE).await;
    start_on(0).await;
    cluster.run_for(SETTLE).await;
    assert_eq!(ready_sites(&cluster).len(), 2);
    assert_everywhere(&cluster, &sliding, Some("ann"));
    assert_everywhere(&cluster, &later, Some("joe"));
}

#[cluster_test(seeds = 2)]
async fn a_canary_with_a_short_lifetime_ends_no_older_session(cluster: TestCluster) {
    let [replica] = start_with(&cluster, options().max_revocation_bytes(4 * BUDGET)).await;
    let idle = long_login(&replica, "ann").await;
    advance(&cluster, 3 * DAY).await;
    cluster.start(1, app_with(options().ttl(HOUR).max_lifetime(DAY))).await;
    log_out_many(&cluster, 1).await;
    assert!(metrics(&cluster.node(0), ".allowed").entries > 0);
    assert_eq!(user(&replica, &idle).await, "ann");
}

#[cluster_test(seeds = 2)]
async fn writes_that_raced_with_a_logout_stay_without_effect_after_the_eviction(cluster: TestCluster) {
    let sites: [_; 2] = start_with(&cluster, options()).await;
    let cookie = login(&sites[0], "ann").await;
    let changed = long_login(&sites[0], "ann").await;
    cluster.partition(&[0], &[1]);
    sites[0].send("logout", &cookie).await;
    logout(&sites[0], &changed).await;
    let renewed = renew(&sites[1], &cookie).await;
    update(&sites[1], &changed, "bob").await;
    let in_flight = sites[1].begin("user=eve", &changed);
    cluster.heal();
    cluster.run_for(SETTLE).await;

    log_out_many(&cluster, 0).await;
    assert_eq!(users(&sites, &renewed).await, "- -");
    assert_everywhere(&cluster, &in_flight.await.cookie_or(&changed), None);
    assert_eq!(metrics(&cluster.node(0), "").entries, 0);
}

#[cluster_test(seeds = 2)]
async fn a_single_replica_does_not_recreate_a_session_whose_revocation_is_gone(cluster: TestCluster) {
    let [replica] = start_with(&cluster, options()).await;
    advance(&cluster, HOUR).await;
    let ended = long_login(&replica, "ann").await;
    let kept = long_login(&replica, "bob").await;
    let in_flight = replica.begin("user=eve", &ended);
    logout(&replica, &ended).await;
    log_out_many(&cluster, 0).await;
    assert_everywhere(&cluster, &in_flight.await.cookie_or(&ended), None);
    assert_everywhere(&cluster, &kept, Some("bob"));
}

#[cluster_test(seeds = 2)]
async fn a_flood_of_anonymous_logouts_fails_no_login(cluster: TestCluster) {
    let sites: [_; 3] = start_with(&cluster, options()).await;
    let bystander = login(&sites[0], "bob").await;
    let mut refused = 0;

    for _ in 0..300 {
        let form = open_form(&sites[1]).await;
        refused += usize::from(sites[2].send("logout", &form).await.status == 500);
        assert_eq!(users(&sites, &form).await, "- - -");
    }
    // A logout with `tower-sessions` leaves two revocations.
    let revocations = (300 - refused) * if sites[0].adapter == Adapter::Tower { 2 } else { 1 };
    assert!((101..=200).contains(&revocations), "{refused} logouts were reported as not final");

    for sites in [sites.clone(), sites.each_ref().map(Site::plain)] {
        let form = open_form(&sites[1]).await;
        for old in [&*form, ""] {
            let cookie = new_cookie(&sites[0], "renew user=ann", old).await;
            assert_eq!(users(&sites, &cookie).await, "ann ann ann");
        }
        assert_eq!(users(&sites, &form).await, "- - -");
    }
    advance(&cluster, HOUR).await;
    assert_eq!(users(&sites, &bystander).await, "bob bob bob");
    assert_eq!(sites[0].send("logout", &bystander).await.status, 401);
}

#[cluster_test(seeds = 4)]
async fn made_up_cookies_fail_no_real_logout(cluster: TestCluster) {
    let [a, b] = start_with(&cluster, options()).await;
    let ann = login(&a, "ann").await;
    let bob = login(&a, "bob").await;
    for number in 0..300 {
        let cookie = format!("id={}", Id(number));
        let site = if number % 2 == 0 { &a } else { &b };
        site.send(case(&cluster, &["lazy logout", "logout"]), &cookie).await;
    }

    logout(&b, &ann).await;
    assert_eq!(b.store.end_where("user", "bob").await, Ok(1));
    assert_everywhere(&cluster, &ann, None);
    assert_everywhere(&cluster, &bob, None);
}

/// The cookies of `actix-session` are authenticated, so an altered one never reaches the store.
#[cluster_test]
async fn altered_copies_of_a_real_id_leave_no_revocations(cluster: TestCluster) {
    let [site] = start(&cluster).await.map(|site| Site::new(Adapter::Tower, site.store));
    let id: Id = open_form(&site).await.strip_prefix("id=").unwrap().parse().unwrap();
    for bit in 0..i128::BITS {
        logout(&site, &format!("id={}", Id(id.0 ^ (1 << bit)))).await;
    }
    assert_eq!(metrics(&cluster.node(0), ".revoked").entries, 0);
}
