//! The encoded state of an actor, as handoffs and backups carry it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The maximum total size of the saved actor states in one slot, in bytes. The same limit applies to one
/// handoff response.
pub(crate) const MAX_SLOT_STATES: usize = 4 << 20;

/// The minimum time between two scans of one slot for idle states.
pub(crate) const MIN_EXPIRY_INTERVAL: Duration = Duration::from_secs(1);

/// An upper bound on the bytes that the encoding of a handoff response adds to each state.
const ENCODING_OVERHEAD: usize = 16;

/// The type of an encoded state: its `KIND` and its schema.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Format {
    pub(crate) kind: Arc<str>,
    pub(crate) description: Bytes,
}

/// The encoded state of an actor, which is handed off to the next actor for the same key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct HandedState {
    pub(crate) kind: Arc<str>,
    pub(crate) bytes: Bytes,
    /// The schema of the state's type. The field is not serialized, because `TypedReleases` sends each distinct schema
    /// only once.
    #[serde(skip)]
    pub(crate) description: Bytes,
    /// When the key had its last request. `EarlyReleases` sends this time in a separate list.
    #[serde(skip)]
    pub(crate) last_request: Option<Instant>,
}

impl HandedState {
    /// Returns the time since the key's last request, or zero if that request is unknown.
    pub(crate) fn idle_time(&self, now: Instant) -> Duration {
        self.last_request.map_or(Duration::ZERO, |last_request| now.saturating_duration_since(last_request))
    }

    /// Returns an upper bound on the number of bytes that this actor state occupies in a handoff response.
    pub(crate) fn size(&self, key: &str) -> usize {
        key.len() + self.kind.len() + self.bytes.len() + ENCODING_OVERHEAD
    }
}
