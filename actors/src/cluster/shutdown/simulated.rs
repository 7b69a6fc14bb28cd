//! Lets a `TestCluster` take the place of the operating system's signals.

use memberlist_protocol::internal::lock;

use super::begin;
use crate::cluster::Cluster;
use crate::cluster::shutdown_controls::{Controls, Run};
use crate::public_types::leave_report::LeaveReport;

/// Sends SIGTERM to the application's `GracefulShutdown`, and returns the report of its leave. Returns `None`
/// immediately if no shutdown is being run.
pub(crate) async fn terminate(cluster: &Cluster) -> Option<LeaveReport> {
    let slot = cluster.node().simulated_signals.get()?;
    let controls = lock(slot).upgrade()?;
    begin(cluster);

    let has_returned = |controls: &Controls| matches!(controls.run, Run::Idle | Run::Ended(_));
    let _ = controls.follow().until(has_returned).await;
    match &controls.borrow().run {
        Run::Ended(report) => report.clone(),
        _ => None,
    }
}
