//! The snapshot that a node keeps over a restart: its incarnation, so that it comes back above
//! whatever the others remember of it, and the members that it knew last, so that it finds them
//! again without a seed.
//!
//! It is a short text, the rejoin file, that people can read. A checksum at its end finds out what
//! was torn or damaged, which then counts as no snapshot at all.
//!
//! ```text
//! actix-memberlist rejoin 1
//! label shop
//! name n1
//! state running
//! incarnation 7
//! run 00c0ffee00c0ffee
//! written 1763747153
//! peer 10.0.0.2:7946 n2
//! peer 10.0.0.3:7946 n3
//! crc32 89abcdef
//! ```
//!
//! When the label was changed while the node ran, the snapshot holds that label and the configured
//! one, and has version 2:
//!
//! ```text
//! actix-memberlist rejoin 2
//! label market
//! hears shop
//! configured shop
//! name n1
//! ```

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use rand::Rng;

use crate::membership::member::MAX_FIRST_INCARNATION;
use crate::membership::{MemberState, Name, NodeId, View};
use crate::wire::packet::{Labels, MAX_LABELS};

old_names!(snapshot);

mod text;

/// Most bytes of a snapshot: 64 peers of the longest names, four times over.
pub const MAX_RECORD: usize = 256 << 10;

/// Peers in a snapshot at most. 64 leave enough of them even where most are gone for good.
pub const MAX_PEERS: usize = 64;

/// Members below which a node keeps peers of its last snapshot: it may be the one that is cut off.
const FEW: usize = 8;

/// Peers that such a node keeps. One that is alone keeps [`MAX_PEERS`].
const FILLED: usize = 16;

/// Time after which an unchanged snapshot is written again, so that its age tells how long the node
/// has been away.
const REFRESH: Duration = Duration::from_secs(3600);

/// A member that the node knew.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Peer {
    /// Its address.
    pub addr: SocketAddr,
    /// Its name at that time. Another node may have the address by now.
    pub name: Name,
}

/// The state that a node keeps over a restart.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// The label of its cluster.
    pub label: String,
    /// The node's id before the restart.
    pub id: NodeId,
    /// Its last incarnation.
    pub incarnation: u32,
    /// Whether it had left. It then has no peers: a node that left comes back only when it is told
    /// to join.
    pub left: bool,
    /// The time at which this was written, in seconds since 1970 by the wall clock.
    pub written: u64,
    /// The members that it knew, at most [`MAX_PEERS`].
    pub peers: Vec<Peer>,
}

/// The labels of a node whose label was changed while it ran.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LabelChange {
    /// The labels in its configuration when it started.
    pub configured: Labels,
    /// The labels that it had last.
    pub last: Labels,
}

impl LabelChange {
    /// The labels that the next instance starts with: the latest change counts, whether it was made
    /// in the configuration or at run time. Other labels in the configuration are accepted as well.
    pub fn resume(&self, configured: &Labels) -> Labels {
        let (before, last) = (&self.configured, &self.last);
        if before == configured {
            return last.clone();
        }
        let mut labels = configured.clone();
        if before.own == configured.own && last.own != configured.own {
            labels.accepted.retain(|label| *label != last.own);
            labels.accepted.truncate(MAX_LABELS - 1);
            labels.accepted.push(std::mem::replace(&mut labels.own, last.own.clone()));
        }
        labels
    }
}

/// The reason why a snapshot, or a part of it, is not used.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotError {
    /// A part is missing, or differs from what was written.
    #[error("the rejoin file is truncated or damaged: {0}")]
    Torn(&'static str),
    /// The file is no snapshot.
    #[error("the file is not a rejoin file")]
    Other,
    /// A later version of this library wrote it.
    #[error("the rejoin file has version {0}; known: {plain} and {relabelled}", plain = text::VERSION, relabelled = text::RELABELLED)]
    Version(String),
    /// It is the snapshot of another node.
    #[error("the rejoin file belongs to node {found:?}, but this node is {expected:?}")]
    Name {
        /// The name in it.
        found: String,
        /// This node's name.
        expected: String,
    },
    /// It is of another cluster.
    #[error("the rejoin file has the cluster label {found:?}, but this node has {expected:?}")]
    Label {
        /// The label in it.
        found: String,
        /// The label here.
        expected: String,
    },
}

