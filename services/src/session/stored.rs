//! Reads a session from its two entries in the shared map.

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
    pub(super) fn merge(copy: &LocalCopy, writes: impl IntoIterator<Item = Write>) -> Option<Self> {
        let mut writes = writes.into_iter().filter(|write| write.value().is_some());
        let first = writes.next()?;
        let second = writes.next();
        Self::merge_raw(&first, second.as_ref()).or_else(|| Self::merge_decoded(copy, first, second))
    }

    /// Parses only the state that wins. Returns `None` unless both entries have the usual layout.
    fn merge_raw(first: &Write, second: Option<&Write>) -> Option<Self> {
        let mut record = RawRecord::of(first.value()?)?;
        let mut source = first;
        if let Some(second) = second {
            let other = RawRecord::of(second.value()?)?;
            if other.overrides(&record) {
                source = second;
            }
            record = record.merge(other);
        }

        let last_write = first.time().max(second.map_or(0, Write::time));
        Some(Self { record: record.parse()?, last_write, source: source.clone() })
    }

    fn merge_decoded(copy: &LocalCopy, first: Write, second: Option<Write>) -> Option<Self> {
        let decode = |write: Write| {
            let Json(record) = copy.decode(write.value()?)?;
            Some(Self { record, last_write: write.time(), source: write })
        };

        let Some(second) = second.and_then(decode) else { return decode(first) };
        let Some(first) = decode(first) else { return Some(second) };

        let last_write = first.last_write.max(second.last_write);
        let source = if second.record.overrides(&first.record) { second.source } else { first.source };
        Some(Self { record: first.record.merge(second.record), last_write, source })
    }
}
