//! Fetches a peer's entries page by page, with limits on the total size and on the time without progress.
//!
//! A transfer can also verify [provisional](crate::maps::history) entries.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use memberlist_protocol::membership::NodeId;
use memberlist_protocol::sync::lww_map::eviction::Cutoffs;
use memberlist_protocol::sync::lww_map::{Digest, Key, Page, Write};
use tokio::task::yield_now;

use super::Puller;
use crate::maps::local_map::budget::Writer;
use crate::maps::local_map::writes::{DEFAULT_TIME, Merged};
use crate::maps::map_core::MAX_PAGE_BYTES;
use crate::maps::wire::Fetched;
use crate::metrics::DropReason;
use crate::public_types::{AskError, Cause, MissingReason, NotSent};
use crate::runtime::slices::drop_in_background;
use crate::runtime::{LogLine, log, logs, now};

/// The timeout for a stalled transfer of map entries from a peer. The transfer is abandoned if it delivers no
/// new write for this long.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);

/// Limits the amount of data in one transfer. A transfer is abandoned once it exceeds the map's size limit
/// multiplied by this factor, plus `TRANSFER_ALLOWANCE`.
const MAX_TRANSFER_FACTOR: usize = 4;
const TRANSFER_ALLOWANCE: usize = 4 << 20;

/// The minimum size, in bytes, that is counted for each page of a transfer. This ensures that an endless
/// series of empty pages also reaches the transfer's size limit.
const MIN_PAGE_COST: usize = 4 << 10;

/// The encoded size of one bucket of a [`Digest`], in bytes.
const BUCKET_BYTES: usize = 9;

/// The keys of a peer's copy of a map, each with the timestamp of its latest write.
type PeerKeys = BTreeMap<Key, u64>;

#[derive(Debug, thiserror::Error)]
pub(crate) enum PullError {
    #[error("the member does not have the value open")]
    NotOpen,
    #[error("the member has incompatible types: {why}")]
    OtherTypes { why: String, is_open: bool },
    #[error(transparent)]
    Refused(MissingReason),
    #[error("the member sent far more data than this copy can hold, or made no progress")]
    Endless,
    #[error("a copy changed state during the transfer")]
    Interrupted,
    #[error(transparent)]
    Ask(AskError),
}

impl From<AskError> for PullError {
    fn from(error: AskError) -> Self {
        match error {
            // Nodes register their handlers when they open their first map.
            AskError::NotSent(NotSent::Never(Cause::NoHandler)) => Self::NotOpen,
            error => Self::Ask(error),
        }
    }
}

/// The parameters of one transfer of map entries from a peer.
pub(super) struct Transfer {
    /// Writes with a timestamp earlier than this time are omitted from the transfer.
    pub(super) since: u64,
    /// Writes before these cutoffs are omitted too, if both copies evict.
    pub(super) cutoffs: Cutoffs,
    /// Whether writes with future timestamps are accepted.
    pub(super) trusts_timestamps: bool,
    /// Whether to fetch all of the peer's keys. The full list is needed to verify entries that were restored
    /// from an outdated file.
    pub(super) lists_keys: bool,
    /// Whether to fetch the peer's old tombstones, which no comparison covers.
    pub(super) inherits_tombstones: bool,
}

impl Puller {
    /// Fetches the writes that differ between the peer's copy of the map and this node's copy. The writes are
    /// fetched and merged one page at a time. If `lists_keys` is set, returns all of the peer's keys.
    ///
    /// `fetch_page` gets the digest of this node's copy, and the key after which the page starts.
    pub(super) async fn transfer(
        &self,
        from: &NodeId,
        transfer: &Transfer,
        fetch_page: impl AsyncFn(Digest, Option<Vec<u8>>) -> Result<Fetched, PullError>,
    ) -> Result<PeerKeys, PullError> {
        let digest = self.digest_for(from, transfer);
        let gap_at_start = self.map.local.contents().history.gap;

        let mut remaining_bytes = self.max_transfer_size();
        let mut last_progress = now();
        // The key after which the next page starts, or `None` for the first page.
        let mut cursor = None;
        // Refused writes fail the transfer only at its end, because the writes of later pages may be acceptable.
        let mut first_refusal = None;
        let mut peer_keys = PeerKeys::new();
        loop {
            let Fetched { page, oversized } = fetch_page(digest.clone(), cursor.clone()).await?;
            let page_bytes: usize = page.writes.iter().map(Write::size).sum();
            if transfer.lists_keys {
                peer_keys.extend(page.writes.iter().map(|write| (write.shared_key(), write.time())));
            }

            // A concurrent pull may have dropped the provisional entries, which this peer still has.
            let has_history_changed = self.map.local.contents().history.gap != gap_at_start;
            let is_dropping_provisional = Rc::strong_count(&self.provisional_sweeps) > 1;
            if has_history_changed || is_dropping_provisional {
                return Err(PullError::Interrupted);
            }

            let merged = self.merge_page(from, transfer, page.writes, oversized);
            first_refusal = first_refusal.or(merged.refusal());
            if page.next.is_none() {
                break;
            }

            // Give up on a transfer that would never end.
            if merged.new > 0 {
                last_progress = now();
            }
            remaining_bytes = remaining_bytes.saturating_sub(page_bytes.max(MIN_PAGE_COST));
            let is_cursor_stuck =
                page.next.as_ref().zip(cursor.as_ref()).is_some_and(|(next, current)| next <= current);
            if is_cursor_stuck || remaining_bytes == 0 || now() > last_progress + PROGRESS_TIMEOUT {
                return Err(first_refusal.map_or(PullError::Endless, PullError::Refused));
            }
            cursor = page.next;
        }

        match first_refusal {
            Some(reason) => Err(PullError::Refused(reason)),
            None => Ok(peer_keys),
        }
    }

