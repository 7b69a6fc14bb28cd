//! Reads a session from its two entries in the shared map. One entry holds the last change of the state, and
//! the other holds the last extension of the TTL.

use actix_memberlist::Json;
use actix_memberlist::internal::{LocalCopy, Write};

use super::layout::RawRecord;
use super::record::Record;

/// The merged entries of a session, which may have expired.
pub(super) struct Stored {
    pub(super) record: Record,
    /// The time of the latest write to either entry, which decides when the session is evicted.
    pub(super) last_write: u64,
    /// The entry that has provided the state.
    pub(super) source: Write,
}

impl Stored {
    /// Merges the entries of a session. The result has the most recently written state and expiry.
    pub(super) fn merge(local_copy: &LocalCopy, writes: impl IntoIterator<Item = Write>) -> Option<Self> {
        let mut writes = writes.into_iter().filter(|write| write.value().is_some());
        let first = writes.next()?;
        let second = writes.next();
        Self::merge_raw(&first, second.as_ref()).or_else(|| Self::merge_decoded(local_copy, first, second))
    }

    /// The fast path, which parses only the newer state. Returns `None` unless both entries have the usual
    /// layout.
    fn merge_raw(first: &Write, second: Option<&Write>) -> Option<Self> {
        let mut record = RawRecord::of(first.value()?)?;
        let mut last_write = first.time();
        let mut source = first;

        if let Some(second) = second {
            let second_record = RawRecord::of(second.value()?)?;
            if second_record.has_newer_state_than(&record) {
                source = second;
            }
            record = record.merge(second_record);
            last_write = last_write.max(second.time());
        }

        Some(Self { record: record.parse()?, last_write, source: source.clone() })
    }

    /// The slow path, which decodes both entries with serde, and ignores an entry that it cannot decode.
    fn merge_decoded(local_copy: &LocalCopy, first: Write, second: Option<Write>) -> Option<Self> {
        let second = second.and_then(|write| Self::decode(local_copy, write));
        let first = Self::decode(local_copy, first);
        let (first, second) = match (first, second) {
            (Some(first), Some(second)) => (first, second),
            (first, second) => return first.or(second),
        };

        let last_write = first.last_write.max(second.last_write);
        let source =
            if second.record.has_newer_state_than(&first.record) { second.source } else { first.source };
        Some(Self { record: first.record.merge(second.record), last_write, source })
    }

    fn decode(local_copy: &LocalCopy, write: Write) -> Option<Self> {
        let Json(record) = local_copy.decode(write.value()?)?;
        Some(Self { record, last_write: write.time(), source: write })
    }
}
