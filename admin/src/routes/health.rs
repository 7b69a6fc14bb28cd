//! The routes for health probes, metrics, node information and diagnosis.

use std::time::Instant;

use actix_memberlist::internal::{ProbeResponse, liveness};
use actix_web::web::Data;
use actix_web::{HttpRequest, HttpResponse};
use serde_json::json;

use super::{RouteResult, respond};
use crate::access::Access;
use crate::state::AdminState;
use crate::{doctor, version};

/// The liveness probe, which succeeds while the node's actors are running.
pub(super) async fn livez(admin: Data<AdminState>) -> HttpResponse {
    let ProbeResponse { passes, body } = liveness(&admin.node);
    probe_response(passes, body.to_owned())
}

/// The readiness probe, which succeeds if the node is ready and not drained.
pub(super) async fn readyz(
    admin: Data<AdminState>,
    access: Data<Access>,
    request: HttpRequest,
) -> HttpResponse {
    let readiness = admin.node.readiness();
    let is_authorized = access.check(&request, &admin).is_ok();

    // The details name seeds and keys, so only authorized clients receive them.
    let body = if !is_authorized {
        ProbeResponse::from(&readiness).body.to_owned()
    } else if readiness.is_ready() {
        format!("{}\n", admin.node.join_state())
    } else {
        format!("{readiness}\n")
    };
    probe_response(readiness.is_ready(), body)
}

fn probe_response(passes: bool, body: String) -> HttpResponse {
    let mut response = if passes { HttpResponse::Ok() } else { HttpResponse::ServiceUnavailable() };
    response.body(body)
}

/// Returns the node's metrics in the Prometheus text format.
pub(super) async fn metrics(admin: Data<AdminState>) -> HttpResponse {
    let reach = doctor::local::reach(&admin);
    let text = admin.exporter.render(&admin.node, &reach);
    HttpResponse::Ok().content_type("text/plain; version=0.0.4").body(text)
}

/// Returns the findings and hints for the whole cluster.
pub(super) async fn doctor(admin: Data<AdminState>) -> RouteResult {
    let diagnosis = doctor::diagnose(&admin).await;
    respond(&admin, json!(diagnosis))
}

/// Returns the state, the settings and the traffic counters of this node.
pub(super) async fn info(admin: Data<AdminState>) -> RouteResult {
    let node = &admin.node;
    let view = node.view();
    let local = view.local();
    let (label, accepted_labels) = node.labels();
    let keys = node.keyring().map_or_default(|keyring| keyring.list());
    let key_ids: Vec<_> = keys.iter().map(|key| key.id().to_string()).collect();

    let metrics = node.metrics();
    let traffic = json!({
        "packets_sent": metrics.packets_sent,
        "packets_received": metrics.packets_received,
        "bytes_sent": metrics.bytes_sent,
        "bytes_received": metrics.bytes_received,
        "broadcasts_queued": metrics.broadcasts_queued,
        "messages_waiting": metrics.user_messages_waiting,
        "suspicions": metrics.suspect_messages,
    });

    let object = json!({
        "addr": local.addr,
        "state": local.state,
        "ready": node.readiness().is_ready(),
        "join": node.join_state().to_string(),
        "probation": doctor::describe_own_probation(node),
        "members": view.alive_count(),
        "health": node.health(),
        "tcp_only": node.is_tcp_only(),
        "udp_fallback": metrics.udp_fallback > 0,
        "label": label,
        "accepted_labels": accepted_labels,
        "encryption": format!("{:?}", node.sealing()).to_lowercase(),
        "keys": key_ids,
        "tls": node.tls_mode(),
        "tags": local.tags(),
        "seconds": Instant::now().saturating_duration_since(local.since).as_secs(),
        "traffic": traffic,
        "version": version::local_release(),
    });
    respond(&admin, object)
}
