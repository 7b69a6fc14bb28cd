//! Revocations are evicted, and their sessions stay ended.

use actix_memberlist::cluster_test;
use memberlist_tests::secs;

use super::browser::{self, Front, Own, request, spawn_request, users};
use super::*;

const BUDGET: usize = 32 << 10;

fn options() -> SessionOptions {
    SessionOptions::new().ttl(20 * DAY).max_revocation_bytes(BUDGET)
}

/// Logs a user in for longer than each test lasts, and lets the cookie come back.
async fn long_login(store: &ClusterSessionStore, user: &str) -> SessionKey {
    let key = store.save(state(user), &Ttl::days(20)).await.unwrap();
    load(store, &key).await.unwrap();
    key
}

/// Ends so many sessions over ten hours that all earlier revocations are evicted.
async fn log_out_many(cluster: &TestCluster, through: usize) {
    let (store, node) = (cluster.app::<ClusterSessionStore>(through), cluster.node(through));
    let before = metrics(&node, ".revoked");
    for _ in 0..10 {
        join_all((0..25).map(|_| async { store.delete(&login(&store, "eve").await).await.unwrap() })).await;
        advance(cluster, HOUR).await;
    }
    let map = metrics(&node, ".revoked");
    assert!(map.evictions - before.evictions > before.entries + 100 && map.bytes < BUDGET as u64, "{map:?}");
}

