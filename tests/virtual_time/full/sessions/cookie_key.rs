//! All replicas agree on the key that encrypts the cookie. The tests with two seeds leave out `tower-sessions`, which
//! does not use that key.

use actix_memberlist::shared_values::SyncState;
use actix_memberlist::{Config, Key};
use actix_web::cookie::{Cookie, CookieJar};
use memberlist_tests::log::Log;
use memberlist_tests::{World, addr, cluster_test, paused, secs, seed};
use tokio::time::sleep;

use super::browser::*;
use super::*;

fn cluster_key(byte: u8) -> Key {
    Key::from_bytes(&[byte; 32]).unwrap()
}

#[cluster_test(seeds = 2)]
async fn cookies_survive_a_rotation_of_the_cluster_key_and_a_deploy(cluster: TestCluster) {
    cluster.configure(|builder| builder.key(cluster_key(1)));
    let sites: [_; 3] = start(&cluster).await;
    let before = login(&sites[0], "ann").await;
    assert_eq!(users(&sites, &before).await, "ann ann ann");

    let node = cluster.node(0);
    node.keyring().unwrap().rotate_cluster(&node, cluster_key(2), SETTLE).await.unwrap();
    cluster.configure(|builder| builder.key(cluster_key(2)));
    cluster.start(1, app).await;
    let after = login(&site(&cluster, 3), "bob").await;
    assert_eq!(users(&ready_sites(&cluster), &after).await, "bob bob bob bob");

    cluster.rolling_deploy(app).await;
    assert_eq!(users(&ready_sites(&cluster), &before).await, "ann ann ann ann");
}

/// Starts a cluster of one replica, and returns whether its middleware can decrypt the cookie. Then stops the replica.
async fn decrypts(cluster: &TestCluster, key: Key, name: &str, cookie: &str) -> bool {
    cluster.configure(move |builder| builder.key(key.clone()));
    let [replica] = start_with(cluster, SessionOptions::new().name(name)).await;
    cluster.terminate(0, secs(5)).await;
    // The middleware calls `load` only for a cookie that it can decrypt, and a stopped store fails that call.
    replica.plain().send("me", cookie).await.status == 500
}

#[cluster_test]
async fn the_cookie_key_depends_on_the_cluster_key_and_the_name_of_the_store(cluster: TestCluster) {
    cluster.configure(|builder| builder.key(cluster_key(1)));
    let [replica] = start_with(&cluster, SessionOptions::new().name("shop")).await;
    let cookie = login(&replica, "ann").await;
    cluster.terminate(0, secs(5)).await;

    assert!(decrypts(&cluster, cluster_key(1), "shop", &cookie).await);
    assert!(!decrypts(&cluster, cluster_key(2), "shop", &cookie).await);
    assert!(!decrypts(&cluster, cluster_key(1), "bank", &cookie).await);
}

#[cluster_test]
async fn the_application_can_supply_the_cookie_key(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    let key = actix_web::cookie::Key::from(&[7; 64]);
    for site in [a.plain(), a] {
        let cookie = login(&site.with_key(&key), "ann").await;
        let sites = [b.with_key(&key), b.with_key(&key).plain(), b.clone()];
        assert_eq!(users(&sites, &cookie).await, "ann ann -");

        let decrypted =
            CookieJar::new().private(&key).decrypt(Cookie::parse_encoded(cookie).unwrap()).unwrap();
        calls::assert_everywhere(&cluster, decrypted.value(), Some("ann"));
    }
}

/// Logs a user in, rotates the cluster key, and starts a second replica that cannot reach the first.
async fn start_cut_off_after_a_rotation(world: &World, adapter: Adapter) -> (Site, String, Cluster) {
    let node = world.builder(0).key(cluster_key(1)).start().await.unwrap();
    let first = Site::new(adapter, app(node.clone()).await);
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
        let (first, cookie, node) = start_cut_off_after_a_rotation(&world, Adapter::Actix).await;
        let replica = Site::new(Adapter::Actix, app(node.clone()).await);
        node.add_readiness_check(&replica.store);

        assert_eq!(replica.send("me", &cookie).await.status, 503);
        assert_eq!(replica.send("renew user=bob", "").await.status, 503);

        // This login begins before the replica knows the key, and ends afterwards.
        let slow_login = replica.send("wait=120000 renew user=bob", "");
        let (slow_login, ()) = tokio::join!(biased; slow_login, async { world.network.plug_in(addr(0)) });
        assert_eq!(slow_login.status, 503);
        assert!(node.readiness().is_ready());
        assert_eq!(replica.send("me", &cookie).await.body, "ann");
        let new = replica.send("renew user=bob", "").await.cookie.unwrap();
        assert_eq!(users(&[first], &new).await, "bob");
    });
}

