//! The rate limit of uploads, which applies while small messages are sent or received.

use std::time::Duration;

use tokio::task::yield_now;
use tokio::time::sleep;

use crate::runtime::Core;

/// Bytes of an upload between two looks at the other traffic.
const BURST: usize = 64 * 1024;

/// The pause of an upload when there is other traffic: the shortest that a timer can measure.
const REST: Duration = Duration::from_millis(1);

/// The rate of one end of an upload: without a limit while no small messages come or go over links,
/// and at most [`BURST`] bytes a millisecond while some do.
#[derive(Default)]
pub(super) struct UploadPace {
    bytes: usize,
    small: u64,
}

impl UploadPace {
    /// Waits as long as the pace demands after so many bytes.
    pub(super) async fn step(&mut self, core: &Core, bytes: usize) {
        self.bytes += bytes;
        if self.bytes >= BURST {
            self.bytes = 0;
            let small = core.counters.small();
            if std::mem::replace(&mut self.small, small) != small {
                return sleep(REST).await;
            }
        }
        // Other tasks have their turn even during a body without end.
        yield_now().await;
    }
}
