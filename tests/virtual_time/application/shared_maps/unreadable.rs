//! Values that only a newer release can decode.

use actix_memberlist::testing::TestCluster;
use actix_memberlist::{MapOptions, ShareError, SharedMap};
use memberlist_tests::{cluster_test, secs};
use serde::{Deserialize, Serialize};

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Old {
    On,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum New {
    On,
    Off,
}

/// Returns the copies of two releases. The old release can decode the value of key 1, but not that of key 2.
async fn open_both(cluster: &TestCluster) -> (SharedMap<u8, Old>, SharedMap<u8, New>) {
    cluster.start(2, async |_| ()).await;
    let new = cluster.node(0).shared_map_with("map", MapOptions::new()).await.unwrap();
    new.insert(1, New::On).unwrap();
    new.insert(2, New::Off).unwrap();
    let old = cluster.node(1).shared_map_with("map", MapOptions::new()).await.unwrap();
    (old, new)
}

#[cluster_test]
async fn unreadable_value_differs_from_an_absent_value(cluster: TestCluster) {
    let (old, _new) = open_both(&cluster).await;
    let values = [1, 2, 3].map(|key| old.try_get(&key));
    assert_eq!(values, [Ok(Some(Old::On)), Err(ShareError::Unreadable), Ok(None)]);
}

#[cluster_test]
async fn value_that_a_lookup_has_missed_is_replaced_only_after_its_removal(cluster: TestCluster) {
    let (old, new) = open_both(&cluster).await;
    assert_eq!(old.get(&2), None);
    old.insert_default(2, Old::On).unwrap();
    assert_eq!(old.insert(2, Old::On), Err(ShareError::Unreadable));
    old.insert(1, Old::On).unwrap();
    old.insert(3, Old::On).unwrap();
    assert!(old.flush(secs(5)).await.is_complete());
    assert_eq!(new.get(&2), Some(New::Off));

    old.remove(&2).unwrap();
    old.insert(2, Old::On).unwrap();
    assert!(old.flush(secs(5)).await.is_complete());
    assert_eq!(new.get(&2), Some(New::On));
}

#[cluster_test]
async fn value_that_a_listing_has_omitted_is_not_replaced(cluster: TestCluster) {
    let (old, _new) = open_both(&cluster).await;
    assert_eq!(old.to_vec(), [(1, Old::On)]);
    assert_eq!(old.insert(2, Old::On), Err(ShareError::Unreadable));
}

#[cluster_test]
async fn release_that_only_writes_replaces_a_value_that_it_cannot_decode(cluster: TestCluster) {
    let (old, _new) = open_both(&cluster).await;
    old.insert(2, Old::On).unwrap();
    assert_eq!(old.get(&2), Some(Old::On));
}
