//! The sending end of a [link](super), which keeps each message until it is *settled*: until its outcome has
//! been reported.
//!
//! Messages are queued and numbered separately in each lane. Each lane uses one of two carriers. After a reconnect, the
//! messages that the receiver is missing are sent again.

use std::collections::VecDeque;

use super::{Carrier, Lane, ReceivedRange, SentRange};
use crate::wire::message::Receipt;

/// The send buffer is full (backpressure). Retry after the peer has acknowledged earlier messages.
#[derive(Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the send buffer for this peer is full; retry later")]
pub struct SendBufferFull;

crate::debug_as_display!(SendBufferFull);

/// The peer sent an invalid acknowledgement. Either the acknowledged message was never sent, or its outcome
/// is already known.
#[derive(Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the peer has acknowledged messages that were not sent")]
pub struct InvalidAck;

crate::debug_as_display!(InvalidAck);

/// The delivery outcome of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeliveryOutcome {
    /// The receiver accepted or refused the message.
    Receipt(Receipt),
    /// The message was sent, but its outcome is unknown.
    InDoubt,
    /// The message was never sent.
    Unsent,
}

/// The send queue of one lane. Messages that were sent but not yet acknowledged come first, followed by unsent
/// messages:
///
/// ```text
/// waiting: | sent on this connection | sent on an earlier one, to resend | never sent |
///          0                 sent_on_connection                        sent
/// ```
#[derive(Debug)]
struct SendLane<T> {
    /// Each message with its size in bytes.
    waiting: VecDeque<(T, usize)>,
    /// Sequence number of the first message in `waiting`.
    first: u64,
    /// How many messages in `waiting` have been sent on any connection.
    sent: usize,
    /// How many messages in `waiting` have been sent on the current connection.
    sent_on_connection: usize,
}

impl<T> Default for SendLane<T> {
    fn default() -> Self {
        Self { waiting: VecDeque::new(), first: 0, sent: 0, sent_on_connection: 0 }
    }
}

/// The sending end of a link, which buffers the messages for one peer until they are acknowledged. `T` holds
/// a message and the state that is needed to report the message's delivery outcome.
#[derive(Debug)]
pub struct LinkSender<T> {
    lanes: [SendLane<T>; 3],
    /// Number of buffered messages.
    count: usize,
    /// Total size of the buffered messages.
    bytes: usize,
    /// Maximum number of buffered messages.
    max: usize,
    max_bytes: usize,
}

impl<T> LinkSender<T> {
    /// Creates a sender that buffers at most `max_messages` messages and `max_bytes` bytes. An empty buffer
    /// also accepts one message larger than `max_bytes`.
    pub fn new(max_messages: usize, max_bytes: usize) -> Self {
        Self { lanes: Default::default(), count: 0, bytes: 0, max: max_messages, max_bytes }
    }

    /// Sets the sequence number to assign to the next message on `lane`. Does nothing if any message that was
    /// sent on the lane is still unacknowledged.
    pub fn begin_at(&mut self, lane: Lane, number: u64) {
        let queue = &mut self.lanes[lane as usize];
        if queue.sent == 0 {
            queue.first = number;
        }
    }

    /// Returns the number of buffered messages and their total size in bytes. Both unsent and unacknowledged
    /// messages are included.
    pub fn held(&self) -> (usize, usize) {
        (self.count, self.bytes)
    }

    /// Returns `true` if no messages are buffered for the given kind of connection.
    pub fn is_empty(&self, carrier: Carrier) -> bool {
        carrier.lanes().iter().all(|lane| self.lanes[*lane as usize].waiting.is_empty())
    }

    /// Returns `true` if every message sent over the given kind of connection has been acknowledged or
    /// abandoned.
    pub fn is_settled(&self, carrier: Carrier) -> bool {
        carrier.lanes().iter().all(|lane| self.lanes[*lane as usize].sent == 0)
    }

    /// Returns `true` if the message with the sequence number `number` on `lane` has been sent.
    pub fn was_sent(&self, lane: Lane, number: u64) -> bool {
        let queue = &self.lanes[lane as usize];
        number < queue.first + queue.sent as u64
    }

    /// Returns `true` if a message is ready to be sent on the current connection.
    pub fn has_next(&self, carrier: Carrier) -> bool {
        self.next_lane(carrier).is_some()
    }

