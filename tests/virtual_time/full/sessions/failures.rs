//! Logins and logouts across crashes, deploys and partitions.

use std::cell::Cell;

use actix_memberlist::testing::{Deploy, DeployOrder};
use memberlist_tests::faults::lose_hosts;
use memberlist_tests::{cluster_test, ms, secs};
use tokio::time::{Instant, sleep};

use super::browser::*;
use super::*;

#[cluster_test(seeds = 10)]
async fn acknowledged_changes_survive_a_crash_and_writes_resume(cluster: TestCluster) {
    let [a, b, _] = start(&cluster).await;
    let kept = login(&a, "ann").await;
    let ended = login(&a, "bob").await;
    logout(&a, &ended).await;
    update(&a, &kept, "eve").await;
    cluster.kill(0).await;
    assert_everywhere(&cluster, &kept, Some("eve"));
    assert_everywhere(&cluster, &ended, None);

    let crashed_at = Instant::now();
    let new = login(&b, "joe").await;
    assert!(crashed_at.elapsed() < secs(5), "{:?} of virtual time", crashed_at.elapsed());
    assert_everywhere(&cluster, &new, Some("joe"));
}

/// Logins and logouts wait for a failed replica until it is suspected or dead. For a lost machine, that usually takes
/// one to three seconds.
#[cluster_test(seeds = 2)]
async fn acknowledged_changes_survive_the_loss_of_a_machine_with_two_replicas(cluster: TestCluster) {
    let [a, b, c, _, _] = start(&cluster).await;
    let ended = login(&b, "bob").await;
    logout(&b, &ended).await;
    let kept = login(&a, "ann").await;

    lose_hosts(&cluster, &cluster.replicas()[..2]).await;
    assert_everywhere(&cluster, &kept, Some("ann"));
    let new = login(&c, "joe").await;

    cluster.run_for(SETTLE).await;
    assert_everywhere(&cluster, &kept, Some("ann"));
    assert_everywhere(&cluster, &ended, None);
    assert_everywhere(&cluster, &new, Some("joe"));
}

/// A logout of `tower-sessions` makes two writes, and these replicas leave without draining their requests. A replica
/// that begins to leave between the writes responds with status 503, and a proxy then tries another replica.
async fn logout_behind_proxy(cluster: &TestCluster, number: usize, cookie: &str) {
    let mut replicas = cluster.replicas();
    replicas.retain(|replica| {
        replica.is_ready() && replica.app::<ClusterSessionStore>().sync_state().is_synced()
    });
    let replica = &replicas[number % replicas.len()];

    let site = Site::new(Adapter::of(cluster), replica.app());
    let response = site.send("logout", cookie).await;
    if response.status == 503 && matches!(site.adapter, Adapter::Tower) && !replica.is_ready() {
        return logout(&ready_sites(cluster)[0], cookie).await;
    }
    assert_eq!(response.status, 401, "{:?}: {response:?}", site.adapter);
}

/// Returns the site of a ready replica. Consecutive numbers select the replicas in turn.
fn round_robin_site(cluster: &TestCluster, number: usize) -> Site {
    let sites = ready_sites(cluster);
    sites[number % sites.len()].clone()
}

/// The state that every replica should have for a session.
struct ExpectedSession {
    cookie: String,
    /// `None` after a logout.
    user: Option<&'static str>,
}

/// Logs a user in and, if `number` is odd, out again on the next replica. Checks that each change is visible on
/// all ready replicas immediately.
async fn run_session(cluster: &TestCluster, number: usize) -> ExpectedSession {
    let cookie = login(&round_robin_site(cluster, number), "ann").await;
    assert_everywhere(cluster, &cookie, Some("ann"));
    if number.is_multiple_of(2) {
        return ExpectedSession { cookie, user: Some("ann") };
    }

    logout_behind_proxy(cluster, number + 1, &cookie).await;
    assert_everywhere(cluster, &cookie, None);
    ExpectedSession { cookie, user: None }
}

