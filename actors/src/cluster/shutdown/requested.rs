//! A shutdown that an operator's command begins.

use std::sync::Arc;

use memberlist_protocol::internal::lock;

use super::begin;
use crate::cluster::Cluster;
use crate::cluster::shutdown_controls::{Controls, Run};
use crate::public_types::leave_report::LeaveReport;
use crate::runtime::Latest;

/// A command's handle to the shutdown that it has requested.
///
/// After the leave, the shutdown waits up to a second for this value to be dropped. A command can therefore
/// respond before the process exits.
pub struct RequestedShutdown {
    controls: Arc<Latest<Controls>>,
}

/// Begins the application's graceful shutdown. Returns `None`, and does nothing, unless the application is in a
/// call to `GracefulShutdown::startup` or `GracefulShutdown::run`.
pub fn request_shutdown(cluster: &Cluster) -> Option<RequestedShutdown> {
    let controls = lock(&cluster.node().running_shutdown).upgrade()?;
    if matches!(controls.borrow().run, Run::Idle | Run::Ended(_)) {
        return None;
    }

    controls.modify(|controls| {
        controls.waiting_commands += 1;
        controls.was_asked_to_stop = true;
    });
    begin(cluster);
    Some(RequestedShutdown { controls })
}

impl RequestedShutdown {
    /// Waits until the node has left. Returns `None` if the node stopped first, or if the application cancelled its
    /// call.
    pub async fn report(&mut self) -> Option<LeaveReport> {
        let is_over = |controls: &Controls| !matches!(controls.run, Run::Starting | Run::InProgress);
        let _ = self.controls.follow().until(is_over).await;

        match &self.controls.borrow().run {
            Run::Left(report) | Run::Ended(report) => report.clone(),
            _ => None,
        }
    }
}

impl Drop for RequestedShutdown {
    fn drop(&mut self) {
        self.controls.modify(|controls| controls.waiting_commands -= 1);
    }
}
