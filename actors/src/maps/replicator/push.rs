//! Sends this node's writes directly to each peer that has the map open. Each peer has its own position in
//! the write log, so a slow peer does not delay the others.
//!
//! Writes are sent directly if the map has at most 32 other holders. While a flush is waiting, up to 64
//! batches of writes are in flight to a slow holder, at least 10 ms apart. Members that have not opened the
//! map receive nothing. `flush` always contacts each holder directly, so it costs one request per holder.

use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesOrdered;
use futures_util::{FutureExt, StreamExt};
use memberlist_protocol::membership::NodeId;
use tokio::time::sleep_until;

use super::holders::{Holder, STALL_TIMEOUT};
use super::job::Turn;
use super::legacy::HandOver;
use super::replication::{MAX_PAGE_BYTES, Replication};
use super::wire::{Confirm, Push, Receipt};
use crate::public_types::{AskError, Cause, MissingReason, NotSent, SendError, peer_message};
use crate::runtime::{LogLine, after, log, logs, now};

const MAX_PUSH_BACKOFF: Duration = Duration::from_secs(2);

/// The minimum time between two batches that are in flight to one peer together. A peer that responds sooner
/// gets one batch at a time, which makes the batches larger.
const PIPELINE_INTERVAL: Duration = Duration::from_millis(10);

/// Maximum number of batches in flight to one peer.
const MAX_IN_FLIGHT: usize = 64;

/// The timeout of a `Confirm` request. It is long because the peer may have to pull a large map before it
/// responds.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(60);

/// The maximum delay between retries of a `Confirm` request. The delay is long because each request makes the
/// peer compare its whole copy of the map with this node's copy.
const MAX_CONFIRM_BACKOFF: Duration = Duration::from_secs(30);

/// The number of writes that are kept in the write log after they have been broadcast. A flush can resend
/// these writes directly to a peer. Without them, the peer would have to compare its whole copy of the map
/// with this node's copy.
const KEPT_FOR_FLUSH: u64 = 256;

/// An encoded [`Push`] request. It is reused for all peers that are at the same position in the write log.
#[derive(Clone)]
struct Batch {
    from: u64,
    max_bytes: usize,
    end: u64,
    request: Result<Bytes, SendError>,
}

/// The outcome of sending the writes between two log positions to a peer.
struct Pushed {
    from: u64,
    end: u64,
    bytes: usize,
    sent: Instant,
    receipt: Result<Receipt, AskError>,
}

impl Batch {
    fn bytes(&self) -> usize {
        self.request.as_ref().map_or(0, Bytes::len)
    }
}

impl Replication {
    pub(super) fn plan_pushes(self: &Rc<Self>, turn: &mut Turn) {
        let (log_start, log_end) = {
            let log = &self.replica.contents().log;
            (log.start(), log.end())
        };
        let mut holders = self.holders.borrow_mut();
        let are_many = holders.are_many();
        let mut keep_from = if are_many { log_end.saturating_sub(KEPT_FOR_FLUSH) } else { log_end };
        let mut batch = None;
        for (id, holder) in holders.all.iter_mut().filter(|(_, holder)| holder.is_member()) {
            let gets_broadcasts = are_many || holder.is_legacy;
            if gets_broadcasts && !self.is_flushing() && holder.confirmed >= self.send_directly_before.get() {
                // Broadcasts deliver the writes, so an earlier failure does not indicate a lasting
                // difference.
                holder.lacks_writes_since = None;
                continue;
            }
            // Waiting flushes end at that time.
            holder.unanswered_since.inspect(|since| _ = turn.has_reached(*since + STALL_TIMEOUT));
            if holder.is_legacy || holder.has_other_types || holder.pushed < log_start {
                holder.skip_to(log_end);
            }
            keep_from = keep_from.min(holder.pushed);
            if holder.pushed < log_end {
                self.start_push(id, holder, &mut batch, turn);
            }
            if holder.has_gap()
                && let Some(attempt) = holder.confirm.try_start(turn, MAX_CONFIRM_BACKOFF)
            {
                let id = id.clone();
                self.spawn(attempt, async move |this| _ = this.confirm(&id).await);
            }
        }
        drop(holders);
        let keep_from = keep_from.min(self.broadcast.get());
        if keep_from > log_start {
            self.replica.update(|contents, _| contents.log.trim(keep_from));
        }
    }

