//! Sessions are evicted when their budget is full.

use actix_memberlist::{SyncState, cluster_test};
use memberlist_tests::log::Log;
use memberlist_tests::{ms, secs};

use super::browser::{self, Own, users};
use super::*;

const BUDGET: usize = 128 << 10;

fn options() -> SessionOptions {
    SessionOptions::new().max_bytes(BUDGET)
}

/// Logs users in, and lets each cookie come back once.
async fn visit(store: &ClusterSessionStore, count: usize) -> Vec<SessionKey> {
    let mut keys = Vec::new();
    for _ in 0..count {
        keys.push(login(store, "ann").await);
        assert!(load(store, keys.last().unwrap()).await.is_some());
    }
    keys
}

#[track_caller]
fn assert_within_budget(cluster: &TestCluster) {
    for replica in cluster.replicas() {
        let map = metrics(replica.node(), "");
        assert!(map.bytes <= map.budget && map.is_synced && map.differing_holders.is_empty(), "{map:?}");
    }
}

#[cluster_test]
async fn crawlers_evict_only_each_other(cluster: TestCluster) {
    let stores: [_; 3] = start_with(&cluster, options()).await;
    let own = stores.clone().map(Own);
    // One user has never renewed the session, and the other has never come back after the login.
    let (returned, renewed) = (visit(&stores[0], 1).await.remove(0), browser::login(&own[1], "bob").await);
    let crawlers = crawl(&stores, 1500).await;

    assert_everywhere(&cluster, &returned, Some("ann"));
    assert_eq!(users(&own, &renewed).await, "bob bob bob");
    assert_everywhere(&cluster, &crawlers[0], None);
    assert!(load(&stores[0], &crawlers[1450]).await.is_some());
    cluster.rolling_deploy(app_with(options())).await;
    assert_everywhere(&cluster, &returned, Some("ann"));
    assert_within_budget(&cluster);

    crawl(&ready_stores(&cluster), 100).await;
    let map = metrics(&cluster.node(0), "");
    assert!(map.evictions >= 90 && map.evictions_in_use == 0 && map.budget_used < 4096, "{map:?}");
}

#[test]
fn beyond_the_capacity_the_longest_unused_sessions_go_and_are_reported() {
    Log::during(|log| {
        TestCluster::run(1, async |cluster| {
            let [a, b, _] = start_with(&cluster, options().ttl(7 * DAY)).await;
            let log_in = async || a.save(state("ann"), &Ttl::WEEK).await.unwrap();
            let (regular, mut others) = (log_in().await, Vec::new());
            for hour in 0..30 {
                assert!(load(&b, &regular).await.is_some(), "in hour {hour}");
                for _ in 0..20 {
                    others.push(log_in().await);
                    // The login form survives the requests of a few crawlers.
                    crawl(std::slice::from_ref(&a), 2).await;
                    assert!(load(&b, others.last().unwrap()).await.is_some(), "in hour {hour}");
                }
                assert_within_budget(&cluster);
                advance(&cluster, HOUR).await;
            }
            let evicted = metrics(&cluster.node(0), "").evictions_in_use as usize;
            assert!((350..480).contains(&evicted), "{evicted} of {}", others.len());
            for (number, key) in others.iter().enumerate().rev() {
                // Each of these loads writes a mark, which evicts nothing because it replaces an entry.
                assert_eq!(
                    load(&a, key).await.is_some(),
                    number >= evicted,
                    "session {number} of {evicted} evicted"
                );
            }
            assert!(!log.with("sessions were evicted").is_empty());
        });
    });
}

#[cluster_test]
async fn expired_sessions_go_before_sessions_that_were_unused_for_longer(cluster: TestCluster) {
    let [a, _] = start_with(&cluster, options().ttl(7 * DAY)).await;
    let idle = a.save(state("bob"), &Ttl::WEEK).await.unwrap();
    load(&a, &idle).await;
    for _ in 0..5 {
        visit(&a, 100).await;
        advance(&cluster, HOUR + secs(120)).await;
    }
    assert_everywhere(&cluster, &idle, Some("bob"));
    assert_eq!(metrics(&cluster.node(0), "").evictions_in_use, 0);
}

#[cluster_test]
async fn loads_write_one_mark_an_hour(cluster: TestCluster) {
    let disk = MemoryStore::new();
    let [store] = start_with(&cluster, options().persist_in_memory(disk.clone())).await;
    let key = store.save(state("ann"), &Ttl::DAY).await.unwrap();
    let mut saves = Vec::new();
    for minutes in [0, 1, 58, 2, 1] {
        advance(&cluster, secs(60 * minutes)).await;
        let before = disk.saves();
        load(&store, &key).await.unwrap();
        cluster.run_for(ms(200)).await;
        saves.push(disk.saves() - before);
    }
    assert_eq!(saves, [1, 0, 0, 1, 0]);
}

#[cluster_test(seeds = 3)]
async fn a_replica_with_a_small_budget_asks_its_peers_and_evicts_nothing_for_them(cluster: TestCluster) {
    let [a, _] = start(&cluster).await;
    cluster.start(1, app_with(options())).await;
    let small: ClusterSessionStore = cluster.app(2);
    let keys = visit(&a, 500).await;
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
    assert!(!contains(br#""user":"ann""#), "sessions were transferred again");

    a.delete(&keys[0]).await.unwrap();
    assert_eq!(load(&small, &keys[0]).await, None);
    assert_eq!(update(&small, &keys[1], "ann").await, keys[1]);
    assert_eq!(small.end_where("user", "eve").await, Err(SessionError::Incomplete));
    cluster.start(1, app).await;
    for key in &keys[1..] {
        for store in ready_stores(&cluster) {
            assert_eq!(load(&store, key).await, Some(state("ann")));
        }
    }
    assert_eq!(metrics(&cluster.node(3), "").entries, metrics(&cluster.node(0), "").entries);
    assert_within_budget(&cluster);
}

#[cluster_test(seeds = 2)]
async fn a_release_whose_budget_is_too_small_for_the_users_stays_unsynced(cluster: TestCluster) {
    // With wire version 4, the replicas do not know each other's budgets.
    let wire_version = 4 + (cluster.seed() % 2) as u8;
    cluster.configure(move |builder| builder.max_wire_version(wire_version));
    let [a, _] = start(&cluster).await;
    crawl(std::slice::from_ref(&a), 500).await;
    cluster.start(1, app_with(options())).await;
    assert_eq!(cluster.app::<ClusterSessionStore>(2).sync_state(), SyncState::Synced);
    cluster.terminate(2, secs(5)).await;

    let keys = visit(&a, 500).await;
    cluster.start(1, app_with(options())).await;
    cluster.run_for(SETTLE).await;
    assert_eq!(cluster.app::<ClusterSessionStore>(2).sync_state(), SyncState::Unsynced);
    keys.iter().for_each(|key| assert_everywhere(&cluster, key, Some("ann")));
}
