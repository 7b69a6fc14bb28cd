//! Sends this node's writes directly to each peer that has the map open. Each peer has its own position in
//! the write log, so a slow peer does not delay the others.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use memberlist_protocol::membership::NodeId;

use super::holders::Holder;
use super::job::Turn;
use super::legacy::HandOver;
use super::replication::Replication;
use super::wire::{Confirm, Push, Receipt};
use crate::public_types::{AskError, Cause, MissingReason, NotSent, SendError, peer_message};
use crate::runtime::{LogLine, log, logs, now};

const PUSH_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_PUSH_BACKOFF: Duration = Duration::from_secs(2);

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
struct Batch {
    from: u64,
    max_bytes: usize,
    end: u64,
    request: Result<Bytes, SendError>,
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
        batch.take_if(|batch| (batch.from, batch.max_bytes) != (from, max_bytes));
        let contents = self.replica.contents();
        // Another thread may have overflowed the log during this turn.
        if from < contents.log.start() {
            holder.skip_to(contents.log.end());
            return holder.push.reset_backoff();
        }
        let Batch { end, request, .. } = batch.get_or_insert_with(|| {
            let (writes, end) = contents.batch(from, max_bytes);
            drop(contents);
            let push = Push {
                name: self.name(),
                from: self.instance(),
                fingerprint: self.replica.fingerprint,
                writes,
            };
            Batch { from, max_bytes, end, request: peer_message::encode(&push) }
        });
        let (id, opening, end, request) = (id.clone(), holder.opening(), *end, request.clone());
        self.spawn(attempt, async move |this| {
            let receipt = match request {
                Ok(request) => this.node.ask_encoded::<Push>(&id, request, PUSH_TIMEOUT).await,
                Err(error) => Err(AskError::Send(error)),
            };
            this.record_push(&id, opening, from, end, receipt);
        });
    }

    fn record_push(
        &self,
        id: &NodeId,
        opening: Option<u64>,
        from: u64,
        end: u64,
        receipt: Result<Receipt, AskError>,
    ) {
        let receipt = match receipt {
            Err(
                AskError::NotSent(NotSent::Never(Cause::TooLarge))
                | AskError::Send(SendError::TooLarge { .. }),
            ) => Ok(Receipt::Refused(MissingReason::TooLarge)),
            receipt => receipt,
        };
        let Some(mut holder) = self.holder(id) else { return };
        // The response may come from a copy that the holder has since closed.
        if opening.is_some_and(|opening| holder.opening() != Some(opening)) || holder.pushed < from {
            return;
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
                holder.fail(reason);
                self.log_refusal(id, reason);
            }
            Ok(Receipt::NotOpen) => {
                drop(holder);
                return self.forget(id);
            }
            Err(_) => return holder.fail(MissingReason::Timeout),
        }
        holder.push.reset_backoff();
    }

    /// Asks a peer to fetch every write that it lacks from this node's copy, and records the result.
    pub(super) async fn confirm(&self, id: &NodeId) -> Receipt {
        let log_end = self.log_end();
        let Some((is_legacy, opening)) = self.holder(id).map(|holder| (holder.is_legacy, holder.opening()))
        else {
            return Receipt::NotOpen;
        };
        let receipt = if is_legacy {
            let request = HandOver(vec![(self.name(), self.replica.read(|map| map.checksum()))]);
            let taken = self.node.ask(id, &request, CONFIRM_TIMEOUT).await;
            taken.ok().filter(|taken| !taken.is_empty()).map(|_| Receipt::Merged)
        } else {
            self.node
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
                holder.fail(reason);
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
        if reason != MissingReason::Timeout {
            let (name, peer, line) =
                (&*self.replica.name, logs::node(id), LogLine::MapNotTaken.of(self.subject_with(id)));
            log!(self.node, line, warn, name, %peer, %reason, "a holder refused writes to a shared value");
        }
    }
}
