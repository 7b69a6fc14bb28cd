//! Fetches a peer's entries page by page, with limits on the total size and on the time without progress.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use memberlist_protocol::membership::NodeId;
use memberlist_protocol::sync::lww_map::eviction::Cutoffs;
use memberlist_protocol::sync::lww_map::{Digest, Key, Page};
use tokio::task::yield_now;

use super::budget::Writer;
use super::replication::{MAX_PAGE_BYTES, Replication};
use super::wire::Fetched;
use super::writes::DEFAULT_TIME;
use super::writes::Merged;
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

#[derive(Debug, thiserror::Error)]
pub(super) enum PullError {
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
}

impl Replication {
    /// Fetches the writes that differ between the peer's copy of the map and this node's copy. The writes are
    /// fetched and merged one page at a time. If `lists_keys` is set, returns all of the peer's keys with
    /// their timestamps.
    pub(super) async fn transfer(
        &self,
        from: &NodeId,
        transfer: &Transfer,
        fetch: impl AsyncFn(Digest, Option<Vec<u8>>) -> Result<Fetched, PullError>,
    ) -> Result<BTreeMap<Key, u64>, PullError> {
        let peer_limit = self.holder(from).map_or(usize::MAX, |holder| holder.max_message);
        // A bucket needs nine bytes, and the digest may use at most a quarter of a message.
        let buckets = self.node.shared.max_message().min(peer_limit) / 36;
        let digest = if transfer.lists_keys {
            Digest::default()
        } else {
            self.replica
                .update(|contents, _| contents.digest_within(transfer.since, transfer.cutoffs, buckets))
        };
        let gap = self.replica.contents().history.gap;
        // A node of version 0.1.2 also sends its expired writes, and may hold twice `max_shared_state`.
        let limit = self
            .replica
            .limit(Writer::Peer)
            .max(self.node.core.config.max_shared_state)
            .saturating_mul(MAX_TRANSFER_FACTOR);
        let mut allowance = limit.saturating_add(TRANSFER_ALLOWANCE);
        let (mut cursor, mut last_progress, mut refusal, mut keys) = (None, now(), None, BTreeMap::new());
        loop {
            let Fetched { page: Page { writes, next }, oversized } =
                fetch(digest.clone(), cursor.clone()).await?;
            let cost = writes.iter().map(|write| write.size()).sum::<usize>().max(MIN_PAGE_COST);
            if transfer.lists_keys {
                keys.extend(writes.iter().map(|write| (write.shared_key(), write.time())));
            }
            // A concurrent pull may have dropped the provisional entries, which this peer still has.
            if self.replica.contents().history.gap != gap || Rc::strong_count(&self.provisional_sweeps) > 1 {
                return Err(PullError::Interrupted);
            }
            let merged = self.replica.merge(writes, transfer.trusts_timestamps);
            // Writes that have expired on this node do not count as refused.
            let merged =
                Merged { expired: 0, oversized: merged.oversized + usize::from(oversized), ..merged };
            self.report_refusals(from, merged);
            refusal = refusal.or(merged.refusal());
            if next.is_none() {
                break;
            }
            if merged.new > 0 {
                last_progress = now();
            }
            allowance = allowance.saturating_sub(cost);
            if next <= cursor || allowance == 0 || now() > last_progress + PROGRESS_TIMEOUT {
                return Err(refusal.map_or(PullError::Endless, PullError::Refused));
            }
            cursor = next;
        }
        refusal.map_or(Ok(keys), |reason| Err(PullError::Refused(reason)))
    }

    /// Removes restored entries that a more up-to-date peer no longer has. These entries came from an
    /// outdated file. An entry is removed if it is older than `before` and its key is not in `confirmed`.
    pub(super) async fn drop_provisional(
        &self,
        from: &NodeId,
        before: Option<u64>,
        confirmed: BTreeMap<Key, u64>,
    ) {
        let (mut dropped, mut after, _sweeping) = (0, None, self.provisional_sweeps.clone());
        while let Some(before) = before {
            after = self.replica.update(|contents, _| {
                let Page { mut writes, next } =
                    contents.map.page(&Digest::default(), after.as_deref(), MAX_PAGE_BYTES);
                // A default looks old, but may just have been written.
                let restored = DEFAULT_TIME + 1..before;
                writes.retain(|write| {
                    restored.contains(&write.time()) && !confirmed.contains_key(&write.shared_key())
                });
                dropped += writes.iter().filter(|write| write.value().is_some()).count();
                self.replica
                    .account(contents, |contents| writes.iter().for_each(|write| contents.forget(write)));
                next
            });
            if after.is_none() {
                break;
            }
            yield_now().await;
        }
        let len = confirmed.len();
        drop_in_background(confirmed, len);
        if dropped > 0 {
            self.node.core.counters.drop_many(DropReason::ExpiredWrite, dropped);
            let (name, peer, line) =
                (&*self.replica.name, logs::node(from), LogLine::MapOutdated.of(self.subject()));
            log!(
                self.node.core, line, warn, name, %peer, dropped,
                "dropped entries restored from an old file because a fresher holder lacks them"
            );
        }
    }
}
