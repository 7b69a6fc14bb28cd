//! Waits until every reachable replica has received this replica's writes.

use std::time::Duration;

use actix_memberlist::{FlushReport, MissingReason};
use tokio::time::Instant;

use super::error::SessionError;

/// Awaits a `flush` that has the given timeout, and returns an error if a replica has refused the writes or the timeout
/// has elapsed. Otherwise returns the error of saving the writes on this replica, if any.
///
/// A flush ends early without a replica that is suspect or has stalled. Such a replica counts as unreachable,
/// because it would otherwise fail every login on the healthy replicas.
pub(super) async fn confirm(
    timeout: Duration,
    flush: impl Future<Output = FlushReport>,
) -> Result<Option<String>, SessionError> {
    let deadline = Instant::now() + timeout;
    let report = flush.await;
    // A slow local disk is not the fault of a replica that has stalled.
    let is_late = Instant::now() >= deadline && report.save_error.is_none();
    match report.missing.into_iter().find(|(_, reason)| is_late || *reason != MissingReason::Timeout) {
        Some((replica, reason)) => Err(SessionError::Unconfirmed { replica, reason }),
        None if report.sync_state.is_synced() => Ok(report.save_error),
        None => Err(SessionError::Unsynced),
    }
}
