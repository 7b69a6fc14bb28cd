//! Counts the connections that a link has replaced because the peer was silent.
//!
//! A slow path can look like a dead connection. The link therefore becomes more patient whenever a replacement has
//! not helped, so that every message eventually gets enough time.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};

use tokio::sync::Notify;

#[derive(Default)]
pub(crate) struct Stalls {
    /// The number of consecutive main connections that stalled before a message was acknowledged.
    without_progress: AtomicU32,
    /// Whether the bulk connection has been replaced since its last acknowledgement.
    is_bulk_replaced: AtomicBool,
    main_stalled: Notify,
}

impl Stalls {
    /// Returns the factor for the timeout of the next main connection.
    pub(crate) fn timeout_factor(&self) -> u32 {
        2_u32.saturating_pow(self.without_progress.load(Relaxed))
    }

    /// Records that the main connection has stalled.
    pub(crate) fn record(&self, has_progressed: bool) {
        let count = if has_progressed { 0 } else { self.without_progress.load(Relaxed).saturating_add(1) };
        self.without_progress.store(count, Relaxed);
        self.main_stalled.notify_waiters();
    }

    /// Waits until the bulk connection must be replaced, because whatever stalled the main connection has probably
    /// stalled both.
    pub(crate) async fn bulk_stalled(&self) {
        self.main_stalled.notified().await;
        while self.is_bulk_replaced.swap(true, Relaxed) {
            self.main_stalled.notified().await;
        }
    }

    pub(crate) fn bulk_acknowledged(&self) {
        self.is_bulk_replaced.store(false, Relaxed);
    }
}
