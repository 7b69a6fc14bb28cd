//! Captures the application's log, so that operators can read it remotely.

use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::sync::{Arc, Mutex, OnceLock};

use actix_memberlist::internal::lock;
use tokio::sync::broadcast;
use tracing::level_filters::LevelFilter;
use tracing::{Level, Metadata, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::reload;

use crate::warnings::Warnings;

/// Maximum number of lines kept.
const MAX_LINES: usize = 1000;

/// Maximum length of a line, in bytes. Longer lines are truncated.
const MAX_LINE_LEN: usize = 4096;

/// Maximum number of lines buffered for a slow reader.
const READER_CAPACITY: usize = 1024;

/// A log buffer that lets operators read and follow the application's log remotely.
///
/// The buffer keeps the last 1,000 lines at `info` level and above. Readers can also follow this library's
/// `debug` and `trace` lines. The application's own log output is not affected.
///
/// ```
/// use actix_memberlist_admin::LogLines;
/// use tracing_subscriber::prelude::*;
///
/// let lines = LogLines::default();
/// tracing_subscriber::registry().with(lines.layer()).init();
/// // Then: Admin::new(&node)?.with_logs(&lines)
/// ```
#[derive(Clone, Debug, Default)]
pub struct LogLines(Arc<Lines>);

struct Lines {
    kept: Mutex<VecDeque<LogLine>>,
    warnings: Warnings,
    live: broadcast::Sender<LogLine>,
    /// The log levels requested by the clients that are currently following the log.
    wanted: Mutex<Vec<LevelFilter>>,
    set_level: OnceLock<Box<dyn Fn(LevelFilter) + Send + Sync>>,
}

impl Default for Lines {
    fn default() -> Self {
        let (kept, warnings, wanted, set_level) = Default::default();
        Self { kept, warnings, live: broadcast::Sender::new(READER_CAPACITY), wanted, set_level }
    }
}

impl fmt::Debug for Lines {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lines").field("kept", &lock(&self.kept).len()).finish_non_exhaustive()
    }
}

#[derive(Clone, Debug)]
pub(crate) struct LogLine {
    pub(crate) level: Level,
    pub(crate) text: Arc<str>,
}

/// Returns the log filter for the level that a reader requested.
///
/// At `debug` and `trace` level, the filter admits only this library's lines. Without this restriction, the
/// web server would write a new log line for every line that it sends to a reader.
fn targets(level: LevelFilter) -> Targets {
    let own = level.max(LevelFilter::INFO);
    Targets::new()
        .with_default(LevelFilter::INFO)
        .with_target("actix_memberlist", own)
        .with_target("memberlist", own)
}

impl LogLines {
    /// Returns the layer that captures log lines. Add the layer to exactly one `tracing` subscriber.
    pub fn layer<S>(&self) -> impl Layer<S> + use<S>
    where
        S: Subscriber + for<'a> LookupSpan<'a>,
    {
        let (filter, handle) = reload::Layer::new(targets(LevelFilter::INFO));
        // This fails only if the subscriber was dropped.
        let set = move |level| drop(handle.reload(targets(level)));
        let _ = self.0.set_level.set(Box::new(set));
        let lines = tracing_subscriber::fmt::layer().with_ansi(false).with_writer(self.clone());
        // Directly on a registry, the last layer sets the maximum level, so it must be the more verbose one.
        self.0.warnings.clone().with_filter(LevelFilter::WARN).and_then(lines.with_filter(filter))
    }

    /// Returns the buffered lines and a reader for new lines, both filtered by `level`.
    pub(crate) fn follow(&self, level: LevelFilter) -> (Vec<LogLine>, LogReader) {
        lock(&self.0.wanted).push(level);
        self.set_level();
        let kept = lock(&self.0.kept);
        let reader = LogReader { lines: self.clone(), level, live: self.0.live.subscribe() };
        (kept.iter().filter(|line| line.level <= level).cloned().collect(), reader)
    }

