//! The handshake that starts each connection of a [link](crate::link). The sender and the receiver exchange
//! their sequence numbers for each lane.
//!
//! A link is the reliable, ordered channel to one peer, and outlives its TCP connections. The sender starts a
//! connection with a [`Hello`], and the receiver responds with a [`Welcome`] or a refusal.

use crate::config::Config;
use crate::membership::NodeId;
use crate::wire::message::Receipt;
use crate::wire::refusal::Refusal;

/// The priority class of a message. A type with the lane `Urgent` or `Bulk` has no order with other types.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Lane {
    /// For occasional small messages that must not wait behind other traffic.
    Urgent,
    /// The lane for most messages. Messages that are too large for this lane use `Bulk`.
    Ordered,
    /// For large messages. This lane has its own connection, so that it does not delay small messages.
    Bulk,
}

impl Lane {
    /// All lanes, in order of priority.
    pub const ALL: [Self; 3] = [Self::Urgent, Self::Ordered, Self::Bulk];

    /// Returns the kind of connection that carries this lane.
    pub fn carrier(self) -> Carrier {
        match self {
            Self::Urgent | Self::Ordered => Carrier::Main,
            Self::Bulk => Carrier::Bulk,
        }
    }

    /// Encodes the lane as a byte.
    #[inline]
    pub fn byte(self) -> u8 {
        self as u8
    }

    /// Decodes a lane from its byte.
    #[inline]
    pub fn of(byte: u8) -> Option<Self> {
        Self::ALL.get(usize::from(byte)).copied()
    }
}

/// The kind of a connection within a link. A link uses separate connections for small and large messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Carrier {
    /// Carries urgent and ordered messages, and all responses.
    Main,
    /// Carries large messages.
    Bulk,
}

impl Carrier {
    /// Both kinds of connection.
    pub const ALL: [Self; 2] = [Self::Main, Self::Bulk];

    /// Returns the lanes on this connection, in order of priority.
    pub fn lanes(self) -> &'static [Lane] {
        match self {
            Self::Main => &[Lane::Urgent, Lane::Ordered],
            Self::Bulk => &[Lane::Bulk],
        }
    }
}

/// The range of sequence numbers, `first..next`, that have been sent in a lane but not yet acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SentRange {
    /// The lowest unacknowledged sequence number.
    pub first: u64,
    /// The next sequence number to be sent.
    pub next: u64,
}

/// The handshake message that the initiator sends first on each connection of a link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The sender.
    pub from: NodeId,
    /// The receiver.
    pub to: NodeId,
    /// The kind of the connection.
    pub carrier: Carrier,
    /// The ID of the link. If the sender abandons its link to a peer, it may start a new link with a
    /// higher ID.
    pub link: u64,
    /// The sequence number of this connection within the link, starting at 1. A connection with a higher
    /// sequence number replaces an earlier connection.
    pub connection: u64,
    /// The sequence number of the last accepted connection, or 0 if the receiver has accepted none. Only
    /// connections of the same kind and the same link are considered. If the receiver has no record of that
    /// connection, the receiver has lost its state for the link.
    pub welcomed: u64,
    /// The range of unacknowledged messages in each lane, in the order of [`Carrier::lanes`].
    pub lanes: Vec<SentRange>,
    /// The sequence number of the next response that the sender expects to receive over this link.
    pub answers: u64,
    /// Maximum size of a response that the sender accepts, in bytes.
    pub longest_answer: u32,
}

impl Hello {
    /// Returns the ID of the connection that this message starts.
    pub fn place(&self) -> ConnectionId {
        ConnectionId { link: self.link, carrier: self.carrier, connection: self.connection }
    }
}

/// The ID of a connection. Connections are numbered per link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionId {
    /// The ID of the link to which the connection belongs.
    pub link: u64,
    /// The kind of the connection.
    pub carrier: Carrier,
    /// The sequence number of the connection within the link.
    pub connection: u64,
}

/// The receiver's record of which messages have arrived in one lane of a link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReceivedRange {
    /// The next expected sequence number, or `None` if the receiver does not know which messages have
    /// arrived.
    pub next: Option<u64>,
    /// The sequence numbers of rejected messages, with the reasons.
    pub refused: Vec<(u64, Receipt)>,
}

/// The response that accepts a [`Hello`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Welcome {
    /// The receiver's record of which messages have arrived in each lane, in the order of [`Carrier::lanes`].
    pub lanes: Vec<ReceivedRange>,
    /// The receiver's message size limits.
    pub limits: Limits,
}

/// The maximum payload sizes that a node accepts over a link, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum payload size on the main connection, in bytes.
    pub ordered: u32,
    /// The maximum payload size on the bulk connection, in bytes.
    pub message: u32,
}

/// Extra bytes added to the size limit of ordered messages to allow for encoding overhead. For example, a
/// message with a 64 KiB field encodes to slightly more than 64 KiB.
const ENCODING_OVERHEAD: usize = 1024;

impl Limits {
    /// Returns the payload size limits of a node that is configured with `config`.
    #[inline]
    pub fn of(config: &Config) -> Self {
        let ordered_with_overhead = config.max_ordered_size.saturating_add(ENCODING_OVERHEAD);
        let ordered = ordered_with_overhead.min(config.max_message_size);
        Self {
            ordered: u32::try_from(ordered).unwrap_or(u32::MAX),
            message: u32::try_from(config.max_message_size).unwrap_or(u32::MAX),
        }
    }

    /// Returns the maximum payload size for the given kind of connection, in bytes.
    pub fn over(&self, carrier: Carrier) -> usize {
        match carrier {
            Carrier::Main => self.ordered as usize,
            Carrier::Bulk => self.message as usize,
        }
    }
}

/// The response to a [`Hello`]: an acceptance or a refusal.
pub type Answer = Result<Welcome, Refusal>;
