//! The usage of a key is lost with its owner.

use std::collections::{BTreeMap, BTreeSet};

use actix_memberlist::testing::TestCluster;
use memberlist_tests::faults::lose_hosts;
use memberlist_tests::{cluster_test, secs};

use super::{BURST, YEAR, allowance, app, check_all, flood_during, start};

#[cluster_test]
async fn loss_of_a_machine_gives_only_its_keys_one_extra_burst(cluster: TestCluster) {
    start(&cluster, 5, app(BURST, YEAR, |builder| builder)).await;
    // No request is refused, so only the owners know that the keys are exhausted.
    for _ in 0..BURST {
        check_all(&[cluster.app(4)], &mut BTreeMap::new()).await;
    }

    lose_hosts(&cluster, &cluster.replicas()[..2]).await;

    // The flood begins before the failure is detected, and ends after the keys have moved.
    assert_eq!(flood_during(&cluster, async {}, secs(20)).await, (0, BURST));
    assert_eq!(cluster.node(0).view().alive_count(), 3);
}

/// A side that does not have a key's owner starts with a full burst. When the partition heals, the higher usage
/// counts.
#[cluster_test]
async fn each_side_of_a_partition_allows_the_whole_limit(cluster: TestCluster) {
    start(&cluster, 4, app(BURST, YEAR, |builder| builder)).await;
    cluster.partition(&[0, 1], &[2, 3]);
    cluster.run_for(secs(120)).await;

    for side in [[0, 1], [2, 3]] {
        let limiters = side.map(|replica| cluster.app(replica));
        let mut allowed = BTreeMap::new();
        for _ in 0..BURST {
            check_all(&limiters, &mut allowed).await;
        }
        assert_eq!(BTreeSet::from_iter(allowed.into_values()), BTreeSet::from([BURST]), "{side:?}");
    }

    cluster.heal();
    cluster.run_for(secs(60)).await;
    assert_eq!(allowance(&cluster).await, (0, 0));
}

#[cluster_test]
async fn stop_of_all_replicas_forgets_all_usage(cluster: TestCluster) {
    start(&cluster, 2, app(BURST, YEAR, |builder| builder)).await;
    assert_eq!(allowance(&cluster).await, (BURST, BURST));
    assert_eq!(allowance(&cluster).await, (0, 0));

    cluster.terminate(0, secs(10)).await;
    cluster.terminate(0, secs(10)).await;
    start(&cluster, 2, app(BURST, YEAR, |builder| builder)).await;

    assert_eq!(allowance(&cluster).await, (BURST, BURST));
}
