//! The message types. Each payload starts with the message's number in the ledger, from which its other bytes follow.

use actix::Message;
use actix_memberlist::PeerMessage;
use actix_memberlist::peer_messages::Lane;
use bytes::Bytes;
use memberlist_tests::campaign::Part;
use serde::{Deserialize, Serialize};

/// Maximum encoded size on the ordered lane: 64 KiB, and 1 KiB for the encoding. Larger messages use the bulk lane.
pub const MAX_ORDERED_BYTES: usize = 65 << 10;

/// The size of a handler's unfinished messages from which it can be paused.
pub const GUARANTEED_BYTES: usize = 4 << 20;

const NUMBER_BYTES: usize = size_of::<usize>();

/// The lanes of `Command<N>` and `Query<N>`.
const LANES: [Lane; 5] = [Lane::Ordered, Lane::Ordered, Lane::Urgent, Lane::Bulk, Lane::Ordered];

/// A message type, as a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Command(usize),
    Query(usize),
    Untyped,
    Health,
}

impl Kind {
    pub const OF_WORKER: [Self; 9] = [
        Self::Command(0),
        Self::Command(1),
        Self::Command(2),
        Self::Command(3),
        Self::Query(0),
        Self::Query(1),
        Self::Query(2),
        Self::Query(3),
        Self::Untyped,
    ];

    pub fn is_request(self) -> bool {
        matches!(self, Self::Query(_) | Self::Health)
    }

    /// Adds the length prefix to the size of a payload. Below 64 KiB, the result is an upper bound.
    pub fn encoded_size(self, size: usize) -> usize {
        if self == Self::Untyped { size } else { size + 5 }
    }

    /// Returns the lane of a message with a payload of `size` bytes.
    pub fn lane(self, size: usize) -> Lane {
        match self {
            _ if self.encoded_size(size) > MAX_ORDERED_BYTES => Lane::Bulk,
            Self::Command(index) | Self::Query(index) => LANES[index],
            Self::Untyped | Self::Health => Lane::Ordered,
        }
    }
}

/// A one-way message.
#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "()")]
pub struct Command<const N: usize>(pub Bytes);

/// A request.
#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "Bytes")]
pub struct Query<const N: usize>(pub Bytes);

/// A request to an actor that is never slow, so that its latency is the latency of the link.
pub type Health = Query<4>;

impl<const N: usize> PeerMessage for Command<N> {
    const KIND: &'static str = ["put/1", "delete/1", "cancel/1", "import/1"][N];
    const LANE: Lane = LANES[N];
}

impl<const N: usize> PeerMessage for Query<N> {
    const KIND: &'static str = ["get/1", "list/1", "status/1", "export/1", "health/1"][N];
    const LANE: Lane = LANES[N];
}

/// Returns a payload of `size` bytes, which must be at least 8.
pub fn numbered(number: usize, size: usize) -> Bytes {
    let contents = Part::Message.contents(number, size - NUMBER_BYTES);
    [&number.to_le_bytes()[..], &contents].concat().into()
}

/// Compares a payload with the result of [`numbered`], except for the number itself.
pub fn check_numbered(number: usize, size: usize, payload: &[u8]) -> Result<(), String> {
    Part::Message.check(number, size - NUMBER_BYTES, &payload[NUMBER_BYTES..])
}

pub fn number_of(payload: &[u8]) -> Option<usize> {
    payload.first_chunk().copied().map(usize::from_le_bytes)
}
