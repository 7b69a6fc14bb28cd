//! The messages from any node to a voter.

use actix::Message;
use actix_memberlist::{Lane, PeerMessage};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::status::{Log, Role};

/// A request for the leader.
#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "Reply")]
pub(crate) enum Call {
    /// An encoded command.
    Write(Bytes),
    /// An encoded query.
    Read(Bytes),
    /// A change of the voters, by their names.
    Change { remove: Option<String>, add: Option<String> },
}

impl PeerMessage for Call {
    const KIND: &'static str = "raft.call/1";
}

/// The response to a [`Call`].
#[derive(Serialize, Deserialize)]
pub(crate) struct Reply {
    /// As [`State::seats_index`], so that a caller notices when the voters have changed.
    pub(crate) seats_index: u64,
    pub(crate) result: Result<Bytes, Failure>,
}

/// The reason why a [`Call`] has no result.
#[derive(Serialize, Deserialize)]
pub(crate) enum Failure {
    /// The call has no effect, and the leader may take it.
    NotLeader,
    Refused(String),
    Unknown(String),
}

/// A request for the descriptions of a voter's types, in the order of [`Part`](crate::schemas::Part).
#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "Vec<Bytes>")]
pub(crate) struct Describe;

impl PeerMessage for Describe {
    const KIND: &'static str = "raft.describe/1";
    const LANE: Lane = Lane::Urgent;
}

/// A request for a voter's [`State`].
#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "State")]
pub(crate) struct Inquiry;

impl PeerMessage for Inquiry {
    const KIND: &'static str = "raft.inquiry/1";
    const LANE: Lane = Lane::Urgent;
}

/// A voter's knowledge of itself and its group.
#[derive(Serialize, Deserialize)]
pub(crate) struct State {
    /// The id of its file.
    pub(crate) id: u64,
    /// The id of the group that its log belongs to. An empty log belongs to none.
    pub(crate) group: Option<u64>,
    /// The names of the voters that it was started with, in order.
    pub(crate) founders: Vec<String>,
    pub(crate) role: Role,
    /// Whether it leads, and has lately heard from a majority.
    pub(crate) is_in_charge: bool,
    pub(crate) term: u64,
    pub(crate) log: Option<Log>,
    /// The voters and learners, as the entry with the index `seats_index` lists them.
    pub(crate) seats: Vec<Seat>,
    pub(crate) seats_index: u64,
    /// The reason why it does not work.
    pub(crate) problem: Option<String>,
}

/// A voter or learner in the list of a group.
#[derive(Serialize, Deserialize)]
pub(crate) struct Seat {
    pub(crate) id: u64,
    pub(crate) name: String,
    /// The number of the leader's entries that it has not confirmed. Only the leader knows it.
    pub(crate) lag: Option<u64>,
}
