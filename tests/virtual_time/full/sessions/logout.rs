//! No write that races with a logout revives the session.

use memberlist_tests::{cluster_test, ms, secs};
use tokio::time::sleep;

use super::browser::*;
use super::*;

/// The time of the logout in a race. The racing request ends at each millisecond before and after it.
const LOGOUT_AT_MS: u64 = 12;

#[cluster_test(seeds = 5)]
async fn an_update_or_extension_on_another_replica_does_not_revive_a_session(cluster: TestCluster) {
    let [a, b, c] = start(&cluster).await;
    for delay in 0..2 * LOGOUT_AT_MS {
        let cookie = login(&a, "ann").await;
        let logout = async {
            sleep(ms(LOGOUT_AT_MS)).await;
            logout(&a, &cookie).await;
            assert_everywhere(&cluster, &cookie, None);
        };
        let updating = b.send(&format!("wait={delay} user=bob"), &cookie);
        let extending = c.sliding(Ttl::weeks(3)).send(&format!("wait={delay}"), &cookie);
        let ((), updated, extended) = tokio::join!(logout, updating, extending);
        assert_eq!([updated.status, extended.status], [200; 2]);
        let returned = updated.cookie_or(&cookie);
        cluster.run_for(secs(1)).await;
        assert_everywhere(&cluster, &cookie, None);
        assert_everywhere(&cluster, &returned, None);
    }
}

#[cluster_test(seeds = 3)]
async fn a_request_in_flight_does_not_carry_a_session_past_a_logout(cluster: TestCluster) {
    let sites: [_; 3] = also_plain(&cluster, start(&cluster).await);
    for (action, racing_replica) in [("user=bob", 0), ("user=bob", 1), ("renew", 0), ("renew", 1)] {
        for delay in 0..2 * LOGOUT_AT_MS {
            let cookie = login(&sites[0], "ann").await;
            let send = |replica: usize, script: String| sites[replica].spawn(&script, &cookie);
            let logout = send(0, format!("wait={LOGOUT_AT_MS} logout"));
            let racing = send(racing_replica, format!("wait={delay} {action}"));
            let logout = logout.await;
            let racing = racing.await;
            assert_eq!(logout.status, 401);
            assert_eq!(racing.status, 200, "the racing request has loaded the session");

            cluster.run_for(ms(100)).await;
            for cookie in [&cookie, &racing.cookie_or(&cookie)] {
                assert_eq!(users(&sites, cookie).await, "- - -", "{action} after {delay} ms");
            }
        }
    }
}

/// A session that one side has logged out remains usable on the other side until the copies merge. If all replicas of
/// one side stop before that, and have no files, the logins and logouts of that side are lost.
#[cluster_test(seeds = 2)]
async fn writes_across_a_partition_do_not_revive_a_session(cluster: TestCluster) {
    let [a, b, _] = start(&cluster).await;
    let updated = login(&a, "ann").await;
    let extended = login(&a, "ann").await;
    cluster.partition(&[0], &[1, 2]);
    for cookie in [&updated, &extended] {
        logout(&a, cookie).await;
    }
    cluster.run_for(SETTLE).await;

    update(&b, &updated, "bob").await;
    extend(&b, &extended, Ttl::HOUR).await;
    let cookies = [updated, extended];
    for cookie in &cookies {
        assert_ne!(user(&b, cookie).await, "-", "the other side does not know of the logout yet");
    }

    cluster.heal();
    cluster.run_for(SETTLE).await;
    cookies.iter().for_each(|cookie| assert_everywhere(&cluster, cookie, None));
}

#[cluster_test(seeds = 3)]
async fn renewals_across_a_partition_do_not_revive_a_session(cluster: TestCluster) {
    let sites: [_; 3] = also_plain(&cluster, start(&cluster).await);
    let mut cookie = login(&sites[0], "ann").await;
    cluster.partition(&[0], &[1, 2]);
    assert_eq!(sites[0].send("logout", &cookie).await.status, 401);
    for replica in &sites[1..] {
        cookie = renew(replica, &cookie).await;
    }
    cluster.run_for(SETTLE).await;
    assert_eq!(users(&sites, &cookie).await, "- ann ann");

    cluster.heal();
    cluster.run_for(SETTLE).await;
    assert_eq!(users(&sites, &cookie).await, "- - -");
}

#[cluster_test(seeds = 2)]
async fn a_logout_outlives_a_partition_that_is_much_longer_than_the_ttl(cluster: TestCluster) {
    let [a, b] = start_with(&cluster, SessionOptions::new().ttl(secs(3600))).await;
    let cookie = login(&a, "ann").await;
    let control = login(&a, "bob").await;
    cluster.partition(&[0], &[1]);
    logout(&a, &cookie).await;
    cluster.run_for(SETTLE).await;
    for _ in 0..24 {
        cluster.advance_clocks(secs(1800));
        cluster.run_for(secs(5)).await;
        extend(&b, &cookie, Ttl::HOUR).await;
        extend(&b, &control, Ttl::HOUR).await;
    }
    assert_eq!(user(&b, &cookie).await, "ann");

    cluster.heal();
    cluster.run_for(SETTLE).await;
    assert_everywhere(&cluster, &cookie, None);
    assert_everywhere(&cluster, &control, Some("bob"));
}