    /// Returns the highest-priority lane that has a message ready for the current connection.
    fn next_lane(&self, carrier: Carrier) -> Option<Lane> {
        carrier.lanes().iter().copied().find(|lane| {
            let queue = &self.lanes[*lane as usize];
            queue.sent_on_connection < queue.waiting.len()
        })
    }

    /// Returns `true` if the send buffer can accept a message of `bytes` bytes.
    #[inline]
    pub fn has_room(&self, bytes: usize) -> bool {
        // An empty buffer accepts an oversized message. The buffer then exceeds `max_bytes`, but must still
        // accept messages that add no bytes.
        self.count < self.max && (self.bytes + bytes <= self.max_bytes || self.count == 0 || bytes == 0)
    }

    /// Appends a message of `bytes` bytes to `lane`.
    ///
    /// # Errors
    /// Returns [`SendBufferFull`] and the message if the buffer is full.
    #[inline(always)]
    pub fn push(&mut self, lane: Lane, message: T, bytes: usize) -> Result<(), (SendBufferFull, T)> {
        if !self.has_room(bytes) {
            return Err((SendBufferFull, message));
        }
        self.count += 1;
        self.bytes += bytes;
        self.lanes[lane as usize].waiting.push_back((message, bytes));
        Ok(())
    }

    /// Returns the messages that have not been sent on any connection.
    pub fn unsent(&self) -> impl Iterator<Item = &T> {
        self.lanes.iter().flat_map(|queue| queue.waiting.range(queue.sent..)).map(|(message, _)| message)
    }

    /// Marks the next message for the current connection as sent. Returns the message with its lane and
    /// sequence number.
    #[inline]
    pub fn next(&mut self, carrier: Carrier) -> Option<(Lane, u64, &mut T)> {
        let lane = self.next_lane(carrier)?;
        let queue = &mut self.lanes[lane as usize];
        let index = queue.sent_on_connection;
        queue.sent_on_connection += 1;
        // A message that is being resent is already counted in `sent`.
        queue.sent = queue.sent.max(queue.sent_on_connection);

        let number = queue.first + index as u64;
        let (message, _) = queue.waiting.get_mut(index)?;
        Some((lane, number, message))
    }

    /// Returns the number of unacknowledged messages on `lane` that were sent with a sequence number below
    /// `next`.
    pub fn in_flight(&self, lane: Lane, next: u64) -> usize {
        let queue = &self.lanes[lane as usize];
        let count_below_next = next.saturating_sub(queue.first);
        count_below_next.min(queue.sent as u64) as usize
    }

    /// Handles an acknowledgement of all messages on `lane` with sequence numbers below `next`.
    ///
    /// `refused` lists the messages that the receiver rejected, in ascending order. Each acknowledged message
    /// is removed from the buffer and passed to `report` with its outcome.
    ///
    /// # Errors
    /// Returns [`InvalidAck`] if `next` is outside the range sent on the current connection. No messages are
    /// removed in that case.
    pub fn acked(
        &mut self,
        lane: Lane,
        next: u64,
        refused: &[(u64, Receipt)],
        mut report: impl FnMut(T, (Lane, u64), DeliveryOutcome),
    ) -> Result<(), InvalidAck> {
        let queue = &self.lanes[lane as usize];
        let acked_count = next.checked_sub(queue.first).ok_or(InvalidAck)?;
        if acked_count > queue.sent_on_connection as u64 {
            return Err(InvalidAck);
        }
        self.settle_received(lane, next, refused, &mut report);
        Ok(())
    }

    /// Removes the messages with sequence numbers below `next`, and reports each as accepted or refused.
    fn settle_received(
        &mut self,
        lane: Lane,
        next: u64,
        mut refusals: &[(u64, Receipt)],
        report: &mut impl FnMut(T, (Lane, u64), DeliveryOutcome),
    ) {
        while self.lanes[lane as usize].first < next {
            let Some((message, number)) = self.pop(lane) else { return };

            // The refusals are in ascending order. Skip those of earlier messages.
            while let [(refused_number, _), later_refusals @ ..] = refusals
                && *refused_number < number
            {
                refusals = later_refusals;
            }
            let receipt = match refusals.first() {
                Some((refused_number, receipt)) if *refused_number == number => *receipt,
                _ => Receipt::Taken,
            };
            report(message, (lane, number), DeliveryOutcome::Receipt(receipt));
        }
    }

