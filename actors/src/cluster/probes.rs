//! The results of the liveness probe `/livez` and the readiness probe `/readyz`, which a platform such as Kubernetes
//! requests over HTTP. Every server and the admin reports share these results.

use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::cluster::Cluster;
use crate::cluster::readiness::{note_check, readiness};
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
    pub fn of(cluster: &Cluster, awaits_startup: bool) -> Self {
        // A check is application code. Its panic must not stop the metrics and the reports, which show the problem.
        let readiness = match catch_unwind(AssertUnwindSafe(|| readiness(cluster, awaits_startup))) {
            Ok(readiness) => readiness,
            Err(_panic) => Readiness::Waiting(vec!["a readiness check that panics".to_owned()]),
        };
        let is_drained = cluster.view().local().tags().contains_key(DRAIN_TAG);
        Self { readiness, is_drained }
    }

    /// Responds to a request for `/readyz`. From now on, the replica gets keys, singletons and jobs only if it has
    /// found its cluster.
    pub fn requested(cluster: &Cluster, awaits_startup: bool) -> Self {
        note_check(cluster);
        Self::of(cluster, awaits_startup)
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
            Readiness::Blocked => "not ready: the node's thread is blocked\n",
            _ => "not ready\n",
        };
        ProbeResponse { passes: self.is_ready(), body }
    }
}

/// The liveness probe, which passes until the node stops. It ignores a blocked thread, because a blocked log collector
/// would otherwise restart all replicas together.
pub fn liveness(cluster: &Cluster) -> ProbeResponse {
    let passes = cluster.is_running();
    let body = if passes { "it runs\n" } else { "it has stopped\n" };
    ProbeResponse { passes, body }
}

/// Returns the response if `path` belongs to a probe. The method is irrelevant, because HAProxy uses `OPTIONS`.
#[cfg(any(feature = "actix-web", feature = "axum"))]
pub(super) fn respond(cluster: &Cluster, path: &str) -> Option<ProbeResponse> {
    match path {
        "/livez" => Some(liveness(cluster)),
        "/readyz" => {
            let awaits_startup = true;
            Some(Probe::requested(cluster, awaits_startup).public_response())
        }
        _ => None,
    }
}
