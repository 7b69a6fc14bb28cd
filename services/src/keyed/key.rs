//! The values passed to a keyed actor: its key, its fencing token and its stop reason.

use std::fmt;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use serde::{Deserialize, Serialize};

/// The maximum length of a key, in bytes.
pub const MAX_KEY: usize = 1024;

/// The key of a keyed actor, which dereferences to `str`.
///
/// An actor can keep its key and call [`stop_reason`](Self::stop_reason) to find out why it is being stopped.
#[derive(Clone)]
pub struct Key {
    text: Arc<str>,
    stop_reason: Arc<OnceLock<StopReason>>,
}

impl Key {
    pub(super) fn new(text: Arc<str>) -> Self {
        Self { text, stop_reason: Arc::default() }
    }

    /// Returns why the actor is being stopped, for use in `stopping`, `stopped` or `Drop`.
    ///
    /// Returns `None` while the actor is running, and if the actor stopped itself.
    pub fn stop_reason(&self) -> Option<StopReason> {
        self.stop_reason.get().copied()
    }

    /// Sets the stop reason, unless it is already set.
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

/// Creates a key for testing an actor without a cluster.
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
    /// The actor received no message within the [idle timeout](crate::KeyedBuilder::idle).
    Idle,
    /// The key is moving to another node, which waits until the actor has stopped.
    Moved,
    /// Another node owned the key at the same time, so the actor's state may be stale. This happens only with
    /// best-effort placement.
    Replaced,
    /// The actor's node lost its lease, left without a handoff, or stopped. Another node may already own the
    /// key, so the actor is dropped immediately, without calls to `stopping` and `stopped`.
    Lost,
}

/// The fencing token of a [fenced](crate::Numbered) actor or job.
///
/// Each later actor for the same key has a higher term, regardless of the node on which it runs. Your storage
/// should keep the highest term that it has seen *for each key*, and reject writes with any other term. A
/// term fits in an `i64` (`BIGINT` in SQL).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "i64", into = "i64")]
#[doc(alias = "fencing token")]
pub struct Term(u64);

impl Term {
    /// The number of low bits of a fencing token that hold the count of actors started by one host. The
    /// remaining bits hold the register version.
    const START_BITS: u32 = 22;

    /// The highest register version that fits in a fencing token. At one register write per second, it would
    /// be reached after 69,000 years.
    pub(super) const MAX_NUMBER: u64 = i64::MAX as u64 >> Self::START_BITS;

    /// Builds a fencing token. `number` is the register version, and `starts` is the number of actors that
    /// the host has started under that version. Returns `None` if `starts` does not fit in the token.
    pub(super) fn new(number: u64, starts: u64) -> Option<Self> {
        (starts >> Self::START_BITS == 0).then_some(Self(number << Self::START_BITS | starts))
    }
}

/// Converts a value loaded from storage into a term. Fails if the value is negative.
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