#[test]
fn a_plain_middleware_with_the_wrong_key_ends_the_readiness_until_it_is_built_again() {
    Log::of(async |log| {
        let world = World::new(1, Config::lan());
        let (first, cookie, node) = start_cut_off_after_a_rotation(&world, Adapter::Actix).await;
        let replica = Site::new(Adapter::Actix, app(node.clone()).await);
        let hasty = replica.plain();
        hasty.send("me", "").await;
        world.network.plug_in(addr(0));
        sleep(SETTLE).await;

        assert!(replica.store.sync_state() == SyncState::Unsynced && !node.readiness().is_ready());
        assert_eq!(log.with("restart this replica").len(), 1);
        assert_eq!(hasty.send("renew user=bob", "").await.status, 500);
        drop(hasty);
        assert!(replica.store.sync_state().is_synced() && node.readiness().is_ready());
        assert_eq!(users(&[first, replica.plain()], &cookie).await, "ann ann");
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
    let workers = [&a, &b];
    let old = workers[1].send("renew user=ann", "").await.cookie.unwrap();

    let plain = a.store.middleware();
    assert_eq!(a.store.replace_cookie_key().await, Err(SessionError::CookieKey));
    assert_eq!(workers[0].send("me", &old).await.body, "ann");
    drop(plain);
    a.store.replace_cookie_key().await.unwrap();
    let new = workers[1].send("renew user=bob", "").await.cookie.unwrap();
    for worker in &workers {
        assert_eq!(worker.send("me", &old).await.status, 401);
        assert_eq!(worker.send("me", &new).await.body, "bob");
    }

    advance(&cluster, 4 * DAY).await;
    let new = login(&b, "bob").await;
    cluster.start(1, app_with(on_disk)).await;
    cluster.run_for(SETTLE).await;
    let sites = ready_sites(&cluster);
    assert_eq!(users(&sites, &new).await, "bob bob bob");
}

#[cluster_test]
async fn all_middlewares_for_actix_session_accept_each_others_cookies(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    let sites = [a.plain(), a, b];
    for (number, site) in sites.iter().enumerate() {
        let cookie = login(site, "ann").await;
        assert_eq!(users(&sites, &cookie).await, "ann ann ann");
        assert_eq!(sites[(number + 1) % 3].send("logout", &cookie).await.cookie.unwrap(), REMOVAL);
        assert_eq!(users(&sites, &cookie).await, "- - -");
    }
}

#[cluster_test(seeds = 4)]
async fn an_older_disk_that_joins_a_rebuilt_cluster_logs_nobody_out(cluster: TestCluster) {
    let old_disk = MemoryStore::new();
    cluster.configure(|builder| builder.key(cluster_key(1)));
    start_on(&cluster, &old_disk).await;
    cluster.terminate(0, secs(5)).await;
    advance(&cluster, DAY).await;

    // The new cookie key is random, or derived from another cluster key.
    cluster.configure(|builder| builder.key(cluster_key(2)));
    let [rebuilt] = start(&cluster).await;
    if case(&cluster, &[true, false]) {
        rebuilt.store.replace_cookie_key().await.unwrap();
    }
    advance(&cluster, 6 * DAY).await;
    let cookie = login(&rebuilt, "ann").await;

    start_on(&cluster, &old_disk).await;
    cluster.run_for(SETTLE).await;
    assert_eq!(users(&ready_sites(&cluster), &cookie).await, "ann ann");
}

#[test]
fn a_replica_that_starts_apart_after_a_rotation_and_joins_later_logs_nobody_out() {
    for adapter in Adapter::ALL {
        paused(async {
            let world = World::new(1, Config::lan());
            let node = world.builder(0).key(cluster_key(1)).start().await.unwrap();
            let first = Site::new(adapter, app(node.clone()).await);
            let ann = login(&first, "ann").await;
            node.keyring().unwrap().rotate_cluster(&node, cluster_key(2), SETTLE).await.unwrap();
            sleep(secs(1)).await;

            let apart = world.builder(1).key(cluster_key(2)).start().await.unwrap();
            let sites = [first, Site::new(adapter, app(apart.clone()).await)];
            let bob = login(&sites[1], "bob").await;
            apart.join(&[&seed(0)]).await.unwrap();
            sleep(SETTLE).await;
            assert_eq!(users(&sites, &ann).await, "ann ann", "{adapter:?}");
            assert_eq!(users(&sites, &bob).await, "bob bob", "{adapter:?}");

            // A replacement ends the cookies of both keys, but `tower-sessions` uses neither.
            sites[0].store.replace_cookie_key().await.unwrap();
            let expected = if adapter == Adapter::Tower { ["ann ann", "bob bob"] } else { ["- -"; 2] };
            assert_eq!([users(&sites, &ann).await, users(&sites, &bob).await], expected, "{adapter:?}");
        });
    }
}

#[cluster_test]
async fn a_cookie_of_a_replaced_key_stays_invalid_when_an_old_file_has_that_key(cluster: TestCluster) {
    let old_disk = MemoryStore::new();
    let [a] = start(&cluster).await;
    let old = login(&a.with_ttl(Ttl::days(30)), "ann").await;
    start_on(&cluster, &old_disk).await;
    cluster.terminate(1, secs(5)).await;
    a.store.replace_cookie_key().await.unwrap();

    advance(&cluster, 20 * DAY).await;
    cluster.run_for(SETTLE).await;
    start_on(&cluster, &old_disk).await;
    cluster.run_for(SETTLE).await;
    assert_eq!(users(&ready_sites(&cluster), &old).await, "- -");
}
