//! All replicas agree on the key that encrypts the cookie.

use actix_memberlist::{Config, Key, SyncState, cluster_test};
use actix_web::cookie::{Cookie, CookieJar};
use memberlist_tests::log::Log;
use memberlist_tests::{World, addr, secs, seed};
use tokio::time::sleep;

use super::browser::{login, spawn_request, user, users};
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
    let after = login(&cluster.app(3), "bob").await;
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

#[test]
fn a_replica_that_chose_another_cookie_key_in_isolation_reports_unsynced() {
    Log::of(async |log| {
        let world = World::new(1, Config::lan());
        let node = world.builder(0).key(cluster_key(1)).start().await.unwrap();
        let first = app(node.clone()).await;
        let cookie = login(&first, "ann").await;
        node.keyring().unwrap().rotate_cluster(&node, cluster_key(2), SETTLE).await.unwrap();
        sleep(secs(1)).await;

        world.network.unplug(addr(0));
        let start =
            async |i| app(world.builder(i).key(cluster_key(2)).seeds([seed(0)]).start().await.unwrap()).await;
        let (hasty, patient) = (start(1).await, start(2).await);
        drop(hasty.middleware());
        world.network.plug_in(addr(0));
        sleep(SETTLE).await;

        assert_eq!([hasty.sync_state(), hasty.sync_state()], [SyncState::Unsynced; 2]);
        assert!(first.sync_state().is_synced() && patient.sync_state().is_synced());
        assert_eq!(log.with("restart this replica").len(), 1);
        assert_eq!(users(&[first, hasty, patient], &cookie).await, "ann - ann");
    });
}
