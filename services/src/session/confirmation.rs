//! Waits until every reachable replica has received this replica's writes.

use std::time::Duration;

use actix_memberlist::{Cluster, FlushReport, MissingReason};
use tokio::time::Instant;

use super::SessionError;

/// Runs `flush` with the given timeout, and returns an error if a replica has refused the writes or the timeout
/// has elapsed.
///
/// A flush ends early without a replica that is suspect or has stalled. Such a replica counts as unreachable,
/// because it would otherwise fail every login on the healthy replicas.
pub(super) async fn confirm(
    node: &Cluster,
    timeout: Duration,
    flush: impl AsyncFnOnce(Duration) -> FlushReport,
) -> Result<(), SessionError> {
    let deadline = Instant::now() + timeout;
    let report = flush(timeout).await;
    if !node.is_running() {
        return Err(SessionError::Stopped);
    }
    let is_late = Instant::now() >= deadline;
    match report.missing.into_iter().find(|(_, reason)| is_late || *reason != MissingReason::Timeout) {
        Some((replica, reason)) => Err(SessionError::Unconfirmed { replica, reason }),
        None if report.sync_state.is_synced() => Ok(()),
        None => Err(SessionError::Unsynced),
    }
}
