//! Throttles uploads while small messages are being sent or received.

use std::time::Duration;

use tokio::task::yield_now;
use tokio::time::sleep;

use crate::runtime::Core;

/// Number of bytes that an upload transfers before it checks again whether links are carrying small messages.
const BURST_BYTES: usize = 64 * 1024;

/// Delay after each burst of upload data while links are carrying small messages. This is the shortest delay
/// that a timer supports.
const THROTTLE_DELAY: Duration = Duration::from_millis(1);

/// The rate limiter for one end of an upload. While links carry small messages, the upload is limited to
/// [`BURST_BYTES`] per millisecond. Otherwise, it is unlimited.
#[derive(Default)]
pub(super) struct UploadPace {
    bytes_in_burst: usize,
    /// The node's count of small messages at the end of the previous burst.
    small_messages: u64,
}

impl UploadPace {
    /// Records that `bytes` more bytes of the upload were transferred, and sleeps if the rate limit requires
    /// it.
    pub(super) async fn step(&mut self, core: &Core, bytes: usize) {
        self.bytes_in_burst += bytes;
        if self.bytes_in_burst >= BURST_BYTES {
            self.bytes_in_burst = 0;
            let previous_count = self.small_messages;
            self.small_messages = core.counters.non_bulk_messages();
            let has_small_traffic = self.small_messages != previous_count;
            if has_small_traffic {
                sleep(THROTTLE_DELAY).await;
                return;
            }
        }

        // Always yield, so that an endless body cannot starve other tasks.
        yield_now().await;
    }
}
