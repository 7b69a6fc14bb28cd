//! The sending end of a link.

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

/// The send queue of one lane (priority class). Messages that were sent but not yet acknowledged come first,
/// followed by unsent messages.
#[derive(Debug)]
struct SendLane<T> {
    waiting: VecDeque<(T, usize)>,
    /// Sequence number of the first message in `waiting`.
    first: u64,
    /// How many messages in `waiting` have been sent on any connection.
    sent: usize,
    /// How many messages in `waiting` have been sent on the current connection.
    sent_on_connection: usize,
    /// Paused messages, which are not sent until `LinkSender::resume` releases them.
    paused: VecDeque<(T, usize)>,
}

impl<T> Default for SendLane<T> {
    fn default() -> Self {
        Self { waiting: VecDeque::new(), first: 0, sent: 0, sent_on_connection: 0, paused: VecDeque::new() }
    }
}

/// The sending end of a link, which buffers the messages for one peer until they are acknowledged. `T` holds
/// a message and the state that is needed to report the message's delivery outcome.
#[derive(Debug)]
pub struct LinkSender<T> {
    lanes: [SendLane<T>; 3],
    /// Number of buffered messages.
    count: usize,
    bytes: usize,
    max: usize,
    max_bytes: usize,
}

impl<T> LinkSender<T> {
    /// Creates a sender that buffers at most `max` messages and `max_bytes` bytes. An empty buffer also
    /// accepts one message larger than `max_bytes`.
    pub fn new(max: usize, max_bytes: usize) -> Self {
        Self { lanes: Default::default(), count: 0, bytes: 0, max, max_bytes }
    }

    /// Sets the sequence number to assign to the next message on `lane`. Does nothing if any message that was
    /// sent on the lane is still unacknowledged.
    pub fn begin_at(&mut self, lane: Lane, number: u64) {
        let track = &mut self.lanes[lane as usize];
        if track.sent == 0 {
            track.first = number;
        }
    }

    /// Returns the number of buffered messages and their total size in bytes. Both unsent and unacknowledged
    /// messages are included.
    pub fn held(&self) -> (usize, usize) {
        (self.count, self.bytes)
    }

    /// Returns `true` if no messages are buffered for the given kind of connection.
    pub fn is_empty(&self, carrier: Carrier) -> bool {
        let is_empty = |track: &SendLane<T>| track.waiting.is_empty() && track.paused.is_empty();
        carrier.lanes().iter().all(|lane| is_empty(&self.lanes[*lane as usize]))
    }

    /// Returns `true` if every message sent over the given kind of connection has been acknowledged or
    /// abandoned.
    pub fn is_settled(&self, carrier: Carrier) -> bool {
        carrier.lanes().iter().all(|lane| self.lanes[*lane as usize].sent == 0)
    }

    /// Returns `true` if the message with the sequence number `number` on `lane` has been sent.
    pub fn was_sent(&self, lane: Lane, number: u64) -> bool {
        let track = &self.lanes[lane as usize];
        number < track.first + track.sent as u64
    }

    /// Returns `true` if a message is ready to be sent on the current connection.
    pub fn has_next(&self, carrier: Carrier) -> bool {
        self.next_lane(carrier).is_some()
    }

    /// Returns the highest-priority lane that has a message ready for the current connection.
    fn next_lane(&self, carrier: Carrier) -> Option<Lane> {
        carrier.lanes().iter().copied().find(|lane| {
            let track = &self.lanes[*lane as usize];
            track.sent_on_connection < track.waiting.len()
        })
    }

