//! Logins and renewals behind each middleware.

use actix_memberlist::Config;
use memberlist_tests::campaign::spawn;
use memberlist_tests::{World, addr, cluster_test, ms, paused, secs, seed};
use tokio::time::{Instant, sleep};

use super::browser::*;
use super::harness::site::OTHER_COOKIE;
use super::*;

#[cluster_test(seeds = 5)]
async fn a_browser_logs_in_and_out_on_different_replicas(cluster: TestCluster) {
    let sites: [_; 3] = also_plain(&cluster, start(&cluster).await);
    let response = sites[0].send("renew user=ann", "").await;
    let cookie = response.cookie_with_attributes().unwrap();
    assert_eq!((cookie.secure(), cookie.http_only()), (Some(true), Some(true)));
    let cookie = response.cookie.unwrap();
    assert_eq!(users(&sites, &cookie).await, "ann ann ann");

    sites[1].send("user=bob", &cookie).await;
    assert_eq!(users(&sites, &cookie).await, "bob bob bob");

    let removal = sites[2].send("logout", &cookie).await.cookie.unwrap();
    assert_eq!(removal, REMOVAL);
    assert_eq!(users(&sites, &cookie).await, "- - -");

    // A client that keeps its cookie after the logout gets a new session.
    for script in ["user=eve", "renew user=eve"] {
        let again = new_cookie(&sites[0], script, &cookie).await;
        assert_eq!(users(&sites, &again).await, "eve eve eve");
    }
    assert_eq!(users(&sites, &cookie).await, "- - -");
}

#[cluster_test(seeds = 5)]
async fn a_renewal_replaces_the_key_and_restarts_the_lifetime(cluster: TestCluster) {
    let sites: [_; 2] = also_plain(
        &cluster,
        start_with(&cluster, SessionOptions::new().ttl(secs(60)).max_lifetime(secs(60))).await,
    );
    let mut cookie = login(&sites[0], "ann").await;
    for replica in sites.iter().cycle().take(4) {
        cluster.run_for(secs(40)).await;
        let renewed = renew(replica, &cookie).await;
        assert_eq!(users(&sites, &cookie).await, "- -");
        assert_eq!(users(&sites, &renewed).await, "ann ann");
        cookie = renewed;
    }
}

#[cluster_test(seeds = 3)]
async fn concurrent_renewals_both_stay_valid_until_a_logout(cluster: TestCluster) {
    let sites: [_; 2] = also_plain(&cluster, start(&cluster).await);
    let cookie = login(&sites[0], "ann").await;
    let (one, other) =
        tokio::join!(sites[0].send("wait=1 renew", &cookie), sites[1].send("wait=50 renew", &cookie));
    let one = one.cookie.unwrap();
    let other = other.cookie.unwrap();
    cluster.run_for(secs(1)).await;
    assert_eq!(
        (users(&sites, &one).await, users(&sites, &other).await),
        ("ann ann".into(), "ann ann".into())
    );

    sites[0].send("logout", &one).await;
    cluster.run_for(ms(100)).await;
    assert_eq!(users(&sites, &other).await, "- -");
}

#[cluster_test(seeds = 5)]
async fn a_logout_with_a_key_that_was_already_replaced_has_no_effect(cluster: TestCluster) {
    let sites: [_; 2] = also_plain(&cluster, start(&cluster).await);
    let old = login(&sites[0], "ann").await;
    let new = renew(&sites[0], &old).await;
    sites[1].send("logout", &old).await;
    cluster.run_for(secs(1)).await;
    assert_eq!(users(&sites, &new).await, "ann ann");
}

#[cluster_test(seeds = 5)]
async fn a_login_directly_after_a_logout_in_one_task_works(cluster: TestCluster) {
    let sites: [_; 2] = also_plain(&cluster, start(&cluster).await);
    let worker = &sites[0];
    let ann = worker.send("renew user=ann", "").await.cookie.unwrap();
    worker.send("logout", &ann).await;
    let bob = worker.send("renew user=bob", "").await.cookie.unwrap();
    cluster.run_for(secs(1)).await;
    assert_eq!(users(&sites, &ann).await, "- -");
    assert_eq!(users(&sites, &bob).await, "bob bob");
}

#[cluster_test(seeds = 3)]
async fn a_login_beside_the_logout_of_another_user_on_one_worker_is_not_a_renewal(cluster: TestCluster) {
    let sites: [_; 1] = also_plain(&cluster, start(&cluster).await);
    let worker = &sites[0];
    let ann = login(&sites[0], "ann").await;
    let renewal = worker.spawn("wait=50 renew", &ann);
    let logout = worker.spawn("logout", &ann);
    let worker = worker.clone();
    // This task runs directly after the logout, before the store has revoked the renewals.
    let bob = spawn(async move {
        logout.await;
        worker.send("renew user=bob", "").await
    });
    assert_eq!(users(&sites, &renewal.await.cookie_or(&ann)).await, "-");
    assert_eq!(users(&sites, &bob.await.unwrap().cookie.unwrap()).await, "bob");
}

