//! Waits until every reachable replica has received this replica's writes.

use std::sync::Mutex;
use std::time::Duration;

use actix_memberlist::internal::{SortedSet, lock};
use actix_memberlist::{Cluster, FlushReport, MemberState, MissingReason, NodeId};
use tokio::time::{Instant, sleep};

use super::SessionError;

/// The timeout for one flush, which waits for the other replicas to confirm a write. After each flush, the
/// session store checks whether the replicas that have not confirmed are still alive.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(250);

/// The delay between flushes. It prevents a busy loop, because a flush returns immediately if the last
/// request to a replica failed.
const RETRY_BACKOFF: Duration = Duration::from_millis(20);

#[derive(Default)]
pub(super) struct Confirmations {
    /// The replicas that failed to confirm a write in time and have confirmed nothing since. Writes do not
    /// wait for these replicas.
    ///
    /// The failure detector does not notice a single broken link between two replicas. Without this set,
    /// every write on both replicas would fail.
    unresponsive: Mutex<SortedSet<NodeId>>,
}

impl Confirmations {
    /// Flushes the session writes until every reachable replica has confirmed them.
    ///
    /// A single flush is not enough. A replica may have just crashed, or may be leaving. Each flush reports
    /// that replica as missing until the membership view is updated.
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

    /// Returns the reachable replicas whose confirmation is still outstanding. Returns an error if a replica
    /// has rejected the write, because waiting longer would not help.
    fn awaited_replicas(&self, node: &Cluster, report: &FlushReport) -> Result<Vec<NodeId>, SessionError> {
        let mut unresponsive = lock(&self.unresponsive);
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
        lock(&self.unresponsive).extend(awaited);
        SessionError::Unconfirmed { replica: first, reason: MissingReason::Timeout }
    }
}

/// Returns whether a replica is alive. A replica that is not in the membership view yet is assumed to be
/// alive, because it must have just joined.
fn is_alive(node: &Cluster, replica: &NodeId) -> bool {
    let view = node.view();
    let member = view.get(replica.name()).filter(|member| member.id == *replica);
    member.is_none_or(|member| member.state == MemberState::Alive)
}