    pub(crate) fn warnings(&self) -> &Warnings {
        &self.0.warnings
    }

    fn set_level(&self) {
        let level = lock(&self.0.wanted).iter().copied().max().unwrap_or(LevelFilter::INFO);
        if let Some(set) = self.0.set_level.get() {
            set(level);
        }
    }

    fn add(&self, level: Level, line: &[u8]) {
        let line = String::from_utf8_lossy(&line[..line.len().min(MAX_LINE_LEN)]);
        let line = LogLine { level, text: line.trim_end().into() };
        // Send while holding the lock, so that a new reader misses no line between the buffer and the live
        // stream.
        let mut kept = lock(&self.0.kept);
        if level <= Level::INFO {
            if kept.len() == MAX_LINES {
                kept.pop_front();
            }
            kept.push_back(line.clone());
        }
        let _ = self.0.live.send(line);
    }
}

/// A subscription to new log lines.
pub(crate) struct LogReader {
    lines: LogLines,
    level: LevelFilter,
    live: broadcast::Receiver<LogLine>,
}

impl LogReader {
    /// Returns the next line, or the number of lines skipped if the reader fell behind.
    pub(crate) async fn next(&mut self) -> Result<LogLine, u64> {
        loop {
            match self.live.recv().await {
                Ok(line) if line.level <= self.level => return Ok(line),
                Ok(_) => {}
                Err(broadcast::error::RecvError::Lagged(missed)) => return Err(missed),
                // `self.lines` owns the sender, so the channel never closes.
                Err(broadcast::error::RecvError::Closed) => std::future::pending().await,
            }
        }
    }
}

impl Drop for LogReader {
    fn drop(&mut self) {
        let mut wanted = lock(&self.lines.0.wanted);
        if let Some(place) = wanted.iter().position(|level| *level == self.level) {
            wanted.swap_remove(place);
        }
        drop(wanted);
        self.lines.set_level();
    }
}

/// Writes one formatted line to [`LogLines`].
pub struct LineWriter(LogLines, Level);

impl fmt::Debug for LineWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("LineWriter").field(&self.1).finish()
    }
}

impl io::Write for LineWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0.add(self.1, line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for LogLines {
    type Writer = LineWriter;

    fn make_writer(&'a self) -> LineWriter {
        LineWriter(self.clone(), Level::INFO)
    }

    fn make_writer_for(&'a self, line: &Metadata<'_>) -> LineWriter {
        LineWriter(self.clone(), *line.level())
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::prelude::*;

    use super::*;

    #[test]
    fn layer_enables_info_lines_on_a_plain_registry() {
        let subscriber = tracing_subscriber::registry().with(LogLines::default().layer());
        assert_eq!(Subscriber::max_level_hint(&subscriber), Some(LevelFilter::INFO));
    }

    #[test]
    fn debug_lines_are_recorded_only_while_followed() {
        let lines = LogLines::default();
        let subscriber = tracing_subscriber::registry().with(lines.layer());
        actix::System::new().block_on(async {
            let _guard = tracing::subscriber::set_default(subscriber);
            tracing::info!(n = 1, "first");
            tracing::debug!("nobody reads it");
            let (kept, mut reader) = lines.follow(LevelFilter::DEBUG);
            assert!(kept.len() == 1 && kept[0].text.contains("first"), "{kept:?}");
            tracing::debug!(target: "actix_memberlist::x", "read");
            tracing::debug!(target: "actix_http", "about that line");
            tracing::warn!("last");
            assert!(reader.next().await.unwrap().text.contains("read"));
            assert!(reader.next().await.unwrap().text.contains("last"));
            drop(reader);
            assert!(lock(&lines.0.wanted).is_empty());
            for n in 0..2 * MAX_LINES {
                tracing::info!(n, "{}", "x".repeat(10_000));
            }
            let (kept, _reader) = lines.follow(LevelFilter::INFO);
            assert!(kept.len() == MAX_LINES && kept.iter().all(|line| line.text.len() <= MAX_LINE_LEN));
        });
    }
}
