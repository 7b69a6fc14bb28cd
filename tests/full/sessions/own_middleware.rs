//! The behaviour that `ClusterSessionMiddleware` adds to the middleware of `actix-session`.

use actix_memberlist::{Config, cluster_test};
use actix_session::config::{PersistentSession, TtlExtensionPolicy};
use memberlist_tests::{World, addr, ms, paused, secs, seed};
use tokio::time::{Instant, sleep};

use super::browser::{Own, login, request, spawn_request, user, users};
use super::*;

fn remember_me(store: &Own, policy: TtlExtensionPolicy) -> ClusterSessionMiddleware {
    let lifecycle =
        PersistentSession::default().session_ttl(Ttl::days(14)).session_ttl_extension_policy(policy);
    ClusterSessionMiddleware::new(&store.0)
        .configure(move |builder| builder.session_lifecycle(lifecycle.clone()))
}

#[cluster_test]
async fn cookies_of_the_plain_middleware_work_and_so_does_the_reverse(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    let (plain, own) = (login(&a, "ann").await, login(&Own(b.clone()), "bob").await);
    assert_eq!((own.secure(), own.http_only()), (Some(true), Some(true)));
    assert_eq!(users(&[Own(a.clone()), Own(b.clone())], &plain).await, "ann ann");
    assert_eq!(request(&Own(b.clone()), "/logout", &plain).await.cookie.unwrap().value(), "");
    let stores = [a, b];
    assert_eq!((users(&stores, &plain).await, users(&stores, &own).await), ("- -".into(), "bob bob".into()));
}

#[cluster_test]
async fn remember_me_lasts_two_weeks_or_slides_up_to_the_maximum_lifetime(cluster: TestCluster) {
    let stores = start_with::<2>(&cluster, SessionOptions::new().ttl(8 * HOUR)).await.map(Own);
    let send = async |policy, uri, cookie| {
        spawn_request(remember_me(&stores[0], policy), uri, cookie).await.unwrap()
    };
    let fixed = send(TtlExtensionPolicy::OnStateChanges, "/login?user=ann", None).await.cookie.unwrap();
    let sliding = send(TtlExtensionPolicy::OnEveryRequest, "/login?user=bob", None).await.cookie.unwrap();
    assert_eq!(fixed.max_age(), Some(Ttl::days(14)));
    for (days, expected) in
        [(13, ["ann ann", "bob bob"]), (2, ["- -", "bob bob"]), (11, ["- -", "bob bob"]), (5, ["- -", "- -"])]
    {
        advance(&cluster, days * DAY).await;
        send(TtlExtensionPolicy::OnEveryRequest, "/me", Some(&sliding)).await;
        assert_eq!(
            [users(&stores, &fixed).await, users(&stores, &sliding).await],
            expected,
            "after {days} more days"
        );
    }
}

#[cluster_test(seeds = 2)]
async fn a_request_that_overlaps_a_renewal_neither_logs_the_user_out_nor_gets_a_valid_key(
    cluster: TestCluster,
) {
    let stores = start::<2>(&cluster).await.map(Own);
    // The request begins before or after the renewal, and ends before, during or after it.
    for (begin, duration) in (0..24).map(|duration| (0, duration)).chain((8..24).map(|begin| (begin, 1))) {
        for action in ["rename", "me"] {
            let old = login(&stores[0], "ann").await;
            let renew =
                async { (request(&stores[0], "/login?user=bob&delay_ms=10", &old).await, Instant::now()) };
            let overlap = async {
                sleep(ms(begin)).await;
                let middleware = remember_me(&stores[1], TtlExtensionPolicy::OnEveryRequest);
                let uri = format!("/{action}?user=eve&delay_ms={duration}&theme=dark");
                (spawn_request(middleware, &uri, Some(&old)).await.unwrap(), Instant::now())
            };
            let ((renewal, renewed_at), (other, other_at)) = tokio::join!(renew, overlap);
            let case = format!("{action} from {begin} ms for {duration} ms");
            assert!(other.cookie.is_none() || other_at < renewed_at, "{case} has replaced the new cookie");
            assert_eq!(other.other_cookies, ["theme"], "{case}");
            assert_eq!(users(&stores, &renewal.cookie.unwrap()).await, "bob bob", "{case}");
            for cookie in other.cookie.iter().chain([&old]) {
                assert_eq!(users(&stores, cookie).await, "- -", "{case}");
            }
        }
    }
}

#[cluster_test]
async fn a_client_that_missed_its_new_cookie_can_log_in_again(cluster: TestCluster) {
    let stores = start::<2>(&cluster).await.map(Own);
    let old = login(&stores[0], "ann").await;
    request(&stores[0], "/renew", &old).await;
    let again = request(&stores[1], "/login?user=bob", &old).await.cookie.unwrap();
    assert_eq!(users(&stores, &again).await, "bob bob");
    cluster.run_for(secs(10)).await;
    let anonymous = request(&stores[1], "/rename?user=eve", &old).await.cookie.unwrap();
    assert_eq!(users(&stores, &anonymous).await, "eve eve");
}

#[cluster_test(seeds = 2)]
async fn a_logout_ends_concurrent_renewals_before_it_returns(cluster: TestCluster) {
    let stores = start::<3>(&cluster).await.map(Own);
    for delay in 0..24 {
        let cookie = login(&stores[0], "ann").await;
        let renew = format!("/renew?delay_ms={delay}");
        let (_, renewal) = tokio::join!(
            request(&stores[0], "/logout?delay_ms=12", &cookie),
            request(&stores[1], &renew, &cookie)
        );
        assert_eq!(users(&stores, &renewal.cookie.unwrap()).await, "- - -", "after {delay} ms");
    }
}

#[test]
fn an_unsynced_or_stopped_replica_responds_with_503_immediately() {
    paused(async {
        let world = World::new(1, Config::lan());
        let first = Own(app(world.builder(0).start().await.unwrap()).await);
        let cookie = login(&first, "ann").await;
        world.network.unplug(addr(0));
        let node = world.builder(1).seeds([seed(0)]).start().await.unwrap();
        let late = Own(app(node.clone()).await);
        let assert_unavailable = async || {
            let began = Instant::now();
            for (uri, cookie) in [("/me", Some(&cookie)), ("/login?user=bob", None)] {
                let response =
                    spawn_request(ClusterSessionMiddleware::new(&late.0), uri, cookie).await.unwrap();
                assert!(
                    response.status == 503 && response.has_retry_after && response.cookie.is_none(),
                    "{response:?}"
                );
            }
            let without_session =
                spawn_request(ClusterSessionMiddleware::new(&late.0), "/me", None).await.unwrap();
            assert_eq!((without_session.status.as_u16(), began.elapsed()), (401, Duration::ZERO));
        };
        assert_unavailable().await;

        world.network.plug_in(addr(0));
        sleep(SETTLE).await;
        assert_eq!(user(&late, &cookie).await.as_deref(), Some("ann"));
        node.leave(secs(5)).await.unwrap();
        assert_unavailable().await;
    });
}
