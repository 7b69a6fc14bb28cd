//! The receiving end of a [link](super), which accepts each message at most once and in order.
//!
//! Messages are numbered separately in each lane. The receiver records which numbers have arrived, and which of those
//! messages it has refused. It reports both in acknowledgements, and again in the handshake of each new connection.
//!
//! A handshake starts with the sender's [`Hello`]. For each lane, it gives the range of *unsettled* messages:
//! those that were sent, but whose outcome the sender has not learned.

use std::cmp::Ordering;
use std::collections::VecDeque;

use super::{ConnectionId, Hello, Lane, ReceivedRange, SentRange};
use crate::wire::message::Receipt;

/// Maximum number of rejected messages that the receiver remembers for each lane. The receiver reports these
/// rejections again after a reconnect.
///
/// Beyond this limit, the oldest rejections are forgotten. If the connection then breaks, the sender cannot
/// learn the outcome of some unacknowledged messages. This affects all messages up to and including the last
/// forgotten rejection.
const MAX_REFUSED: usize = if cfg!(any(test, fuzzing)) { 8 } else { 8192 };

/// The highest message sequence number that a handshake may contain. A well-behaved peer never reaches this
/// limit, and a higher value could cause an overflow.
const MAX_NUMBER: u64 = 1 << 60;

/// Whether a received message is new or a duplicate, according to its sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Received {
    /// The message is the next in sequence.
    New,
    /// The message is a duplicate.
    Again,
}

/// The reason why the receiving end of a link must close a connection.
#[derive(Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum StaleConnection {
    /// A newer connection has replaced this connection.
    #[error("a newer connection has replaced this connection")]
    Replaced,
    /// The message sequence numbers have a gap, so earlier messages are missing.
    #[error("earlier messages are missing on this connection")]
    Gap,
}

crate::debug_as_display!(StaleConnection);

/// A cumulative acknowledgement. All messages on the lane with sequence numbers below `next` have arrived.
/// The receiver accepted all of them except those listed in `refused`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkAck {
    /// The lane being acknowledged.
    pub lane: Lane,
    /// The sequence number of the next message that the receiver expects.
    pub next: u64,
    /// The messages that the receiver has rejected since the previous acknowledgement. Each entry holds a
    /// sequence number and the reason for the rejection. The entries are in ascending order.
    pub refused: Vec<(u64, Receipt)>,
}

/// The record of the messages that have arrived on one lane.
#[derive(Debug, Default)]
struct ReceiveLane {
    /// The sequence number of the next expected message.
    next: u64,
    /// All messages with a lower sequence number have been acknowledged on the current connection.
    acked: u64,
    /// The sequence numbers of the latest rejected messages, with the reasons, in ascending order.
    refused: VecDeque<(u64, Receipt)>,
    /// The lowest sequence number for which the receiver still remembers whether it rejected the message.
    remembered_from: u64,
}

impl ReceiveLane {
    /// Continues the lane on a new connection, and reports which of the sender's `unsettled` messages have
    /// arrived. `has_full_history` is `false` if this receiver has no record of an earlier connection.
    ///
    /// If the receiver cannot tell the outcomes, it skips the whole range, so that no message is handled
    /// twice. The result then has no `next`, and the sender reports those messages as in doubt.
    fn resume(&mut self, unsettled: &SentRange, has_full_history: bool) -> ReceivedRange {
        let is_range_empty = unsettled.first == unsettled.next;
        let remembers_range = has_full_history && self.remembered_from <= unsettled.first;
        let knows_outcomes = is_range_empty || remembers_range;
        if knows_outcomes {
            // Messages that the sender has abandoned will not arrive.
            self.next = self.next.max(unsettled.first);
        } else {
            // Continue after the range, with the first number that was never sent.
            self.next = unsettled.next;
            // Keep the range unknown, because the sender may miss this response and ask again.
            self.remembered_from = unsettled.next;
            self.refused.clear();
        }
        // The response to the handshake also serves as an acknowledgement.
        self.acked = self.next;

        // The sender has settled all messages before its range.
        while self.refused.front().is_some_and(|(number, _)| *number < unsettled.first) {
            self.refused.pop_front();
        }
        ReceivedRange {
            next: knows_outcomes.then_some(self.next),
            refused: self.refused.iter().copied().collect(),
        }
    }
}

