//! Exponential backoff after socket errors, which prevents a persistent failure from keeping the thread busy.

use std::time::Duration;

use memberlist_protocol::internal::Backoff;
use tokio::time::Instant;

/// The initial backoff delay after a socket error. The delay doubles after each further error, up to
/// [`MAX_BACKOFF`].
const INITIAL_BACKOFF: Duration = Duration::from_millis(5);

const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// The backoff for one operation, either reading datagrams or accepting streams.
pub(super) struct ErrorBackoff {
    /// The time at which the current backoff delay ends.
    pub(super) until: Option<Instant>,
    delays: Backoff,
}

impl Default for ErrorBackoff {
    fn default() -> Self {
        Self { until: None, delays: Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF) }
    }
}

impl ErrorBackoff {
    pub(super) fn is_over(&self) -> bool {
        self.until.is_none_or(|until| until <= Instant::now())
    }

    /// Starts a delay that is twice as long as the previous delay.
    pub(super) fn on_error(&mut self) {
        self.until = Some(Instant::now() + self.delays.next_delay());
    }

    /// Clears an expired delay, but remembers its length so that the next delay is doubled.
    pub(super) fn clear_expired(&mut self) {
        if self.is_over() {
            self.until = None;
        }
    }

    /// Resets the backoff after a success.
    pub(super) fn reset(&mut self) {
        *self = Self::default();
    }
}