    /// Returns the summary of this node's copy from which the peer determines the writes to send.
    fn digest_for(&self, peer: &NodeId, transfer: &Transfer) -> Digest {
        // The empty digest requests all writes.
        if transfer.lists_keys || transfer.inherits_tombstones {
            return Digest::default();
        }

        let peer_max_message = self.map.holder(peer).map_or(usize::MAX, |holder| holder.max_message);
        let max_message = self.map.node.shared.max_message().min(peer_max_message);
        // The digest may use at most a quarter of a message.
        let max_buckets = max_message / 4 / BUCKET_BYTES;
        let Transfer { since, cutoffs, .. } = *transfer;
        self.map.local.update(|contents, _| contents.digest_within(since, cutoffs, max_buckets))
    }

    fn max_transfer_size(&self) -> usize {
        // A copy with a small budget must be able to read through a much larger copy, to find the writes that it keeps.
        let max_map_size = self.map.local.limit(Writer::Peer).max(self.map.node.core.config.max_shared_state);
        max_map_size.saturating_mul(MAX_TRANSFER_FACTOR).saturating_add(TRANSFER_ALLOWANCE)
    }

    /// Merges the writes of one page. The peer has omitted `oversized` further writes, which count as refused.
    fn merge_page(&self, from: &NodeId, transfer: &Transfer, writes: Vec<Write>, oversized: u16) -> Merged {
        let mut merged = self.map.local.merge(writes, transfer.trusts_timestamps);
        merged.oversized += usize::from(oversized);
        // Writes that have expired on this node do not count as refused.
        merged.expired = 0;
        self.map.report_refusals(from, merged);
        merged
    }

    /// Removes restored entries that a more up-to-date peer no longer has. An entry is removed if it is older than
    /// `outdated_before` and its key is not in `peer_keys`. If that time is `None`, only frees `peer_keys`.
    pub(super) async fn drop_provisional(
        &self,
        from: &NodeId,
        outdated_before: Option<u64>,
        peer_keys: PeerKeys,
    ) {
        let dropped = match outdated_before {
            Some(time) => self.forget_unconfirmed_writes(time, &peer_keys).await,
            None => 0,
        };
        let len = peer_keys.len();
        drop_in_background(peer_keys, len);

        if dropped > 0 {
            self.map.node.core.counters.count_drops(DropReason::ExpiredWrite, dropped);
            let name = &*self.map.local.name;
            let peer = logs::node(from);
            let line = LogLine::MapOutdated.of(self.map.subject());
            log!(
                self.map.node.core, line, warn, name, %peer, dropped,
                "dropped entries restored from an old file because a fresher holder lacks them"
            );
        }
    }

    /// Removes the values before the time `before` whose keys the peer lacks, one page at a time. Returns their
    /// number.
    async fn forget_unconfirmed_writes(&self, before: u64, peer_keys: &PeerKeys) -> usize {
        let _sweeping = self.provisional_sweeps.clone();

        let mut dropped = 0;
        let mut cursor = None;
        loop {
            cursor = self.map.local.update(|contents, _| {
                let Page { mut writes, next } =
                    contents.map.page(&Digest::default(), cursor.as_deref(), MAX_PAGE_BYTES);
                writes.retain(|write| is_unconfirmed(write, before, peer_keys));
                dropped += writes.len();
                self.map.local.with_eviction(contents, |contents| {
                    for write in &writes {
                        contents.forget(write);
                    }
                });
                next
            });
            if cursor.is_none() {
                return dropped;
            }
            yield_now().await;
        }
    }
}

/// Returns whether a value was restored from before the time `before`, and the peer lacks its key.
fn is_unconfirmed(write: &Write, before: u64, peer_keys: &PeerKeys) -> bool {
    // A default value has the earliest timestamp, but may just have been written.
    let restored_times = DEFAULT_TIME + 1..before;
    write.value().is_some()
        && restored_times.contains(&write.time())
        && !peer_keys.contains_key(&write.shared_key())
}

#[cfg(test)]
mod tests {
    use memberlist_protocol::sync::lww_map::LwwMap;

    use super::*;

    #[test]
    fn restored_write_is_kept_if_it_is_recent_or_the_peer_has_its_key() {
        let write_at = |time| LwwMap::default().write(b"key", Some(b"value"), time);
        assert!(is_unconfirmed(&write_at(99), 100, &PeerKeys::new()));
        assert!(!is_unconfirmed(&write_at(100), 100, &PeerKeys::new()));

        let peer_keys = PeerKeys::from([(write_at(1).shared_key(), 1)]);
        assert!(!is_unconfirmed(&write_at(99), 100, &peer_keys));
    }

    #[test]
    fn default_value_is_never_dropped() {
        let default_value = LwwMap::default().write(b"key", Some(b"value"), DEFAULT_TIME);
        assert_eq!(default_value.time(), DEFAULT_TIME);
        assert!(!is_unconfirmed(&default_value, 100, &PeerKeys::new()));
    }
}