/// The receiving end of a link, which tracks the messages that have arrived from one peer.
#[derive(Debug, Default)]
pub struct LinkReceiver {
    /// Serial number of the current link.
    link: u64,
    /// The record of each lane, indexed by [`Lane`].
    lanes: [ReceiveLane; 3],
    /// Serial number of the most recent connection of each kind (main and bulk).
    connections: [Option<u64>; 2],
}

impl LinkReceiver {
    /// Returns the serial number that the sender assigned to the current link.
    pub fn link(&self) -> u64 {
        self.link
    }

    /// Accepts a new connection, which replaces the previous connection of the same kind (main or bulk).
    /// Returns the sequence numbers that have already been received. The result has one range for each lane
    /// that uses the connection.
    ///
    /// If the connection belongs to a newer link, all state of the previous link is discarded.
    ///
    /// # Errors
    /// Returns [`StaleConnection::Replaced`] if a newer connection already exists. Returns
    /// [`StaleConnection::Gap`] if the handshake message `hello` has invalid sequence numbers. That includes
    /// a `hello` that reports fewer sent messages than this receiver has received.
    pub fn begin(&mut self, hello: &Hello) -> Result<Vec<ReceivedRange>, StaleConnection> {
        // Links, and the connections within a link, have increasing serial numbers. A newer link starts
        // without connections.
        let previous_connection = match hello.link.cmp(&self.link) {
            Ordering::Less => return Err(StaleConnection::Replaced),
            Ordering::Equal => self.connections[hello.carrier as usize],
            Ordering::Greater => None,
        };
        if previous_connection.is_some_and(|previous| previous >= hello.connection) {
            return Err(StaleConnection::Replaced);
        }
        if !is_well_formed(hello) {
            return Err(StaleConnection::Gap);
        }
        // The lanes' records describe this hello's messages only if it continues an earlier connection.
        if previous_connection.is_some() && self.has_received_more_than_sent(hello) {
            return Err(StaleConnection::Gap);
        }

        // Modify state only after the hello has been validated.
        if hello.link > self.link {
            *self = Self { link: hello.link, ..Self::default() };
        }
        self.connections[hello.carrier as usize] = Some(hello.connection);

        // `welcomed` is the last connection on which the sender completed a handshake. If this receiver does
        // not know that connection, it has no record of the messages sent on it.
        let has_full_history = previous_connection.is_some_and(|previous| previous >= hello.welcomed);
        let mut received_ranges = Vec::with_capacity(hello.lanes.len());
        for (lane, unsettled) in hello.carrier.lanes().iter().zip(&hello.lanes) {
            let received = self.lanes[*lane as usize].resume(unsettled, has_full_history);
            received_ranges.push(received);
        }
        Ok(received_ranges)
    }

    fn has_received_more_than_sent(&self, hello: &Hello) -> bool {
        let mut lanes = hello.carrier.lanes().iter().zip(&hello.lanes);
        lanes.any(|(lane, sent)| self.lanes[*lane as usize].next > sent.next)
    }

    /// Checks the sequence number of a message that arrived on `connection`, and returns whether the message
    /// is new or a duplicate.
    ///
    /// # Errors
    /// Returns [`StaleConnection`] if the message must be discarded and the connection closed.
    pub fn receive(
        &self,
        connection: ConnectionId,
        lane: Lane,
        number: u64,
    ) -> Result<Received, StaleConnection> {
        if !self.is_current(connection) {
            return Err(StaleConnection::Replaced);
        }

        let expected = self.lanes[lane as usize].next;
        if lane.carrier() != connection.carrier || number > expected {
            return Err(StaleConnection::Gap);
        }
        if number == expected { Ok(Received::New) } else { Ok(Received::Again) }
    }

    /// Returns `true` if the connection `id` has not been replaced.
    pub fn is_current(&self, id: ConnectionId) -> bool {
        self.link == id.link && self.connections[id.carrier as usize] == Some(id.connection)
    }

    /// Records whether the next message on `lane` was accepted or rejected, and advances the expected
    /// sequence number.
    #[inline]
    pub fn settle(&mut self, lane: Lane, receipt: Receipt) {
        let record = &mut self.lanes[lane as usize];
        if receipt != Receipt::Taken {
            if record.refused.len() == MAX_REFUSED {
                // Forget the oldest rejection. The outcomes up to that message can no longer be reported.
                let evicted = record.refused.pop_front();
                record.remembered_from = evicted.map_or(0, |(number, _)| number + 1);
            }
            record.refused.push_back((record.next, receipt));
        }
        record.next += 1;
    }

