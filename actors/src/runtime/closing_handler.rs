//! Follows a removed handler while it works through the messages that the node has accepted for it.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::time::sleep;

/// The end is polled, so that the path of each message needs no further check.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The operations that remain possible on the queue of a removed handler.
pub(crate) trait ClosedQueue: Send + Sync {
    /// Returns whether the handler has finished its messages and gets no further ones.
    fn has_feed_ended(&self) -> bool;

    /// Fails the queued messages and those in flight. The handler skips those in its mailbox.
    fn revoke(&self);
}

/// A handler that accepts no further messages. Dropping this value has no effect on the handler.
#[derive(Clone, Default)]
pub struct ClosingHandler {
    /// Set when the handler leaves the table. The inner `None` means that the handler had already stopped.
    queue: Arc<OnceLock<Option<Arc<dyn ClosedQueue>>>>,
}

impl ClosingHandler {
    pub(crate) fn set_queue(&self, queue: Option<Arc<dyn ClosedQueue>>) {
        let _ = self.queue.set(queue);
    }

    /// Waits until the handler has finished its messages, or has stopped.
    pub async fn finished(&self) {
        while !self.has_finished() {
            sleep(POLL_INTERVAL).await;
        }
    }

    fn has_finished(&self) -> bool {
        let Some(queue) = self.queue.get() else { return false };
        queue.as_ref().is_none_or(|queue| queue.has_feed_ended())
    }

    /// Fails the unfinished messages. The handler skips those that it has not started.
    pub fn cancel(&self) {
        if let Some(Some(queue)) = self.queue.get() {
            queue.revoke();
        }
    }
}
