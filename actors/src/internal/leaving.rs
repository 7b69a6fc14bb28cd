//! Follows a leave or a shutdown, and makes it wait.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use crate::Cluster;
use crate::cluster::leave::time_before_leave;
use crate::runtime::now;

pub use crate::cluster::shutdown::requested::{RequestedShutdown, request_shutdown};
pub use crate::messaging::transfers::Transfer;
pub use crate::runtime::waits::Wait;

/// Returns whether a graceful shutdown has begun. A plain [`Cluster::leave`] does not count.
pub fn is_shutting_down(cluster: &Cluster) -> bool {
    cluster.node().life.borrow().shutdown.is_some()
}

/// During a graceful shutdown, returns the time that [`BeforeLeave`](crate::BeforeLeave) would allow if the node began
/// its leave now.
pub fn expected_handoff_time(cluster: &Cluster) -> Option<Duration> {
    let life = *cluster.node().life.borrow();
    let deadline = life.shutdown?.began_at + life.shutdown_deadline?;
    let time_left = deadline.saturating_duration_since(now());
    Some(time_before_leave(time_left))
}

/// Returns whether Ctrl-C has stopped a node without seeds and peers. The node then waits for no successor, and logs
/// all unsaved state in one line.
pub fn stops_alone(cluster: &Cluster) -> bool {
    cluster.node().core.waits.stops_alone.load(Relaxed)
}

/// Adds `description` to the log line that lists what a slow leave waits for.
pub fn begin_wait(cluster: &Cluster, description: String) -> Wait {
    cluster.node().core.waits.begin(description)
}

/// Makes a leave wait for a message that is not queued yet.
pub fn begin_transfer(cluster: &Cluster) -> Transfer {
    let node = cluster.node();
    node.messaging.transfers.begin(&node.core)
}

/// Returns the same future as [`GracefulShutdown::close_stream`](crate::GracefulShutdown::close_stream).
pub fn close_stream(cluster: &Cluster) -> impl Future<Output = ()> + Send + use<> {
    cluster.node().client_streams.closing()
}

/// Returns a future that completes when the node has stopped.
pub fn stopped(cluster: &Cluster) -> impl Future<Output = ()> + Send + use<> {
    let mut done = cluster.node().done.follow();
    async move {
        // The wait also ends if the node is dropped.
        let _ = done.until(|is_done| *is_done).await;
    }
}
