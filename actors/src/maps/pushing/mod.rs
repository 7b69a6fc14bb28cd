//! Sends this node's writes directly to each holder. Each holder has its own position in the write log, so a slow
//! holder does not delay other holders.
//!
//! A holder gets a gap if it has refused writes, or if writes have left the log before they were sent. A [`Confirm`]
//! request then asks the holder to fetch what it lacks.
//!
//! Writes are sent directly if the map has at most 32 other holders. While a flush is waiting, up to 64
//! batches of writes are in flight to a slow holder, at least 10 ms apart. Members that have not opened the
//! map receive nothing. `flush` always contacts each holder directly, so it costs one request per holder.

use std::cell::Cell;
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
use super::map_core::{MAX_PAGE_BYTES, MapCore};
use super::wire::{Confirm, Push, Receipt};
use crate::public_types::{AskError, Cause, MissingReason, NotSent, SendError, peer_message};
use crate::runtime::{LogLine, after, log, logs, now};

pub(super) mod broadcasts;
#[cfg(test)]
mod tests;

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

/// Sends the writes of one map. What each holder has received is recorded in its [`Holder`].
pub(super) struct Pusher {
    map: Rc<MapCore>,
    /// The position in the write log up to which broadcasting is complete. Every earlier write has been
    /// broadcast, or needs no broadcast.
    broadcast_position: Cell<u64>,
    /// Writes before this log position must be sent directly to each peer, because broadcasting them failed.
    send_directly_before: Cell<u64>,
}

/// An encoded [`Push`] request. It is reused for all peers that are at the same position in the write log.
#[derive(Clone)]
struct Batch {
    /// The batch has the writes between the log positions `start` and `end`.
    start: u64,
    end: u64,
    /// The size limit with which the batch was built.
    max_bytes: usize,
    request: Result<Bytes, SendError>,
}

/// The outcome of sending a [`Batch`] to a peer.
struct PushOutcome {
    start: u64,
    end: u64,
    bytes: usize,
    sent_at: Instant,
    response: Result<Receipt, AskError>,
}

impl Batch {
    fn bytes(&self) -> usize {
        self.request.as_ref().map_or(0, Bytes::len)
    }
}

impl PushOutcome {
    /// Records what the holder has received of a batch that was sent to its copy `copy_id`. Returns the holder's
    /// receipt, or `None` if there is no useful response.
    fn apply_to(self, holder: &mut Holder, copy_id: Option<u64>) -> Option<Receipt> {
        let PushOutcome { start, end, sent_at, response, .. } = self;
        // The response may come from a copy that the holder has since closed. It is also useless if the batch does not
        // continue from the holder's position, because it says nothing about the writes in between.
        if holder.has_replaced_copy(copy_id) || holder.pushed < start {
            return None;
        }

        let receipt = match response {
            Ok(receipt) => receipt,
            Err(
                AskError::NotSent(NotSent::Never(Cause::TooLarge))
                | AskError::Send(SendError::TooLarge { .. }),
            ) => Receipt::Refused(MissingReason::TooLarge),
            Err(_) => {
                holder.record_failure(MissingReason::Timeout, sent_at);
                return None;
            }
        };

        match receipt {
            Receipt::Merged | Receipt::MergedButLeaving => holder.record_merged_batch(end),
            // The holder does not know this node's types yet, or has failed to save the writes. The gap causes a
            // `Confirm` request, which makes the holder pull.
            Receipt::Refused(MissingReason::Timeout) => holder.skip_to(end),
            Receipt::Refused(reason) => {
                if reason == MissingReason::Expired {
                    holder.dropped_expired_at = Some(now());
                }
                holder.skip_to(end);
                holder.record_failure(reason, sent_at);
            }
            Receipt::NotOpen => {}
        }
        holder.push_job.reset_backoff();
        Some(receipt)
    }
}

impl Pusher {
    pub(super) fn new(map: Rc<MapCore>) -> Self {
        Self { map, broadcast_position: Cell::new(0), send_directly_before: Cell::new(0) }
    }

    /// Marks the writes before a log position as needing no broadcast.
    pub(super) fn skip_broadcasts_to(&self, position: u64) {
        self.broadcast_position.set(position);
    }

