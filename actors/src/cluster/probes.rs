//! The results of `/livez` and `/readyz`, which every server and the admin reports share.

use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::cluster::Cluster;
use crate::cluster::readiness::readiness;
use crate::public_types::JoinState;
use crate::public_types::readiness::{DRAIN_TAG, Readiness};

/// The result of a readiness probe.
pub struct Probe {
    /// The readiness, regardless of a drain.
    pub readiness: Readiness,
    /// Whether an operator has drained the node.
    pub is_drained: bool,
}

/// The response to an unauthenticated probe.
pub struct ProbeResponse {
    /// Whether the status is 200. Otherwise it is 503.
    pub passes: bool,
    /// One line, which contains no name and no address.
    pub body: &'static str,
}

impl Probe {
    /// Runs the pending readiness checks. If `awaits_startup` is set, the probe fails until the startup is over.
    pub fn of(node: &Cluster, awaits_startup: bool) -> Self {
        // A check is application code. Its panic must not stop the metrics and the reports, which show the problem.
        let readiness = catch_unwind(AssertUnwindSafe(|| readiness(node, awaits_startup)))
            .unwrap_or_else(|_| Readiness::Waiting(vec!["a readiness check that panics".to_owned()]));
        Self { readiness, is_drained: node.view().local().tags().contains_key(DRAIN_TAG) }
    }

    /// Responds to a request for `/readyz`. From now on, the replica needs its cluster in order to work.
    pub fn requested(node: &Cluster, awaits_startup: bool) -> Self {
        node.node().joining.attempts.note_probe();
        Self::of(node, awaits_startup)
    }

    /// Returns whether the probe passes.
    pub fn is_ready(&self) -> bool {
        self.readiness.is_ready() && !self.is_drained
    }

    /// Returns the response for clients that must not learn the names of seeds and keys.
    pub fn public_response(&self) -> ProbeResponse {
        let body = match self.readiness {
            _ if self.is_drained => "not ready: drained\n",
            Readiness::Ready => "ready\n",
            Readiness::NotJoined(JoinState::Joining) => "not ready: joining\n",
            Readiness::NotJoined(JoinState::Alone { .. }) => {
                "not ready: no seed could be joined; see the log\n"
            }
            Readiness::NotJoined(JoinState::Unreachable { .. }) => {
                "not ready: peers cannot reach this node\n"
            }
            Readiness::Waiting(_) => "not ready: starting\n",
            Readiness::ShuttingDown => "not ready: shutting down\n",
            _ => "not ready\n",
        };
        ProbeResponse { passes: self.is_ready(), body }
    }
}

/// The liveness probe, which passes while the node's actors are running.
pub fn liveness(node: &Cluster) -> ProbeResponse {
    let passes = node.is_running();
    ProbeResponse { passes, body: if passes { "it runs\n" } else { "it has stopped\n" } }
}

/// Returns the response if `path` belongs to a probe. The method is irrelevant, because HAProxy uses `OPTIONS`.
#[cfg(any(feature = "actix-web", feature = "axum"))]
pub(super) fn respond(node: &Cluster, path: &str) -> Option<ProbeResponse> {
    match path {
        "/livez" => Some(liveness(node)),
        "/readyz" => Some(Probe::requested(node, true).public_response()),
        _ => None,
    }
}
