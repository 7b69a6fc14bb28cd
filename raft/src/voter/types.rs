//! The types that openraft is used with.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::runtime::LocalRuntime;

openraft::declare_raft_types!(
    /// Voters have random ids, which stay with their files.
    pub Types: D = Command, R = Outcome, NodeId = u64, Node = Node, AsyncRuntime = LocalRuntime,
);

pub(super) type LeaderId = openraft::impls::leader_id_adv::LeaderId<u64, u64>;
pub(super) type Entry = openraft::Entry<LeaderId, openraft::EntryPayload<Command, u64, Node>>;
pub(super) type LogId = openraft::LogId<LeaderId>;
pub(super) type Vote = openraft::Vote<LeaderId>;
pub(super) type Membership = openraft::Membership<u64, Node>;
pub(super) type StoredMembership = openraft::StoredMembership<LeaderId, u64, Node>;
pub(super) type SnapshotMeta = openraft::SnapshotMeta<LeaderId, u64, Node>;
pub(super) type Snapshot = openraft::Snapshot<LeaderId, u64, Node, Bytes>;

/// An encoded command. openraft logs commands, so it shows only its length.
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

/// What the list of voters has for each id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// The name of the member, by which its address is found.
    pub name: String,
    /// The random id of the group, which keeps out the files of another group with the same name.
    pub group: u64,
}
