//! What a keyed actor is told: its key, its term, and why it is stopped.

use std::fmt;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use serde::{Deserialize, Serialize};

/// The longest key, in bytes.
pub const MAX_KEY: usize = 1024;

/// The key of an actor, which is a `str`. An actor that keeps it can learn why it is stopped.
#[derive(Clone)]
pub struct Key {
    text: Arc<str>,
    stop_reason: Arc<OnceLock<StopReason>>,
}

impl Key {
    pub(super) fn new(text: Arc<str>) -> Self {
        Self { text, stop_reason: Arc::default() }
    }

    /// Why the actor is being stopped, for its `stopping`, `stopped` or `Drop`. `None` while it runs, and if
    /// it has stopped by itself.
    pub fn stop_reason(&self) -> Option<StopReason> {
        self.stop_reason.get().copied()
    }

    /// Sets the reason, unless there is one.
    pub(super) fn set_stop_reason(&self, reason: StopReason) {
        let _ = self.stop_reason.set(reason);
    }
}

impl Deref for Key {
    type Target = str;

    fn deref(&self) -> &str {
        &self.text
    }
}

impl AsRef<str> for Key {
    fn as_ref(&self) -> &str {
        self
    }
}

/// For tests of an actor without a cluster.
impl From<&str> for Key {
    fn from(text: &str) -> Self {
        Self::new(text.into())
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.text.fmt(f)
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.text.fmt(f)
    }
}

/// The reason why a keyed actor is stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StopReason {
    /// It has had no message for the [idle time](crate::KeyedBuilder::idle).
    Idle,
    /// Its key goes to another node, which waits until it has stopped.
    Moved,
    /// Another node has had its key at the same time, so its state may be out of date. This happens
    /// only to actors that are placed by the view.
    Replaced,
    /// Its node has lost the lease, has left without a hand-over, or has stopped. Another node may have
    /// the key already, so the actor is dropped at once, without `stopping` and `stopped`.
    Lost,
}

/// The fencing token of a numbered actor or job. Each later one of the same key has a higher term,
/// on whichever node it runs.
///
/// Storage keeps the highest term that it has seen *for each key*, and refuses writes with another
/// one. A term fits into an `i64`, SQL's `BIGINT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "i64", into = "i64")]
pub struct Term(u64);

impl Term {
    /// The bits that count the starts on one node under one number of the register.
    const START_BITS: u32 = 22;

    /// The highest number of a register: with one write a second it is reached in 69,000 years.
    pub(super) const MAX_NUMBER: u64 = i64::MAX as u64 >> Self::START_BITS;

    /// The term of a start. `None` if there have been too many under this number.
    pub(super) fn new(number: u64, starts: u64) -> Option<Self> {
        (starts >> Self::START_BITS == 0).then_some(Self(number << Self::START_BITS | starts))
    }
}

/// A term as storage has kept it.
impl TryFrom<i64> for Term {
    type Error = std::num::TryFromIntError;

    fn try_from(term: i64) -> Result<Self, Self::Error> {
        term.try_into().map(Self)
    }
}

impl From<Term> for u64 {
    fn from(term: Term) -> Self {
        term.0
    }
}

impl From<Term> for i64 {
    fn from(term: Term) -> Self {
        term.0.cast_signed()
    }
}

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
