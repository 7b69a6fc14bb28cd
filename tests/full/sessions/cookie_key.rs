//! All replicas agree on the key that encrypts the cookie.

use actix_memberlist::{Config, Key, SyncState, cluster_test};
use actix_web::cookie::{Cookie, CookieJar};
use memberlist_tests::log::Log;
use memberlist_tests::{World, addr, paused, secs, seed};
use tokio::time::sleep;

use super::browser::{Own, login, spawn_request, user, users, worker};
use super::*;

fn cluster_key(byte: u8) -> Key {
    Key::from_bytes(&[byte; 32]).unwrap()
}

#[cluster_test(seeds = 3)]
async fn cookies_survive_a_rotation_of_the_cluster_key_and_a_deploy(cluster: TestCluster) {
    cluster.configure(|builder| builder.key(cluster_key(1)));
    let stores: [_; 3] = start(&cluster).await;
    let before = login(&stores[0], "ann").await;
    assert_eq!(users(&stores, &before).await, "ann ann ann");

    let node = cluster.node(0);
    node.keyring().unwrap().rotate_cluster(&node, cluster_key(2), SETTLE).await.unwrap();
    cluster.configure(|builder| builder.key(cluster_key(2)));
    cluster.start(1, app).await;
    let after = login(&cluster.app::<ClusterSessionStore>(3), "bob").await;
    assert_eq!(users(&ready_stores(&cluster), &after).await, "bob bob bob bob");

    cluster.rolling_deploy(app).await;
    assert_eq!(users(&ready_stores(&cluster), &before).await, "ann ann ann ann");
}

/// Starts a cluster of one replica, and returns whether its middleware can decrypt the cookie. Then stops the replica.
async fn decrypts(cluster: &TestCluster, key: Key, name: &str, cookie: &Cookie<'static>) -> bool {
    cluster.configure(move |builder| builder.key(key.clone()));
    let [store] = start_with(cluster, SessionOptions::new().name(name)).await;
    cluster.terminate(0, secs(5)).await;
    // The middleware calls `load` only for a cookie that it can decrypt, and a stopped store fails that call.
    spawn_request(store.middleware(), "/me", Some(cookie)).await.unwrap().status == 500
}

#[cluster_test]
async fn the_cookie_key_depends_on_the_cluster_key_and_the_name_of_the_store(cluster: TestCluster) {
    cluster.configure(|builder| builder.key(cluster_key(1)));
    let [store] = start_with(&cluster, SessionOptions::new().name("shop")).await;
    let cookie = login(&store, "ann").await;
    cluster.terminate(0, secs(5)).await;

    assert!(decrypts(&cluster, cluster_key(1), "shop", &cookie).await);
    assert!(!decrypts(&cluster, cluster_key(2), "shop", &cookie).await);
    assert!(!decrypts(&cluster, cluster_key(1), "bank", &cookie).await);
}

#[cluster_test]
async fn the_application_can_supply_the_cookie_key(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    let key = actix_web::cookie::Key::from(&[7; 64]);
    let response = spawn_request(a.middleware_with_key(key.clone()), "/login?user=ann", None).await.unwrap();
    let cookie = response.cookie.unwrap();
    let response = spawn_request(b.middleware_with_key(key.clone()), "/me", Some(&cookie)).await.unwrap();
    assert_eq!(response.body, "ann");
    assert_eq!(user(&b, &cookie).await, None);

    let decrypted = CookieJar::new().private(&key).decrypt(cookie).unwrap();
    assert_everywhere(&cluster, &key_from(decrypted.value()), Some("ann"));
}

