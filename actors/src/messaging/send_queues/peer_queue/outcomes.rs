//! Counts the messages that leave a link's queue, frees their memory, and reports their outcomes.

use memberlist_protocol::internal::SortedMap;
use memberlist_protocol::link::Lane;

use super::{Link, LinkState};
use crate::messaging::send_queues::budget::Budgets;
use crate::messaging::send_queues::delivery::DeliveryReport;
use crate::messaging::send_queues::losses;
use crate::messaging::send_queues::message::{EndedMessage, EndedMessages, LostMessage, MessageKind, Place};
use crate::metrics::{DropReason, increment};
use crate::public_types::{Cause, LinkEvent, NotSent};
use crate::runtime::Core;

/// The sums over a batch of ended messages.
#[derive(Default)]
struct EndedTotals {
    delivered_by_lane: [u64; Lane::ALL.len()],
    /// The bytes that the messages had reserved in the budget of the queues.
    budget_bytes: usize,
}

/// The sums over the messages that were lost in one lane for one cause.
#[derive(Default)]
struct LossTotals {
    count: u64,
    bytes: u64,
}

impl Link {
    /// Locks the link's state and calls the closure `change` on it. If the closure ends any messages, this method
    /// counts their outcomes. After releasing the lock, it returns the messages' bytes to the budget, reports the
    /// outcomes to their senders, and wakes the senders that wait for capacity.
    pub(super) fn update<R>(
        &self,
        core: &Core,
        change: impl FnOnce(&mut LinkState, &mut EndedMessages) -> R,
    ) -> R {
        let mut ended = EndedMessages::new();
        let mut state = self.lock();
        let requests_before = state.requests.len();
        let result = change(&mut state, &mut ended);

        let has_freed_capacity = !ended.is_empty() || state.requests.len() < requests_before;
        let must_wake_senders = has_freed_capacity || state.ended.is_some();
        let totals = state.count_ended(&ended, &self.budgets);
        if state.is_release_due() {
            self.advance(&mut state);
        }
        drop(state);

        if !ended.is_empty() {
            self.budgets.queues.release(totals.budget_bytes);
            core.counters.delivered(totals.delivered_by_lane);
            self.report_outcomes(core, ended);
        }
        // A waiting sender is woken last, so that it learns of the failure of its earlier messages.
        if must_wake_senders {
            self.capacity_freed.notify_waiters();
        }
        result
    }

    /// Reports the messages' outcomes to their senders, and counts the losses.
    fn report_outcomes(&self, core: &Core, ended: EndedMessages) {
        let mut losses: SortedMap<(Lane, Cause), LossTotals> = SortedMap::new();

        // Report in reverse order. Most senders wait for the result of their first message. If that result
        // comes last, the other results are already available when the sender wakes.
        for EndedMessage { lane, len, report, outcome, .. } in ended.into_iter().rev() {
            match outcome {
                Ok(()) => report.end(Ok(())),
                Err(lost) => {
                    self.record_loss(core, lane, &lost, len, &report);
                    let totals = losses.entry((lane, lost.cause())).or_default();
                    totals.count += 1;
                    totals.bytes += len as u64;
                    report.end(Err(lost.reason));
                }
            }
        }

        for ((lane, cause), LossTotals { count, bytes }) in losses {
            let peer = self.peer.clone();
            core.link_event(&LinkEvent::Dropped { peer, lane, count, bytes, cause });
        }
    }

    /// Logs and counts the loss of a message of `len` bytes. Notifies the link observer if a one-way message to a
    /// numbered handler was lost, unless that handler does not exist.
    fn record_loss(&self, core: &Core, lane: Lane, lost: &LostMessage, len: usize, report: &DeliveryReport) {
        losses::log_lost(core, self, lost, len, report);
        if lost.reason == NotSent::Never(Cause::Undecodable) {
            self.log_undecodable(core, lost);
        }

        if let MessageKind::Tell(handler) = lost.kind
            && handler.number > 0
            && lost.cause() != Cause::NoHandler
            && let Some(observer) = core.link_observer.get()
        {
            observer.on_lost(&self.peer, handler.kind, handler.number);
        }

        core.counters.count_drop(DropReason::Undelivered);
        increment(&core.counters.lanes[lane as usize].undelivered);
    }
}

impl LinkState {
    /// Removes ended messages from the link's accounting, and adds their outcomes to its status.
    #[inline(always)]
    fn count_ended(&mut self, ended: &EndedMessages, budgets: &Budgets) -> EndedTotals {
        let mut totals = EndedTotals::default();
        for message in ended {
            self.shares.subtract(message.handler, message.len, message.when_full);
            if !self.lines.is_empty() {
                self.lines.note_end(message);
            }
            if message.report.is_unsent_request() {
                self.unsent_requests -= 1;
            }
            if message.outcome.is_ok() {
                totals.delivered_by_lane[message.lane as usize] += 1;
            }
            if message.place == Place::Queue {
                totals.budget_bytes += message.report.queue_bytes(message.len);
            } else {
                budgets.overflow(message.when_full).release(message.report.overflow_bytes(message.len));
            }
        }

        let delivered: u64 = totals.delivered_by_lane.iter().sum();
        self.status.sent += delivered;
        self.status.dropped += ended.len() as u64 - delivered;
        totals
    }
}
