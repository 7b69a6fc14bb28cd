//! Counts the connections that a link has replaced because they stalled, that is, because the peer was unresponsive.
//!
//! A slow path can look like a dead connection. The link therefore doubles its timeout whenever a replacement has
//! not helped, so that every message eventually gets enough time.
//!
//! If a link's main connection stalls, its bulk connection, which carries large messages, is replaced along with it.

use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

use tokio::sync::Notify;

/// Maximum number of times that a bulk transfer starts again. On a slow path, the transfer itself may be what stalls
/// the main connection.
const MAX_BULK_REPLACEMENTS: u32 = 3;

#[derive(Default)]
pub(crate) struct Stalls {
    /// The number of consecutive main connections that stalled before a resent message was acknowledged.
    without_progress: AtomicU32,
    /// The number of stalls since the last acknowledgement on the bulk connection.
    during_bulk_transfer: AtomicU32,
    main_stalled: Notify,
}

impl Stalls {
    /// Returns the factor for the timeout of the next main connection.
    pub(crate) fn timeout_factor(&self) -> u32 {
        2_u32.saturating_pow(self.without_progress.load(Relaxed))
    }

    /// Records that the main connection has stalled, and notifies the bulk connection. `has_progressed` is false if the
    /// main connection was resending messages, and none of them was acknowledged.
    pub(crate) fn record(&self, has_progressed: bool) {
        let count = if has_progressed { 0 } else { self.without_progress.load(Relaxed).saturating_add(1) };
        self.without_progress.store(count, Relaxed);
        self.main_stalled.notify_waiters();
    }

    /// Waits until the bulk connection must be replaced, because whatever stalled the main connection has probably
    /// stalled both.
    pub(crate) async fn bulk_stalled(&self) {
        loop {
            self.main_stalled.notified().await;
            let earlier_stalls = self.during_bulk_transfer.fetch_add(1, Relaxed);
            if earlier_stalls < MAX_BULK_REPLACEMENTS {
                return;
            }
        }
    }

    /// Records that the peer has acknowledged a message on the bulk connection.
    pub(crate) fn bulk_acknowledged(&self) {
        self.during_bulk_transfer.store(0, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn stalls_without_progress_double_the_timeout_and_eventually_spare_the_bulk_connection() {
        let stalls = Stalls::default();
        let stall = |has_progressed| {
            let mut replaced = pin!(stalls.bulk_stalled());
            assert!(replaced.as_mut().now_or_never().is_none());
            stalls.record(has_progressed);
            (stalls.timeout_factor(), replaced.now_or_never().is_some())
        };
        assert_eq!([false; 4].map(stall), [(2, true), (4, true), (8, true), (16, false)]);

        stalls.bulk_acknowledged();
        assert_eq!(stall(true), (1, true));
    }
}