/// Logs a user in, rotates the cluster key, and starts a second replica that cannot reach the first.
async fn start_cut_off_after_a_rotation(world: &World) -> (ClusterSessionStore, Cookie<'static>, Cluster) {
    let node = world.builder(0).key(cluster_key(1)).start().await.unwrap();
    let first = app(node.clone()).await;
    let cookie = login(&first, "ann").await;
    node.keyring().unwrap().rotate_cluster(&node, cluster_key(2), SETTLE).await.unwrap();
    sleep(secs(1)).await;
    world.network.unplug(addr(0));
    (first, cookie, world.builder(1).key(cluster_key(2)).seeds([seed(0)]).start().await.unwrap())
}

#[test]
fn the_middleware_waits_for_the_cookie_key_instead_of_guessing_it() {
    paused(async {
        let world = World::new(1, Config::lan());
        let (first, cookie, node) = start_cut_off_after_a_rotation(&world).await;
        let store = app(node.clone()).await;
        node.add_readiness_check(&store);
        let late = worker(ClusterSessionMiddleware::new(&store)).await;
        assert_eq!(late.send("/me", Some(&cookie)).await.status, 503);
        assert_eq!(late.send("/login?user=bob", None).await.status, 503);

        // This login begins before the replica knows the key, and ends afterwards.
        let slow_login = late.send("/login?user=bob&delay_ms=120000", None);
        let (slow_login, ()) = tokio::join!(biased; slow_login, async { world.network.plug_in(addr(0)) });
        assert_eq!(slow_login.status, 503);
        assert!(node.readiness().is_ready());
        assert_eq!(late.send("/me", Some(&cookie)).await.body, "ann");
        let new = late.send("/login?user=bob", None).await.cookie.unwrap();
        assert_eq!(users(&[first], &new).await, "bob");
    });
}

#[test]
fn a_plain_middleware_with_the_wrong_key_ends_the_readiness_until_it_is_built_again() {
    Log::of(async |log| {
        let world = World::new(1, Config::lan());
        let (first, cookie, node) = start_cut_off_after_a_rotation(&world).await;
        let store = app(node.clone()).await;
        let hasty = worker(store.middleware()).await;
        world.network.plug_in(addr(0));
        sleep(SETTLE).await;

        assert!(store.sync_state() == SyncState::Unsynced && !node.readiness().is_ready());
        assert_eq!(log.with("restart this replica").len(), 1);
        assert_eq!(hasty.send("/login?user=bob", None).await.status, 500);
        drop(hasty);
        assert!(store.sync_state().is_synced() && node.readiness().is_ready());
        assert_eq!(users(&[first, store], &cookie).await, "ann ann");
    });
}

#[cluster_test]
async fn the_cookie_key_is_replaced_in_a_running_cluster_and_an_old_file_does_not_restore_it(
    cluster: TestCluster,
) {
    let [a, b] = start(&cluster).await;
    let on_disk = SessionOptions::new().persist_in_memory(MemoryStore::new());
    cluster.start(1, app_with(on_disk.clone())).await;
    cluster.terminate(2, secs(5)).await;
    let workers =
        [worker(ClusterSessionMiddleware::new(&a)).await, worker(ClusterSessionMiddleware::new(&b)).await];
    let old = workers[1].send("/login?user=ann", None).await.cookie.unwrap();

    let plain = a.middleware();
    assert_eq!(a.replace_cookie_key().await, Err(SessionError::CookieKey));
    assert_eq!(workers[0].send("/me", Some(&old)).await.body, "ann");
    drop(plain);
    a.replace_cookie_key().await.unwrap();
    let new = workers[1].send("/login?user=bob", None).await.cookie.unwrap();
    for worker in &workers {
        assert_eq!(worker.send("/me", Some(&old)).await.status, 401);
        assert_eq!(worker.send("/me", Some(&new)).await.body, "bob");
    }

    advance(&cluster, 4 * DAY).await;
    let new = login(&Own(b), "bob").await;
    cluster.start(1, app_with(on_disk)).await;
    cluster.run_for(SETTLE).await;
    let stores = Vec::from_iter(ready_stores(&cluster).into_iter().map(Own));
    assert_eq!(users(&stores, &new).await, "bob bob bob");
}
