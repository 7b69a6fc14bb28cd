//! Explains why a replica fails its readiness probe or is given no work.
//!
//! A node puts these reasons into the status report that it sends to peers, and `doctor` shows them. A node is
//! drained if an operator has taken it out of service with `memberlist drain`.

use actix_memberlist::internal::{Eligibility, JoinHealth, is_new, join_health, peek_eligibility};
use actix_memberlist::{Cluster, Readiness};
use serde::{Deserialize, Serialize};

/// The reason that the report of a drained node gives. Peers compare it, so it must not change.
pub(crate) const DRAINED: &str = "drained";

/// The result of a member's readiness probe.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ProbeReport {
    /// Why the probe fails, or `None` if it passes.
    pub(crate) unready: Option<String>,
    /// How long the probe has had this result, if that is known.
    pub(crate) seconds: Option<u64>,
    /// Whether the replica is unready, but within the time that a start may take.
    pub(crate) is_starting: bool,
}

/// Returns whether a replica is unready only because it has not been running for long.
pub(crate) fn is_starting(node: &Cluster, readiness: &Readiness) -> bool {
    match readiness {
        Readiness::NotJoined(_) => join_health(node) == JoinHealth::Starting,
        Readiness::Waiting(_) => is_new(node),
        _ => false,
    }
}

/// Returns why the probe fails, or `None` if it passes.
pub(crate) fn why_unready(readiness: &Readiness) -> Option<String> {
    if readiness.is_ready() { None } else { Some(readiness.to_string()) }
}

/// Returns why the node gets no keyed actors, singletons or jobs, or `None` if it is eligible.
pub(crate) fn why_no_work(node: &Cluster) -> Option<String> {
    // The probe runs the pending readiness checks. If the last of them passes now, there is no reason.
    if peek_eligibility(node) == Eligibility::Eligible { None } else { why_unready(&node.readiness()) }
}