    /// Returns the sequence numbers of the messages that were sent but not yet acknowledged. The result has
    /// one range for each lane that uses the connection kind `carrier`. The ranges are sent in the
    /// [`Hello`](super::Hello) handshake of a new connection.
    pub fn sent(&self, carrier: Carrier) -> Vec<SentRange> {
        let sent_range = |lane: &Lane| {
            let queue = &self.lanes[*lane as usize];
            SentRange { first: queue.first, next: queue.first + queue.sent as u64 }
        };
        carrier.lanes().iter().map(sent_range).collect()
    }

    /// Handles the receiver's handshake response on a new connection.
    ///
    /// Messages that the receiver already has are removed from the buffer and passed to `report`. The
    /// remaining messages will be resent. If the receiver has lost its state, all sent messages are reported
    /// as [`DeliveryOutcome::InDoubt`].
    ///
    /// # Errors
    /// Returns [`InvalidAck`] if the receiver claims to have messages that were never sent. Also returns that
    /// error if the receiver claims to be missing messages that it has already acknowledged.
    pub fn welcomed(
        &mut self,
        carrier: Carrier,
        received_ranges: &[ReceivedRange],
        mut report: impl FnMut(T, (Lane, u64), DeliveryOutcome),
    ) -> Result<(), InvalidAck> {
        let sent_ranges = self.sent(carrier);
        if received_ranges.len() != sent_ranges.len() {
            return Err(InvalidAck);
        }
        // Validate all lanes first, so that an invalid response settles nothing.
        for (received, sent) in received_ranges.iter().zip(&sent_ranges) {
            if received.next.is_some_and(|next| next < sent.first || next > sent.next) {
                return Err(InvalidAck);
            }
        }

        for (lane, received) in carrier.lanes().iter().zip(received_ranges) {
            match received.next {
                Some(next) => self.settle_received(*lane, next, &received.refused, &mut report),
                // The receiver has no record of these messages.
                None => self.settle_in_doubt(*lane, &mut report),
            }
            // The new connection starts again with the first message that is still buffered.
            self.lanes[*lane as usize].sent_on_connection = 0;
        }
        Ok(())
    }

    /// Abandons the messages that were sent over `carrier` but not acknowledged, and reports them as
    /// [`DeliveryOutcome::InDoubt`].
    #[doc(alias = "abandon")]
    pub fn give_up(&mut self, carrier: Carrier, mut report: impl FnMut(T, (Lane, u64), DeliveryOutcome)) {
        for lane in carrier.lanes() {
            self.settle_in_doubt(*lane, &mut report);
        }
    }

    fn settle_in_doubt(&mut self, lane: Lane, report: &mut impl FnMut(T, (Lane, u64), DeliveryOutcome)) {
        while self.lanes[lane as usize].sent > 0 {
            let Some((message, number)) = self.pop(lane) else { return };
            report(message, (lane, number), DeliveryOutcome::InDoubt);
        }
    }

    /// Removes the unsent messages for which `should_remove` returns `true`, and passes them to `report`.
    /// `should_remove` may be called twice for a message.
    pub fn take_back(
        &mut self,
        mut should_remove: impl FnMut(Lane, &T) -> bool,
        mut report: impl FnMut(Lane, T),
    ) {
        for lane in Lane::ALL {
            let queue = &mut self.lanes[lane as usize];
            // Rebuild the lane's queue only if it contains a message to remove.
            if !queue.waiting.range(queue.sent..).any(|(message, _)| should_remove(lane, message)) {
                continue;
            }

            for (message, bytes) in queue.waiting.split_off(queue.sent) {
                if should_remove(lane, &message) {
                    self.release(bytes);
                    report(lane, message);
                } else {
                    self.lanes[lane as usize].waiting.push_back((message, bytes));
                }
            }
        }
    }

