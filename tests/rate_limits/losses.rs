//! The usage of a key is lost with its owner.

use std::collections::BTreeMap;

use actix_memberlist::cluster_test;
use actix_memberlist::testing::TestCluster;
use memberlist_tests::secs;

use super::{BURST, YEAR, allowance, app, check_all, start};

#[cluster_test]
async fn loss_of_a_machine_gives_only_its_keys_one_extra_burst(cluster: TestCluster) {
    start(&cluster, 5, app(BURST, YEAR, |builder| builder)).await;
    // No request is refused, so only the owners know that the keys are exhausted.
    for _ in 0..BURST {
        check_all(&[cluster.app(4)], &mut BTreeMap::new()).await;
    }

    for replica in &cluster.replicas()[..2] {
        cluster.network().unplug(replica.addr());
    }
    cluster.kill(0).await;
    cluster.kill(0).await;
    cluster.run_for(secs(120)).await;

    assert_eq!(allowance(&cluster).await, (0, BURST));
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