#[cluster_test(seeds = 2)]
async fn a_paused_replica_catches_up_with_a_logout(cluster: TestCluster) {
    let [a, _, paused] = start(&cluster).await;
    let cookie = login(&a, "ann").await;
    let logout = async {
        sleep(ms(10)).await;
        logout(&a, &cookie).await;
    };
    let in_flight = paused.begin("user=bob", &cookie);
    tokio::join!(cluster.pause(2, secs(60)), logout);
    let returned = in_flight.await.cookie_or(&cookie);
    assert_eq!(user(&a, &returned).await, "-");
    cluster.run_for(SETTLE).await;
    assert_everywhere(&cluster, &returned, None);
}

#[cluster_test(seeds = 3)]
async fn a_logout_revokes_a_key_that_was_issued_on_the_other_side_of_a_partition(cluster: TestCluster) {
    let sites: [_; 3] = also_plain(&cluster, start(&cluster).await);
    let old = login(&sites[0], "ann").await;
    cluster.partition(&[0, 1], &[2]);
    cluster.run_for(SETTLE).await;
    let renewed = renew(&sites[0], &old).await;
    let new = login(&sites[0], "bob").await;
    for (cookie, before) in [(&renewed, "ann ann -"), (&new, "bob bob -")] {
        assert_eq!(users(&sites, cookie).await, before);
        sites[2].send("logout", cookie).await;
    }
    let again = sites[2].send("renew user=eve", &new).await.cookie.unwrap();

    cluster.heal();
    cluster.run_for(SETTLE).await;
    assert_eq!(users(&sites, &renewed).await, "- - -");
    assert_eq!(users(&sites, &new).await, "- - -");
    assert_eq!(users(&sites, &again).await, "eve eve eve");
}

#[cluster_test(seeds = 4)]
async fn a_logout_ends_concurrent_renewals_before_it_returns(cluster: TestCluster) {
    let sites: [_; 3] = start(&cluster).await;
    // An application may leave a message for the next page.
    let script = case(&cluster, &["wait=12 logout", "wait=12 logout cart=bye"]);
    for delay in 0..2 * LOGOUT_AT_MS {
        let cookie = login(&sites[0], "ann").await;
        let renewal = sites[1].send(&format!("wait={delay} renew"), &cookie);
        let (_, renewal) = tokio::join!(sites[0].send(script, &cookie), renewal);
        assert_eq!(renewal.status, 200);
        assert_eq!(users(&sites, &renewal.cookie_or(&cookie)).await, "- - -", "after {delay} ms");
    }
}

#[cluster_test(seeds = 2)]
async fn a_logout_without_a_load_ends_a_key_of_the_other_side_but_not_a_renewed_session(
    cluster: TestCluster,
) {
    let [a, b] = start(&cluster).await;
    let form = open_form(&a).await;
    let ann = new_cookie(&a, "renew user=ann", &form).await;
    b.send("lazy logout", &form).await;
    assert_everywhere(&cluster, &ann, Some("ann"));
    b.send("lazy logout", &ann).await;
    assert_everywhere(&cluster, &ann, None);

    cluster.partition(&[0], &[1]);
    cluster.run_for(SETTLE).await;
    let bob = new_cookie(&a, "renew user=bob", &open_form(&a).await).await;
    assert_eq!(b.send("lazy logout", &bob).await.status, 401);
    cluster.heal();
    cluster.run_for(SETTLE).await;
    assert_everywhere(&cluster, &bob, None);
}

#[cluster_test(seeds = 2)]
async fn a_logout_ends_a_concurrent_renewal_despite_a_reload_or_an_early_renewal(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    for (logout, renewal) in [
        ("wait=20 logout", "wait=100 reload renew user=ann"),
        ("wait=100 reload logout", "wait=20 renew"),
        ("lazy wait=20 reload logout", "renew wait=100"),
        ("lazy spawn wait=20 reload logout", "renew wait=100"),
    ] {
        let cookie = login(&a, "ann").await;
        let (_, response) = tokio::join!(a.send(logout, &cookie), b.send(renewal, &cookie));
        assert_eq!(user(&a, &response.cookie_or(&cookie)).await, "-", "{logout} beside {renewal}");
    }
}

#[cluster_test(seeds = 2)]
async fn a_logout_ends_a_concurrent_renewal_in_a_spawned_task(cluster: TestCluster) {
    let [a, b] = start(&cluster).await;
    for script in [
        "spawn wait=50 renew",
        "spawn renew wait=50",
        "spawn renew",
        "read spawn wait=50 renew",
        "read spawn renew wait=50",
        "spawn wait=50 renew save cart=tea",
    ] {
        let cookie = login(&a, "ann").await;
        let (_, renewal) = tokio::join!(a.send("wait=25 logout", &cookie), b.send(script, &cookie));
        assert_eq!(renewal.status, 200);
        assert_eq!(user(&a, &renewal.cookie_or(&cookie)).await, "-", "{script}");
    }
}