    /// Closes the link and reports the outcome of every buffered message.
    pub fn end(&mut self, mut report: impl FnMut(Lane, T, DeliveryOutcome)) {
        for (lane, queue) in Lane::ALL.into_iter().zip(&mut self.lanes) {
            let sent_count = queue.sent;
            // Only the sent messages have used up sequence numbers.
            queue.first += sent_count as u64;
            queue.sent = 0;
            queue.sent_on_connection = 0;

            for (index, (message, _)) in std::mem::take(&mut queue.waiting).into_iter().enumerate() {
                let outcome =
                    if index < sent_count { DeliveryOutcome::InDoubt } else { DeliveryOutcome::Unsent };
                report(lane, message, outcome);
            }
        }

        self.count = 0;
        self.bytes = 0;
    }

    /// Removes the first message of a lane, and returns it with its sequence number.
    #[inline]
    fn pop(&mut self, lane: Lane) -> Option<(T, u64)> {
        let queue = &mut self.lanes[lane as usize];
        let (message, bytes) = queue.waiting.pop_front()?;
        let number = queue.first;

        queue.first += 1;
        queue.sent = queue.sent.saturating_sub(1);
        queue.sent_on_connection = queue.sent_on_connection.saturating_sub(1);
        self.release(bytes);
        Some((message, number))
    }

