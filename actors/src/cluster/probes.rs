//! The results of the liveness probe `/livez` and the readiness probe `/readyz`, which a platform such as Kubernetes
//! requests over HTTP. Every server and the admin reports share these results.

use crate::cluster::Cluster;
use crate::public_types::JoinState;
use crate::public_types::readiness::Readiness;

/// The response to an unauthenticated probe.
pub struct ProbeResponse {
    /// Whether the status is 200. Otherwise it is 503.
    pub passes: bool,
    /// One line, which contains no name and no address.
    pub body: &'static str,
}

impl From<&Readiness> for ProbeResponse {
    /// Returns the response for clients that must not learn the names of seeds and keys.
    fn from(readiness: &Readiness) -> Self {
        let body = match readiness {
            Readiness::Ready => "ready\n",
            Readiness::Drained => "not ready: drained\n",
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
        Self { passes: readiness.is_ready(), body }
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
        "/readyz" => Some(ProbeResponse::from(&cluster.readiness())),
        _ => None,
    }
}
