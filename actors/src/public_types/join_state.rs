//! The state and the result of a join, and the conditions that a program can wait for.

use std::time::Duration;

use memberlist_protocol::membership::{Accusation, NodeId, View};

use crate::public_types::errors::JoinError;

/// The progress of a node in joining its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum JoinState {
    /// The node tries its [seeds](crate::ClusterBuilder::seeds) for the first time, and has reached none yet.
    Joining,
    /// The node has reached a seed, or has none, and sees other members.
    Joined,
    /// The node sees no other member, or only some that it has met while none of its seeds was reached.
    Alone {
        /// Each seed that was tried last, and why it was not joined. Empty if the node was given no other seed than
        /// itself, and is meant to be the first.
        failed: Vec<(String, JoinError)>,
        /// True if the node has seen others before: it is the last one, or cut off. This outlasts a restart with a
        /// [rejoin file](crate::ClusterBuilder::rejoin_file), unless others are there and refuse the node.
        was_joined: bool,
    },
    /// The node sees others, which declare it dead again and again: no member has reached it for a while. This ends
    /// by itself when one does.
    Unreachable {
        /// The accuser, and the address at which it looks for the node.
        why: Accusation,
    },
    /// The node has left.
    Left,
}

impl JoinState {
    /// The answer for a readiness probe: true if the node has joined and can be reached, or is the first one, or the
    /// last one that is left.
    pub fn is_ready(&self) -> bool {
        match self {
            Self::Joined => true,
            Self::Alone { failed, was_joined } => *was_joined || failed.is_empty(),
            Self::Joining | Self::Unreachable { .. } | Self::Left => false,
        }
    }
}

/// The result of a join.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Joined {
    /// Nodes whose state was merged, each once. This node itself is never among them.
    pub reached: Vec<NodeId>,
    /// Seeds that could not be joined, with their errors.
    pub failed: Vec<(String, JoinError)>,
}

/// A condition for [`Cluster::ready`](crate::Cluster::ready).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Until {
    /// At least so many members are present, this node included.
    Members(usize),
    /// No member has changed for some time.
    Settled {
        /// That time.
        quiet: Duration,
    },
}

/// The argument of [`Cluster::ready`](crate::Cluster::ready): an [`Until`], or any condition on the [`View`].
pub struct Condition(pub(crate) Awaited);

pub(crate) enum Awaited {
    Settled(Duration),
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
            Until::Members(n) => Self::from(move |view: &View| view.alive_count() >= n),
            Until::Settled { quiet } => Self(Awaited::Settled(quiet)),
        }
    }
}

impl<F: FnMut(&View) -> bool + Send + 'static> From<F> for Condition {
    fn from(is_so: F) -> Self {
        Self(Awaited::View(Box::new(is_so)))
    }
}