    /// Subtracts a removed message of `bytes` bytes from the totals.
    fn release(&mut self, bytes: usize) {
        self.count -= 1;
        self.bytes -= bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each message with its sequence number and its outcome.
    type Reports = Vec<(u32, u64, DeliveryOutcome)>;

    /// Creates a sender with a capacity of ten messages, and queues the messages `0..count` on the ordered
    /// lane.
    fn filled(count: u32) -> LinkSender<u32> {
        let mut out = LinkSender::new(10, 1000);
        for message in 0..count {
            out.push(Lane::Ordered, message, 10).unwrap();
        }
        out
    }

    /// Sends up to `max_count` messages on the main connection, and returns each after its sequence number.
    fn send(out: &mut LinkSender<u32>, max_count: usize) -> Vec<(u64, u32)> {
        let mut sent = Vec::new();
        for _ in 0..max_count {
            let Some((_, number, message)) = out.next(Carrier::Main) else { break };
            sent.push((number, *message));
        }
        sent
    }

    fn received(next: impl Into<Option<u64>>) -> ReceivedRange {
        ReceivedRange { next: next.into(), refused: Vec::new() }
    }

    const TAKEN: DeliveryOutcome = DeliveryOutcome::Receipt(Receipt::Taken);

    #[test]
    fn messages_are_numbered_when_sent_and_settled_in_order() {
        let mut out = filled(4);
        assert_eq!(send(&mut out, 3), [(0, 0), (1, 1), (2, 2)]);
        let mut reports = Reports::new();
        let busy = [(0, Receipt::NoHandler), (1, Receipt::Busy)];
        out.acked(Lane::Ordered, 3, &busy, |m, (_, n), s| reports.push((m, n, s))).unwrap();
        let of = |receipt| DeliveryOutcome::Receipt(receipt);
        assert_eq!(reports, [(0, 0, of(Receipt::NoHandler)), (1, 1, of(Receipt::Busy)), (2, 2, TAKEN)]);
        assert_eq!(out.held(), (1, 10));
        assert_eq!(send(&mut out, 9), [(3, 3)]);
        assert!(!out.has_next(Carrier::Main) && !out.is_empty(Carrier::Main));
    }

    #[test]
    fn ack_of_unsent_messages_is_rejected() {
        let mut out = filled(3);
        send(&mut out, 2);
        assert_eq!(out.acked(Lane::Ordered, 3, &[], |_, _, _| panic!()), Err(InvalidAck));
        assert_eq!(out.acked(Lane::Urgent, 1, &[], |_, _, _| panic!()), Err(InvalidAck));
        out.acked(Lane::Ordered, 2, &[], |_, _, _| ()).unwrap();
        assert_eq!(out.acked(Lane::Ordered, 1, &[], |_, _, _| panic!()), Err(InvalidAck));
    }

    #[test]
    fn reconnect_settles_what_arrived_and_resends_the_rest() {
        let mut out = filled(5);
        send(&mut out, 4);
        assert_eq!(out.sent(Carrier::Main)[1], SentRange { first: 0, next: 4 });
        let mut reports = Reports::new();
        let lanes = [received(0), ReceivedRange { next: Some(2), refused: vec![(1, Receipt::Busy)] }];
        out.welcomed(Carrier::Main, &lanes, |m, (_, n), s| reports.push((m, n, s))).unwrap();
        assert_eq!(reports, [(0, 0, TAKEN), (1, 1, DeliveryOutcome::Receipt(Receipt::Busy))]);
        assert_eq!(send(&mut out, 9), [(2, 2), (3, 3), (4, 4)]);
    }

    #[test]
    fn receiver_that_forgot_leaves_sent_messages_in_doubt() {
        let mut out = filled(3);
        send(&mut out, 2);
        let mut reports = Reports::new();
        out.welcomed(Carrier::Main, &[received(None), received(None)], |m, (_, n), s| {
            reports.push((m, n, s));
        })
        .unwrap();
        assert_eq!(reports, [(0, 0, DeliveryOutcome::InDoubt), (1, 1, DeliveryOutcome::InDoubt)]);
        assert_eq!(out.sent(Carrier::Main)[1], SentRange { first: 2, next: 2 });
        assert_eq!(send(&mut out, 9), [(2, 2)]);
    }

    #[test]
    fn impossible_welcome_is_refused() {
        let mut out = filled(3);
        send(&mut out, 2);
        for lanes in
            [vec![], vec![received(0)], vec![received(0), received(3)], vec![received(1), received(0)]]
        {
            assert_eq!(out.welcomed(Carrier::Main, &lanes, |_, _, _| panic!()), Err(InvalidAck));
        }
    }

    #[test]
    fn interrupted_resend_is_still_in_doubt() {
        let mut out = filled(3);
        send(&mut out, 3);
        out.welcomed(Carrier::Main, &[received(0), received(1)], |_, _, _| ()).unwrap();
        assert_eq!(send(&mut out, 1), [(1, 1)]);
        let mut reports = Vec::new();
        out.end(|_, m, s| reports.push((m, s)));
        assert_eq!(reports, [(1, DeliveryOutcome::InDoubt), (2, DeliveryOutcome::InDoubt)]);
        assert_eq!(out.held(), (0, 0));
    }

    #[test]
    fn urgent_messages_go_first_and_bulk_uses_its_own_carrier() {
        let mut out = filled(2);
        out.push(Lane::Bulk, 7, 500).unwrap();
        out.push(Lane::Urgent, 8, 1).unwrap();
        assert_eq!(send(&mut out, 9), [(0, 8), (0, 0), (1, 1)]);
        assert!(matches!(out.next(Carrier::Bulk), Some((Lane::Bulk, 0, 7))));
        assert!(out.next(Carrier::Bulk).is_none());
    }

    #[test]
    fn send_buffer_is_bounded() {
        let mut out = filled(10);
        assert_eq!(out.push(Lane::Urgent, 1, 0), Err((SendBufferFull, 1)));
    }

    #[test]
    fn empty_send_buffer_takes_a_single_large_message() {
        let mut out = filled(0);
        out.push(Lane::Bulk, 1, 5000).unwrap();
        assert_eq!(out.push(Lane::Bulk, 2, 1), Err((SendBufferFull, 2)));
        assert_eq!(out.push(Lane::Bulk, 3, 0), Ok(()));
    }

    #[test]
    fn unsent_messages_can_be_taken_back() {
        let mut out = filled(5);
        send(&mut out, 2);
        let mut reports = Vec::new();
        out.take_back(|_, m| m % 2 == 1, |_, m| reports.push(m));
        assert_eq!(reports, [3], "message 1 was already sent");
        assert_eq!(out.held(), (4, 40));
        assert!(out.unsent().eq(&[2, 4]));
        assert_eq!(send(&mut out, 9), [(2, 2), (3, 4)]);
    }

    #[test]
    fn buffer_holds_exactly_its_limit_of_bytes() {
        assert_eq!([990, 991].map(|bytes| filled(1).has_room(bytes)), [true, false]);
    }

    #[test]
    fn only_messages_that_have_left_count_as_sent() {
        let mut out = filled(3);
        send(&mut out, 2);
        out.acked(Lane::Ordered, 1, &[], |_, _, _| ()).unwrap();
        assert_eq!([0, 1, 2].map(|number| out.was_sent(Lane::Ordered, number)), [true, true, false]);
    }
}
