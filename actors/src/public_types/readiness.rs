//! Types that describe whether this service replica is ready for requests. This includes the checks that the
//! replica must pass after startup.

use std::fmt;
use std::sync::Arc;

use memberlist_protocol::membership::NodeId;

use crate::public_types::join_state::JoinState;

/// The tag that marks a node as drained, which means that it should get no work.
pub const DRAIN_TAG: &str = "drain";

/// Whether a replica should get keys, singletons and jobs, and if not, why not. The variants are ordered from the best
/// place for work to the worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Eligibility {
    /// The replica should get work.
    #[default]
    Eligible,
    /// The node has the [`DRAIN_TAG`].
    Drained,
    /// A shutdown or a leave has begun.
    Stopping,
    /// The application's startup is not over, or a readiness check has not passed.
    Starting,
    /// The node has not joined its cluster, is unreachable, or has left.
    Joining,
}

/// The result of a readiness probe; see [`Cluster::readiness`](crate::Cluster::readiness).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Readiness {
    /// The replica should receive requests.
    Ready,
    /// The node has not joined its cluster, is unreachable, or has left.
    NotJoined(JoinState),
    /// Some [readiness checks](ReadinessCheck) have not passed yet, or the application's startup is not over.
    /// Contains a description of each.
    Waiting(Vec<String>),
    /// A graceful shutdown or a leave has begun.
    ShuttingDown,
    /// The node has stopped.
    Stopped,
    /// The node's thread has not run for 30 s, for example because a write to the log is blocked.
    Blocked,
    /// An operator has drained the replica.
    Drained,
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
            Self::Blocked => f.write_str("the node's thread is blocked"),
            Self::Drained => f.write_str("drained"),
        }
    }
}

/// Whether a component, such as a shared map, keeps its replica unready until it has its data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CheckMode {
    /// Only before the replica's first readiness, and only while the replica knows a ready peer.
    #[default]
    Default,
    /// Always, as `with_readiness_check` requests.
    Strict,
    /// Never, as `without_readiness_check` requests.
    Off,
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
    /// Describes why the check fails at the moment, if that is known.
    obstacle: Arc<dyn Fn() -> Option<String> + Send + Sync>,
    /// Whether the check waits for work that only an eligible replica gets.
    pub(crate) needs_work: bool,
    /// Whether the check was added with [`CheckMode::Default`].
    pub(crate) is_default: bool,
    /// Returns false for a serving peer that is known to be unready.
    pub(crate) may_be_ready: Arc<dyn Fn(&NodeId) -> bool + Send + Sync>,
}

/// Marks a check as one that waits for the replica's share of the work. Eligibility does not wait for such a
/// check, and the check runs only after the startup has ended and all other checks have passed.
pub fn needing_work(check: ReadinessCheck) -> ReadinessCheck {
    ReadinessCheck { needs_work: true, ..check }
}

/// Lets a failing check name its current obstacle, which then follows the description in parentheses.
pub fn with_obstacle(
    check: ReadinessCheck,
    obstacle: impl Fn() -> Option<String> + Send + Sync + 'static,
) -> ReadinessCheck {
    ReadinessCheck { obstacle: Arc::new(obstacle), ..check }
}

/// Tells a default check which serving peers may be ready. A replica is serving before its checks that
/// [need work](needing_work) have passed, so two replicas that fail such a check would otherwise hold each other back.
pub fn with_peer_filter(
    check: ReadinessCheck,
    may_be_ready: impl Fn(&NodeId) -> bool + Send + Sync + 'static,
) -> ReadinessCheck {
    ReadinessCheck { may_be_ready: Arc::new(may_be_ready), ..check }
}

impl ReadinessCheck {
    /// Creates a readiness check. In the output of a readiness probe, `description` appears after the words
    /// "waiting for", as in "waiting for the database".
    ///
    /// Each probe calls `condition` until it returns true, so the closure must not block. Until the replica is serving,
    /// a background thread also calls it ten times a second.
    /// The node owns the check, so capture a [`WeakCluster`](crate::WeakCluster) rather than a `Cluster`.
    pub fn new(description: impl Into<String>, condition: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        let description: String = description.into();
        Self {
            description: description.into(),
            condition: Arc::new(condition),
            obstacle: Arc::new(|| None),
            needs_work: false,
            is_default: false,
            may_be_ready: Arc::new(|_| true),
        }
    }

    /// Returns whether the condition is true now.
    pub fn passes(&self) -> bool {
        (self.condition)()
    }

    pub(crate) fn description(&self) -> &str {
        &self.description
    }

    pub(crate) fn describe_failure(&self) -> String {
        match (self.obstacle)() {
            Some(obstacle) => format!("{} ({obstacle})", self.description),
            None => self.description.to_string(),
        }
    }

    /// Returns whether `self` and `other` are clones of the same check.
    pub(crate) fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.condition, &other.condition)
    }
}

impl fmt::Debug for ReadinessCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ReadinessCheck").field(&self.description).finish()
    }
}
