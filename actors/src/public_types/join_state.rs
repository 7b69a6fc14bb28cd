//! Join states and results, and the conditions that an application can wait for.

use std::time::Duration;

use memberlist_protocol::membership::{Accusation, NodeId, View};

use crate::public_types::errors::JoinError;

/// The progress of a node in joining its cluster. Returned by
/// [`Cluster::join_state`](crate::Cluster::join_state).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum JoinState {
    /// The first attempt to reach the [seeds](crate::ClusterBuilder::seeds) is still in progress, or the node holds
    /// a majority of its seeds and waits for up to 15 s before it founds the cluster.
    Joining,
    /// The node has found its cluster, and sees other members.
    Joined,
    /// The node is not part of a larger cluster, for one of these reasons:
    ///
    /// - The node sees no other member.
    /// - No member that the node sees was ever ready, and they hold too few of the seeds, or a seed refuses them.
    Alone {
        /// The seeds tried in the most recent join attempt, each with its error. The list is empty if the
        /// node has no seeds other than itself. Such a node is the first node of the cluster.
        failed: Vec<(String, JoinError)>,
        /// Whether the node has seen other members before. If so, the node is either the last remaining
        /// member or cut off by a network partition.
        ///
        /// The flag is also set for any other node that is ready although its seeds fail: after a restart with a
        /// [rejoin file](crate::ClusterBuilder::rejoin_file), after a [bootstrap](crate::Cluster::bootstrap), if no
        /// other seed is running, and if the seeds appeared after the node had become ready.
        was_joined: bool,
    },
    /// The node sees other members, but they could not dial it when it joined, or they repeatedly declare it dead.
    /// The state clears as soon as a member reaches the node.
    Unreachable {
        /// The peers that failed to reach this node, and the address that they tried.
        why: Accusation,
    },
    /// The node has left.
    Left,
}

impl JoinState {
    /// Returns whether the membership state allows the node to serve requests. Returns `true` in these cases:
    ///
    /// - The node has joined and is reachable.
    /// - The node is the first node of a cluster.
    /// - The node is the last remaining node.
    pub fn is_ready(&self) -> bool {
        match self {
            Self::Joined => true,
            Self::Alone { failed, was_joined } => {
                let is_first_node = failed.is_empty();
                *was_joined || is_first_node
            }
            Self::Joining | Self::Unreachable { .. } | Self::Left => false,
        }
    }
}

/// The result of a successful [`Cluster::join`](crate::Cluster::join).
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Joined {
    /// The nodes that were reached and whose membership state was merged, without duplicates. The local node
    /// is never included.
    pub reached: Vec<NodeId>,
    /// Seeds that could not be joined, with their errors.
    pub failed: Vec<(String, JoinError)>,
}

/// A condition for [`Cluster::ready`](crate::Cluster::ready).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Until {
    /// At least this many members are alive or suspect, including this node.
    Members(usize),
    /// The membership has not changed for the given duration.
    Settled {
        /// How long the membership must have remained unchanged.
        quiet: Duration,
    },
}

/// Whether [`Cluster::ready`](crate::Cluster::ready) has seen its condition before the timeout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use = "the wait may have timed out; check `is_met`"]
pub struct Reached(pub(crate) bool);

impl Reached {
    /// Returns `false` after a timeout.
    #[must_use]
    pub fn is_met(self) -> bool {
        self.0
    }
}

impl std::ops::Not for Reached {
    type Output = bool;

    fn not(self) -> bool {
        !self.is_met()
    }
}

/// The condition that [`Cluster::ready`](crate::Cluster::ready) waits for. It can be created from an
/// [`Until`], or from any predicate on the [`View`].
pub struct Condition(pub(crate) Awaited);

pub(crate) enum Awaited {
    /// The membership has not changed for this long.
    Settled(Duration),
    /// The view satisfies this predicate.
    View(Box<dyn FnMut(&View) -> bool + Send>),
}

impl std::fmt::Debug for Condition {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Condition")
    }
}

impl From<Until> for Condition {
    fn from(until: Until) -> Self {
        match until {
            Until::Members(count) => Self::from(move |view: &View| view.alive_count() >= count),
            Until::Settled { quiet } => Self(Awaited::Settled(quiet)),
        }
    }
}

impl<F: FnMut(&View) -> bool + Send + 'static> From<F> for Condition {
    fn from(predicate: F) -> Self {
        Self(Awaited::View(Box::new(predicate)))
    }
}
