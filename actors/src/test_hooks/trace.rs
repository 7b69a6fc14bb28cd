//! Event traces for determinism tests. Two runs with the same seed are identical if their traces have the
//! same hash.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::fmt::{Display, Write};
use std::hash::Hasher;
use std::sync::{Arc, Mutex, MutexGuard};

use memberlist_protocol::internal::lock;
use siphasher::sip::SipHasher13;
use tokio::time::Instant;

// The keys of the hash function for traces. They are fixed, so that hashes can be compared across processes
// and machines.
const HASH_KEY_0: u64 = 0x6d65_6d62_6572_6c69;
const HASH_KEY_1: u64 = 0x7374_2074_7261_6365;

/// The number of payload bytes shown in a trace line.
const PREVIEW_BYTES: usize = 16;

/// A trace of recorded events. It keeps a rolling hash of all events, and counts the events of each kind. It
/// can also keep the most recent records as text. Clones write to the same trace.
#[derive(Clone)]
pub struct Trace(Arc<Mutex<TraceState>>);

struct TraceState {
    hasher: SipHasher13,
    /// The time of the first record.
    start: Option<Instant>,
    counts: BTreeMap<&'static str, u64>,
    /// The most recent records as text, oldest first.
    lines: VecDeque<String>,
    max_lines: usize,
}

impl Trace {
    /// Creates an empty trace that keeps no text.
    #[must_use]
    pub fn new() -> Self {
        Self::keeping(0)
    }

    /// Creates an empty trace that keeps the last `lines` records as text.
    #[must_use]
    pub fn keeping(lines: usize) -> Self {
        let state = TraceState {
            hasher: SipHasher13::new_with_keys(HASH_KEY_0, HASH_KEY_1),
            start: None,
            counts: BTreeMap::new(),
            lines: VecDeque::new(),
            max_lines: lines,
        };
        Self(Arc::new(Mutex::new(state)))
    }

    fn lock(&self) -> MutexGuard<'_, TraceState> {
        lock(&self.0)
    }

    /// Adds a record to the trace. `kind` is the kind of event, `subject` identifies what the event is about, and
    /// `bytes` is the event's payload. The record's timestamp is the number of microseconds on tokio's clock
    /// since the first record.
    pub fn record(&self, kind: &'static str, subject: impl Display, bytes: &[u8]) {
        let subject = subject.to_string();
        self.lock().add(kind, &subject, bytes);
    }

    /// Returns the hash of all records so far.
    #[must_use]
    pub fn hash(&self) -> u64 {
        self.lock().hasher.finish()
    }

    /// Returns the number of records of each kind.
    #[must_use]
    pub fn counts(&self) -> BTreeMap<&'static str, u64> {
        self.lock().counts.clone()
    }

    /// Returns the most recent records as text, oldest first. The result is empty unless the trace was
    /// created with [`Trace::keeping`].
    ///
    /// Each line has the form `microseconds kind subject length`, followed by the first 16 payload bytes in
    /// hexadecimal.
    #[must_use]
    pub fn lines(&self) -> Vec<String> {
        self.lock().lines.iter().cloned().collect()
    }
}

impl Default for Trace {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = self.lock();
        f.debug_struct("Trace")
            .field("hash", &format_args!("{:016x}", state.hasher.finish()))
            .field("counts", &state.counts)
            .finish_non_exhaustive()
    }
}

impl TraceState {
    fn add(&mut self, kind: &'static str, subject: &str, bytes: &[u8]) {
        let now = Instant::now();
        let start = *self.start.get_or_insert(now);
        let elapsed = now.saturating_duration_since(start);
        let micros = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX);

        self.hasher.write(&micros.to_le_bytes());
        for part in [kind.as_bytes(), subject.as_bytes(), bytes] {
            // Prefix each part with its length, so that the boundaries between parts affect the hash.
            self.hasher.write(&(part.len() as u64).to_le_bytes());
            self.hasher.write(part);
        }
        *self.counts.entry(kind).or_default() += 1;

        if self.max_lines > 0 {
            if self.lines.len() == self.max_lines {
                self.lines.pop_front();
            }
            self.lines.push_back(format_line(micros, kind, subject, bytes));
        }
    }
}

