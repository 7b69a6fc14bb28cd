//! Logs the actors that stop while they are registered, whether normally or by a panic.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use super::entry::Entry;
use super::state::now;

/// The length of the rate-limiting window for log lines about stopped actors. The limit is needed because an
/// application may start an actor per user.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The maximum number of stopped actors that are logged per `LOG_INTERVAL`.
const MAX_LINES: u32 = 10;

#[derive(Default)]
struct Lines {
    since: Option<Instant>,
    written: u32,
    left_out: u64,
}

/// A rate-limited log of stopped actors.
#[derive(Default)]
pub(crate) struct StoppedActors(Mutex<Lines>);

impl StoppedActors {
    /// Logs that a local actor has stopped. If the rate limit is exceeded, the line is suppressed, and the
    /// next logged line reports the number of suppressed lines.
    pub(crate) fn log(&self, entry: &Entry) {
        let (now, mut lines) = (now(), self.0.lock().unwrap_or_else(PoisonError::into_inner));
        if lines.since.is_none_or(|since| now.saturating_duration_since(since) >= LOG_INTERVAL) {
            (lines.since, lines.written) = (Some(now), 0);
        }
        if lines.written == MAX_LINES {
            lines.left_out += 1;
            return;
        }
        lines.written += 1;
        let left_out = std::mem::take(&mut lines.left_out);
        drop(lines);
        let (node, name, kind) = (entry.node().name(), entry.name(), entry.kind());
        tracing::info!(node, %name, kind, left_out, "registered actor stopped; removing its entry");
    }
}
