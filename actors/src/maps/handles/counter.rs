//! The handle of a shared counter.
//!
//! Each copy adds only to its own *subtotal*. A reset leaves the subtotals alone, because a concurrent addition would
//! restore all of a removed subtotal. It stores an *offset* beside each subtotal instead, which cancels the amount that
//! it has seen. The two are added with wrapping, so that a reset also frees the range of a subtotal.

use std::sync::Arc;

use memberlist_protocol::sync::lww_map::{LwwMap, Write};
use memberlist_protocol::wire::native;

use super::encoding::{decode, encode};
use super::map::SharedMap;
use super::replication::replication_methods;
use crate::maps::local_map::{LocalMap, MapOptions};
use crate::public_types::ShareError;

/// Extends the key of a subtotal to the key of its offset, which is therefore the next key.
const OFFSET_SUFFIX: &[u8] = b"/offset";

/// A replicated counter that every node can add to. Open it with
/// [`Cluster::shared_counter_with`](crate::Cluster::shared_counter_with).
///
/// Concurrent additions are all counted, even on both sides of a partition.
///
/// A counter cannot have a TTL, because the contributions of different nodes would expire separately.
///
/// A counter keeps about 200 bytes for each process that has ever added to it, and twice as much after a reset. To
/// free that memory, `close` the counter on each node, and add its total to a new counter.
#[derive(Clone)]
pub struct SharedCounter {
    /// The subtotal of each copy of the counter, keyed by the copy's `writer_id`.
    subtotals: SharedMap<u64, i64>,
    /// The encoded map key under which this node stores its own subtotal of the counter.
    local_key: Arc<[u8]>,
    local_offset_key: Arc<[u8]>,
}

impl SharedCounter {
    pub(crate) fn check_options(options: &MapOptions) -> Result<(), ShareError> {
        match options.ttl {
            Some(_) => Err(ShareError::Options(
                "a counter cannot have a TTL, because its per-node subtotals would expire separately",
            )),
            None => Ok(()),
        }
    }

    pub(crate) fn new(subtotals: SharedMap<u64, i64>) -> Result<Self, ShareError> {
        let local_map = subtotals.local_map();
        Self::check_options(&local_map.options)?;
        let local_key = encode(&local_map.writer_id)?;
        let local_offset_key = offset_key(&local_key).into();
        Ok(Self { subtotals, local_key: local_key.into(), local_offset_key })
    }

    fn local_map(&self) -> &Arc<LocalMap> {
        self.subtotals.local_map()
    }

    /// Returns the sum of all additions that this node has seen. The sum saturates at the limits of `i64`.
    pub fn get(&self) -> i64 {
        let entries: Vec<_> = self.local_map().read(|map| map.entries().collect());
        let mut sum = 0;
        let mut entries = entries.iter().peekable();
        while let Some(subtotal) = entries.find(|entry| is_subtotal(entry)) {
            let offset =
                entries.next_if(|entry| entry.key().strip_suffix(OFFSET_SUFFIX) == Some(subtotal.key()));
            let offset = offset.map_or(0, |offset| self.amount(offset));
            sum += i128::from(self.amount(subtotal).wrapping_add(offset));
        }
        sum.clamp(i64::MIN.into(), i64::MAX.into()) as i64
    }

    /// Adds a number, which may be negative.
    ///
    /// # Errors
    /// The same errors as [`SharedMap::insert`].
    pub fn add(&self, number: i64) -> Result<(), ShareError> {
        self.local_map().write(&self.local_key, |map| {
            let offset = stored_amount(map, &self.local_offset_key).unwrap_or(0);
            let count =
                stored_amount(map, &self.local_key).map_or(0, |subtotal| subtotal.wrapping_add(offset));
            encode(&count.saturating_add(number).wrapping_sub(offset)).ok()
        })
    }

    /// Resets the counter on every node that has it open, by cancelling all additions that this node has seen.
    /// Concurrent additions still count. Several nodes may reset the counter concurrently.
    ///
    /// # Errors
    /// Returns the same errors as [`SharedMap::insert`].
    pub fn clear(&self) -> Result<(), ShareError> {
        let local_map = self.local_map();
        local_map.ensure_writable()?;

        // A concurrent reset by 0.1.7 would remove the subtotals but not their offsets, and leave a negative sum.
        if local_map.node().core.runs_baseline(None) {
            return local_map.clear();
        }

        for subtotal in local_map.entries().into_iter().filter(is_subtotal) {
            let offset = encode(&self.amount(&subtotal).wrapping_neg())?;
            local_map.write_beside(&subtotal, &offset_key(subtotal.key()), &offset)?;
        }
        Ok(())
    }

    fn amount(&self, entry: &Write) -> i64 {
        entry.value().and_then(|value| decode(self.local_map(), value)).unwrap_or(0)
    }
}

replication_methods!(SharedCounter);

fn is_subtotal(entry: &Write) -> bool {
    !entry.key().ends_with(OFFSET_SUFFIX)
}

fn offset_key(subtotal_key: &[u8]) -> Vec<u8> {
    [subtotal_key, OFFSET_SUFFIX].concat()
}

fn stored_amount(map: &LwwMap, key: &[u8]) -> Option<i64> {
    native::decode_payload(map.get(key)?.value()?).ok()
}
