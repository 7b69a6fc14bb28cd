//! Helpers that send untyped bytes, and record the bytes that a node receives.

use std::time::Duration;

use actix_memberlist::delegate_hooks::UserBytes;
use actix_memberlist::{Broadcast, BroadcastSent, Cluster};
use bytes::Bytes;
use memberlist_tests::recorder::{Records, record_slowly};
use memberlist_tests::{ms, secs};
use tokio::time::{sleep, timeout};

/// Long enough for a crash to be detected.
pub(super) const CRASH_TIMEOUT: Duration = secs(90);

pub(super) const TIMEOUT: Duration = secs(10);

/// Records the byte messages that a node receives.
pub(super) fn listen(node: &Cluster) -> Records<UserBytes> {
    listen_slowly(node, Duration::ZERO)
}

/// Records the byte messages that a node receives, sleeping for `pause` after each.
pub(super) fn listen_slowly(node: &Cluster, pause: Duration) -> Records<UserBytes> {
    let (received, recorder) = record_slowly(pause);
    node.serve_bytes(recorder.recipient()).expect("the node is running").detach();
    received
}

/// Broadcasts bytes. Panics if the node rejects the broadcast.
pub(super) fn broadcast(node: &Cluster, bytes: impl Into<Bytes>) -> BroadcastSent {
    node.broadcast_bytes(Broadcast::new(bytes)).expect("the queue has capacity")
}

/// Waits until `count` messages have been received. Panics after [`TIMEOUT`].
pub(super) async fn until(received: &Records<UserBytes>, count: usize) {
    let arrival = async {
        while received.borrow().len() < count {
            sleep(ms(1)).await;
        }
    };
    let result = timeout(TIMEOUT, arrival).await;
    assert!(result.is_ok(), "{} of {count}", received.borrow().len());
}
