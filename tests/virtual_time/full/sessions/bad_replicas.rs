//! Logins on healthy replicas, beside one replica that is misconfigured or slow.

use std::time::Duration;

use actix_memberlist::shared_values::SyncState;
use actix_memberlist::testing::{FailedDeploy, ReleaseFault};
use memberlist_tests::{cluster_test, ms, secs};
use tokio::time::{Instant, sleep};

use super::browser::*;
use super::*;

/// Runs a bad release for 40 s, and `traffic` from the 15th second on, when that release has opened its store.
async fn beside_bad_release<T>(
    cluster: &TestCluster,
    options: SessionOptions,
    fault: Option<ReleaseFault>,
    traffic: impl Future<Output = T>,
) -> T {
    let mut deploy = FailedDeploy::default();
    (deploy.fault, deploy.duration) = (fault, secs(40));
    let release = async move |node| ClusterSessionStore::open_with(&node, options.clone()).await;
    let traffic = async {
        sleep(secs(15)).await;
        traffic.await
    };
    tokio::join!(cluster.failed_deploy(&deploy, release), traffic).1
}

/// Logs in two users a second for 20 s, and passes each cookie to `check`. Returns the longest duration of a login.
async fn log_in_steadily(sites: &[Site], check: impl AsyncFn(String)) -> Duration {
    let log_in = async |number: usize| {
        sleep(ms(500 * number as u64)).await;
        let start = Instant::now();
        let cookie = login(&sites[number % sites.len()], "ann").await;
        let duration = start.elapsed();
        check(cookie).await;
        duration
    };
    join_all((0..40).map(log_in)).await.into_iter().max().unwrap()
}

#[cluster_test(seeds = 8)]
async fn a_replica_with_a_small_budget_or_a_wrong_clock_fails_no_login(cluster: TestCluster) {
    let number = case(&cluster, &[0, 1, 2, 3]);
    let (options, fault) = match number {
        0 => (SessionOptions::new().max_bytes(1), None),
        1 => (SessionOptions::new().max_bytes(20_000), None),
        2 => (SessionOptions::new(), Some(ReleaseFault::ClockBehind(secs(7200)))),
        _ => (SessionOptions::new(), Some(ReleaseFault::ClockAhead(secs(7200)))),
    };
    let sites: [_; 3] = start(&cluster).await;
    login(&sites[0], "bob").await;
    let check = async |cookie: String| {
        for replica in &sites {
            assert_eq!(user(replica, &cookie).await, "ann");
        }
        logout(&sites[0], &cookie).await;
        login(&sites[1], "eve").await;
    };
    let traffic = async {
        let slowest = log_in_steadily(&sites, check).await;
        // A replica that can evict stays synced.
        let expected = if number == 1 { SyncState::Synced } else { SyncState::Unsynced };
        assert_eq!(cluster.app::<ClusterSessionStore>(3).sync_state(), expected);
        slowest
    };
    let slowest = beside_bad_release(&cluster, options, fault, traffic).await;
    assert!(slowest < ms(100), "{slowest:?} of virtual time");
}

#[cluster_test(seeds = 2)]
async fn a_login_takes_one_round_trip_to_a_slow_replica_and_is_there_when_it_returns(cluster: TestCluster) {
    let [replica, ..] = start::<3>(&cluster).await;
    let check = async |cookie: String| {
        assert_eq!(ready_sites(&cluster).len(), 4);
        assert_everywhere(&cluster, &cookie, Some("ann"));
    };
    let sites = [replica];
    let fault = Some(ReleaseFault::Slow(ms(400)));
    let slowest =
        beside_bad_release(&cluster, SessionOptions::new(), fault, log_in_steadily(&sites, check)).await;
    assert!((ms(400)..ms(420)).contains(&slowest), "{slowest:?} of virtual time");
}

#[cluster_test(seeds = 5)]
async fn sessions_survive_a_deploy_beside_a_canary_with_a_short_ttl(cluster: TestCluster) {
    let [replica, _] = start(&cluster).await;
    let cookie = login(&replica, "ann").await;
    cluster.run_for(secs(60)).await;
    let options = SessionOptions::new().ttl(secs(10)).max_lifetime(secs(10));
    beside_bad_release(&cluster, options, None, cluster.start(1, app)).await;
    cluster.rolling_deploy(app).await;
    assert_everywhere(&cluster, &cookie, Some("ann"));
}
