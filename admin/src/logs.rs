//! Captures the application's log, so that operators can read it remotely.
//!
//! A reader first receives the recent lines from a buffer, and then follows new lines. The `debug` and `trace`
//! levels are enabled only while a reader requests them.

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
pub struct LogLines {
    shared: Arc<Lines>,
}

/// The state that all clones of a [`LogLines`] share.
struct Lines {
    /// The most recent lines at `info` level and above, oldest first.
    buffer: Mutex<VecDeque<LogLine>>,
    warnings: Warnings,
    /// Sends each new line to the readers.
    new_lines: broadcast::Sender<LogLine>,
    /// The log level of each reader that is currently following the log.
    reader_levels: Mutex<Vec<LevelFilter>>,
    /// Changes the level that the `tracing` layer captures. It is set when the layer is created.
    set_level: OnceLock<Box<dyn Fn(LevelFilter) + Send + Sync>>,
}

impl Default for Lines {
    fn default() -> Self {
        Self {
            buffer: Mutex::default(),
            warnings: Warnings::default(),
            new_lines: broadcast::Sender::new(READER_CAPACITY),
            reader_levels: Mutex::default(),
            set_level: OnceLock::new(),
        }
    }
}

impl fmt::Debug for Lines {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lines").field("kept", &lock(&self.buffer).len()).finish_non_exhaustive()
    }
}

#[derive(Clone, Debug)]
pub(crate) struct LogLine {
    pub(crate) level: Level,
    pub(crate) text: Arc<str>,
}

impl LogLine {
    /// Returns whether `filter` admits this line. In `tracing`, a more verbose level compares as greater.
    fn passes(&self, filter: LevelFilter) -> bool {
        self.level <= filter
    }
}

/// Returns the log filter for the level that a reader requested.
///
/// At `debug` and `trace` level, the filter admits only this library's lines. Without this restriction, the
/// web server would write a new log line for every line that it sends to a reader.
fn filter_for(level: LevelFilter) -> Targets {
    // The buffer needs the `info` lines, even if the reader wants less.
    let library_level = level.max(LevelFilter::INFO);
    Targets::new()
        .with_default(LevelFilter::INFO)
        .with_target("actix_memberlist", library_level)
        .with_target("memberlist", library_level)
}

impl LogLines {
    /// Returns the layer that captures log lines. Add the layer to exactly one `tracing` subscriber.
    pub fn layer<S>(&self) -> impl Layer<S> + use<S>
    where
        S: Subscriber + for<'a> LookupSpan<'a>,
    {
        let (filter, filter_handle) = reload::Layer::new(filter_for(LevelFilter::INFO));
        let set_level = move |level| {
            // This fails only if the subscriber was dropped.
            let _ = filter_handle.reload(filter_for(level));
        };
        let _ = self.shared.set_level.set(Box::new(set_level));

        let formatter = tracing_subscriber::fmt::layer().with_ansi(false).with_writer(self.clone());
        let warnings_layer = self.shared.warnings.clone().with_filter(LevelFilter::WARN);
        let lines_layer = formatter.with_filter(filter);
        // Directly on a registry, the last layer sets the maximum level, so it must be the more verbose one.
        warnings_layer.and_then(lines_layer)
    }

    /// Returns the buffered lines and a reader for new lines, both filtered by `level`.
    pub(crate) fn follow(&self, level: LevelFilter) -> (Vec<LogLine>, LogReader) {
        lock(&self.shared.reader_levels).push(level);
        self.update_level();

        // Subscribe while holding the lock, so that each line is either in the buffer or sent to the reader.
        let buffer = lock(&self.shared.buffer);
        let reader = LogReader { lines: self.clone(), level, new_lines: self.shared.new_lines.subscribe() };
        let buffered_lines = buffer.iter().filter(|line| line.passes(level)).cloned().collect();
        (buffered_lines, reader)
    }

    pub(crate) fn warnings(&self) -> &Warnings {
        &self.shared.warnings
    }

    /// Makes the layer capture the most verbose level that any reader has requested.
    fn update_level(&self) {
        let most_verbose = lock(&self.shared.reader_levels).iter().copied().max();
        if let Some(set_level) = self.shared.set_level.get() {
            set_level(most_verbose.unwrap_or(LevelFilter::INFO));
        }
    }

    fn add(&self, level: Level, bytes: &[u8]) {
        let len = bytes.len().min(MAX_LINE_LEN);
        let text = String::from_utf8_lossy(&bytes[..len]);
        let line = LogLine { level, text: text.trim_end().into() };

        // Send while holding the lock, so that a new reader misses no line between the buffer and the live
        // stream.
        let mut buffer = lock(&self.shared.buffer);
        if line.passes(LevelFilter::INFO) {
            if buffer.len() == MAX_LINES {
                buffer.pop_front();
            }
            buffer.push_back(line.clone());
        }
        let _ = self.shared.new_lines.send(line);
    }
}

/// A subscription to new log lines.
pub(crate) struct LogReader {
    lines: LogLines,
    level: LevelFilter,
    new_lines: broadcast::Receiver<LogLine>,
}

impl LogReader {
    /// Returns the next line, or the number of lines skipped if the reader fell behind.
    pub(crate) async fn next(&mut self) -> Result<LogLine, u64> {
        loop {
            match self.new_lines.recv().await {
                Ok(line) if line.passes(self.level) => return Ok(line),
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
        let mut reader_levels = lock(&self.lines.shared.reader_levels);
        if let Some(index) = reader_levels.iter().position(|level| *level == self.level) {
            reader_levels.swap_remove(index);
        }
        // `update_level` takes the same lock.
        drop(reader_levels);
        self.lines.update_level();
    }
}

/// Writes one formatted line to [`LogLines`].
pub struct LineWriter {
    lines: LogLines,
    level: Level,
}

impl fmt::Debug for LineWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("LineWriter").field(&self.level).finish()
    }
}

impl io::Write for LineWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.lines.add(self.level, line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for LogLines {
    type Writer = LineWriter;

    fn make_writer(&'a self) -> LineWriter {
        LineWriter { lines: self.clone(), level: Level::INFO }
    }

    fn make_writer_for(&'a self, metadata: &Metadata<'_>) -> LineWriter {
        LineWriter { lines: self.clone(), level: *metadata.level() }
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
            assert!(lock(&lines.shared.reader_levels).is_empty());

            for n in 0..2 * MAX_LINES {
                tracing::info!(n, "{}", "x".repeat(10_000));
            }
            let (kept, _reader) = lines.follow(LevelFilter::INFO);
            assert!(kept.len() == MAX_LINES && kept.iter().all(|line| line.text.len() <= MAX_LINE_LEN));
        });
    }
}
