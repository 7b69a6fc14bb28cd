//! Publishes the replica's [`Phase`](crate::Phase), which peers read from its member record.
//!
//! ```text
//!  Starting ──► Serving ──► Leaving
//! ```
//!
//! A leave that is cancelled, or followed by a join, returns to the earlier phase.

use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::cluster::handle::HandleContext;
use crate::cluster::leave::command;
use crate::cluster::life::Stage;
use crate::cluster::readiness::peek_eligibility;
use crate::cluster::{Cluster, WeakCluster};
use crate::context::actor_messages::ToState;
use crate::public_types::readiness::Eligibility;
use crate::runtime::Restarts;
use crate::runtime::intake::CountGuard;

/// How long a new node waits for the application to create a `GracefulShutdown`, or to register its handlers.
const STARTUP_GRACE: Duration = Duration::from_secs(1);

/// The join state and the readiness checks announce no changes.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Spawns the task that ends the phase `Starting`.
pub(crate) fn serve_once_started(cluster: &Cluster) {
    let node = cluster.node();
    let cluster = cluster.downgrade();
    let task = Restarts::new(&node.core, "phase").run_send_task(move || {
        let cluster = cluster.clone();
        Box::pin(async move { _ = wait_and_serve(cluster).await })
    });
    let _ = node.spawn(task);
}

/// Returns `None` if the application has dropped the node.
async fn wait_and_serve(cluster: WeakCluster) -> Option<()> {
    let mut life = cluster.upgrade()?.node().life.follow();
    let _ = timeout(STARTUP_GRACE, life.until(|life| life.startup != Stage::New)).await;

    while peek_eligibility(&cluster.upgrade()?) > Eligibility::Drained {
        tokio::select! {
            biased;
            Ok(()) = life.changed() => {}
            () = sleep(POLL_INTERVAL) => {}
        }
    }

    let cluster = cluster.upgrade()?;
    cluster.node().core.intake.note_started();
    cluster.node().publish_phase();
    Some(())
}

impl HandleContext {
    fn publish_phase(&self) {
        let (responder, _) = oneshot::channel();
        let _ = self.shared.mailboxes.state.push_unbounded(ToState::PublishPhase { responder });
    }

    /// Enters the phase `Leaving`, in which the messages of peers are refused, until the guard is dropped.
    pub(super) async fn refuse_messages(&self) -> MessagesRefused<'_> {
        let guard = MessagesRefused { node: self, _refusal: self.core.intake.refuse() };
        command(&self.shared.mailboxes.state, |responder| ToState::PublishPhase { responder }).await;
        guard
    }
}

pub(super) struct MessagesRefused<'a> {
    node: &'a HandleContext,
    _refusal: CountGuard<'a>,
}

impl Drop for MessagesRefused<'_> {
    fn drop(&mut self) {
        // The leave runs on NodeState's thread, so that actor reads the phase after the refusal has ended.
        self.node.publish_phase();
    }
}
