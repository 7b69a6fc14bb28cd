//! The receiver's end of a link.

use std::cmp::Ordering;
use std::collections::VecDeque;

use super::{ConnectionId, Hello, Lane, ReceivedRange, SentRange};
use crate::wire::message::Receipt;

/// Most refusals that are kept until the sender has them. Beyond it the oldest are forgotten, and
/// messages up to there are in doubt if the connection breaks.
const MAX_REFUSED: usize = if cfg!(any(test, fuzzing)) { 8 } else { 8192 };

/// The highest number that a link may begin at. No honest link gets that far, and a higher one
/// would leave no numbers for the next messages.
const LAST: u64 = 1 << 60;

/// Whether a message is new, by its number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Received {
    /// It is the next one.
    New,
    /// It is a duplicate.
    Again,
}

/// A connection that has to end: a later one has replaced it, or a message is missing on it.
#[derive(Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum StaleConnection {
    /// A later connection has taken its place.
    #[error("a newer connection has replaced this connection")]
    Replaced,
    /// Messages are missing in front of this one.
    #[error("earlier messages are missing on this connection")]
    Gap,
}

crate::debug_as_display!(StaleConnection);

/// An acknowledgement: everything of the lane below `next` has arrived, and was taken but for
/// `refused`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkAck {
    /// The lane.
    pub lane: Lane,
    /// The next number that is expected.
    pub next: u64,
    /// The messages that were refused since the last acknowledgement, in order.
    pub refused: Vec<(u64, Receipt)>,
}

#[derive(Debug, Default)]
struct ReceiveLane {
    next: u64,
    /// The number below which all was acknowledged over the current connection.
    acked: u64,
    refused: VecDeque<(u64, Receipt)>,
    /// The number below which refusals were forgotten.
    forgotten: u64,
}

/// The receiver's end of a link: what has arrived from one node.
#[derive(Debug, Default)]
pub struct LinkReceiver {
    /// The number of the link.
    link: u64,
    tracks: [ReceiveLane; 3],
    /// The last connection of each carrier, once there was one.
    connections: [Option<u64>; 2],
}

impl LinkReceiver {
    /// The number of the link.
    pub fn link(&self) -> u64 {
        self.link
    }

    /// Begins a connection, which replaces the one before it. The first connection of a later link
    /// begins without any state. Returns what has arrived on the lanes of its carrier.
    ///
    /// # Errors
    /// [`StaleConnection::Replaced`] if a later one is there already; [`StaleConnection::Gap`] if
    /// the sender contradicts itself.
    pub fn begin(&mut self, hello: &Hello) -> Result<Vec<ReceivedRange>, StaleConnection> {
        let known = match hello.link.cmp(&self.link) {
            Ordering::Less => return Err(StaleConnection::Replaced),
            Ordering::Equal => self.connections[hello.carrier as usize],
            Ordering::Greater => None,
        };
        if known.is_some_and(|known| known >= hello.connection) {
            return Err(StaleConnection::Replaced);
        }
        let lanes = hello.carrier.lanes();
        let fits = |(lane, sent): (&Lane, &SentRange)| {
            sent.first <= sent.next
                && sent.next <= LAST
                && (known.is_none() || self.tracks[*lane as usize].next <= sent.next)
        };
        if hello.answers > LAST
            || hello.lanes.len() != lanes.len()
            || !lanes.iter().zip(&hello.lanes).all(fits)
        {
            return Err(StaleConnection::Gap);
        }
        // A connection that was accepted by a receiver without memory tells nothing about earlier
        // messages.
        let remembers = known.is_some_and(|known| known >= hello.welcomed);
        // A hello that is refused changes nothing.
        if hello.link > self.link {
            *self = Self { link: hello.link, ..Self::default() };
        }
        self.connections[hello.carrier as usize] = Some(hello.connection);
        let received = |(lane, sent): (&Lane, &SentRange)| {
            let track = &mut self.tracks[*lane as usize];
            let is_known = sent.first == sent.next || remembers && track.forgotten <= sent.first;
            if !is_known {
                // It stays unknown, because the sender may miss this answer and ask again.
                track.forgotten = sent.next;
                track.refused.clear();
            }
            // Higher numbers were never sent, and those that the sender has given up will not come.
            track.next = if is_known { track.next.max(sent.first) } else { sent.next };
            track.acked = track.next;
            while track.refused.front().is_some_and(|(number, _)| *number < sent.first) {
                track.refused.pop_front();
            }
            ReceivedRange {
                next: is_known.then_some(track.next),
                refused: track.refused.iter().copied().collect(),
            }
        };
        Ok(lanes.iter().zip(&hello.lanes).map(received).collect())
    }

    /// Checks a message that has arrived over a connection.
    ///
    /// # Errors
    /// [`StaleConnection`]: it must not be handled, and the connection has to end.
    pub fn receive(&self, at: ConnectionId, lane: Lane, number: u64) -> Result<Received, StaleConnection> {
        if !self.is_current(at) {
            return Err(StaleConnection::Replaced);
        }
        let next = self.tracks[lane as usize].next;
        match number {
            _ if lane.carrier() != at.carrier || number > next => Err(StaleConnection::Gap),
            _ if number == next => Ok(Received::New),
            _ => Ok(Received::Again),
        }
    }

    /// Whether no later connection has replaced this one.
    pub fn is_current(&self, at: ConnectionId) -> bool {
        self.link == at.link && self.connections[at.carrier as usize] == Some(at.connection)
    }

