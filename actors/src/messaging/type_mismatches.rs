//! Remembers how the message types of peers differ from this node's, and which differences make messages fail.
//!
//! Types are compared once per connection, and a mismatch is logged only once. `doctor` needs this table to
//! report the mismatch for as long as messages are refused.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use memberlist_protocol::internal::{SortedMap, lock};
use memberlist_protocol::membership::NodeId;

use crate::runtime::{Core, LogLine, Subject, log, logs, now};

/// Maximum number of entries. A full table replaces its least recently used entry.
const MAX_ENTRIES: usize = 1024;

/// The direction of a message, as seen from this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Direction {
    /// The peer sends the message to this node.
    Incoming,
    /// This node sends the message to the peer.
    Outgoing,
}

/// A difference between this node's and a peer's version of a type, because of which a message was refused.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TypeMismatch {
    /// The node that has the other version.
    pub peer: NodeId,
    /// The `KIND` of the message.
    pub kind: &'static str,
    /// The direction of the refused message.
    pub direction: Direction,
    /// Names the field that differs. The text is escaped and truncated.
    pub why: Arc<str>,
}

/// The table of the known differences between this node's message types and those of its peers.
#[derive(Default)]
pub(crate) struct TypeMismatches {
    entries: Mutex<SortedMap<MismatchKey, RecordedMismatch>>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct MismatchKey {
    peer: NodeId,
    kind: &'static str,
    direction: Direction,
}

struct RecordedMismatch {
    /// See [`TypeMismatch::why`].
    why: Arc<str>,
    /// When the entry was last recorded or looked up.
    used_at: Instant,
    /// When the difference last made a message fail.
    refused_at: Option<Instant>,
}

impl TypeMismatches {
    /// Records a difference that can make messages fail. It is not listed until a message is refused.
    pub(crate) fn note_difference(&self, peer: &NodeId, kind: &'static str, direction: Direction, why: &str) {
        let key = MismatchKey { peer: peer.clone(), kind, direction };
        let why = logs::text(why).to_string().into();

        let mut entries = lock(&self.entries);
        // Remove any previous entry first, so that replacing it evicts no other entry. Its last refusal is kept.
        let refused_at = entries.remove(&key).and_then(|previous| previous.refused_at);
        if entries.len() >= MAX_ENTRIES
            && let Some((oldest_key, _)) = entries.iter().min_by_key(|(_, entry)| entry.used_at)
        {
            let oldest_key = oldest_key.clone();
            entries.remove(&oldest_key);
        }
        entries.insert(key, RecordedMismatch { why, used_at: now(), refused_at });
    }

    /// Records that a message was refused as undecodable. Returns the difference, if one is known.
    pub(crate) fn note_refusal(
        &self,
        peer: &NodeId,
        kind: &'static str,
        direction: Direction,
    ) -> Option<Arc<str>> {
        let key = MismatchKey { peer: peer.clone(), kind, direction };
        let mut entries = lock(&self.entries);
        let entry = entries.get_mut(&key)?;

        let now = now();
        entry.used_at = now;
        entry.refused_at = Some(now);
        Some(entry.why.clone())
    }

    /// Returns the differences because of which a message was refused less than `window` ago.
    pub(crate) fn recent(&self, window: Duration) -> Vec<TypeMismatch> {
        let now = now();
        let is_recent = |refused_at| now.saturating_duration_since(refused_at) < window;

        lock(&self.entries)
            .iter()
            .filter(|(_, entry)| entry.refused_at.is_some_and(is_recent))
            .map(|(key, entry)| TypeMismatch {
                peer: key.peer.clone(),
                kind: key.kind,
                direction: key.direction,
                why: entry.why.clone(),
            })
            .collect()
    }

    /// Records and logs that `peer` could not decode a message. `sent` is the Rust name of the message's type.
    pub(crate) fn report_undecodable(&self, core: &Core, peer: &NodeId, kind: &'static str, sent: &str) {
        const TEXT: &str = "peer cannot decode a message; it serves a different type under this KIND";

        let why = self.note_refusal(peer, kind, Direction::Outgoing);

        let subject = Subject::Messages(kind, peer.shared_name().clone());
        let line = LogLine::PeerCannotDecode.of(subject);
        let peer = logs::node(peer);
        match why {
            Some(why) => log!(core, line, warn[MessageTypes], kind, sent, %peer, %why, "{TEXT}"),
            // The table has no entry, so `doctor` must report the warning itself.
            None => log!(core, line, warn, kind, sent, %peer, "{TEXT}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn full_table_replaces_the_least_recently_used_mismatch() {
        let table = TypeMismatches::default();
        let peer = |number: usize| NodeId::new("peer", number as u64);
        let refuse = |number| table.note_refusal(&peer(number), "pay/1", Direction::Incoming).is_some();
        for number in 0..MAX_ENTRIES {
            table.note_difference(&peer(number), "pay/1", Direction::Incoming, "`fee`");
            tokio::time::advance(Duration::from_millis(1)).await;
        }
        assert!(refuse(0));

        table.note_difference(&peer(MAX_ENTRIES), "pay/1", Direction::Incoming, "`fee`");
        assert_eq!([0, 1, 2, MAX_ENTRIES].map(refuse), [true, false, true, true]);
    }
}
