//! The reasons that reports and findings give for an unready replica.

use actix_memberlist::internal::{Eligibility, JoinHealth, Probe, eligibility, is_new, join_health};
use actix_memberlist::{Cluster, Readiness};
use serde::{Deserialize, Serialize};

/// The reason that the report of a drained node gives, in every release.
pub(crate) const DRAINED: &str = "drained";

/// Returns whether a replica is unready only because it has not been running for long.
pub(crate) fn is_starting(node: &Cluster, probe: &Probe) -> bool {
    match probe.readiness {
        _ if probe.is_drained => false,
        Readiness::NotJoined(_) => join_health(node) == JoinHealth::Starting,
        Readiness::Waiting(_) => is_new(node),
        _ => false,
    }
}

pub(crate) fn why_unready(probe: &Probe) -> Option<String> {
    if probe.is_drained { Some(DRAINED.to_owned()) } else { reason(&probe.readiness) }
}

/// The result of a member's readiness probe.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ProbeReport {
    /// Why the probe fails, or `None` if it passes.
    pub(crate) unready: Option<String>,
    /// How long the probe has had this result, if that is known.
    pub(crate) seconds: Option<u64>,
    /// Whether the replica is unready, but within the time that a start may take. Releases up to 0.1.5 do not report it.
    pub(crate) is_starting: bool,
}

/// Returns why the node gets no keyed actors, singletons or jobs, or `None` if it is eligible.
pub(crate) fn why_no_work(node: &Cluster) -> Option<String> {
    match eligibility(node) {
        Eligibility::Eligible => None,
        Eligibility::Drained => Some(DRAINED.to_owned()),
        // The last pending check may pass in this very call.
        Eligibility::Stopping | Eligibility::Starting | Eligibility::Joining => {
            reason(&Probe::of(node, true).readiness)
        }
    }
}

fn reason(readiness: &Readiness) -> Option<String> {
    (!readiness.is_ready()).then(|| readiness.to_string())
}