    fn start_push(
        self: &Rc<Self>,
        id: &NodeId,
        holder: &mut Holder,
        batch: &mut Option<Batch>,
        turn: &mut Turn,
    ) {
        let Some(attempt) = holder.push.try_start(turn, MAX_PUSH_BACKOFF) else { return };
        let (from, max_bytes) = (holder.pushed, self.page_size(holder.max_message));
        let shared = batch.take().filter(|batch| (batch.from, batch.max_bytes) == (from, max_bytes));
        *batch = shared.or_else(|| self.batch(from, max_bytes));
        let Some(batch) = batch.clone() else {
            // Another thread has overflowed the log during this turn.
            holder.skip_to(self.log_end());
            return holder.push.reset_backoff();
        };
        let (id, opening) = (id.clone(), holder.opening());
        self.spawn(attempt, async move |this| {
            let (end, bytes) = (batch.end, batch.bytes());
            let mut first = pin!(this.send(&id, batch));
            tokio::select! {
                biased;
                pushed = &mut first => {
                    this.record_push(&id, opening, pushed);
                }
                () = this.until_next_batch_is_due(end) => {
                    Box::pin(this.pipeline(&id, opening, first.boxed_local(), end, bytes)).await;
                }
            }
        });
    }

    /// Waits until [`PIPELINE_INTERVAL`] has passed, and a flush may need the writes from log position `from` onwards.
    async fn until_next_batch_is_due(&self, from: u64) {
        let not_before = after(PIPELINE_INTERVAL);

        // The timer comes last, because such a short timer costs a system call, and most pushes do not need it.
        while !self.is_flushing() || from >= self.log_end() {
            self.flush_began.notified().await;
        }
        sleep_until(not_before.into()).await;
    }

    /// Encodes the writes from log position `from` onwards. Returns `None` if they have left the log.
    fn batch(&self, from: u64, max_bytes: usize) -> Option<Batch> {
        let contents = self.replica.contents();
        let (writes, end) = (from >= contents.log.start()).then(|| contents.batch(from, max_bytes))?;
        drop(contents);
        let push =
            Push { name: self.name(), from: self.instance(), fingerprint: self.replica.fingerprint, writes };
        Some(Batch { from, max_bytes, end, request: peer_message::encode(&push) })
    }

    async fn send(&self, id: &NodeId, batch: Batch) -> Pushed {
        let (bytes, sent) = (batch.bytes(), now());
        let receipt = match batch.request {
            Ok(request) => self.node.messaging.ask_encoded::<Push>(id, request, STALL_TIMEOUT).await,
            Err(error) => Err(AskError::Send(error)),
        };
        Pushed { from: batch.from, end: batch.end, bytes, sent, receipt }
    }

