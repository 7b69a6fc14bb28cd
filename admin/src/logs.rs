//! The last lines of a program's log, and each new one, for operators who are not on its host.

use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use actix_memberlist::LogCause;
use tokio::sync::broadcast;
use tracing::level_filters::LevelFilter;
use tracing::{Level, Metadata, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::reload;

/// How many lines are kept.
const KEPT: usize = 1000;

/// The longest line, in bytes. What is longer is cut.
const LONGEST: usize = 4096;

/// How many lines may wait for one reader.
const WAITING: usize = 1024;

/// The last 1,000 lines of the log at `info` and above, and a way to follow it at any level. The
/// program's own log stays as it is.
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
    live: broadcast::Sender<LogLine>,
    /// The levels that readers have asked for.
    wanted: Mutex<Vec<LevelFilter>>,
    set_level: OnceLock<Box<dyn Fn(LevelFilter) + Send + Sync>>,
}

impl Default for Lines {
    fn default() -> Self {
        let (kept, wanted, set_level) = Default::default();
        Self { kept, live: broadcast::Sender::new(WAITING), wanted, set_level }
    }
}

impl fmt::Debug for Lines {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lines").field("kept", &lock(&self.kept).len()).finish_non_exhaustive()
    }
}

/// A line with its level.
#[derive(Clone, Debug)]
pub(crate) struct LogLine {
    pub(crate) level: Level,
    pub(crate) cause: Option<LogCause>,
    pub(crate) text: Arc<str>,
}

fn lock<T>(of: &Mutex<T>) -> MutexGuard<'_, T> {
    of.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The filter while a reader wants that level. Below `info` only lines of this library are
/// recorded: the web server would log the sending of each line.
fn targets(level: LevelFilter) -> Targets {
    let own = level.max(LevelFilter::INFO);
    Targets::new()
        .with_default(LevelFilter::INFO)
        .with_target("actix_memberlist", own)
        .with_target("memberlist", own)
}

impl LogLines {
    /// The layer that records the lines, for the program's `tracing` subscriber. Add it to one
    /// subscriber only.
    pub fn layer<S>(&self) -> impl Layer<S> + use<S>
    where
        S: Subscriber + for<'a> LookupSpan<'a>,
    {
        let (filter, handle) = reload::Layer::new(targets(LevelFilter::INFO));
        // This fails only if the subscriber is gone.
        let set = move |level| drop(handle.reload(targets(level)));
        let _ = self.0.set_level.set(Box::new(set));
        tracing_subscriber::fmt::layer().with_ansi(false).with_writer(self.clone()).with_filter(filter)
    }

    /// The lines that are kept, and a reader for new ones, both down to that level.
    pub(crate) fn follow(&self, level: LevelFilter) -> (Vec<LogLine>, LogReader) {
        lock(&self.0.wanted).push(level);
        self.set_level();
        let kept = lock(&self.0.kept);
        let reader = LogReader { lines: self.clone(), level, live: self.0.live.subscribe() };
        (kept.iter().filter(|line| line.level <= level).cloned().collect(), reader)
    }

    /// The last warnings and errors, the newest last.
    pub(crate) fn warnings(&self) -> Vec<LogLine> {
        lock(&self.0.kept).iter().filter(|line| line.level <= Level::WARN).cloned().collect()
    }

    fn set_level(&self) {
        let level = lock(&self.0.wanted).iter().copied().max().unwrap_or(LevelFilter::INFO);
        if let Some(set) = self.0.set_level.get() {
            set(level);
        }
    }

    fn add(&self, level: Level, cause: Option<LogCause>, line: &[u8]) {
        let line = String::from_utf8_lossy(&line[..line.len().min(LONGEST)]);
        let line = LogLine { level, cause, text: line.trim_end().into() };
        // Sent under the lock, so that no reader misses a line between the kept and the new ones.
        let mut kept = lock(&self.0.kept);
        if level <= Level::INFO {
            if kept.len() == KEPT {
                kept.pop_front();
            }
            kept.push_back(line.clone());
        }
        let _ = self.0.live.send(line);
    }
}

/// A reader of new lines.
pub(crate) struct LogReader {
    lines: LogLines,
    level: LevelFilter,
    live: broadcast::Receiver<LogLine>,
}

impl LogReader {
    /// The next line, or how many were missed because they came too fast.
    pub(crate) async fn next(&mut self) -> Result<LogLine, u64> {
        loop {
            match self.live.recv().await {
                Ok(line) if line.level <= self.level => return Ok(line),
                Ok(_) => {}
                Err(broadcast::error::RecvError::Lagged(missed)) => return Err(missed),
                // The sender is in `lines`.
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

/// The writer of one line.
pub struct LineWriter(LogLines, Level, Option<LogCause>);

impl fmt::Debug for LineWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("LineWriter").field(&self.1).finish()
    }
}

impl io::Write for LineWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0.add(self.1, self.2, line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for LogLines {
    type Writer = LineWriter;

    fn make_writer(&'a self) -> LineWriter {
        LineWriter(self.clone(), Level::INFO, None)
    }

    fn make_writer_for(&'a self, line: &Metadata<'_>) -> LineWriter {
        LineWriter(self.clone(), *line.level(), LogCause::of(line))
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::prelude::*;

    use super::*;

    #[test]
    fn log_keeps_info_and_records_more_while_somebody_reads_it() {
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
            for n in 0..2 * KEPT {
                tracing::info!(n, "{}", "x".repeat(10_000));
            }
            let (kept, _reader) = lines.follow(LevelFilter::INFO);
            assert!(kept.len() == KEPT && kept.iter().all(|line| line.text.len() <= LONGEST));
        });
    }
}
