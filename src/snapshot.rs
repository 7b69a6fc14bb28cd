//! The membership snapshot that a node keeps across restarts (the rejoin file).
//!
//! The snapshot holds the node's incarnation, so that the restarted node supersedes what peers remember about
//! it. (The incarnation is a counter that orders the updates about a node.) The snapshot also holds recently known
//! peers, so that the node can rejoin without a seed.
//!
//! The file is short, human-readable text. A trailing checksum detects truncation and corruption. A damaged
//! file is treated as missing.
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
//! If the cluster label was changed at runtime, the file has version 2 and holds both the current and the
//! configured labels:
//!
//! ```text
//! actix-memberlist rejoin 2
//! label market
//! hears shop
//! configured shop
//! name n1
//! ```

use std::net::SocketAddr;
use std::time::Duration;

use rand::Rng;

use crate::internal::SortedSet;
use crate::membership::member::MAX_FIRST_INCARNATION;
use crate::membership::{Member, MemberState, Name, NodeId, View};
use crate::wire::packet::{Labels, MAX_LABELS};

mod text;

/// Maximum size of an encoded snapshot, in bytes. This is ample for 64 peers with names of maximum length.
pub const MAX_RECORD: usize = 256 << 10;

/// Maximum number of peers in a snapshot. Most of the recorded peers may be gone by the time the node
/// restarts. The limit is high enough that the node can still reach some of them.
pub const MAX_PEERS: usize = 64;

/// If a node has at least this many live peers, its new snapshot lists only live peers. A node with fewer
/// live peers may be cut off by a partition, so its new snapshot also keeps peers from the previous snapshot.
const FEW_PEERS: usize = 8;

/// Target number of peers in a new snapshot when the node has fewer than `FEW_PEERS` live peers. Peers from
/// the previous snapshot fill the remaining entries. A node with no live peers keeps up to [`MAX_PEERS`].
const PADDED_PEERS: usize = 16;

/// Interval at which the snapshot is rewritten even if it has not changed. After a restart, the snapshot's
/// age therefore shows how long the node was down.
const REFRESH_INTERVAL: Duration = Duration::from_secs(3600);

/// A peer recorded in a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Peer {
    /// The peer's address.
    pub addr: SocketAddr,
    /// The peer's name when the snapshot was written. A different node may have taken over the address since
    /// then.
    pub name: Name,
}

/// The state that a node keeps across restarts.
#[doc(alias = "rejoin file")]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// The cluster label.
    pub label: String,
    /// The node's ID before the restart.
    pub id: NodeId,
    /// The node's last incarnation.
    pub incarnation: u32,
    /// Whether the node had left the cluster. If so, `peers` is empty, because a node that left must not
    /// rejoin automatically.
    pub left: bool,
    /// When the snapshot was written, as Unix time in seconds.
    pub written: u64,
    /// The peers that the node knew, at most [`MAX_PEERS`].
    pub peers: Vec<Peer>,
}

/// The configured and current labels of a node whose cluster label was changed at runtime.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LabelChange {
    /// The cluster labels that were configured when the node started.
    pub configured: Labels,
    /// The cluster labels that the node used most recently.
    pub last: Labels,
}

impl LabelChange {
    /// Returns the cluster labels that the node should use after a restart. `configured` holds the labels in
    /// the node's current configuration.
    ///
    /// The most recent label change takes precedence, whether it was made in the configuration or at runtime.
    /// The node also accepts traffic with the other labels in the configuration.
    pub fn resume(&self, configured: &Labels) -> Labels {
        if *configured == self.configured {
            return self.last.clone();
        }

        let mut labels = configured.clone();
        let is_own_label_reconfigured = configured.own != self.configured.own;
        let was_own_label_changed_at_runtime = self.last.own != self.configured.own;
        if was_own_label_changed_at_runtime && !is_own_label_reconfigured {
            // The label from the runtime change stays the own label, and the configured one is only accepted.
            labels.own.clone_from(&self.last.own);
            labels.accepted.retain(|label| *label != self.last.own);
            labels.accepted.truncate(MAX_LABELS - 1);
            labels.accepted.push(configured.own.clone());
        }
        labels
    }
}

/// The reason why a snapshot, or part of a snapshot, cannot be used.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotError {
    /// The file is truncated or corrupt.
    #[error("the rejoin file is truncated or damaged: {0}")]
    Torn(&'static str),
    /// The file is not a rejoin file.
    #[error("the file is not a rejoin file")]
    Other,
    /// The file was written by a newer version of this library.
    #[error("unsupported rejoin file version {0} (supported: {plain} and {relabelled})", plain = text::VERSION, relabelled = text::RELABELLED)]
    Version(String),
    /// The file belongs to another node.
    #[error("the rejoin file belongs to node {found:?}, but this node is {expected:?}")]
    Name {
        /// The node name in the file.
        found: String,
        /// This node's name.
        expected: String,
    },
    /// The file belongs to another cluster.
    #[error("the rejoin file has the cluster label {found:?}, but this node has {expected:?}")]
    Label {
        /// The cluster label in the file.
        found: String,
        /// This node's cluster label.
        expected: String,
    },
}

