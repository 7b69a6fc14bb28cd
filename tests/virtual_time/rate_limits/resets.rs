//! A reset frees a key on every replica, or reports the replica that it has missed.

use actix_memberlist::testing::TestCluster;
use actix_memberlist::testing::memory::Link;
use actix_memberlist_services::Services;
use actix_memberlist_services::rate_limit::{RateLimiter, ResetError};
use futures_util::future::join_all;
use memberlist_tests::{cluster_test, ms, secs};
use tokio::time::{Instant, sleep};

use super::late_owners::refusals;
use super::{BURST, YEAR, allowance, app, keys, ready_limiters, start, total};

/// Resets all keys through replica 0, and returns their common result.
async fn reset_all(cluster: &TestCluster) -> Result<(), ResetError> {
    let limiter: RateLimiter = cluster.app(0);
    let mut results = join_all(keys().iter().map(|key| limiter.reset(key))).await;
    results.dedup();
    assert_eq!(results.len(), 1, "{results:?}");
    results.remove(0)
}

/// Starts three replicas, each of which has refused every key.
async fn start_exhausted(cluster: &TestCluster) {
    start(cluster, 3, app(BURST, YEAR, |builder| builder)).await;
    assert_eq!(allowance(cluster).await, (BURST, BURST));
}

fn set_latency(cluster: &TestCluster, from: usize, to: usize, millis: u64) {
    let link = Link { latency: ms(millis)..ms(millis + 1), ..Link::default() };
    cluster.network().set_link(cluster.replica(from).addr(), cluster.replica(to).addr(), link);
}

#[cluster_test]
async fn login_recipe_limits_concurrent_guesses_and_never_a_user_who_succeeds(cluster: TestCluster) {
    start(&cluster, 3, app(5, secs(3600), |builder| builder)).await;
    let limiters = ready_limiters(&cluster);
    let attempt = async |turn: usize, account, is_correct| {
        let limiter = &limiters[turn % 3];
        let is_allowed = limiter.check(account).await.is_allowed;
        if is_allowed && is_correct {
            limiter.reset(account).await.unwrap();
        }
        is_allowed
    };

    let guesses = join_all((0..100).map(|turn| attempt(turn, "bob", false))).await;
    assert_eq!(guesses.iter().filter(|is_allowed| **is_allowed).count(), 5);
    for turn in 0..50 {
        assert!(attempt(turn, "ann", turn % 5 == 4).await, "attempt {turn}");
    }
    assert!(!attempt(0, "bob", true).await);
    assert!(limiters[0].check_cost("bob", 0).await.is_allowed, "the API reference warns of this");
}

#[cluster_test]
async fn reset_clears_the_refusals_that_eligible_and_drained_replicas_remember(cluster: TestCluster) {
    start_exhausted(&cluster).await;
    cluster.drain(2).await;
    sleep(secs(2)).await;

    assert_eq!(reset_all(&cluster).await, Ok(()));
    for replica in 0..3 {
        assert_eq!(refusals(&cluster.app(replica), BURST / 3).await, []);
    }
    assert_eq!(allowance(&cluster).await, (0, 0));
}

#[cluster_test]
async fn refusal_that_overlaps_a_reset_is_not_remembered(cluster: TestCluster) {
    start_exhausted(&cluster).await;
    set_latency(&cluster, 0, 1, 100);
    let overlap = async {
        sleep(ms(20)).await;
        assert_ne!(refusals(&cluster.app(2), 1).await, []);
    };

    assert_eq!(tokio::join!(reset_all(&cluster), overlap).0, Ok(()));
    assert_eq!(refusals(&cluster.app(2), 1).await, []);
}

#[cluster_test]
async fn reset_clears_shares_and_transfers_that_are_pending_or_in_flight(cluster: TestCluster) {
    start(&cluster, 3, app(BURST, YEAR, |builder| builder)).await;
    set_latency(&cluster, 2, 1, 600);
    for _ in 0..2 {
        assert_eq!(refusals(&cluster.app(2), BURST / 3).await, []);
        sleep(ms(20)).await;
        assert_eq!(reset_all(&cluster).await, Ok(()));
    }

    set_latency(&cluster, 2, 1, 1);
    sleep(secs(6)).await;
    assert!(total(&cluster, |metrics| metrics.fallbacks) > 0);
    assert_eq!(total(&cluster, |metrics| metrics.keys), 0);
    assert_eq!(allowance(&cluster).await, (BURST, BURST));
}

#[cluster_test]
async fn reset_clears_the_usage_that_waits_for_an_unreachable_owner(cluster: TestCluster) {
    start(&cluster, 3, app(BURST, YEAR, |builder| builder)).await;
    cluster.partition(&[1], &[2]);
    assert_eq!(refusals(&cluster.app(2), BURST / 3).await, []);
    assert_eq!(reset_all(&cluster).await, Ok(()));

    sleep(secs(3)).await;
    cluster.heal();
    sleep(secs(10)).await;
    assert_eq!(allowance(&cluster).await, (BURST, BURST));
}

#[cluster_test]
async fn usage_after_a_reset_survives_a_deploy(cluster: TestCluster) {
    start_exhausted(&cluster).await;
    assert_eq!(reset_all(&cluster).await, Ok(()));
    assert_eq!(refusals(&cluster.app(1), 5).await, []);

    sleep(ms(1300)).await;
    cluster.rolling_deploy(app(BURST, YEAR, |builder| builder)).await;
    sleep(secs(1)).await;
    assert_eq!(allowance(&cluster).await, (BURST - 5, BURST - 5));
}

#[test]
fn reset_names_a_replica_that_is_too_late_and_still_reaches_it() {
    for (stall, is_confirmed) in [(ms(200), true), (ms(300), false), (secs(2), false)] {
        TestCluster::run(1, async |cluster| {
            start_exhausted(&cluster).await;
            let late = ResetError::Unconfirmed(cluster.node(1).view().local().name().to_owned());
            let reset = async {
                let began = Instant::now();
                assert_eq!(reset_all(&cluster).await, if is_confirmed { Ok(()) } else { Err(late) });
                assert!(began.elapsed() <= ms(251));
            };

            tokio::join!(cluster.pause(1, stall), reset);
            sleep(secs(2)).await;
            assert_eq!(refusals(&cluster.app(1), BURST).await, []);
        });
    }
}

#[cluster_test]
async fn reset_ignores_nodes_without_the_limiter_and_fails_on_a_stopped_node(cluster: TestCluster) {
    start_exhausted(&cluster).await;
    let other =
        async |node| Services::start(&node).await.unwrap().rate_limiter("other", 1, YEAR).start().unwrap();
    cluster.start(2, other).await;
    cluster.drain(4).await;
    sleep(secs(2)).await;
    assert_eq!(reset_all(&cluster).await, Ok(()));

    let limiter: RateLimiter = cluster.app(0);
    cluster.kill(0).await;
    assert_eq!(limiter.reset("ann").await, Err(ResetError::Stopped));
}