crate::debug_as_display!(SnapshotError);

impl SnapshotError {
    /// Whether the file may be overwritten, which it may not if it belongs to something else.
    pub fn may_be_replaced(&self) -> bool {
        matches!(self, Self::Torn(_) | Self::Version(_))
    }
}

impl Snapshot {
    /// The snapshot of a node that has this view, `wall` seconds after 1970. Some peers of its
    /// `last` snapshot stay as long as the node sees few others.
    pub fn of(view: &View, label: &str, last: Option<&Self>, wall: u64, rng: &mut impl Rng) -> Self {
        let local = view.local();
        let left = local.state.is_gone();
        let mut peers = Vec::new();
        if !left {
            let others = |m: &crate::membership::member::Member| m.state.is_present() && m.id != local.id;
            let present = view.roster().sample(MAX_PEERS, rng, others);
            let room = match present.len() {
                0 => MAX_PEERS,
                n if n < FEW => FILLED,
                n => n,
            };
            peers.extend(present.iter().map(|m| Peer { addr: m.addr, name: m.id.shared_name().clone() }));
            let mut taken: BTreeSet<_> = peers.iter().map(|peer| peer.addr).collect();
            taken.insert(local.addr);
            let missed = last.into_iter().flat_map(|last| &last.peers).filter(|peer| {
                view.get(&peer.name).is_none_or(|m| m.state == MemberState::Dead && m.id != local.id)
            });
            for peer in missed {
                if peers.len() < room && taken.insert(peer.addr) {
                    peers.push(peer.clone());
                }
            }
        }
        let (id, incarnation) = (local.id.clone(), local.incarnation);
        Self { label: label.to_owned(), id, incarnation, left, written: wall, peers }
    }

    /// Whether a new snapshot should be written: when the node's own state has changed, when an
    /// eighth of the peers is gone and there are others for their places, or after an hour.
    pub fn is_outdated(&self, view: &View, wall: u64, dead_retention: Duration) -> bool {
        let local = view.local();
        if self.id != local.id || self.incarnation != local.incarnation || self.left != local.state.is_gone()
        {
            return true;
        }
        if wall.abs_diff(self.written) >= Self::refresh(dead_retention).as_secs() {
            return true;
        }
        let there =
            |peer: &&Peer| view.get(&peer.name).is_some_and(|m| m.state.is_present() && m.addr == peer.addr);
        let wanted = if self.left { 0 } else { view.alive_count().saturating_sub(1).min(MAX_PEERS) };
        self.peers.iter().filter(there).count() < wanted - wanted / 8
    }

    /// The time after which even an unchanged snapshot is written again.
    pub fn refresh(dead_retention: Duration) -> Duration {
        REFRESH.min(dead_retention / 4).max(Duration::from_secs(1))
    }

    /// The time since it was written; zero if it seems to come from the future, because a clock was
    /// set back.
    pub fn age(&self, wall: u64) -> Duration {
        Duration::from_secs(wall.saturating_sub(self.written))
    }

    /// The incarnation that the next instance starts with, which is above this one's. When the
    /// numbers are used up it starts from 1 again, as a new instance.
    pub fn next_incarnation(&self) -> u32 {
        self.incarnation.checked_add(1).filter(|next| *next <= MAX_FIRST_INCARNATION).unwrap_or(1)
    }

    /// Checks that it is the snapshot of this node.
    ///
    /// # Errors
    /// [`SnapshotError::Name`], [`SnapshotError::Label`].
    pub fn check(&self, name: &str, labels: &Labels) -> Result<(), SnapshotError> {
        if !labels.hears(self.label.as_bytes()) {
            return Err(SnapshotError::Label { found: self.label.clone(), expected: labels.own.clone() });
        }
        if self.id.name() != name {
            return Err(SnapshotError::Name { found: self.id.name().to_owned(), expected: name.to_owned() });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