    /// Starts the requests that are due for each holder, and drops the writes that no holder needs from the log.
    pub(super) fn plan(self: &Rc<Self>, turn: &mut Turn) {
        let log = self.map.local.contents().log.positions();
        let mut holders = self.map.holders.borrow_mut();
        let has_many_holders = holders.are_many();
        // The oldest log position that is still needed. Each holder that gets pushes may lower it.
        let mut keep_from = if has_many_holders { log.end.saturating_sub(KEPT_FOR_FLUSH) } else { log.end };

        let mut last_batch = None;
        for (id, holder) in holders.members_mut() {
            if has_many_holders && !self.needs_more_than_broadcasts(holder) {
                // Broadcasts deliver the writes, so an earlier failure does not indicate a lasting
                // difference.
                holder.lacks_writes_since = None;
                continue;
            }

            // Request a turn for the moment at which the holder stalls, because flushes then stop waiting for it.
            if let Some(unanswered_since) = holder.unanswered_since {
                turn.wake_at(unanswered_since + STALL_TIMEOUT);
            }

            // If pushing cannot bring the holder up to date, the holder gets a gap, and must pull the writes.
            if !holder.can_get_pushes(log.start) {
                holder.skip_to(log.end);
            }
            keep_from = keep_from.min(holder.pushed);

            if holder.pushed < log.end {
                self.start_push(id, holder, &mut last_batch, turn);
            }
            if holder.has_gap() {
                self.start_confirm(id, holder, turn);
            }
        }
        drop(holders);

        // Broadcasts read from the same log.
        let keep_from = keep_from.min(self.broadcast_position.get());
        if keep_from > log.start {
            self.map.local.update(|contents, _| contents.log.trim(keep_from));
        }
    }

    /// Returns true if a flush needs the holder's confirmation, or if the holder may have missed a failed broadcast.
    fn needs_more_than_broadcasts(&self, holder: &Holder) -> bool {
        self.map.is_flushing() || holder.confirmed < self.send_directly_before.get()
    }

    /// Starts a task that sends the next batch to a holder. `last_batch` caches the batch for the next holder.
    fn start_push(
        self: &Rc<Self>,
        id: &NodeId,
        holder: &mut Holder,
        last_batch: &mut Option<Batch>,
        turn: &mut Turn,
    ) {
        let Some(attempt) = holder.push_job.try_start(turn, MAX_PUSH_BACKOFF) else { return };

        let start = holder.pushed;
        let max_bytes = self.map.max_page_size(holder.max_message);
        let reusable = last_batch.take().filter(|batch| batch.start == start && batch.max_bytes == max_bytes);
        *last_batch = reusable.or_else(|| self.encode_batch(start, max_bytes));
        let Some(batch) = last_batch.clone() else {
            // Another thread has overflowed the log during this turn.
            holder.skip_to(self.map.log_end());
            holder.push_job.reset_backoff();
            return;
        };

        let id = id.clone();
        let copy_id = holder.copy_id();
        self.map.spawn(self, attempt, async move |this| {
            let end = batch.end;
            let bytes = batch.bytes();
            // Wait for the response. If a flush needs later writes in the meantime, send them without waiting.
            let mut first_push = pin!(this.send_batch(&id, batch));
            tokio::select! {
                biased;
                outcome = &mut first_push => {
                    this.record_push(&id, copy_id, outcome);
                }
                () = this.until_next_batch_is_due(end) => {
                    Box::pin(this.pipeline(&id, copy_id, first_push.boxed_local(), end, bytes)).await;
                }
            }
        });
    }

    /// Waits until [`PIPELINE_INTERVAL`] has passed, and a flush may need the writes from log position `start`.
    async fn until_next_batch_is_due(&self, start: u64) {
        let not_before = after(PIPELINE_INTERVAL);

        // The timer comes last, because such a short timer costs a system call, and most pushes do not need it.
        while !self.may_flush_need(start) {
            self.map.flush_began.notified().await;
        }
        sleep_until(not_before.into()).await;
    }

    /// Returns whether a flush is in progress, and the log has writes from position `start` onwards.
    fn may_flush_need(&self, start: u64) -> bool {
        self.map.is_flushing() && start < self.map.log_end()
    }

    /// Encodes the writes from log position `start` onwards. Returns `None` if they have left the log.
    fn encode_batch(&self, start: u64, max_bytes: usize) -> Option<Batch> {
        let contents = self.map.local.contents();
        if start < contents.log.start() {
            return None;
        }
        let (writes, end) = contents.batch(start, max_bytes);
        drop(contents);

        let fingerprint = self.map.local.fingerprint;
        let push = Push { name: self.map.name(), from: self.map.local_instance(), fingerprint, writes };
        Some(Batch { start, end, max_bytes, request: peer_message::encode(&push) })
    }

    async fn send_batch(&self, id: &NodeId, batch: Batch) -> PushOutcome {
        let bytes = batch.bytes();
        let sent_at = now();
        let response = match batch.request {
            Ok(request) => self.map.node.messaging.ask_encoded::<Push>(id, request, STALL_TIMEOUT).await,
            Err(error) => Err(AskError::Send(error)),
        };
        PushOutcome { start: batch.start, end: batch.end, bytes, sent_at, response }
    }