    /// Returns `true` if the send buffer can accept a message of `bytes` bytes.
    ///
    /// While any messages are paused, the limits on message count and total size are 25 % higher. Paused
    /// messages therefore cannot occupy the whole buffer.
    #[inline]
    pub fn has_room(&self, bytes: usize) -> bool {
        if self.count < self.max && self.bytes + bytes <= self.max_bytes {
            return true;
        }

        let more = if self.lanes.iter().all(|track| track.paused.is_empty()) { 0 } else { 4 };
        let with = |max: usize| max + max.checked_div(more).unwrap_or(0);
        // One oversized message must not keep out the messages that add no bytes.
        let fits = self.bytes + bytes <= with(self.max_bytes) || self.count == 0 || bytes == 0;
        self.count < with(self.max) && fits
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

    /// Adds a message that is not sent until it is [resumed](Self::resume).
    ///
    /// # Errors
    /// Returns [`SendBufferFull`] and the message if the buffer is full.
    pub fn push_paused(&mut self, lane: Lane, message: T, bytes: usize) -> Result<(), (SendBufferFull, T)> {
        let over = self.bytes + bytes > self.max_bytes && self.count > 0;
        if self.count >= self.max || over {
            return Err((SendBufferFull, message));
        }
        self.count += 1;
        self.bytes += bytes;
        self.lanes[lane as usize].paused.push_back((message, bytes));
        Ok(())
    }

    /// Holds back the unsent messages for which `should_pause` returns `true`. Other messages continue to be
    /// sent, and may overtake the paused messages.
    pub fn pause(&mut self, mut should_pause: impl FnMut(&mut T) -> bool) {
        for track in &mut self.lanes {
            for (mut message, bytes) in track.waiting.split_off(track.sent) {
                let queue = if should_pause(&mut message) { &mut track.paused } else { &mut track.waiting };
                queue.push_back((message, bytes));
            }
        }
    }

    /// Resumes the paused messages for which `should_resume` returns `true`, preserving their order.
    pub fn resume(&mut self, should_resume: impl Fn(&T) -> bool) {
        for track in &mut self.lanes {
            for (message, bytes) in std::mem::take(&mut track.paused) {
                let queue = if should_resume(&message) { &mut track.waiting } else { &mut track.paused };
                queue.push_back((message, bytes));
            }
        }
    }

    /// Marks the next message for the current connection as sent. Returns the message with its lane and
    /// sequence number.
    #[inline]
    pub fn next(&mut self, carrier: Carrier) -> Option<(Lane, u64, &mut T)> {
        let lane = self.next_lane(carrier)?;
        let track = &mut self.lanes[lane as usize];
        let number = track.first + track.sent_on_connection as u64;
        track.sent_on_connection += 1;
        track.sent = track.sent.max(track.sent_on_connection);
        let (message, _) = track.waiting.get_mut(track.sent_on_connection - 1)?;
        Some((lane, number, message))
    }

    /// Returns the number of unacknowledged messages on `lane` that were sent with a sequence number below `next`.
    pub fn in_flight(&self, lane: Lane, next: u64) -> usize {
        let track = &self.lanes[lane as usize];
        next.saturating_sub(track.first).min(track.sent as u64) as usize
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
        let track = &self.lanes[lane as usize];
        let settled = next.checked_sub(track.first).ok_or(InvalidAck)?;
        if settled > track.sent_on_connection as u64 {
            return Err(InvalidAck);
        }
        self.settle(lane, next, refused, &mut report);
        Ok(())
    }

    fn settle(
        &mut self,
        lane: Lane,
        next: u64,
        refused: &[(u64, Receipt)],
        report: &mut impl FnMut(T, (Lane, u64), DeliveryOutcome),
    ) {
        let mut refused = refused.iter().peekable();
        while self.lanes[lane as usize].first < next {
            let Some((message, number)) = self.pop(lane) else { return };
            while refused.next_if(|(refused, _)| *refused < number).is_some() {}
            let receipt = refused.next_if(|(refused, _)| *refused == number).map(|(_, receipt)| *receipt);
            report(message, (lane, number), DeliveryOutcome::Receipt(receipt.unwrap_or(Receipt::Taken)));
        }
    }

    /// Returns the sequence numbers of the messages that were sent but not yet acknowledged. The result has
    /// one range for each lane that uses the connection kind `carrier`. The ranges are sent in the
    /// [`Hello`](super::Hello) handshake of a new connection.
    pub fn sent(&self, carrier: Carrier) -> Vec<SentRange> {
        let of = |lane: &Lane| {
            let track = &self.lanes[*lane as usize];
            SentRange { first: track.first, next: track.first + track.sent as u64 }
        };
        carrier.lanes().iter().map(of).collect()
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
        lanes: &[ReceivedRange],
        mut report: impl FnMut(T, (Lane, u64), DeliveryOutcome),
    ) -> Result<(), InvalidAck> {
        let sent = self.sent(carrier);
        let fits = |(received, sent): (&ReceivedRange, &SentRange)| {
            received.next.is_none_or(|next| (sent.first..=sent.next).contains(&next))
        };
        if lanes.len() != sent.len() || !lanes.iter().zip(&sent).all(fits) {
            return Err(InvalidAck);
        }
        for (lane, received) in carrier.lanes().iter().zip(lanes) {
            match received.next {
                Some(next) => self.settle(*lane, next, &received.refused, &mut report),
                None => self.settle_in_doubt(*lane, &mut report),
            }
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
    pub fn take_back(
        &mut self,
        mut should_remove: impl FnMut(Lane, &T) -> bool,
        mut report: impl FnMut(Lane, T),
    ) {
        for (at, lane) in Lane::ALL.into_iter().enumerate() {
            let track = &mut self.lanes[at];
            let mut unsent = track.waiting.iter().skip(track.sent).chain(&track.paused);
            if !unsent.any(|(message, _)| should_remove(lane, message)) {
                continue;
            }
            let waiting = track.waiting.split_off(track.sent).into_iter().map(|held| (held, false));
            let paused = std::mem::take(&mut track.paused).into_iter().map(|held| (held, true));
            for ((message, bytes), is_paused) in waiting.chain(paused) {
                let track = &mut self.lanes[at];
                match should_remove(lane, &message) {
                    true => {
                        self.release(bytes);
                        report(lane, message);
                    }
                    false if is_paused => track.paused.push_back((message, bytes)),
                    false => track.waiting.push_back((message, bytes)),
                }
            }
        }
    }

    /// Closes the link and reports the outcome of every buffered message.
    pub fn end(&mut self, mut report: impl FnMut(Lane, T, DeliveryOutcome)) {
        for (lane, track) in Lane::ALL.into_iter().zip(&mut self.lanes) {
            let sent = std::mem::take(&mut track.sent);
            (track.first, track.sent_on_connection) = (track.first + sent as u64, 0);
            let paused = std::mem::take(&mut track.paused);
            let all = std::mem::take(&mut track.waiting).into_iter().chain(paused);
            for (at, (message, _)) in all.enumerate() {
                let outcome = if at < sent { DeliveryOutcome::InDoubt } else { DeliveryOutcome::Unsent };
                report(lane, message, outcome);
            }
        }
        (self.count, self.bytes) = (0, 0);
    }

    /// Removes the first message of a lane, and returns it with its sequence number.
    #[inline]
    fn pop(&mut self, lane: Lane) -> Option<(T, u64)> {
        let track = &mut self.lanes[lane as usize];
        let (message, bytes) = track.waiting.pop_front()?;
        let number = track.first;
        track.first += 1;
        track.sent = track.sent.saturating_sub(1);
        track.sent_on_connection = track.sent_on_connection.saturating_sub(1);
        self.release(bytes);
        Some((message, number))
    }

    fn release(&mut self, bytes: usize) {
        self.count -= 1;
        self.bytes -= bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Reports = Vec<(u32, u64, DeliveryOutcome)>;

    fn filled(n: u32) -> LinkSender<u32> {
        let mut out = LinkSender::new(10, 1000);
        for i in 0..n {
            out.push(Lane::Ordered, i, 10).unwrap();
        }
        out
    }

    fn send(out: &mut LinkSender<u32>, n: usize) -> Vec<(u64, u32)> {
        std::iter::from_fn(|| out.next(Carrier::Main).map(|(_, number, m)| (number, *m))).take(n).collect()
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
            reports.push((m, n, s))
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
    fn send_buffer_is_bounded_but_takes_a_single_large_message() {
        let mut out = filled(10);
        assert_eq!(out.push(Lane::Urgent, 1, 0), Err((SendBufferFull, 1)));
        let mut out = filled(0);
        out.push(Lane::Bulk, 1, 5000).unwrap();
        assert_eq!(out.push(Lane::Bulk, 2, 1), Err((SendBufferFull, 2)));
        assert_eq!(out.push(Lane::Bulk, 3, 0), Ok(()));
    }

    #[test]
    fn paused_messages_keep_their_order_while_others_go_on() {
        let mut out = filled(10);
        assert_eq!(send(&mut out, 2), [(0, 0), (1, 1)]);
        out.pause(|m| *m % 2 == 0);
        assert_eq!(send(&mut out, 3), [(2, 3), (3, 5), (4, 7)]);
        assert_eq!(
            out.push_paused(Lane::Ordered, 10, 10),
            Err((SendBufferFull, 10)),
            "paused messages cannot exceed the normal limit"
        );
        out.push(Lane::Ordered, 11, 10).unwrap();
        out.push(Lane::Ordered, 13, 10).unwrap();
        assert_eq!(
            out.push(Lane::Ordered, 15, 10),
            Err((SendBufferFull, 15)),
            "unpaused messages get an extra 25 %"
        );
        assert_eq!(send(&mut out, 9), [(5, 9), (6, 11), (7, 13)]);
        assert!(!out.has_next(Carrier::Main) && !out.is_empty(Carrier::Main));
        out.acked(Lane::Ordered, 8, &[], |_, _, _| ()).unwrap();
        assert!(out.is_settled(Carrier::Main) && !out.is_empty(Carrier::Main));
        let mut back = Vec::new();
        out.take_back(|_, m| *m == 6, |_, m| back.push(m));
        out.resume(|m| *m != 8);
        assert_eq!((back, send(&mut out, 9)), (vec![6], vec![(8, 2), (9, 4)]));
        let mut reports = Vec::new();
        out.end(|_, m, s| reports.push((m, s)));
        let (in_doubt, unsent) = (DeliveryOutcome::InDoubt, DeliveryOutcome::Unsent);
        assert_eq!(reports, [(2, in_doubt), (4, in_doubt), (8, unsent)]);
    }

    #[test]
    fn unsent_messages_can_be_taken_back() {
        let mut out = filled(5);
        send(&mut out, 2);
        let mut reports = Vec::new();
        out.take_back(|_, m| m % 2 == 1, |_, m| reports.push(m));
        assert_eq!(reports, [3], "message 1 was already sent");
        assert_eq!(out.held(), (4, 40));
        assert_eq!(send(&mut out, 9), [(2, 2), (3, 4)]);
    }
}