fn format_line(micros: u64, kind: &str, subject: &str, bytes: &[u8]) -> String {
    let mut line = format!("{micros} {kind} {subject} {}", bytes.len());
    if !bytes.is_empty() {
        line.push(' ');
    }
    for byte in bytes.iter().take(PREVIEW_BYTES) {
        let _ = write!(line, "{byte:02x}");
    }
    line
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn paused<F: Future>(test: F) -> F::Output {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .start_paused(true)
            .build()
            .unwrap()
            .block_on(test)
    }

    #[test]
    fn trace_hash_is_equal_for_equal_records_at_equal_times() {
        let run = || {
            paused(async {
                let trace = Trace::new();
                trace.record("event", "a", b"joined");
                tokio::time::sleep(Duration::from_millis(7)).await;
                trace.record("event", "b", b"left");
                trace.hash()
            })
        };
        assert_eq!(run(), run());
    }

    #[test]
    fn trace_hash_is_the_same_on_every_machine_and_in_every_release() {
        paused(async {
            let trace = Trace::new();
            trace.record("datagram", "a->b", &[1, 2, 3]);
            assert_eq!(trace.hash(), 0xa5e6_ff4a_5a6f_e0d4, "{:#x}", trace.hash());
        });
    }

    #[test]
    fn trace_hash_depends_on_time_kind_who_bytes_and_order() {
        paused(async {
            let hash = |records: &[(&'static str, &str, &[u8])]| {
                let trace = Trace::new();
                for &(kind, subject, bytes) in records {
                    trace.record(kind, subject, bytes);
                }
                trace.hash()
            };
            let plain = hash(&[("event", "a", b"x"), ("event", "b", b"y")]);
            assert_ne!(plain, hash(&[("lost", "a", b"x"), ("event", "b", b"y")]));
            assert_ne!(plain, hash(&[("event", "c", b"x"), ("event", "b", b"y")]));
            assert_ne!(plain, hash(&[("event", "a", b"z"), ("event", "b", b"y")]));
            assert_ne!(plain, hash(&[("event", "b", b"y"), ("event", "a", b"x")]));

            let late = Trace::new();
            late.record("event", "a", b"x");
            tokio::time::sleep(Duration::from_millis(1)).await;
            late.record("event", "b", b"y");
            assert_ne!(plain, late.hash());
        });
    }

    #[test]
    fn trace_hash_changes_when_bytes_move_to_the_next_part() {
        let hash = |subject: &str, bytes: &[u8]| {
            let trace = Trace::new();
            trace.record("event", subject, bytes);
            trace.hash()
        };
        assert_ne!(hash("ab", b"c"), hash("a", b"bc"));
    }

    #[test]
    fn trace_time_starts_with_the_first_record() {
        let run = |idle: u64| {
            paused(async move {
                tokio::time::sleep(Duration::from_millis(idle)).await;
                let trace = Trace::new();
                trace.record("event", "a", b"x");
                tokio::time::sleep(Duration::from_millis(1)).await;
                trace.record("event", "a", b"x");
                trace.hash()
            })
        };
        assert_eq!(run(0), run(30));
    }

    #[test]
    fn trace_counts_records_by_kind() {
        let trace = Trace::new();
        for kind in ["dial", "lost", "dial"] {
            trace.clone().record(kind, "a", b"");
        }
        assert_eq!(trace.counts(), BTreeMap::from([("dial", 2), ("lost", 1)]));
    }

    #[test]
    fn trace_keeps_only_the_last_lines() {
        paused(async {
            let trace = Trace::keeping(2);
            trace.record("event", "a", b"");
            trace.record("event", "b", &[0xff; 20]);
            tokio::time::sleep(Duration::from_millis(3)).await;
            trace.record("close", 7, b"");
            assert_eq!(
                trace.lines(),
                ["0 event b 20 ffffffffffffffffffffffffffffffff", "3000 close 7 0"].map(String::from)
            );
        });
    }

    #[test]
    fn trace_keeps_no_lines_by_default() {
        let trace = Trace::new();
        trace.record("event", "a", b"");
        assert!(trace.lines().is_empty());
    }
}
