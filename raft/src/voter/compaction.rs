//! The limit of the log: its older half is replaced by a snapshot. The younger half stays, so that a
//! follower that lags a little needs none.

use std::time::Duration;

use openraft::LogIdOptionExt;
use openraft::async_runtime::WatchReceiver;
use tokio::time::sleep;

use super::log::Log;
use super::machine::Machine;
use super::types::Types;

/// The default size of the log, in bytes.
pub(super) const LOG_SIZE: usize = 4 << 20;

/// The pause between two looks at the log.
const PAUSE: Duration = Duration::from_millis(250);

/// Keeps the log near that size.
pub(super) async fn compact(
    raft: &openraft::Raft<Types, Machine>,
    log: &Log,
    machine: &Machine,
    size: usize,
) -> ! {
    loop {
        sleep(PAUSE).await;
        // So a large state is not written more often than the log that it replaces.
        let limit = size.max(2 * machine.snapshot_len());
        let Some(last) = log.excess(limit) else { continue };
        let (snapshot, applied) = {
            let metrics = raft.metrics();
            let metrics = metrics.borrow_watched();
            (metrics.snapshot.index(), metrics.last_applied.index())
        };
        // These fail only when openraft has ended. It purges no more than the snapshot holds.
        if snapshot < applied.min(Some(last)) {
            let _ = raft.trigger().snapshot().await;
        }
        let _ = raft.trigger().purge_log(last).await;
        if let Some(purged) =
            snapshot.min(Some(last)).filter(|_| log.excess(limit.saturating_mul(2)).is_some())
        {
            log.set_overdue(purged);
        }
    }
}
