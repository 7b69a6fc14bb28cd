//! The encoded state of an actor, as it passes between actors, stores and hosts.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The maximum total size of the saved actor states in one slot, in bytes. The same limit applies to one
/// handoff response.
pub(crate) const MAX_SLOT_STATES: usize = 4 << 20;

/// The `KIND` of a [placeholder](SavedState::placeholder).
pub(crate) const PLACEHOLDER_KIND: &str = "services.resume/1";

/// An upper bound on the bytes that the encoding of a handoff response adds to each state.
const ENCODING_OVERHEAD: usize = 16;

/// The type of an encoded state: its `KIND` and its schema.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Format {
    pub(crate) kind: Arc<str>,
    pub(crate) description: Bytes,
}

/// The encoded state of an actor, from which the next actor for the same key continues.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SavedState {
    pub(crate) kind: Arc<str>,
    pub(crate) bytes: Bytes,
    /// The schema of the state's type. The messages that need it send it separately.
    #[serde(skip)]
    pub(crate) description: Bytes,
    /// When the key had its last request. `EarlyReleases` sends this time in a separate list.
    #[serde(skip)]
    pub(crate) last_request: Option<Instant>,
}

impl SavedState {
    /// Returns a state without data, which only tells the next host to restart the key's actor.
    pub(crate) fn placeholder(last_request: Instant) -> Self {
        Self {
            kind: PLACEHOLDER_KIND.into(),
            bytes: Bytes::new(),
            description: Bytes::new(),
            last_request: Some(last_request),
        }
    }

    pub(crate) fn is_placeholder(&self) -> bool {
        *self.kind == *PLACEHOLDER_KIND
    }

    /// Returns the time since the key's last request, or zero if that request is unknown.
    pub(crate) fn idle_time(&self, now: Instant) -> Duration {
        self.last_request.map_or(Duration::ZERO, |last_request| now.saturating_duration_since(last_request))
    }

    /// Returns an upper bound on the number of bytes that this actor state occupies in a handoff response.
    pub(crate) fn size(&self, key: &str) -> usize {
        key.len() + self.kind.len() + self.bytes.len() + ENCODING_OVERHEAD
    }
}
