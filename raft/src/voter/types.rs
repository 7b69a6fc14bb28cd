//! The type configuration for openraft.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::runtime::LocalRuntime;

openraft::declare_raft_types!(
    /// openraft's type configuration. Voter ids are random and are stored in the voter's file.
    pub Types: D = Command, R = Outcome, NodeId = u64, Node = Node, AsyncRuntime = LocalRuntime,
);

pub(super) type LeaderId = openraft::impls::leader_id_adv::LeaderId<u64, u64>;
pub(super) type Entry = openraft::Entry<LeaderId, openraft::EntryPayload<Command, Membership>>;
pub(super) type LogId = openraft::LogId<LeaderId>;
pub(super) type Vote = openraft::Vote<LeaderId>;
pub(super) type Membership = openraft::Membership<u64, Node>;
pub(super) type StoredMembership = openraft::StoredMembership<LeaderId, Membership>;
pub(super) type SnapshotMeta = openraft::SnapshotMeta<LeaderId, Membership>;
pub(super) type Snapshot = openraft::Snapshot<LeaderId, Membership, Bytes>;

/// An encoded command. `Debug` and `Display` show only its length, because openraft logs commands.
#[derive(Clone)]
pub struct Command(pub Bytes);

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

impl fmt::Debug for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The encoded outcome of a command, or the reason why it cannot be encoded.
pub struct Outcome(pub Result<Bytes, String>);

impl fmt::Debug for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Outcome").finish_non_exhaustive()
    }
}

/// The information that a Raft group's membership stores about each voter.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// The member name, which is used to look up the voter's address.
    pub name: String,
    /// The random group id, used to reject files from another group with the same name.
    pub group: u64,
}
