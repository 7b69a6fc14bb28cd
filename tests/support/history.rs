//! The combined output of numbered child processes, in the order of its arrival.

use std::fmt::{self, Write as _};
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::Instant;

use serde_json::Value;

pub struct Line {
    /// The number of the process that has printed the line.
    pub source: usize,
    pub at: Instant,
    pub output: Output,
}

pub enum Output {
    /// A JSON object whose field `event` names its kind.
    Event(Value),
    Log(String),
}

impl fmt::Display for Output {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Event(event) => event.fmt(f),
            Self::Log(text) => text.fmt(f),
        }
    }
}

/// Lines wait in a channel until a test records them. A position is an index into the recorded lines.
pub struct History {
    pub lines: Vec<Line>,
    pub start: Instant,
    sender: Sender<Line>,
    receiver: Receiver<Line>,
}

impl Default for History {
    fn default() -> Self {
        let (sender, receiver) = mpsc::channel();
        Self { lines: Vec::new(), start: Instant::now(), sender, receiver }
    }
}

impl History {
    /// Returns the function for [`read_lines`](crate::process::read_lines) that adds the lines of one process.
    pub fn reader(&self, source: usize, parse: fn(String) -> Output) -> impl FnMut(String) -> bool + use<> {
        let sender = self.sender.clone();
        move |text| sender.send(Line { source, at: Instant::now(), output: parse(text) }).is_ok()
    }

    /// Returns `None` if no line arrives before the deadline.
    pub fn record_next_line(&mut self, deadline: Instant) -> Option<&Line> {
        let time_left = deadline.saturating_duration_since(Instant::now());
        self.lines.push(self.receiver.recv_timeout(time_left).ok()?);
        self.lines.last()
    }

    pub fn record_waiting_lines(&mut self) {
        self.lines.extend(self.receiver.try_iter());
    }

    /// Records lines until every process has closed its output.
    pub fn record_to_end(&mut self) {
        // The channel closes when its last sender is dropped.
        self.sender = mpsc::channel().0;
        self.lines.extend(self.receiver.iter());
    }

    /// Returns the recorded events of this kind since position `from`.
    pub fn events(&self, from: usize, kind: &str) -> impl Iterator<Item = (&Line, &Value)> {
        self.lines[from..].iter().filter_map(move |line| match &line.output {
            Output::Event(event) if event["event"] == kind => Some((line, event)),
            _ => None,
        })
    }

    /// Formats the lines since position `from` for an assertion message.
    pub fn format_since(&self, from: usize) -> String {
        let mut text = String::new();
        for line in &self.lines[from..] {
            let at = line.at.saturating_duration_since(self.start).as_secs_f64();
            let _ = writeln!(text, "{at:7.2} s  {}: {}", line.source, line.output);
        }
        text
    }
}
