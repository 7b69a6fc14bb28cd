//! An owner that is stalled, distant or new neither punishes clients nor frees them.

use std::time::Duration;

use actix_memberlist::testing::memory::Link;
use actix_memberlist::testing::{Deploy, DeployOrder, TestCluster};
use actix_memberlist_services::rate_limit::{Decision, RateLimiter, RateLimiterBuilder};
use futures_util::future::join_all;
use memberlist_tests::faults::set_round_trip;
use memberlist_tests::{cluster_test, ms, secs};
use tokio::time::{Instant, sleep};

use super::{BURST, YEAR, allowance, app, flood_during, keys, start, total};

/// Sends concurrent requests for each key to one replica, and returns the refusals.
pub(super) async fn refusals(limiter: &RateLimiter, requests: u32) -> Vec<Decision> {
    let keys = keys();
    let checks = keys.iter().flat_map(|key| (0..requests).map(|_| limiter.check(key)));
    join_all(checks).await.into_iter().filter(|decision| !decision.is_allowed).collect()
}

async fn refusals_in_a_stall(cluster: &TestCluster, requests: u32) -> Vec<Decision> {
    let limiter = cluster.app(0);
    tokio::join!(cluster.pause(1, ms(200)), refusals(&limiter, requests)).1
}

#[test]
fn whole_burst_is_allowed_during_a_stall() {
    for (requests, refused) in [(BURST, 0), (BURST + 1, keys().len())] {
        TestCluster::run(1, async |cluster| {
            start(&cluster, 3, app(BURST, YEAR, RateLimiterBuilder::whole_burst_without_owner)).await;
            assert_eq!(refusals_in_a_stall(&cluster, requests).await.len(), refused);

            sleep(secs(1)).await;
            assert!(total(&cluster, |metrics| metrics.fallbacks) > 0);
        });
    }
}

#[cluster_test]
async fn whole_burst_is_reported_to_the_owner_after_a_long_stall(cluster: TestCluster) {
    start(&cluster, 3, app(BURST, YEAR, RateLimiterBuilder::whole_burst_without_owner)).await;
    let limiter = cluster.app(0);
    assert_eq!(tokio::join!(cluster.pause(1, secs(2)), refusals(&limiter, 7)).1, []);

    sleep(secs(2)).await;
    assert_eq!(allowance(&cluster).await, (BURST - 7, BURST - 7));
}

#[cluster_test]
async fn whole_burst_counts_a_request_once_if_only_the_answer_is_late(cluster: TestCluster) {
    start(&cluster, 3, app(BURST, YEAR, RateLimiterBuilder::whole_burst_without_owner)).await;
    let caller = cluster.replica(0).addr();
    cluster.network().set_inward(caller, Some(Link { latency: ms(80)..ms(81), ..Link::default() }));
    assert_eq!(refusals(&cluster.app(0), 5).await, []);

    cluster.network().set_inward(caller, None);
    sleep(secs(1)).await;
    assert!(total(&cluster, |metrics| metrics.fallbacks) > 0);
    assert_eq!(allowance(&cluster).await, (BURST - 5, BURST - 5));
}

#[cluster_test]
async fn repeated_stalls_refuse_no_client_below_its_limit(cluster: TestCluster) {
    start(&cluster, 5, app(BURST, secs(12), RateLimiterBuilder::whole_burst_without_owner)).await;
    for stall in 0..5 {
        assert_eq!(refusals_in_a_stall(&cluster, 9).await.len(), 0, "stall {stall}");
        sleep(secs(10)).await;
    }
    assert!(total(&cluster, |metrics| metrics.fallbacks) > 0);
}

#[cluster_test]
async fn repeated_stalls_do_not_renew_a_used_burst(cluster: TestCluster) {
    start(&cluster, 3, app(BURST, YEAR, RateLimiterBuilder::whole_burst_without_owner)).await;
    assert_eq!(refusals_in_a_stall(&cluster, BURST).await, []);

    sleep(secs(2)).await;
    assert_eq!(refusals_in_a_stall(&cluster, 1).await.len(), keys().len());
}

#[cluster_test]
async fn whole_burst_returns_at_a_share_of_the_rate_while_the_owner_stays_late(cluster: TestCluster) {
    start(&cluster, 3, app(BURST, secs(12), RateLimiterBuilder::whole_burst_without_owner)).await;
    delay_answers(&cluster, ms(80));
    let limiter = cluster.app(0);
    assert_eq!(refusals(&limiter, BURST).await, []);

    sleep(secs(7)).await;
    let remote_keys = total(&cluster, |metrics| metrics.fallbacks) / u64::from(BURST);
    assert!(remote_keys > 0);
    assert_eq!(refusals(&limiter, 3).await.len() as u64, remote_keys);
}

#[cluster_test(seeds = 3)]
async fn slow_owner_costs_no_client_its_whole_limit(cluster: TestCluster) {
    start(&cluster, 3, app(BURST, secs(12), RateLimiterBuilder::whole_limit_without_owner)).await;
    let limiter = cluster.app(0);

    for round_trip in [Some(ms(240)), None, Some(ms(60))] {
        set_round_trip(cluster.network(), cluster.replica(2).addr(), round_trip);
        for second in 0..40 {
            let (refused, ()) = tokio::join!(refusals(&limiter, 1), sleep(secs(12) / BURST));
            assert_eq!(refused, [], "second {second} with {round_trip:?}");
        }
    }
    assert!(total(&cluster, |metrics| metrics.fallbacks) > 0);

    sleep(secs(12)).await;
    assert_eq!(refusals(&limiter, BURST + 1).await.len(), keys().len());
}

