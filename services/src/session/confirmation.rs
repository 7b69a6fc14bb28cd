//! Waits until every reachable replica has this replica's writes.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use actix_memberlist::{Cluster, FlushReport, MemberState, MissingReason, NodeId};
use tokio::time::{Instant, sleep};

use super::SessionError;

/// The time after which the failure detector is consulted about replicas that have not confirmed.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(250);

/// A flush returns immediately while the last request to a replica has failed.
const RETRY_BACKOFF: Duration = Duration::from_millis(20);

#[derive(Default)]
pub(super) struct Confirmations {
    /// The replicas that have let a write time out, and have confirmed nothing since. If only the path between two
    /// replicas is cut, the failure detector suspects neither, and every write on both would fail.
    unresponsive: Mutex<BTreeSet<NodeId>>,
}

impl Confirmations {
    /// Flushes until each replica has confirmed, has left or is unreachable. A single flush is not enough, because it
    /// reports a replica that has just crashed or is leaving as missing until the membership reflects that.
    pub(super) async fn wait(
        &self,
        node: &Cluster,
        timeout: Duration,
        flush: impl AsyncFn(Duration) -> FlushReport,
    ) -> Result<(), SessionError> {
        let deadline = Instant::now() + timeout;
        loop {
            let report = flush(FLUSH_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()))).await;
            if !node.is_running() {
                return Err(SessionError::Stopped);
            }
            let awaited = self.awaited_replicas(node, &report)?;
            if awaited.is_empty() && report.sync_state.is_synced() {
                return Ok(());
            }
            if Instant::now() + RETRY_BACKOFF >= deadline {
                return Err(self.give_up(awaited));
            }
            sleep(RETRY_BACKOFF).await;
        }
    }

    /// Returns the reachable replicas that may still confirm. A refusal is an error, because waiting does not resolve it.
    fn awaited_replicas(&self, node: &Cluster, report: &FlushReport) -> Result<Vec<NodeId>, SessionError> {
        let mut unresponsive = self.unresponsive.lock().unwrap_or_else(PoisonError::into_inner);
        unresponsive.retain(|replica| report.missing.iter().any(|(missing, _)| missing == replica));
        let mut awaited = Vec::new();
        for (replica, reason) in report.missing.iter().filter(|(replica, _)| is_alive(node, replica)) {
            if *reason != MissingReason::Timeout {
                return Err(SessionError::Unconfirmed { replica: replica.clone(), reason: *reason });
            }
            if !unresponsive.contains(replica) {
                awaited.push(replica.clone());
            }
        }
        Ok(awaited)
    }

    fn give_up(&self, awaited: Vec<NodeId>) -> SessionError {
        let Some(first) = awaited.first().cloned() else { return SessionError::Unsynced };
        for replica in &awaited {
            tracing::warn!(%replica, "a replica does not confirm sessions; it counts as unreachable until it does");
        }
        self.unresponsive.lock().unwrap_or_else(PoisonError::into_inner).extend(awaited);
        SessionError::Unconfirmed { replica: first, reason: MissingReason::Timeout }
    }
}

/// Returns whether a replica is alive. A replica that is not in the view yet counts as alive, because it has
/// just joined.
fn is_alive(node: &Cluster, replica: &NodeId) -> bool {
    let view = node.view();
    let member = view.get(replica.name()).filter(|member| member.id == *replica);
    member.is_none_or(|member| member.state == MemberState::Alive)
}
