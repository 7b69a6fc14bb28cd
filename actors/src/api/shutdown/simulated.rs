//! Lets a `TestCluster` take the place of the operating system's signals.

use std::sync::{Arc, Mutex, Weak};

use memberlist_protocol::internal::lock;

use super::{Progress, begin};
use crate::api::cluster::Cluster;
use crate::api::leave::LeaveReport;
use crate::runtime::Latest;

/// The state of the call to `GracefulShutdown::run`.
#[derive(Clone, Default)]
pub(super) enum Run {
    #[default]
    NotCalled,
    InProgress,
    Ended(Option<LeaveReport>),
}

/// The shutdown that listens for the signals of one simulated process.
#[derive(Default)]
pub(crate) struct SimulatedSignals(Mutex<Weak<Latest<Progress>>>);

impl SimulatedSignals {
    pub(super) fn listen(&self, progress: &Arc<Latest<Progress>>) {
        *lock(&self.0) = Arc::downgrade(progress);
    }
}

/// Sends SIGTERM to the application's `GracefulShutdown`, and returns the report of its leave. Returns `None`
/// immediately if no shutdown is being run.
pub(crate) async fn terminate(node: &Cluster) -> Option<LeaveReport> {
    let progress = lock(&node.node().simulated_signals.get()?.0).upgrade()?;
    begin(node, &progress);
    let _ = progress.follow().until(|progress| !matches!(progress.run, Run::InProgress)).await;
    let run = progress.borrow().run.clone();
    if let Run::Ended(report) = run { report } else { None }
}
