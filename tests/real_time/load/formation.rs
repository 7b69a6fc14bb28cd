//! How quickly a cluster forms on loopback, and how quickly its nodes learn of a leave.

use std::time::Duration;

use actix_memberlist::{Cluster, Config, MemberState, Until};
use memberlist_tests::loopback::WAIT_LIMIT;
use memberlist_tests::{ms, secs};
use tokio::time::Instant;

/// Starts `n` nodes on loopback and joins them to node 0. Returns the nodes and the time from the first join
/// call until all views are complete.
async fn cluster(config: &Config, n: usize) -> (Vec<Cluster>, Duration) {
    let mut nodes = Vec::new();
    for i in 0..n {
        let node = Cluster::builder(format!("n{i}")).config(config.clone()).bind_addr("127.0.0.1:0");
        nodes.push(node.start().await.expect("a node starts"));
    }

    let seed = nodes[0].view().local().addr.to_string();
    let start = Instant::now();
    let seeds = [&*seed];
    let joins = nodes[1..].iter().map(|node| node.join(&seeds));
    for joined in futures_util::future::join_all(joins).await {
        joined.expect("a node joins");
    }
    for node in &nodes {
        assert!(node.ready(Until::Members(n), WAIT_LIMIT).await.unwrap().is_met());
    }
    (nodes, start.elapsed())
}

/// Makes the last node leave, and returns the time until all peers see it as left.
async fn leave(nodes: &[Cluster]) -> Duration {
    let Some((last, others)) = nodes.split_last() else { return Duration::ZERO };
    let name = last.view().local().name().to_owned();
    let start = Instant::now();
    let report = last.leave(WAIT_LIMIT).await.expect("the node is running");
    assert!(report.announced);

    let sees_leave =
        |node: &Cluster| node.view().get(&name).is_some_and(|member| member.state == MemberState::Left);
    while !others.iter().all(sees_leave) {
        assert!(start.elapsed() < WAIT_LIMIT, "the leave message never arrives");
        tokio::time::sleep(ms(2)).await;
    }
    start.elapsed()
}

#[test]
fn cluster_on_real_sockets_forms_and_learns_of_a_leave_in_a_second() {
    actix::System::new().block_on(async {
        for (config, n) in [(Config::local(), 5), (Config::lan(), 32)] {
            let (nodes, joined) = cluster(&config, n).await;
            let left = leave(&nodes).await;
            println!("{n} nodes: joined in {joined:?}, the leave seen in {left:?}");
            // Only release builds check time limits, because they run on an idle machine.
            if !cfg!(debug_assertions) {
                assert!(joined < secs(1), "{n} nodes joined in {joined:?}");
                assert!(left < secs(1), "{n} nodes saw the leave in {left:?}");
            }
            for node in nodes {
                node.shutdown().await;
            }
        }
    });
}
