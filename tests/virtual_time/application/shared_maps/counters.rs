//! Resets of a shared counter.

use actix_memberlist::testing::TestCluster;
use actix_memberlist::{Cluster, MapOptions, SharedCounter};
use memberlist_tests::{cluster_test, secs};

async fn app(node: Cluster) -> SharedCounter {
    node.shared_counter_with("visits", MapOptions::new()).await.unwrap()
}

/// Starts three replicas that each add `amount`.
async fn start(cluster: &TestCluster, amount: i64) -> [SharedCounter; 3] {
    cluster.start(3, app).await;
    let counters = [0, 1, 2].map(|number| cluster.app::<SharedCounter>(number));
    add_on_each(&counters, amount);
    cluster.run_for(secs(2)).await;
    counters
}

fn add_on_each(counters: &[SharedCounter], amount: i64) {
    for counter in counters {
        counter.add(amount).unwrap();
    }
}

async fn assert_total(cluster: &TestCluster, expected: i64) {
    cluster.run_for(secs(60)).await;
    for replica in cluster.replicas() {
        assert_eq!(replica.app::<SharedCounter>().get(), expected);
    }
}

#[cluster_test]
async fn reset_spares_only_the_concurrent_additions(cluster: TestCluster) {
    let counters = start(&cluster, 1000).await;
    for _ in 0..2 {
        counters[0].clear().unwrap();
        assert_eq!(counters[0].get(), 0);
        add_on_each(&counters, 1);
        assert_total(&cluster, 3).await;
    }

    cluster.start(1, app).await;
    assert_total(&cluster, 3).await;
}

#[cluster_test]
async fn concurrent_resets_subtract_once(cluster: TestCluster) {
    let counters = start(&cluster, 1000).await;
    cluster.partition(&[0], &[1, 2]);
    for counter in &counters {
        counter.clear().unwrap();
    }
    cluster.run_for(secs(60)).await;
    add_on_each(&counters, 1);
    cluster.heal();
    assert_total(&cluster, 3).await;
}

#[cluster_test]
async fn saturated_counter_counts_again_after_a_reset(cluster: TestCluster) {
    let counters = start(&cluster, 0).await;
    for limit in [i64::MAX, i64::MIN] {
        counters[0].clear().unwrap();
        assert_total(&cluster, 0).await;
        add_on_each(&counters, limit);
        add_on_each(&counters, limit);
        assert_total(&cluster, limit).await;

        counters[0].clear().unwrap();
        assert_total(&cluster, 0).await;
        add_on_each(&counters, limit.signum());
        assert_total(&cluster, 3 * limit.signum()).await;
    }
}

#[cluster_test]
async fn replica_that_missed_additions_gets_no_negative_total_from_a_reset(cluster: TestCluster) {
    let counters = start(&cluster, 1).await;
    cluster.partition(&[1], &[2]);
    counters[1].add(1000).unwrap();
    cluster.run_for(secs(1)).await;
    assert_eq!((counters[0].get(), counters[2].get()), (1003, 3));

    counters[0].clear().unwrap();
    cluster.run_for(secs(1)).await;
    assert_eq!(counters[2].get(), 0);
}