/// Delays all messages to replica 0.
fn delay_answers(cluster: &TestCluster, delay: Duration) {
    let link = Link { latency: delay..delay + ms(1), ..Link::default() };
    cluster.network().set_inward(cluster.replica(0).addr(), Some(link));
}

/// Returns a key whose answer was late, after one attempt on replica 0.
async fn attempt_with_a_late_answer(cluster: &TestCluster) -> String {
    delay_answers(cluster, ms(80));
    for key in keys() {
        let began = Instant::now();
        let _ = cluster.app::<RateLimiter>(0).check(&key).await;
        if began.elapsed() >= ms(50) {
            return key;
        }
    }
    panic!("replica 0 owns all keys");
}

#[test]
fn late_owner_does_not_count_refused_retries() {
    // The owner counts the first attempt. If the share has allowed that attempt, the owner also adds the charge.
    let refusing = app(5, YEAR, RateLimiterBuilder::refuse_without_owner);
    for (app, left) in [(app(5, YEAR, |builder| builder), 3), (refusing, 4)] {
        TestCluster::run(1, async |cluster| {
            start(&cluster, 3, app).await;
            let key = attempt_with_a_late_answer(&cluster).await;
            for _ in 0..5 {
                sleep(secs(1)).await;
                assert!(!cluster.app::<RateLimiter>(0).check(&key).await.is_allowed);
            }
            assert_eq!(cluster.app::<RateLimiter>(1).check_cost(&key, 0).await.remaining, left);
        });
    }
}

#[test]
fn recovered_owner_allows_a_request_beyond_the_share() {
    // With the second delay, only one round trip fits into the timeout.
    for (delay, wait) in [(ms(1), ms(40)), (ms(40), ms(250))] {
        TestCluster::run(1, async |cluster| {
            start(&cluster, 3, app(5, YEAR, RateLimiterBuilder::refuse_without_owner)).await;
            let key = attempt_with_a_late_answer(&cluster).await;
            delay_answers(&cluster, delay);

            sleep(wait).await;
            let decision = cluster.app::<RateLimiter>(0).check(&key).await;
            assert_eq!((decision.is_allowed, decision.remaining), (true, 3), "{delay:?}");
        });
    }
}

#[test]
fn refusal_without_the_owner_suggests_a_retry_within_a_second() {
    // A share of the second limit gains a request every 750 ms.
    for (period, wait) in [(YEAR, secs(1)), (secs(3), ms(750))] {
        TestCluster::run(1, async |cluster| {
            start(&cluster, 3, app(BURST, period, |builder| builder)).await;
            let refused = refusals_in_a_stall(&cluster, BURST / 2).await;
            assert_eq!(refused.iter().map(|decision| decision.retry_after).max(), Some(wait));

            sleep(wait).await;
            assert_eq!(refusals(&cluster.app(0), 1).await, []);
        });
    }
}

#[cluster_test]
async fn links_stay_open_so_that_a_quiet_site_allows_all_five_logins(cluster: TestCluster) {
    cluster.network().set_default(Link { latency: ms(10)..ms(11), ..Link::default() });
    start(&cluster, 5, app(5, secs(3600), |builder| builder)).await;
    let connected_at =
        || Vec::from_iter(cluster.node(0).peers().iter().map(|peer| peer.status().active_since));
    let at_start = connected_at();
    assert_eq!(at_start.iter().flatten().count(), 4);

    sleep(secs(200)).await;
    assert_eq!(refusals(&cluster.app(0), 5).await.len(), 0);
    assert_eq!(connected_at(), at_start);
}

#[test]
fn deploy_on_a_fast_network_gives_exhausted_busy_keys_no_extra_request() {
    for (replicas, order) in
        [(1, DeployOrder::StartFirst), (3, DeployOrder::StartFirst), (3, DeployOrder::InPlace)]
    {
        TestCluster::run(1, async |cluster| {
            let app = app(BURST, YEAR, |builder| builder);
            start(&cluster, replicas, app).await;
            assert_eq!(allowance(&cluster).await, (BURST, BURST));

            let mut plan = Deploy::default();
            plan.order = order;
            plan.ready_delay = secs(1);
            let deploy = async { drop(cluster.deploy(&plan, app).await) };
            assert_eq!(
                flood_during(&cluster, deploy, secs(1)).await,
                (0, 0),
                "{replicas} replicas, {order:?}"
            );
        });
    }
}

#[cluster_test]
async fn previous_owner_refuses_exhausted_keys_until_its_transfer_has_arrived(cluster: TestCluster) {
    let app = app(BURST, YEAR, |builder| builder);
    start(&cluster, 2, app).await;
    assert_eq!(refusals(&cluster.app(0), BURST).await, []);
    start(&cluster, 1, app).await;

    // Replica 2 still sends its checks to replica 0, whose transfer to replica 1 is slow.
    let [old, new] = [0, 1].map(|number| cluster.replica(number).addr());
    cluster.network().set_link(old, new, Link { latency: ms(200)..ms(201), ..Link::default() });
    let limiter = cluster.app(2);
    let (_, refused) = tokio::join!(cluster.terminate(0, secs(10)), refusals(&limiter, 1));
    assert_eq!(refused.len(), keys().len());
}
