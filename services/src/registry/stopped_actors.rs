//! Logs the actors that stop while they are registered, whether normally or by a panic.

use std::time::Duration;

use actix_memberlist::internal::{LogLimiter, now};

use super::entry::Entry;

/// The length of the rate-limiting window for log lines about stopped actors. The limit is needed because an
/// application may start an actor per user.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The maximum number of stopped actors that are logged per `LOG_INTERVAL`.
const MAX_LINES: u32 = 10;

/// A rate-limited log of stopped actors.
pub(crate) struct StoppedActors {
    limiter: LogLimiter,
}

impl Default for StoppedActors {
    fn default() -> Self {
        Self { limiter: LogLimiter::new(MAX_LINES, LOG_INTERVAL) }
    }
}

impl StoppedActors {
    /// Logs that a local actor has stopped. If the rate limit is exceeded, the line is suppressed, and the
    /// next logged line reports the number of suppressed lines.
    pub(crate) fn log(&self, entry: &Entry) {
        let Some(left_out) = self.limiter.allow("stopped", now()) else { return };
        tracing::info!(
            node = %entry.node().name(),
            name = %entry.name(),
            kind = entry.kind(),
            left_out,
            "registered actor stopped; removing its entry"
        );
    }
}