crate::debug_as_display!(SnapshotError);

impl SnapshotError {
    /// Returns whether the file that caused this error may be overwritten. A file must be kept if it belongs
    /// to another node, cluster or program.
    pub fn may_be_replaced(&self) -> bool {
        matches!(self, Self::Torn(_) | Self::Version(_))
    }
}

impl Snapshot {
    /// Creates a snapshot from `view`. `wall` is the current time in seconds since the Unix epoch. If the
    /// view has few live peers, the new snapshot keeps some peers from the previous snapshot, `last`.
    pub fn of(view: &View, label: &str, last: Option<&Self>, wall: u64, rng: &mut impl Rng) -> Self {
        let local = view.local();
        let left = local.state.is_gone();
        let previous_peers = last.map_or(&[][..], |last| &last.peers);
        let peers = if left { Vec::new() } else { choose_peers(view, previous_peers, rng) };
        Self {
            label: label.to_owned(),
            id: local.id.clone(),
            incarnation: local.incarnation,
            left,
            written: wall,
            peers,
        }
    }

    /// Returns whether a new snapshot should be written. That is the case if any of the following holds:
    ///
    /// - The node's own state has changed.
    /// - More than an eighth of the snapshot's peer entries could be filled or replaced with live members.
    /// - The [refresh interval](Self::refresh) has passed.
    pub fn is_outdated(&self, view: &View, wall: u64, dead_retention: Duration) -> bool {
        let local = view.local();
        let has_changed = self.id != local.id
            || self.incarnation != local.incarnation
            || self.left != local.state.is_gone();
        let needs_refresh = wall.abs_diff(self.written) >= Self::refresh(dead_retention).as_secs();
        if has_changed || needs_refresh {
            return true;
        }

        let is_live = |peer: &&Peer| {
            view.get(&peer.name).is_some_and(|member| member.state.is_present() && member.addr == peer.addr)
        };
        let live_in_snapshot = self.peers.iter().filter(is_live).count();
        let live_peers = view.alive_count().saturating_sub(1);
        let live_in_new_snapshot = if self.left { 0 } else { live_peers.min(MAX_PEERS) };
        live_in_snapshot < live_in_new_snapshot - live_in_new_snapshot / 8
    }

    /// Returns the interval at which an unchanged snapshot is rewritten: a quarter of `dead_retention`,
    /// clamped to between one second and one hour.
    pub fn refresh(dead_retention: Duration) -> Duration {
        REFRESH_INTERVAL.min(dead_retention / 4).max(Duration::from_secs(1))
    }

    /// Returns the age of the snapshot at Unix time `wall`. Returns zero if `wall` is earlier than the time
    /// of writing, which happens if the clock was set back.
    pub fn age(&self, wall: u64) -> Duration {
        Duration::from_secs(wall.saturating_sub(self.written))
    }

    /// Returns the incarnation that the node should use after a restart. This is the recorded incarnation
    /// plus one. Returns 1 if that value would exceed `MAX_FIRST_INCARNATION`, the highest incarnation that peers
    /// accept from an unknown member.
    pub fn next_incarnation(&self) -> u32 {
        self.incarnation.checked_add(1).filter(|next| *next <= MAX_FIRST_INCARNATION).unwrap_or(1)
    }

    /// Checks that the snapshot belongs to this node and cluster.
    ///
    /// # Errors
    /// Returns [`SnapshotError::Name`] or [`SnapshotError::Label`] on a mismatch.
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

/// Returns a sample of the live peers. If they are few, adds the `previous` peers that are dead or unknown now.
fn choose_peers(view: &View, previous: &[Peer], rng: &mut impl Rng) -> Vec<Peer> {
    let local = view.local();
    let is_live_peer = |member: &Member| member.state.is_present() && member.id != local.id;
    let sample = view.members().sample(MAX_PEERS, rng, is_live_peer);
    let mut peers: Vec<_> = sample
        .iter()
        .map(|member| Peer { addr: member.addr, name: member.id.shared_name().clone() })
        .collect();

    let target_len = match peers.len() {
        0 => MAX_PEERS,
        1..FEW_PEERS => PADDED_PEERS,
        _ => return peers,
    };

    // Each address is listed once, and this node's own address is never listed.
    let mut addresses: SortedSet<_> = peers.iter().map(|peer| peer.addr).collect();
    addresses.insert(local.addr);

    let is_dead_peer = |member: &Member| member.state == MemberState::Dead && member.id != local.id;
    for peer in previous {
        if peers.len() >= target_len {
            break;
        }
        let is_missing = view.get(&peer.name).is_none_or(|member| is_dead_peer(member));
        if is_missing && addresses.insert(peer.addr) {
            peers.push(peer.clone());
        }
    }
    peers
}

#[cfg(test)]
mod tests;
