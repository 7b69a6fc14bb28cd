//! Changes of single tags.

use actix_memberlist::member_info::UpdateError;
use actix_memberlist::prelude::*;
use memberlist_tests::{cluster_test, secs};

/// Returns the tags of the first replica, as `node` sees them.
fn tags(node: &Cluster) -> Vec<String> {
    let view = node.view();
    view.get("replica-1").unwrap().tags().iter().map(|(name, value)| format!("{name}={value}")).collect()
}

#[cluster_test]
async fn concurrent_tag_changes_and_a_drain_all_take_effect(cluster: TestCluster) {
    cluster.configure(|builder| builder.tag("old", "1").tag("role", "standby").tag("zone", "a"));
    cluster.start(2, async |_| ()).await;
    let node = cluster.node(0);

    let results = tokio::join!(
        node.set_tag("new", "1"),
        cluster.drain(0),
        node.remove_tag("old"),
        node.set_tag("role", "primary")
    );
    assert_eq!(results, (Ok(()), (), Ok(()), Ok(())));
    node.remove_tag("drain").await.unwrap();
    node.remove_tag("unknown").await.unwrap();

    cluster.run_for(secs(2)).await;
    assert_eq!(tags(&cluster.node(1)), ["drain=true", "new=1", "role=primary", "zone=a"]);
}

#[cluster_test]
async fn set_tag_fails_beyond_the_size_limit_and_after_a_leave(cluster: TestCluster) {
    cluster.start(1, async |_| ()).await;
    let node = cluster.node(0);
    node.set_tag("a", "1").await.unwrap();

    let Err(UpdateError::TooLarge { len, max }) = node.set_tag("b", "x".repeat(600)).await else {
        panic!("the tag was not refused for its size")
    };
    let longest = 600 - (len - max);
    assert_eq!(
        node.set_tag("b", "x".repeat(longest + 1)).await,
        Err(UpdateError::TooLarge { len: max + 1, max })
    );
    assert_eq!(tags(&node), ["a=1"]);
    node.set_tag("b", "x".repeat(longest)).await.unwrap();

    node.leave(secs(1)).await.unwrap();
    assert_eq!(node.set_tag("a", "2").await, Err(UpdateError::Left));
}
