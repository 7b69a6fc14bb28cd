//! The one result behind `/readyz`, the readiness gauges and the findings about unready replicas.

use std::panic::{AssertUnwindSafe, catch_unwind};

use actix_memberlist::internal::{DRAIN_TAG, Eligibility, eligibility, readiness};
use actix_memberlist::{Cluster, Readiness};
use serde::{Deserialize, Serialize};

/// The reason that the report of a drained node gives, in every release.
pub(crate) const DRAINED: &str = "drained";

pub(crate) struct Probe {
    pub(crate) readiness: Readiness,
    pub(crate) is_drained: bool,
}

impl Probe {
    pub(crate) fn of(node: &Cluster, awaits_startup: bool) -> Self {
        Self {
            readiness: run_checks(node, awaits_startup),
            is_drained: node.view().local().tags().contains_key(DRAIN_TAG),
        }
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.readiness.is_ready() && !self.is_drained
    }

    pub(crate) fn why_unready(&self) -> Option<String> {
        if self.is_drained { Some(DRAINED.to_owned()) } else { reason(&self.readiness) }
    }
}

/// The result of a member's readiness probe.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ProbeReport {
    /// Why the probe fails, or `None` if it passes.
    pub(crate) unready: Option<String>,
    /// How long the probe has had this result, if that is known.
    pub(crate) seconds: Option<u64>,
}

/// Returns why the node gets no keyed actors and no jobs, or `None` if it is eligible.
pub(crate) fn why_no_work(node: &Cluster) -> Option<String> {
    match eligibility(node) {
        Eligibility::Eligible => None,
        Eligibility::Drained => Some(DRAINED.to_owned()),
        // The last pending check may pass in this very call.
        Eligibility::Stopping | Eligibility::Starting | Eligibility::Joining => {
            reason(&run_checks(node, true))
        }
    }
}

fn reason(readiness: &Readiness) -> Option<String> {
    (!readiness.is_ready()).then(|| readiness.to_string())
}

/// A check is application code. Its panic must not stop the metrics and the reports, which show the problem.
fn run_checks(node: &Cluster, awaits_startup: bool) -> Readiness {
    catch_unwind(AssertUnwindSafe(|| readiness(node, awaits_startup)))
        .unwrap_or_else(|_| Readiness::Waiting(vec!["a readiness check that panics".to_owned()]))
}