    /// Sends further batches to a slow peer while `first_push` is in flight, so that a flush takes one round trip
    /// instead of two. Initially, `next_start` and `bytes_in_flight` are the end and the size of the first batch.
    async fn pipeline<'a>(
        &'a self,
        id: &'a NodeId,
        copy_id: Option<u64>,
        first_push: LocalBoxFuture<'a, PushOutcome>,
        mut next_start: u64,
        mut bytes_in_flight: usize,
    ) {
        let mut in_flight = FuturesOrdered::from_iter([first_push]);
        let mut not_before = now();
        while !in_flight.is_empty() {
            let has_room = in_flight.len() < MAX_IN_FLIGHT && bytes_in_flight < MAX_PAGE_BYTES;
            let may_send = has_room && not_before <= now();
            if may_send && let Some(batch) = self.batch_for_flush(id, next_start) {
                next_start = batch.end;
                bytes_in_flight += batch.bytes();
                not_before = after(PIPELINE_INTERVAL);
                in_flight.push_back(self.send_batch(id, batch).boxed_local());
            }

            // Wait for a response, for a turn that may have brought new writes, or for the end of the interval.
            tokio::select! {
                biased;
                Some(outcome) = in_flight.next() => {
                    bytes_in_flight -= outcome.bytes;
                    let may_continue = self.record_push(id, copy_id, outcome);
                    if !may_continue {
                        return;
                    }
                    self.map.local.schedule();
                }
                () = self.map.turn_ended.notified() => {}
                () = sleep_until(not_before.into()), if not_before > now() => {}
            }
        }
    }

    /// Returns the writes from log position `start` onwards, if a flush may be waiting for the peer to get them.
    fn batch_for_flush(&self, id: &NodeId, start: u64) -> Option<Batch> {
        let holder = self.map.holder(id)?;
        if !holder.is_required() || holder.is_stalled() {
            return None;
        }

        let start = start.max(holder.pushed);
        if !self.may_flush_need(start) {
            return None;
        }
        self.encode_batch(start, self.map.max_page_size(holder.max_message))
    }

    /// Records a peer's response to a batch that was sent to its copy `copy_id`. Returns false if the responses to
    /// later batches are useless.
    fn record_push(&self, id: &NodeId, copy_id: Option<u64>, outcome: PushOutcome) -> bool {
        let Some(mut holder) = self.map.holder(id) else { return false };
        let Some(receipt) = outcome.apply_to(&mut holder, copy_id) else { return false };
        drop(holder);

        match receipt {
            Receipt::Merged | Receipt::MergedButLeaving => {}
            Receipt::Refused(reason) => self.log_refusal(id, reason),
            Receipt::NotOpen => self.map.forget_holder(id),
        }
        receipt != Receipt::NotOpen
    }

    fn start_confirm(self: &Rc<Self>, id: &NodeId, holder: &mut Holder, turn: &mut Turn) {
        let Some(attempt) = holder.confirm_job.try_start(turn, MAX_CONFIRM_BACKOFF) else { return };
        let id = id.clone();
        self.map.spawn(self, attempt, async move |this| {
            this.confirm(&id).await;
        });
    }

    /// Asks a peer to fetch every write that it lacks from this node's copy, and records the result.
    pub(super) async fn confirm(&self, id: &NodeId) -> Receipt {
        let log_end = self.map.log_end();
        let sent_at = now();
        let Some(copy_id) = self.map.holder(id).map(|holder| holder.copy_id()) else {
            return Receipt::NotOpen;
        };

        let request = Confirm { name: self.map.name(), from: self.map.local_instance() };
        let response = self.map.node.messaging.ask(id, &request, CONFIRM_TIMEOUT).await;
        let receipt = response.unwrap_or(Receipt::Refused(MissingReason::Timeout));

        let Some(mut holder) = self.map.holder(id) else { return receipt };
        if holder.has_replaced_copy(copy_id) {
            return receipt;
        }
        match receipt {
            Receipt::Merged | Receipt::MergedButLeaving => {
                holder.confirm_up_to(log_end);
                holder.confirm_job.reset_backoff();
            }
            Receipt::Refused(reason) => {
                holder.record_failure(reason, sent_at);
                self.log_refusal(id, reason);
            }
            Receipt::NotOpen => {
                drop(holder);
                self.map.forget_holder(id);
            }
        }
        self.map.local.schedule();
        receipt
    }

    fn log_refusal(&self, id: &NodeId, reason: MissingReason) {
        // Timeouts are not logged here. A holder that stays unresponsive is reported as differing.
        if reason == MissingReason::Timeout {
            return;
        }

        let name = &*self.map.local.name;
        let peer = logs::node(id);
        let line = LogLine::MapNotTaken.of(self.map.subject_with(id));
        // Only a full map has a finding of its own in `doctor`.
        if reason == MissingReason::Full {
            log!(
                self.map.node.core, line, warn[SharedMap], name, %peer, %reason,
                "a holder refused writes to a shared value"
            );
        } else {
            log!(self.map.node.core, line, warn, name, %peer, %reason, "a holder refused writes to a shared value");
        }
    }
}
