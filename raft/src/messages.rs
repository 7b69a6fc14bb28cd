//! Messages that any node can send to a voter.

use actix::Message;
use actix_memberlist::PeerMessage;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::status::{Log, Role};

/// A request for the leader.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Reply")]
#[peer_message(library, kind = "raft.call/1")]
pub(crate) enum Call {
    /// An encoded command.
    Write(Bytes),
    /// An encoded query.
    Read(Bytes),
    /// A membership change, with voters identified by node name.
    Change { remove: Option<String>, add: Option<String> },
}

/// The response to a [`Call`].
#[derive(Serialize, Deserialize)]
pub(crate) struct Reply {
    /// The leader's [`State::membership_index`], which lets the requesting node detect a membership change.
    #[serde(rename = "seats_index")]
    pub(crate) membership_index: u64,
    pub(crate) result: Result<Bytes, Failure>,
}

/// The reason why a [`Call`] failed.
#[derive(Serialize, Deserialize)]
pub(crate) enum Failure {
    /// The recipient is not the leader. The call had no effect and can be retried on the leader.
    NotLeader,
    /// The leader refused the call. A refused membership change can leave a learner, which the leader removes later.
    Refused(String),
    /// The call may have taken effect, or may still do so.
    Unknown(String),
}

/// A request for the schemas of a voter's types, in the order of [`Part`](crate::schemas::Part).
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Vec<Bytes>")]
#[peer_message(library, kind = "raft.describe/1", lane = Urgent)]
pub(crate) struct Describe;

/// A request for a voter's [`State`].
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "State")]
#[peer_message(library, kind = "raft.inquiry/1", lane = Urgent)]
pub(crate) struct Inquiry;

/// A voter's view of itself and its group.
#[derive(Serialize, Deserialize)]
pub(crate) struct State {
    /// The voter id, which is stored in the voter's file.
    pub(crate) id: u64,
    /// The id of the Raft group that the voter's log belongs to, or `None` if the log is empty.
    pub(crate) group: Option<u64>,
    /// The sorted list of voter names that this voter was configured with at startup.
    #[serde(rename = "founders")]
    pub(crate) initial_voters: Vec<String>,
    pub(crate) role: Role,
    /// Whether this voter is the leader and a quorum has acknowledged it recently.
    #[serde(rename = "is_in_charge")]
    pub(crate) is_leader: bool,
    pub(crate) term: u64,
    pub(crate) log: Option<Log>,
    /// The group's voters and learners, according to the log entry at `membership_index`.
    #[serde(rename = "seats")]
    pub(crate) voters: Vec<VoterEntry>,
    /// The index of the log entry that holds this voter's latest membership.
    #[serde(rename = "seats_index")]
    pub(crate) membership_index: u64,
    /// A description of the problem that currently affects this voter, such as a failure to save a snapshot,
    /// or `None` if there is no problem.
    pub(crate) problem: Option<String>,
}

/// A voter or learner in a group's membership.
#[derive(Serialize, Deserialize)]
#[serde(rename = "Seat")]
pub(crate) struct VoterEntry {
    pub(crate) id: u64,
    pub(crate) name: String,
    /// The number of entries by which this voter lags behind the leader's log. It is set only in responses
    /// from the leader.
    pub(crate) lag: Option<u64>,
}
