//! Types that describe whether this service replica is ready for requests. This includes the checks that the
//! replica must pass after startup.

use std::fmt;
use std::sync::Arc;

use crate::public_types::join_state::JoinState;

/// The result of a readiness probe; see [`Cluster::readiness`](crate::Cluster::readiness).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Readiness {
    /// The replica should receive requests.
    Ready,
    /// The node has not joined its cluster, is unreachable, or has left.
    NotJoined(JoinState),
    /// Some [readiness checks](ReadinessCheck) have not passed yet. Contains the descriptions of those
    /// checks.
    Waiting(Vec<String>),
    /// A graceful shutdown or a leave has begun.
    ShuttingDown,
    /// The node has stopped.
    Stopped,
}

impl Readiness {
    /// Returns true for [`Ready`](Self::Ready).
    pub fn is_ready(&self) -> bool {
        *self == Self::Ready
    }
}

impl fmt::Display for Readiness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ready => f.write_str("ready"),
            Self::NotJoined(state) => state.fmt(f),
            Self::Waiting(checks) => write!(f, "waiting for {}", checks.join(", ")),
            Self::ShuttingDown => f.write_str("shutting down"),
            Self::Stopped => f.write_str("stopped"),
        }
    }
}

/// A startup condition for readiness; see
/// [`Cluster::add_readiness_check`](crate::Cluster::add_readiness_check). The node does not report itself as
/// ready until the condition has been true at least once.
///
/// You can also create a check from a reference to one of the following:
///
/// - a shared map, set, cell or counter;
/// - a group of keyed actors;
/// - the session store;
/// - a Raft voter.
#[derive(Clone)]
pub struct ReadinessCheck {
    description: Arc<str>,
    condition: Arc<dyn Fn() -> bool + Send + Sync>,
}

impl ReadinessCheck {
    /// Creates a readiness check. In the output of a readiness probe, `description` appears after the words
    /// "waiting for", as in "waiting for the database".
    ///
    /// Each probe calls `condition` until it returns true, so the closure must not block. The node owns the
    /// check, so capture a [`WeakCluster`](crate::WeakCluster) rather than a `Cluster`.
    pub fn new(description: impl Into<String>, condition: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self { description: description.into().into(), condition: Arc::new(condition) }
    }

    /// Returns whether the condition is true now.
    pub fn passes(&self) -> bool {
        (self.condition)()
    }

    pub(crate) fn description(&self) -> &str {
        &self.description
    }

    pub(crate) fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.condition, &other.condition)
    }
}

impl fmt::Debug for ReadinessCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ReadinessCheck").field(&self.description).finish()
    }
}