#[cluster_test(seeds = 5)]
async fn an_error_of_the_store_is_status_500_and_keeps_the_session(cluster: TestCluster) {
    let sites: [_; 2] =
        also_plain(&cluster, start_with(&cluster, SessionOptions::new().max_session_bytes(50)).await);
    let cookie = login(&sites[0], "ann").await;
    let response = sites[1].send(&format!("user={}", "x".repeat(50)), &cookie).await;
    assert_eq!(response.status, 500);
    assert_eq!(users(&sites, &cookie).await, "ann ann");
}

#[cluster_test(seeds = 2)]
async fn a_request_that_overlaps_a_renewal_neither_logs_the_user_out_nor_gets_a_valid_key(
    cluster: TestCluster,
) {
    let sites = start::<2>(&cluster).await;
    // The request begins before or after the renewal, and ends before, during or after it.
    for (begin, duration) in (0..24).map(|duration| (0, duration)).chain((8..24).map(|begin| (begin, 1))) {
        for action in ["user=eve", "me"] {
            let old = login(&sites[0], "ann").await;
            let renew = sites[0].send("wait=10 renew user=bob", &old);
            let overlap = async {
                sleep(ms(begin)).await;
                sites[1].sliding(Ttl::weeks(2)).send(&format!("wait={duration} {action}"), &old).await
            };
            let (renewal, other) = tokio::join!(renew, overlap);
            let case = format!("{action} from {begin} ms for {duration} ms");
            assert!(
                other.cookie.is_none() || other.received < renewal.received,
                "{case} has replaced the new cookie"
            );
            assert!(other.header("set-cookie").contains(&OTHER_COOKIE), "{case}");
            assert_eq!(users(&sites, &renewal.cookie.unwrap()).await, "bob bob", "{case}");
            for cookie in other.cookie.iter().chain([&old]) {
                assert_eq!(users(&sites, cookie).await, "- -", "{case}");
            }
        }
    }
}

#[cluster_test(seeds = 2)]
async fn a_client_that_missed_its_new_cookie_can_log_in_again(cluster: TestCluster) {
    let sites = start::<2>(&cluster).await;
    let old = login(&sites[0], "ann").await;
    sites[0].send("renew", &old).await;
    let again = sites[1].send("renew user=bob", &old).await.cookie.unwrap();
    assert_eq!(users(&sites, &again).await, "bob bob");
    cluster.run_for(secs(10)).await;
    let anonymous = sites[1].send("user=eve", &old).await.cookie.unwrap();
    assert_eq!(users(&sites, &anonymous).await, "eve eve");
}

#[test]
fn an_unsynced_or_stopped_replica_responds_with_503_immediately() {
    for adapter in Adapter::ALL {
        paused(async {
            let world = World::new(1, Config::lan());
            let first = Site::new(adapter, app(world.builder(0).start().await.unwrap()).await);
            let cookie = login(&first, "ann").await;
            world.network.unplug(addr(0));
            let node = world.builder(1).seeds([seed(0)]).start().await.unwrap();
            let late = Site::new(adapter, app(node.clone()).await);
            let assert_unavailable = async || {
                let began = Instant::now();
                for (script, cookie) in [("me", &*cookie), ("renew user=bob", ""), ("user=guest", "")] {
                    let response = late.send(script, cookie).await;
                    assert!(
                        response.status == 503
                            && response.header("retry-after") == ["1"]
                            && response.cookie.is_none(),
                        "{response:?}"
                    );
                }
                let without_session = late.send("me", "").await;
                assert_eq!((without_session.status, began.elapsed()), (401, Duration::ZERO));
            };
            assert_unavailable().await;

            world.network.plug_in(addr(0));
            sleep(SETTLE).await;
            assert_eq!(user(&late, &cookie).await, "ann");
            node.leave(secs(5)).await.unwrap();
            assert_unavailable().await;
        });
    }
}

#[cluster_test(seeds = 4)]
async fn a_login_a_renewal_and_a_logout_work_in_a_spawned_task(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    let task = case(&cluster, &["spawn", "read spawn"]);
    for old in [String::new(), open_form(&a).await] {
        let first = new_cookie(&a, &format!("{task} renew user=ann"), &old).await;
        assert_everywhere(&cluster, &first, Some("ann"));
        assert_everywhere(&cluster, &old, None);

        let second = new_cookie(&b, &format!("{task} renew"), &first).await;
        assert_everywhere(&cluster, &second, Some("ann"));
        assert_everywhere(&cluster, &first, None);

        let renewal = b.begin("renew", &second);
        assert_eq!(a.send(&format!("{task} logout"), &second).await.cookie.as_deref(), Some(REMOVAL));
        assert_everywhere(&cluster, &second, None);
        assert_everywhere(&cluster, &renewal.await.cookie_or(&second), None);
    }
}
