//! The handle of a shared counter.

use std::sync::Arc;

use memberlist_protocol::sync::lww_map::LwwMap;
use memberlist_protocol::wire::native;

use super::encoding::{decode, encode};
use super::map::SharedMap;
use super::replication::replication_methods;
use crate::maps::local_map::{LocalMap, MapOptions};
use crate::public_types::ShareError;

/// A replicated counter that every node can add to. Open it with
/// [`Cluster::shared_counter_with`](crate::Cluster::shared_counter_with).
///
/// Concurrent additions are all counted, even on both sides of a partition.
///
/// A counter cannot have a TTL, because the contributions of different nodes would expire separately.
///
/// The counter is a [`SharedMap`] with one subtotal for each process that has added to it. A subtotal remains
/// after its process exits, so memory use grows with every restart.
///
/// A counter stores about 30 encoded bytes for each process that has ever added to it. To free that memory
/// immediately, `close` the counter on each node, and add its total to a new counter. `clear` frees the
/// memory only when the tombstones expire.
#[derive(Clone)]
pub struct SharedCounter {
    /// The subtotal of each copy of the counter, keyed by the copy's `writer_id`.
    subtotals: SharedMap<u64, i64>,
    /// The encoded map key under which this node stores its own subtotal of the counter.
    local_key: Arc<[u8]>,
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
        let local_key = encode(&local_map.writer_id)?.into();
        Ok(Self { subtotals, local_key })
    }

    fn local_map(&self) -> &Arc<LocalMap> {
        self.subtotals.local_map()
    }

    /// Returns the sum of all additions that this node has seen. The sum saturates at the limits of `i64`.
    pub fn get(&self) -> i64 {
        let entries: Vec<_> = self.local_map().read(|map| map.entries().collect());
        let subtotals = entries.iter().filter_map(|entry| decode::<i64>(self.local_map(), entry.value()?));
        let sum: i128 = subtotals.map(i128::from).sum();
        sum.clamp(i64::MIN.into(), i64::MAX.into()) as i64
    }

    /// Adds a number, which may be negative.
    ///
    /// # Errors
    /// The same errors as [`SharedMap::insert`].
    pub fn add(&self, number: i64) -> Result<(), ShareError> {
        self.local_map().write(&self.local_key, |map| {
            let old_subtotal = self.local_subtotal(map).unwrap_or(0);
            let new_subtotal = old_subtotal.saturating_add(number);
            encode(&new_subtotal).ok()
        })
    }

    fn local_subtotal(&self, map: &LwwMap) -> Option<i64> {
        let write = map.get(&self.local_key)?;
        native::decode_payload(write.value()?).ok()
    }

    /// Resets the counter to zero on every node that has it open. To count by period, prefer a new counter for each
    /// period, such as `visits/2027-01`, because a reset is not exact.
    ///
    /// Several nodes may reset the counter concurrently. If a node adds to the counter before it receives the reset,
    /// all of that node's earlier additions survive the reset.
    ///
    /// # Errors
    /// Returns the same errors as [`SharedMap::remove`].
    pub fn clear(&self) -> Result<(), ShareError> {
        self.subtotals.clear()
    }
}

replication_methods!(SharedCounter);