    /// Notes the outcome of the next message.
    pub fn settle(&mut self, lane: Lane, receipt: Receipt) {
        let track = &mut self.tracks[lane as usize];
        if receipt != Receipt::Taken {
            if track.refused.len() == MAX_REFUSED {
                track.forgotten = track.refused.pop_front().map_or(0, |(number, _)| number + 1);
            }
            track.refused.push_back((track.next, receipt));
        }
        track.next += 1;
    }

    /// Whether an acknowledgement has to be sent before another message is handled: one more
    /// refusal would drop one that the sender does not know yet.
    pub fn is_sated(&self, lane: Lane) -> bool {
        let track = &self.tracks[lane as usize];
        track.refused.len() == MAX_REFUSED && track.refused.front().is_some_and(|(n, _)| *n >= track.acked)
    }

    /// The acknowledgement of messages that were not acknowledged over the current connection.
    pub fn ack(&mut self, lane: Lane) -> Option<LinkAck> {
        let track = &mut self.tracks[lane as usize];
        if track.acked == track.next {
            return None;
        }
        let from = track.refused.partition_point(|(number, _)| *number < track.acked);
        let refused = track.refused.range(from..).copied().collect();
        track.acked = track.next;
        Some(LinkAck { lane, next: track.next, refused })
    }
}

#[cfg(test)]
mod tests {
    use super::super::Carrier;
    use super::*;
    use crate::membership::NodeId;

    fn hello(connection: u64, first: u64, next: u64) -> Hello {
        let (from, to) = (NodeId::new("a", 1), NodeId::new("b", 2));
        let lanes = vec![SentRange { first: 0, next: 0 }, SentRange { first, next }];
        let (carrier, welcomed) = (Carrier::Main, connection - 1);
        Hello { from, to, link: 1, carrier, connection, welcomed, lanes, answers: 0, longest_answer: 0 }
    }

    fn receive(
        incoming: &mut LinkReceiver,
        connection: u64,
        number: u64,
    ) -> Result<Received, StaleConnection> {
        let at = ConnectionId { link: 1, carrier: Carrier::Main, connection };
        let received = incoming.receive(at, Lane::Ordered, number)?;
        if received == Received::New {
            incoming.settle(Lane::Ordered, if number == 2 { Receipt::Busy } else { Receipt::Taken });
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
        assert_eq!(incoming.receive(at, Lane::Bulk, 0), Err(StaleConnection::Gap), "not that way");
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
            "what is left of the old one"
        );
        assert_eq!(receive(&mut incoming, 2, 4), Ok(Received::New));
        assert_eq!(incoming.begin(&hello(2, 1, 6)), Err(StaleConnection::Replaced));
        assert_eq!(incoming.begin(&hello(1, 1, 6)), Err(StaleConnection::Replaced));
        // The sender knows the refusal.
        assert_eq!(
            incoming.begin(&hello(3, 5, 6)).unwrap()[1],
            ReceivedRange { next: Some(5), refused: vec![] }
        );
    }

    #[test]
    fn receiver_without_state_says_so_and_goes_on_behind_it() {
        let mut incoming = LinkReceiver::default();
        let welcome = incoming.begin(&hello(7, 3, 5)).unwrap();
        assert_eq!(welcome[1].next, None);
        assert_eq!(receive(&mut incoming, 7, 4), Ok(Received::Again), "it must not be handled");
        assert_eq!(receive(&mut incoming, 7, 5), Ok(Received::New));
        // The sender has not received that answer, and still asks for the first two.
        assert_eq!(incoming.begin(&hello(8, 3, 6)).unwrap()[1].next, None);
    }

    #[test]
    fn later_link_begins_anew_and_replaces_the_earlier_one() {
        let mut incoming = LinkReceiver::default();
        incoming.begin(&hello(1, 0, 0)).unwrap();
        receive(&mut incoming, 1, 0).unwrap();
        // The new link counts its connections from the start.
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
    fn a_sender_that_contradicts_itself_is_not_let_in() {
        let mut incoming = LinkReceiver::default();
        assert_eq!(incoming.begin(&hello(1, 3, 2)), Err(StaleConnection::Gap));
        incoming.begin(&hello(1, 0, 0)).unwrap();
        for number in 0..4 {
            receive(&mut incoming, 1, number).unwrap();
        }
        assert_eq!(incoming.begin(&hello(2, 1, 3)), Err(StaleConnection::Gap), "it has sent more than that");
        assert_eq!(incoming.begin(&Hello { lanes: vec![], ..hello(2, 1, 5) }), Err(StaleConnection::Gap));
    }

    #[test]
    fn refusals_that_nobody_asks_for_are_forgotten_some_time() {
        let mut incoming = LinkReceiver::default();
        incoming.begin(&hello(1, 0, 0)).unwrap();
        for _ in 0..100_000 {
            incoming.settle(Lane::Ordered, Receipt::Busy);
            incoming.ack(Lane::Ordered);
        }
        assert_eq!(incoming.tracks[1].refused.len(), MAX_REFUSED);
        let next = |incoming: &mut LinkReceiver, n, first| {
            incoming.begin(&hello(n, first, 100_000)).unwrap()[1].next
        };
        assert_eq!(next(&mut incoming, 2, 100_000 - MAX_REFUSED as u64), Some(100_000));
        assert_eq!(next(&mut incoming, 3, 10), None, "nobody can say what became of the first");
    }
}
