//! Which writes survive a crash, the loss of a machine, a partition, and a stop of all replicas.

use actix_memberlist::shared_values::FlushReport;
use actix_memberlist::testing::TestCluster;
use actix_memberlist::{Cluster, MapOptions, SharedMap};
use memberlist_tests::{cluster_test, ms, secs};

use super::open_with;

type Numbers = SharedMap<u32, u32>;

async fn app(node: Cluster) -> Numbers {
    open_with(&node, MapOptions::new()).await
}

/// Starts the replicas, and flushes the entry `(1, 1)` on replica 0.
async fn start_and_write(cluster: &TestCluster, replicas: usize) {
    cluster.start(replicas, app).await;
    cluster.run_for(secs(5)).await;

    let map: Numbers = cluster.app(0);
    map.insert(1, 1).unwrap();
    assert!(map.flush(secs(1)).await.is_complete());
}

#[track_caller]
fn assert_everywhere(cluster: &TestCluster, expected: &[(u32, u32)]) {
    for replica in cluster.replicas() {
        assert_eq!(replica.app::<Numbers>().to_vec(), expected);
    }
}

#[cluster_test]
async fn flushed_write_survives_a_crash_of_its_writer(cluster: TestCluster) {
    start_and_write(&cluster, 3).await;

    cluster.kill(0).await;
    assert_everywhere(&cluster, &[(1, 1)]);

    cluster.run_for(secs(120)).await;
    cluster.start(1, app).await;
    assert_everywhere(&cluster, &[(1, 1)]);
}

#[cluster_test]
async fn loss_of_a_machine_keeps_flushed_writes_and_loses_unsent_writes(cluster: TestCluster) {
    start_and_write(&cluster, 5).await;

    for replica in &cluster.replicas()[..2] {
        cluster.network().unplug(replica.addr());
    }
    cluster.app::<Numbers>(0).insert(2, 2).unwrap();
    cluster.kill(0).await;
    cluster.kill(0).await;

    cluster.run_for(secs(120)).await;
    assert_everywhere(&cluster, &[(1, 1)]);
}

#[cluster_test]
async fn sides_of_a_partition_differ_and_then_keep_the_last_write(cluster: TestCluster) {
    start_and_write(&cluster, 4).await;
    cluster.partition(&[0, 1], &[2, 3]);

    cluster.app::<Numbers>(0).insert(1, 2).unwrap();
    cluster.run_for(secs(60)).await;
    cluster.app::<Numbers>(2).insert(1, 3).unwrap();
    cluster.run_for(secs(60)).await;
    assert_eq!(cluster.app::<Numbers>(1).to_vec(), [(1, 2)]);
    assert_eq!(cluster.app::<Numbers>(3).to_vec(), [(1, 3)]);

    cluster.heal();
    cluster.run_for(secs(60)).await;
    assert_everywhere(&cluster, &[(1, 3)]);
}

async fn write_and_flush(cluster: &TestCluster, number: usize) -> FlushReport {
    let map: Numbers = cluster.app(number);
    map.insert(2, 2).unwrap();
    map.flush(secs(2)).await
}

#[cluster_test(seeds = 3)]
async fn flush_of_a_cut_off_replica_is_incomplete_until_a_holder_confirms(cluster: TestCluster) {
    start_and_write(&cluster, 3).await;
    cluster.partition(&[0], &[1, 2]);

    // The peers are first unreachable or suspect, and then dead.
    for _ in 0..90 {
        let report = write_and_flush(&cluster, 0).await;
        assert!(!report.is_complete(), "{report:?}");
        assert_eq!(report.unreachable.len() + report.missing.len(), 2);
        cluster.run_for(secs(1)).await;
    }
    assert_eq!(cluster.node(0).view().alive_count(), 1);
    let report = write_and_flush(&cluster, 1).await;
    assert!(report.is_complete() && report.unreachable.is_empty(), "{report:?}");

    cluster.heal();
    for _ in 0..60_000 {
        // A peer is alive again some time before it is a known holder again.
        let report = cluster.app::<Numbers>(0).flush(secs(0)).await;
        assert!(!report.is_complete() || !report.confirmed.is_empty(), "{report:?}");
        cluster.run_for(ms(1)).await;
    }
    assert!(write_and_flush(&cluster, 0).await.is_complete());
}

#[cluster_test]
async fn flush_of_the_last_replica_is_complete_once_its_peers_are_known_to_be_gone(cluster: TestCluster) {
    // The seeds of the last replica list both of its peers.
    cluster.start(2, app).await;
    start_and_write(&cluster, 1).await;
    cluster.terminate(0, secs(30)).await;
    cluster.kill(0).await;
    cluster.run_for(secs(120)).await;

    let report = write_and_flush(&cluster, 0).await;
    assert!(report.is_complete() && report.confirmed.is_empty(), "{report:?}");
}

#[cluster_test]
async fn flush_is_complete_again_once_an_operator_has_removed_the_silent_holder(cluster: TestCluster) {
    start_and_write(&cluster, 2).await;
    let peer = cluster.node(1).view().local().id.clone();
    cluster.partition(&[0], &[1]);
    cluster.run_for(secs(120)).await;
    assert_eq!(write_and_flush(&cluster, 0).await.unreachable, std::slice::from_ref(&peer));

    cluster.node(0).force_leave(peer.name()).await.unwrap();
    cluster.run_for(secs(1)).await;
    assert!(write_and_flush(&cluster, 0).await.is_complete());
}

#[cluster_test]
async fn flush_without_new_writes_needs_no_holder(cluster: TestCluster) {
    start_and_write(&cluster, 2).await;
    cluster.partition(&[0], &[1]);
    cluster.run_for(secs(120)).await;
    assert!(cluster.app::<Numbers>(0).flush(secs(2)).await.is_complete());
}

#[cluster_test]
async fn stop_of_all_replicas_loses_a_map_without_a_file(cluster: TestCluster) {
    start_and_write(&cluster, 2).await;

    assert!(cluster.terminate(0, secs(10)).await.lost_maps.is_empty());
    assert_eq!(cluster.terminate(0, secs(10)).await.lost_maps, ["map"]);

    cluster.start(2, app).await;
    assert_everywhere(&cluster, &[]);
}
