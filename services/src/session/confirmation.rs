//! Waits until every reachable replica has this replica's writes.

use std::time::Duration;

use actix_memberlist::{Cluster, FlushReport, MemberState, MissingReason, NodeId};
use tokio::time::{Instant, sleep};

use super::SessionError;

/// The time after which the failure detector is consulted about replicas that have not confirmed.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(250);

/// A flush returns immediately while the last request to a replica has failed.
const RETRY_BACKOFF: Duration = Duration::from_millis(20);

/// Flushes until each replica has confirmed, has left or is suspected. A single flush is not enough, because it reports
/// a replica that has just crashed or is leaving as missing until the membership reflects that.
pub(super) async fn confirm(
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
        let missing = report.missing.into_iter().filter(|(replica, _)| is_alive(node, replica));
        // A refusal comes first, because waiting does not resolve it.
        let error = match missing.min_by_key(|(_, reason)| *reason == MissingReason::Timeout) {
            None if report.sync_state.is_synced() => return Ok(()),
            None => SessionError::Unsynced,
            Some((replica, reason @ MissingReason::Timeout)) => SessionError::Unconfirmed { replica, reason },
            Some((replica, reason)) => return Err(SessionError::Unconfirmed { replica, reason }),
        };
        if Instant::now() + RETRY_BACKOFF >= deadline {
            return Err(error);
        }
        sleep(RETRY_BACKOFF).await;
    }
}

/// A replica that is not in the view yet counts as alive, because it has just joined.
fn is_alive(node: &Cluster, replica: &NodeId) -> bool {
    let view = node.view();
    let member = view.get(replica.name()).filter(|member| member.id == *replica);
    member.is_none_or(|member| member.state == MemberState::Alive)
}