/// Runs `deploy` while users log in and out, and checks that the new replicas have every login and logout.
async fn deploy_under_traffic(cluster: &TestCluster, deploy: &Deploy) {
    const REPLICAS: usize = 3;

    cluster.start(REPLICAS, app).await;

    let is_deployed = Cell::new(false);
    let run_deploy = async {
        cluster.run_for(ms(200)).await;
        cluster.deploy(deploy, app).await;
        is_deployed.set(true);
    };
    let run_traffic = async {
        let mut sessions = Vec::new();
        while !is_deployed.get() {
            let number = sessions.len();
            let session = run_session(cluster, number).await;
            sessions.push(session);

            // The delay grows, because some deploys take milliseconds and others take minutes.
            let delay = ms(1 + number as u64 / 2) + deploy.ready_delay / 5;
            sleep(delay).await;
        }
        sessions
    };
    let ((), sessions) = tokio::join!(run_deploy, run_traffic);

    let sites = ready_sites(cluster);
    assert_eq!(sites.len(), REPLICAS);
    assert!(sessions.len() > 10, "{} sessions", sessions.len());
    for session in &sessions {
        assert_on(&sites, &session.cookie, session.user);
    }
}

#[cluster_test(seeds = 5)]
async fn a_rolling_deploy_loses_no_login_and_no_logout(cluster: TestCluster) {
    deploy_under_traffic(&cluster, &Deploy::default()).await;
}

#[cluster_test(seeds = 5)]
async fn a_deploy_with_the_same_names_loses_no_login_and_no_logout(cluster: TestCluster) {
    let mut deploy = Deploy::default();
    deploy.order = DeployOrder::InPlace;
    deploy_under_traffic(&cluster, &deploy).await;
}

#[cluster_test(seeds = 6)]
async fn a_random_deploy_loses_no_login_and_no_logout(cluster: TestCluster) {
    let mut deploy = cluster.random_deploy();
    if deploy.batch_size >= 3 {
        deploy.order = DeployOrder::StartFirst;
    }
    deploy_under_traffic(&cluster, &deploy).await;
}

#[cluster_test(seeds = 10)]
async fn both_sides_of_a_partition_accept_logins_and_merge_them(cluster: TestCluster) {
    let [a, b, c] = start(&cluster).await;
    cluster.partition(&[0], &[1, 2]);
    let (minority, majority) = tokio::join!(login(&a, "ann"), login(&b, "bob"));
    assert_eq!(user(&c, &majority).await, "bob");
    assert_eq!((user(&a, &majority).await, user(&b, &minority).await), ("-".into(), "-".into()));

    cluster.run_for(SETTLE).await;
    cluster.heal();
    cluster.run_for(SETTLE).await;
    assert_everywhere(&cluster, &minority, Some("ann"));
    assert_everywhere(&cluster, &majority, Some("bob"));
}

#[cluster_test(seeds = 5)]
async fn no_write_fails_while_the_path_between_two_of_three_replicas_is_cut(cluster: TestCluster) {
    let [a, b, _] = start(&cluster).await;
    let ended = login(&a, "ann").await;
    let first = login(&a, "ann").await;
    cluster.partition(&[0], &[2]);
    let cut_at = Instant::now();
    tokio::join!(login(&a, "bob"), logout(&a, &first));
    assert_eq!(cut_at.elapsed().as_secs(), 5);

    let resumed_at = Instant::now();
    let kept = login(&a, "bob").await;
    logout(&a, &ended).await;
    assert!(resumed_at.elapsed() < secs(1), "{:?} of virtual time", resumed_at.elapsed());
    assert_eq!((user(&b, &kept).await, user(&b, &ended).await), ("bob".into(), "-".into()));

    // The third replica receives the changes from the second one.
    cluster.run_for(2 * SETTLE).await;
    assert_everywhere(&cluster, &kept, Some("bob"));
    assert_everywhere(&cluster, &ended, None);
}

#[cluster_test(seeds = 2)]
async fn a_stop_of_all_replicas_loses_all_sessions_without_a_directory(cluster: TestCluster) {
    let [replica] = start(&cluster).await;
    let cookie = login(&replica, "ann").await;
    cluster.terminate(0, secs(5)).await;
    assert_eq!(users(&start::<2>(&cluster).await, &cookie).await, "- -");
}
