//! Lets a `TestCluster` take the place of the operating system's signals.

use memberlist_protocol::internal::lock;

use super::begin;
use crate::cluster::Cluster;
use crate::cluster::shutdown_controls::Run;
use crate::public_types::leave_report::LeaveReport;

/// Sends SIGTERM to the application's `GracefulShutdown`, and returns the report of its leave. Returns `None`
/// immediately if no shutdown is being run.
pub(crate) async fn terminate(node: &Cluster) -> Option<LeaveReport> {
    let controls = lock(node.node().simulated_signals.get()?).upgrade()?;
    begin(node);
    let _ = controls.follow().until(|controls| matches!(controls.run, Run::Idle | Run::Ended(_))).await;
    let run = controls.borrow().run.clone();
    if let Run::Ended(report) = run { report } else { None }
}
