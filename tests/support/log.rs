//! Captures the library's log for assertions.

use std::fmt::{Debug, Write};
use std::sync::{Arc, LazyLock, Mutex};

use actix_memberlist::internal::LogCause;
use tracing::field::{Field, Visit};
use tracing::{Dispatch, Event, Level, Metadata, Subscriber, span};

use crate::campaign::narrate;
use crate::paused;

/// A captured log line.
#[derive(Clone, Debug)]
pub struct Line {
    /// The level.
    pub level: Level,
    /// The message.
    pub text: String,
    /// The fields, as `name=value `.
    pub fields: String,
    /// The problem as which `doctor` recognizes the line.
    pub cause: Option<LogCause>,
}

/// The lines logged on this thread.
#[derive(Clone, Default)]
pub struct Log {
    lines: Arc<Mutex<Vec<Line>>>,
    fail_point: Arc<Mutex<FailPoint>>,
}

/// The substring that makes a log line panic, and the number of remaining panics.
#[derive(Default)]
struct FailPoint {
    words: &'static str,
    panics: usize,
}

/// Two extra subscribers that defeat tracing's interest cache. With a single subscriber, a line that is first
/// logged outside that subscriber's scope would stay disabled. With several subscribers, tracing checks each
/// time.
static OTHERS: LazyLock<[Dispatch; 2]> = LazyLock::new(|| [(); 2].map(|()| Dispatch::new(Log::default())));

/// Ensures that other tests cannot disable lines that a [`Log`] should capture.
pub(crate) fn ready() {
    LazyLock::force(&OTHERS);
}

impl Log {
    /// Runs an async test in virtual time, and captures the log of its thread.
    pub fn of<T, F: Future<Output = T>>(test: impl FnOnce(Log) -> F) -> T {
        Self::during(|log| paused(test(log)))
    }

    /// Calls a function, and captures the log of its thread.
    pub fn during<T>(test: impl FnOnce(Log) -> T) -> T {
        ready();
        let log = Self::default();
        tracing::subscriber::with_default(log.clone(), || test(log))
    }

    /// Returns all captured lines.
    pub fn lines(&self) -> Vec<Line> {
        self.lines.lock().expect("lock poisoned").clone()
    }

    /// Discards the captured lines.
    pub fn clear(&self) {
        self.lines.lock().expect("lock poisoned").clear();
    }

    /// Makes the next `panics` lines whose message contains `words` panic in the task that logs them.
    pub fn panic_at(&self, words: &'static str, panics: usize) {
        *self.fail_point.lock().expect("lock poisoned") = FailPoint { words, panics };
    }

    /// Returns the number of injected panics that have not happened yet.
    pub fn pending_panics(&self) -> usize {
        self.fail_point.lock().expect("lock poisoned").panics
    }

    /// Returns the lines whose message or fields contain `words`.
    pub fn with(&self, words: &str) -> Vec<Line> {
        let mut lines = self.lines();
        lines.retain(|line| line.text.contains(words) || line.fields.contains(words));
        lines
    }
}

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        if field.name() == "message" {
            let _ = write!(self.text, "{value:?}");
        } else {
            let _ = write!(self.fields, "{}={value:?} ", field.name());
        }
    }
}

impl Subscriber for Log {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.target().starts_with("actix_memberlist")
    }

    fn event(&self, event: &Event<'_>) {
        let level = *event.metadata().level();
        let cause = LogCause::of(event.metadata());
        let mut line = Line { level, text: String::new(), fields: String::new(), cause };
        event.record(&mut line);
        narrate(|| format!("{} {} {}", line.level, line.text, line.fields));

        let mut fail_point = self.fail_point.lock().expect("lock poisoned");
        if fail_point.panics > 0 && line.text.contains(fail_point.words) {
            fail_point.panics -= 1;
            drop(fail_point);
            panic!("injected panic in the log");
        }
        self.lines.lock().expect("lock poisoned").push(line);
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}