    /// Returns `true` if an acknowledgement must be sent before the next message on `lane` is handled.
    ///
    /// This happens when the list of rejected messages is full and its oldest entry has not been reported to
    /// the sender. One more rejection would evict that entry.
    #[doc(alias = "needs_ack")]
    pub fn is_sated(&self, lane: Lane) -> bool {
        let record = &self.lanes[lane as usize];
        let is_full = record.refused.len() == MAX_REFUSED;
        is_full && record.refused.front().is_some_and(|(oldest, _)| *oldest >= record.acked)
    }

    /// Returns an acknowledgement for the messages that have arrived on `lane`. Returns `None` if all of them
    /// have already been acknowledged on the current connection.
    pub fn ack(&mut self, lane: Lane) -> Option<LinkAck> {
        let record = &mut self.lanes[lane as usize];
        if record.acked == record.next {
            return None;
        }

        let first_unreported = record.refused.partition_point(|(number, _)| *number < record.acked);
        let refused = record.refused.range(first_unreported..).copied().collect();
        record.acked = record.next;
        Some(LinkAck { lane, next: record.next, refused })
    }
}

/// Returns `true` if `hello` has one valid range for each lane of its carrier, and no number is too high.
fn is_well_formed(hello: &Hello) -> bool {
    let has_all_lanes = hello.lanes.len() == hello.carrier.lanes().len();
    let has_valid_ranges = hello.lanes.iter().all(|sent| sent.first <= sent.next && sent.next <= MAX_NUMBER);
    has_all_lanes && has_valid_ranges && hello.answers <= MAX_NUMBER
}

#[cfg(test)]
mod tests {
    use super::super::Carrier;
    use super::*;
    use crate::membership::NodeId;

    /// Creates the handshake of a main connection on which `first..next` of the ordered lane are unsettled.
    fn hello(connection: u64, first: u64, next: u64) -> Hello {
        Hello {
            from: NodeId::new("a", 1),
            to: NodeId::new("b", 2),
            link: 1,
            carrier: Carrier::Main,
            connection,
            welcomed: connection - 1,
            lanes: vec![SentRange { first: 0, next: 0 }, SentRange { first, next }],
            answers: 0,
            longest_answer: 0,
        }
    }

    /// Receives a message on the ordered lane. Message number 2 is refused.
    fn receive(
        incoming: &mut LinkReceiver,
        connection: u64,
        number: u64,
    ) -> Result<Received, StaleConnection> {
        let id = ConnectionId { link: 1, carrier: Carrier::Main, connection };
        let received = incoming.receive(id, Lane::Ordered, number)?;
        if received == Received::New {
            let receipt = if number == 2 { Receipt::Busy } else { Receipt::Taken };
            incoming.settle(Lane::Ordered, receipt);
        }
        Ok(received)
    }

    #[test]
    fn each_message_is_taken_once_and_none_is_skipped() {
        let mut incoming = LinkReceiver::default();
        assert_eq!(receive(&mut incoming, 1, 0), Err(StaleConnection::Replaced), "before any hello");
        let welcome = incoming.begin(&hello(1, 0, 0)).unwrap();
        assert_eq!(welcome[1], ReceivedRange { next: Some(0), refused: vec![] });
        let all = [0, 1, 1, 0, 2, 4].map(|number| receive(&mut incoming, 1, number));
        let (new, again) = (Ok(Received::New), Ok(Received::Again));
        assert_eq!(all, [new, new, again, again, new, Err(StaleConnection::Gap)]);
        let ack = LinkAck { lane: Lane::Ordered, next: 3, refused: vec![(2, Receipt::Busy)] };
        assert_eq!(incoming.ack(Lane::Ordered), Some(ack));
        assert_eq!(incoming.ack(Lane::Ordered), None);
        let at = hello(1, 0, 0).place();
        assert_eq!(
            incoming.receive(at, Lane::Bulk, 0),
            Err(StaleConnection::Gap),
            "the lane does not belong to this carrier"
        );
    }

    #[test]
    fn later_connection_takes_over_and_repeats_unacked_refusals() {
        let mut incoming = LinkReceiver::default();
        incoming.begin(&hello(1, 0, 0)).unwrap();
        for number in 0..4 {
            receive(&mut incoming, 1, number).unwrap();
        }
        incoming.ack(Lane::Ordered);
        let welcome = incoming.begin(&hello(2, 1, 6)).unwrap();
        assert_eq!(welcome[1], ReceivedRange { next: Some(4), refused: vec![(2, Receipt::Busy)] });
        assert_eq!(
            receive(&mut incoming, 1, 4),
            Err(StaleConnection::Replaced),
            "a leftover message from the old connection"
        );
        assert_eq!(receive(&mut incoming, 2, 4), Ok(Received::New));
        assert_eq!(incoming.begin(&hello(2, 1, 6)), Err(StaleConnection::Replaced));
        assert_eq!(incoming.begin(&hello(1, 1, 6)), Err(StaleConnection::Replaced));
        // The sender has learned of the refusal.
        assert_eq!(
            incoming.begin(&hello(3, 5, 6)).unwrap()[1],
            ReceivedRange { next: Some(5), refused: vec![] }
        );
    }

