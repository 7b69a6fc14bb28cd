//! Throttles uploads while small messages are being sent or received.

use std::time::Duration;

use tokio::task::yield_now;
use tokio::time::sleep;

use crate::runtime::Core;

/// Number of bytes that an upload transfers before it checks again whether links are carrying small messages.
const BURST: usize = 64 * 1024;

/// Delay after each burst of upload data while links are carrying small messages. This is the shortest delay
/// that a timer supports.
const THROTTLE_DELAY: Duration = Duration::from_millis(1);

/// The rate limiter for one end of an upload. While links carry small messages, the upload is limited to
/// [`BURST`] bytes per millisecond. Otherwise, it is unlimited.
#[derive(Default)]
pub(super) struct UploadPace {
    bytes: usize,
    small: u64,
}

impl UploadPace {
    /// Records that `bytes` more bytes of the upload were transferred, and sleeps if the rate limit requires
    /// it.
    pub(super) async fn step(&mut self, core: &Core, bytes: usize) {
        self.bytes += bytes;
        if self.bytes >= BURST {
            self.bytes = 0;
            let small = core.counters.small();
            if std::mem::replace(&mut self.small, small) != small {
                return sleep(THROTTLE_DELAY).await;
            }
        }
        // Always yield, so that an endless body cannot starve other tasks.
        yield_now().await;
    }
}
