//! Waits until every reachable replica has received this replica's writes.

use std::time::Duration;

use actix_memberlist::shared_values::{FlushReport, MissingReason};
use tokio::time::Instant;

use super::error::SessionError;

/// Awaits the `flush` of a shared map or set, which must have the given timeout.
///
/// A flush ends early without a replica that is suspect or has stalled. Such a replica counts as unreachable,
/// because it would otherwise fail every login on the healthy replicas.
///
/// # Errors
/// - [`SessionError::Unconfirmed`] if a replica has refused the writes, or the timeout has elapsed.
/// - [`SessionError::Unsynced`] if this replica is not synced.
/// - [`SessionError::Unsaved`] if the only fault is that this replica could not save the writes.
pub(super) async fn confirm(
    timeout: Duration,
    flush: impl Future<Output = FlushReport>,
) -> Result<(), SessionError> {
    let deadline = Instant::now() + timeout;
    let report = flush.await;

    // If the local disk has used up the time, that is not the fault of a replica that has stalled.
    let has_timed_out = Instant::now() >= deadline && report.save_error.is_none();
    for (replica, reason) in report.missing {
        // A flush that ends before its deadline has given up on the replica because that replica is unreachable.
        let is_unreachable = reason == MissingReason::Timeout && !has_timed_out;
        if !is_unreachable {
            return Err(SessionError::Unconfirmed { replica, reason });
        }
    }

    if !report.sync_state.is_synced() {
        return Err(SessionError::Unsynced);
    }
    match report.save_error {
        Some(error) => Err(SessionError::Unsaved(error)),
        None => Ok(()),
    }
}