    /// Sends further batches to a slow peer while `first` is in flight, so that a flush takes one round trip
    /// instead of two. The first batch ends at log position `end`, and has the size `bytes`.
    async fn pipeline<'a>(
        &'a self,
        id: &'a NodeId,
        opening: Option<u64>,
        first: LocalBoxFuture<'a, Pushed>,
        mut end: u64,
        mut bytes: usize,
    ) {
        let (mut in_flight, mut not_before) = (FuturesOrdered::from_iter([first]), now());
        while !in_flight.is_empty() {
            let has_room = in_flight.len() < MAX_IN_FLIGHT && bytes < MAX_PAGE_BYTES;
            if has_room
                && not_before <= now()
                && let Some(batch) = self.batch_for_flush(id, end)
            {
                (end, bytes, not_before) = (batch.end, bytes + batch.bytes(), after(PIPELINE_INTERVAL));
                in_flight.push_back(self.send(id, batch).boxed_local());
            }
            tokio::select! {
                biased;
                Some(pushed) = in_flight.next() => {
                    bytes -= pushed.bytes;
                    if !self.record_push(id, opening, pushed) {
                        return;
                    }
                    self.replica.schedule();
                }
                () = self.progress.notified() => {}
                () = sleep_until(not_before.into()), if not_before > now() => {}
            }
        }
    }

    /// Returns the writes from log position `from` onwards, if a flush may be waiting for the peer to get them.
    fn batch_for_flush(&self, id: &NodeId, from: u64) -> Option<Batch> {
        let holder = self.holder(id).filter(|holder| holder.is_required() && !holder.is_stalled())?;
        let from = from.max(holder.pushed);
        if self.is_flushing() && from < self.log_end() {
            self.batch(from, self.page_size(holder.max_message))
        } else {
            None
        }
    }

    /// Records a peer's response to a batch. Returns false if the responses to later batches are useless.
    fn record_push(&self, id: &NodeId, opening: Option<u64>, pushed: Pushed) -> bool {
        let Pushed { from, end, sent, receipt, .. } = pushed;
        let receipt = match receipt {
            Err(
                AskError::NotSent(NotSent::Never(Cause::TooLarge))
                | AskError::Send(SendError::TooLarge { .. }),
            ) => Ok(Receipt::Refused(MissingReason::TooLarge)),
            receipt => receipt,
        };
        let Some(mut holder) = self.holder(id) else { return false };
        // The response may come from a copy that the holder has since closed.
        if opening.is_some_and(|opening| holder.opening() != Some(opening)) || holder.pushed < from {
            return false;
        }
        match receipt {
            Ok(Receipt::Merged | Receipt::MergedButLeaving) if holder.has_gap() => {
                holder.pushed = holder.pushed.max(end);
                if holder.failure.take_if(|failure| *failure == MissingReason::Timeout).is_some() {
                    holder.confirm.reset_backoff();
                }
            }
            Ok(Receipt::Merged | Receipt::MergedButLeaving) => holder.confirm_up_to(end),
            // The holder compares the types first, and then pulls.
            Ok(Receipt::Refused(MissingReason::Timeout)) => holder.skip_to(end),
            Ok(Receipt::Refused(reason)) => {
                if reason == MissingReason::Expired {
                    holder.dropped_expired_at = Some(now());
                }
                holder.skip_to(end);
                holder.fail(reason, sent);
                self.log_refusal(id, reason);
            }
            Ok(Receipt::NotOpen) => {
                drop(holder);
                self.forget(id);
                return false;
            }
            Err(_) => {
                holder.fail(MissingReason::Timeout, sent);
                return false;
            }
        }
        holder.push.reset_backoff();
        true
    }

    /// Asks a peer to fetch every write that it lacks from this node's copy, and records the result.
    pub(super) async fn confirm(&self, id: &NodeId) -> Receipt {
        let (log_end, sent) = (self.log_end(), now());
        let Some((is_legacy, opening)) = self.holder(id).map(|holder| (holder.is_legacy, holder.opening()))
        else {
            return Receipt::NotOpen;
        };
        let receipt = if is_legacy {
            let request = HandOver(vec![(self.name(), self.replica.peek(|map| map.checksum()))]);
            let taken = self.node.messaging.ask(id, &request, CONFIRM_TIMEOUT).await;
            taken.ok().filter(|taken| !taken.is_empty()).map(|_| Receipt::Merged)
        } else {
            self.node
                .messaging
                .ask(id, &Confirm { name: self.name(), from: self.instance() }, CONFIRM_TIMEOUT)
                .await
                .ok()
        };
        let receipt = receipt.unwrap_or(Receipt::Refused(MissingReason::Timeout));
        let is_same_copy = |holder: &Holder| opening.is_none() || holder.opening() == opening;
        let Some(mut holder) = self.holder(id).filter(|holder| is_same_copy(holder)) else { return receipt };
        match receipt {
            Receipt::Merged | Receipt::MergedButLeaving => {
                holder.confirm_up_to(log_end);
                holder.confirm.reset_backoff();
            }
            Receipt::Refused(reason) => {
                holder.fail(reason, sent);
                self.log_refusal(id, reason);
            }
            Receipt::NotOpen => {
                drop(holder);
                self.forget(id);
            }
        }
        self.replica.schedule();
        receipt
    }

    fn log_refusal(&self, id: &NodeId, reason: MissingReason) {
        // Timeouts are not logged here. A holder that stays unresponsive is reported as differing.
        if reason == MissingReason::Timeout {
            return;
        }
        let (name, peer, line) =
            (&*self.replica.name, logs::node(id), LogLine::MapNotTaken.of(self.subject_with(id)));
        // Only a full map has a finding of its own in `doctor`.
        if reason == MissingReason::Full {
            log!(
                self.node.core, line, warn[SharedMap], name, %peer, %reason,
                "a holder refused writes to a shared value"
            );
        } else {
            log!(self.node.core, line, warn, name, %peer, %reason, "a holder refused writes to a shared value");
        }
    }
}