    #[test]
    fn receiver_reports_lost_state_and_skips_messages_in_doubt() {
        let mut incoming = LinkReceiver::default();
        let welcome = incoming.begin(&hello(7, 3, 5)).unwrap();
        assert_eq!(welcome[1].next, None);
        assert_eq!(
            receive(&mut incoming, 7, 4),
            Ok(Received::Again),
            "a message in doubt must not be handled"
        );
        assert_eq!(receive(&mut incoming, 7, 5), Ok(Received::New));
        // The sender missed that response, and asks about the first two messages again.
        assert_eq!(incoming.begin(&hello(8, 3, 6)).unwrap()[1].next, None);
    }

    #[test]
    fn newer_link_resets_state_and_replaces_the_old_link() {
        let mut incoming = LinkReceiver::default();
        incoming.begin(&hello(1, 0, 0)).unwrap();
        receive(&mut incoming, 1, 0).unwrap();
        // A new link restarts its connection numbers.
        let later = Hello { link: 2, ..hello(1, 0, 0) };
        assert_eq!(incoming.begin(&later).unwrap()[1], ReceivedRange { next: Some(0), refused: vec![] });
        assert_eq!(receive(&mut incoming, 1, 0), Err(StaleConnection::Replaced));
        assert_eq!(incoming.receive(later.place(), Lane::Ordered, 0), Ok(Received::New));
        assert_eq!(incoming.begin(&hello(9, 0, 0)), Err(StaleConnection::Replaced));
    }

    #[test]
    fn messages_given_up_by_the_sender_are_not_waited_for() {
        let mut incoming = LinkReceiver::default();
        incoming.begin(&hello(1, 0, 0)).unwrap();
        receive(&mut incoming, 1, 0).unwrap();
        let welcome = incoming.begin(&hello(2, 4, 4)).unwrap();
        assert_eq!(welcome[1].next, Some(4));
        assert_eq!(receive(&mut incoming, 2, 4), Ok(Received::New));
    }

    #[test]
    fn inconsistent_hello_is_rejected() {
        let mut incoming = LinkReceiver::default();
        assert_eq!(incoming.begin(&hello(1, 3, 2)), Err(StaleConnection::Gap));
        incoming.begin(&hello(1, 0, 0)).unwrap();
        for number in 0..4 {
            receive(&mut incoming, 1, number).unwrap();
        }
        assert_eq!(
            incoming.begin(&hello(2, 1, 3)),
            Err(StaleConnection::Gap),
            "the receiver has more messages than the sender claims to have sent"
        );
        assert_eq!(incoming.begin(&Hello { lanes: vec![], ..hello(2, 1, 5) }), Err(StaleConnection::Gap));
    }

    #[test]
    fn hello_with_a_number_that_could_overflow_is_rejected() {
        for (number, is_accepted) in [(MAX_NUMBER, true), (MAX_NUMBER + 1, false)] {
            for hello in [hello(1, number, number), Hello { answers: number, ..hello(1, 0, 0) }] {
                assert_eq!(LinkReceiver::default().begin(&hello).is_ok(), is_accepted, "{hello:?}");
            }
        }
    }

    #[test]
    fn retained_refusals_are_bounded() {
        let mut incoming = LinkReceiver::default();
        incoming.begin(&hello(1, 0, 0)).unwrap();
        for _ in 0..100_000 {
            incoming.settle(Lane::Ordered, Receipt::Busy);
            incoming.ack(Lane::Ordered);
        }
        assert_eq!(incoming.lanes[1].refused.len(), MAX_REFUSED);
        let next = |incoming: &mut LinkReceiver, n, first| {
            incoming.begin(&hello(n, first, 100_000)).unwrap()[1].next
        };
        assert_eq!(next(&mut incoming, 2, 100_000 - MAX_REFUSED as u64), Some(100_000));
        assert_eq!(next(&mut incoming, 3, 10), None, "the outcome of the oldest messages is unknown");
    }
}
