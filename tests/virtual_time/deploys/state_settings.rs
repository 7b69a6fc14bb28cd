//! The node's part of kept state: its settings, and the counts in its `LeaveReport`.

use actix_memberlist::internal::{accepts_unreadable_states, keyed_metrics, machine};
use actix_memberlist::testing::TestCluster;
use actix_memberlist::{Cluster, GracefulShutdown};
use memberlist_tests::cluster_test;

#[cluster_test]
async fn settings_apply_to_the_replicas_that_start_afterwards(cluster: TestCluster) {
    cluster.start(1, async |_| ()).await;
    cluster.configure(|builder| builder.machine("m1").accept_unreadable_states());
    cluster.start(1, async |_| ()).await;

    for (number, expected) in [(0, (None, false)), (1, (Some("m1"), true))] {
        let node = cluster.node(number);
        assert_eq!((machine(&node), accepts_unreadable_states(&node)), expected);
    }
}

#[cluster_test]
#[should_panic(expected = "machine")]
async fn empty_machine_name_fails_the_start(cluster: TestCluster) {
    cluster.configure(|builder| builder.machine(""));
    cluster.start(1, async |_| ()).await;
}

fn count_losses(node: &Cluster) {
    let metrics = keyed_metrics(node, "cart");
    for (reason, states) in [("unconfirmed", 1), ("unsaved", 2), ("no_successor", 4)] {
        *metrics.lock().unwrap().lost_states.entry(reason).or_default() += states;
    }
}

#[cluster_test]
async fn report_counts_the_uncertain_states_since_the_shutdown_began(cluster: TestCluster) {
    cluster.start(2, async |_| ()).await;
    let node = cluster.node(0);
    count_losses(&node);

    let shutdown = GracefulShutdown::manual(&node);
    shutdown.begin();
    count_losses(&node);

    let report = shutdown.run(async { Ok(()) }).await.unwrap();
    assert_eq!((report.lost_states, report.uncertain_states), (7, 3));
}
