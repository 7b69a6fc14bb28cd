//! Disk and wire representations of openraft's values. This crate defines the layout, so that it stays stable
//! when openraft's types change.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use openraft::EntryPayload;
use serde::{Deserialize, Serialize};

use super::types::{self, Command, LeaderId, Node};

/// The id of a log entry. The fields are the term in which the entry was written, the id of the leader that
/// wrote it, and the entry's index.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct LogId(u64, u64, u64);

impl From<types::LogId> for LogId {
    fn from(id: types::LogId) -> Self {
        Self(id.leader_id.term, id.leader_id.node_id, id.index)
    }
}

impl From<LogId> for types::LogId {
    fn from(LogId(term, node_id, index): LogId) -> Self {
        Self::new(LeaderId { term, node_id }, index)
    }
}

/// A vote: the term, the id of the candidate, and whether a majority has granted it.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Vote(u64, u64, bool);

impl From<types::Vote> for Vote {
    fn from(vote: types::Vote) -> Self {
        Self(vote.leader_id.term, vote.leader_id.node_id, vote.committed)
    }
}

impl From<Vote> for types::Vote {
    fn from(Vote(term, node_id, committed): Vote) -> Self {
        Self { leader_id: LeaderId { term, node_id }, committed }
    }
}

/// The membership of a Raft group, consisting of its voters and learners. During joint consensus, there are
/// two sets of voters.
#[derive(Serialize, Deserialize)]
struct Membership {
    voters: Vec<BTreeSet<u64>>,
    nodes: BTreeMap<u64, Node>,
}

impl From<&types::Membership> for Membership {
    fn from(membership: &types::Membership) -> Self {
        let nodes = membership.nodes().map(|(id, node)| (*id, node.clone())).collect();
        Self { voters: membership.get_joint_config().clone(), nodes }
    }
}

impl TryFrom<Membership> for types::Membership {
    type Error = String;

    fn try_from(Membership { voters, nodes }: Membership) -> Result<Self, String> {
        // A voter that is not in a group yet has the default membership, which is empty.
        if voters.is_empty() && nodes.is_empty() {
            return Ok(Self::default());
        }
        Self::new(voters, nodes).map_err(|error| error.to_string())
    }
}

/// An entry of the log.
#[derive(Serialize, Deserialize)]
pub(super) struct Entry(LogId, Payload);

#[derive(Serialize, Deserialize)]
enum Payload {
    /// The no-op entry that a new leader appends.
    Blank,
    Command(Bytes),
    Membership(Membership),
}

impl From<&types::Entry> for Entry {
    fn from(entry: &types::Entry) -> Self {
        let payload = match &entry.payload {
            EntryPayload::Blank => Payload::Blank,
            EntryPayload::Normal(command) => Payload::Command(command.0.clone()),
            EntryPayload::Membership(membership) => Payload::Membership(membership.into()),
        };
        Self(entry.log_id.into(), payload)
    }
}

impl TryFrom<Entry> for types::Entry {
    type Error = String;

    fn try_from(Entry(id, payload): Entry) -> Result<Self, String> {
        let payload = match payload {
            Payload::Blank => EntryPayload::Blank,
            Payload::Command(bytes) => EntryPayload::Normal(Command(bytes)),
            Payload::Membership(membership) => EntryPayload::Membership(membership.try_into()?),
        };
        Ok(Self { log_id: id.into(), payload })
    }
}

/// Snapshot metadata.
#[derive(Serialize, Deserialize)]
pub struct SnapshotMeta {
    /// The last entry that the snapshot covers.
    last: Option<LogId>,
    /// The entry that introduced `membership`.
    membership_id: Option<LogId>,
    membership: Membership,
    /// The length of the encoded state, in bytes.
    pub(super) len: u64,
}

impl From<&types::Snapshot> for SnapshotMeta {
    fn from(types::Snapshot { meta, snapshot }: &types::Snapshot) -> Self {
        Self {
            last: meta.last_log_id.map(Into::into),
            membership_id: meta.last_membership.log_id().map(Into::into),
            membership: meta.last_membership.membership().into(),
            len: snapshot.len() as u64,
        }
    }
}

impl TryFrom<SnapshotMeta> for types::SnapshotMeta {
    type Error = String;

    fn try_from(meta: SnapshotMeta) -> Result<Self, String> {
        let id = meta.membership_id.map(Into::into);
        let membership = meta.membership.try_into()?;
        Ok(Self {
            last_log_id: meta.last.map(Into::into),
            last_membership: types::StoredMembership::new(id, membership),
        })
    }
}
