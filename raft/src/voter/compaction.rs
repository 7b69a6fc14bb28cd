//! Log compaction. The older half of the log is replaced by a snapshot. The newer half is kept, so that a
//! slightly lagging follower does not need a snapshot.

use std::time::Duration;

use openraft::LogIdOptionExt;
use openraft::async_runtime::WatchReceiver;
use tokio::time::sleep;

use super::log::Log;
use super::machine::Machine;
use super::types::Types;

/// The default log size at which compaction starts, in bytes.
pub(super) const LOG_SIZE: usize = 4 << 20;

/// Interval between checks of the log size.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Compacts the Raft log whenever necessary to keep its size close to `size` bytes.
pub(super) async fn compact(
    raft: &openraft::Raft<Types, Machine>,
    log: &Log,
    machine: &Machine,
    size: usize,
) -> ! {
    loop {
        sleep(CHECK_INTERVAL).await;

        // Scale the limit with the snapshot, so that snapshots do not write more bytes than the log they
        // replace.
        let limit = size.max(2 * machine.snapshot_len());
        let Some(last_to_purge) = log.excess(limit) else { continue };
        let (last_in_snapshot, last_applied) = {
            let metrics = raft.metrics();
            let metrics = metrics.borrow_watched();
            (metrics.snapshot.index(), metrics.last_applied.index())
        };

        // openraft never purges beyond the snapshot, and a snapshot covers only applied entries. `None` precedes
        // every index.
        let needs_snapshot = last_in_snapshot < last_applied.min(Some(last_to_purge));

        // These calls fail only if openraft has stopped.
        if needs_snapshot {
            let _ = raft.trigger().snapshot().await;
        }
        let _ = raft.trigger().purge_log(last_to_purge).await;

        // openraft postpones the purge while a lagging follower needs the entries. Once the log has reached twice
        // the limit, stop replicating them, so that the follower gets a snapshot and the purge can proceed.
        if let Some(last_in_snapshot) = last_in_snapshot
            && log.excess(limit.saturating_mul(2)).is_some()
        {
            log.set_overdue(last_in_snapshot.min(last_to_purge));
        }
    }
}