#[cluster_test(seeds = 3)]
async fn a_replica_that_returns_from_a_long_partition_revives_no_session(cluster: TestCluster) {
    let [a, _, isolated] = start_with(&cluster, options()).await;
    let (idle, used, kept) =
        (long_login(&a, "ann").await, long_login(&a, "ann").await, long_login(&a, "bob").await);
    cluster.network().unplug(cluster.replica(2).addr());
    for key in [&idle, &used] {
        a.delete(key).await.unwrap();
    }
    log_out_many(&cluster, 0).await;
    // None of the replicas that had the revocations is left.
    for _ in 0..2 {
        cluster.start(1, app_with(options())).await;
        cluster.terminate(0, secs(10)).await;
    }
    isolated.update(copy(&used), state("ann"), &Ttl::DAY).await.unwrap();
    let recent = long_login(&isolated, "joe").await;
    assert_eq!(load(&isolated, &idle).await, Some(state("ann")), "the replica was not isolated");

    cluster.heal();
    cluster.run_for(SETTLE).await;
    assert_eq!(ready_stores(&cluster).len(), 3);
    for (key, user) in [(&idle, None), (&used, None), (&kept, Some("bob")), (&recent, Some("joe"))] {
        assert_everywhere(&cluster, key, user);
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
    let store: ClusterSessionStore = cluster.app(0);
    let (ended, kept) = (long_login(&store, "ann").await, long_login(&store, "bob").await);
    // The revocations of the old file and those of the running replica do not fit into one budget.
    log_out_many(&cluster, 0).await;
    cluster.terminate(1, secs(5)).await;
    store.delete(&ended).await.unwrap();
    let later = long_login(&store, "joe").await;
    log_out_many(&cluster, 0).await;

    // The old file meets a running replica, or is the first to start after a stop of all replicas.
    if cluster.seed().is_multiple_of(2) {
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
    for (key, user) in [(&ended, None), (&kept, Some("bob")), (&later, Some("joe"))] {
        assert_everywhere(&cluster, key, user);
    }
}

#[cluster_test]
async fn an_isolated_replica_that_evicts_ends_only_the_sessions_that_it_has_logged_out(cluster: TestCluster) {
    let [a, _, isolated] = start_with(&cluster, options()).await;
    let (ended, kept) = (long_login(&a, "ann").await, long_login(&a, "bob").await);
    cluster.partition(&[0, 1], &[2]);
    isolated.delete(&ended).await.unwrap();
    cluster.run_for(2 * SETTLE).await;
    let during = long_login(&a, "joe").await;
    log_out_many(&cluster, 2).await;
    cluster.heal();
    cluster.run_for(SETTLE).await;
    for (key, user) in [(&ended, None), (&kept, Some("bob")), (&during, Some("joe"))] {
        assert_everywhere(&cluster, key, user);
    }
}

#[cluster_test]
async fn a_logout_on_a_quiet_isolated_replica_takes_effect_after_a_long_partition(cluster: TestCluster) {
    let [a, _, isolated] = start_with(&cluster, options()).await;
    let ended = long_login(&a, "ann").await;
    cluster.partition(&[0, 1], &[2]);
    isolated.delete(&ended).await.unwrap();
    cluster.run_for(SETTLE).await;
    log_out_many(&cluster, 0).await;
    cluster.heal();
    cluster.run_for(SETTLE).await;
    assert_everywhere(&cluster, &ended, None);
}

#[cluster_test(seeds = 4)]
async fn a_replica_that_returns_catches_up_before_it_decides_which_sessions_are_valid(cluster: TestCluster) {
    let [a, ..] = start_with::<3>(&cluster, options()).await;
    let sliding = a.save(state("ann"), &Ttl::hours(12)).await.unwrap();
    log_out_many(&cluster, 0).await;
    cluster.partition(&[0, 1], &[2]);
    a.update_ttl(&sliding, &Ttl::WEEK).await.unwrap();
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

#[cluster_test]
async fn a_replica_that_has_evicted_sessions_for_its_small_budget_ends_none_of_them(cluster: TestCluster) {
    let [large] = start_with(&cluster, options()).await;
    cluster.start(1, app_with(options().max_bytes(32 << 10))).await;
    let keys = join_all((0..100).map(|_| long_login(&large, "ann"))).await;
    log_out_many(&cluster, 0).await;
    cluster.run_for(SETTLE).await;
    let small = metrics(&cluster.node(1), ".revoked");
    assert!(small.evictions > 0 && small.bytes < small.budget, "{small:?}");

    cluster.partition(&[0], &[1]);
    cluster.run_for(SETTLE).await;
    let small: ClusterSessionStore = cluster.app(1);
    for _ in 0..100 {
        small.delete(&login(&small, "eve").await).await.unwrap();
    }
    advance(&cluster, 2 * HOUR).await;
    cluster.heal();
    cluster.run_for(SETTLE).await;
    for key in &keys {
        assert_eq!(load(&large, key).await, Some(state("ann")));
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
    let store: ClusterSessionStore = cluster.app(0);
    let sliding = store.save(state("ann"), &Ttl::hours(12)).await.unwrap();
    log_out_many(&cluster, 0).await;
    cluster.terminate(1, secs(5)).await;
    store.update_ttl(&sliding, &Ttl::WEEK).await.unwrap();
    let later = long_login(&store, "joe").await;
    log_out_many(&cluster, 0).await;
    cluster.terminate(0, secs(5)).await;

    start_on(1).await;
    cluster.run_for(SETTLE).await;
    start_on(0).await;
    cluster.run_for(SETTLE).await;
    assert_eq!(ready_stores(&cluster).len(), 2);
    assert_everywhere(&cluster, &sliding, Some("ann"));
    assert_everywhere(&cluster, &later, Some("joe"));
}

#[cluster_test]
async fn a_canary_with_a_short_lifetime_ends_no_older_session(cluster: TestCluster) {
    let [store] = start_with(&cluster, options().max_revocation_bytes(4 * BUDGET)).await;
    let idle = long_login(&store, "ann").await;
    advance(&cluster, 3 * DAY).await;
    cluster.start(1, app_with(options().ttl(HOUR).max_lifetime(DAY))).await;
    log_out_many(&cluster, 1).await;
    assert!(metrics(&cluster.node(0), ".allowed").entries > 0);
    assert_eq!(load(&store, &idle).await, Some(state("ann")));
}

#[cluster_test]
async fn writes_that_raced_with_a_logout_stay_without_effect_after_the_eviction(cluster: TestCluster) {
    let stores: [_; 2] = start_with(&cluster, options()).await;
    let own = stores.clone().map(Own);
    let (cookie, key) = (browser::login(&own[0], "ann").await, long_login(&stores[0], "ann").await);
    cluster.partition(&[0], &[1]);
    request(&own[0], "/logout", &cookie).await;
    stores[0].delete(&key).await.unwrap();
    let renewed = request(&own[1], "/renew", &cookie).await.cookie.unwrap();
    stores[1].update(copy(&key), state("ann"), &Ttl::days(20)).await.unwrap();
    cluster.heal();
    cluster.run_for(SETTLE).await;

    log_out_many(&cluster, 0).await;
    assert_eq!(users(&own, &renewed).await, "- -");
    assert_everywhere(&cluster, &update(&stores[1], &key, "ann").await, None);
    assert_eq!(metrics(&cluster.node(0), "").entries, 0);
}

#[cluster_test]
async fn a_single_replica_does_not_recreate_a_session_whose_revocation_is_gone(cluster: TestCluster) {
    let [store] = start_with(&cluster, options()).await;
    advance(&cluster, HOUR).await;
    let (ended, kept) = (long_login(&store, "ann").await, long_login(&store, "bob").await);
    store.delete(&ended).await.unwrap();
    log_out_many(&cluster, 0).await;
    assert_everywhere(&cluster, &update(&store, &ended, "ann").await, None);
    assert_everywhere(&cluster, &kept, Some("bob"));
}

#[cluster_test]
async fn a_flood_of_anonymous_logouts_fails_no_login(cluster: TestCluster) {
    let stores: [_; 3] = start_with(&cluster, options()).await;
    let own = stores.clone().map(Own);
    let (bystander, mut refused) = (browser::login(&own[0], "bob").await, 0);
    let open_form = async || {
        spawn_request(own[1].middleware(), "/rename?user=guest", None).await.unwrap().cookie.unwrap()
    };
    for _ in 0..300 {
        let form = open_form().await;
        refused += usize::from(request(&own[2], "/logout", &form).await.status == 500);
        assert_eq!(users(&own, &form).await, "- - -");
    }
    assert!((100..200).contains(&refused), "{refused} logouts were reported as not final");

    let (form, plain_form) = (open_form().await, open_form().await);
    let logins = [
        request(&own[0], "/login?user=ann", &form).await,
        request(&stores[0], "/login?user=ann", &plain_form).await,
    ];
    for (login, form) in logins.iter().zip([form, plain_form]) {
        assert_eq!(users(&own, login.cookie.as_ref().unwrap()).await, "ann ann ann");
        assert_eq!(users(&own, &form).await, "- - -");
    }
    advance(&cluster, HOUR).await;
    assert_eq!(users(&own, &bystander).await, "bob bob bob");
    assert_eq!(request(&own[0], "/logout", &bystander).await.status, 401);
}
