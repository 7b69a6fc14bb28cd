//! Health probes, metrics, node information and diagnosis.

use std::time::Instant;

use actix_memberlist::{JoinState, Readiness};
use actix_web::web::Data;
use actix_web::{HttpRequest, HttpResponse};
use serde_json::json;

use super::{Answer, answer};
use crate::access::Access;
use crate::doctor::local;
use crate::probe::Probe;
use crate::state::AdminState;

/// The liveness probe, which succeeds while the node's actors are running.
pub(super) async fn livez(admin: Data<AdminState>) -> HttpResponse {
    if admin.node.is_running() {
        HttpResponse::Ok().body("it runs\n")
    } else {
        HttpResponse::ServiceUnavailable().body("it has stopped\n")
    }
}

/// The readiness probe, which succeeds if the node is ready and not drained.
pub(super) async fn readyz(
    admin: Data<AdminState>,
    access: Data<Access>,
    request: HttpRequest,
) -> HttpResponse {
    let probe = admin.probe();
    let is_ready = probe.is_ready();
    let Probe { readiness, is_drained } = probe;

    let mut response = if is_ready { HttpResponse::Ok() } else { HttpResponse::ServiceUnavailable() };
    // The details name seeds and keys, so only authorized clients receive them.
    response.body(match (access.check(&request, &admin).is_ok(), is_drained) {
        (false, _) if is_ready => "ready\n".to_owned(),
        (false, true) => "not ready: drained\n".to_owned(),
        (false, false) => format!("not ready{}\n", public_reason(&readiness)),
        (true, true) => "drained\n".to_owned(),
        (true, false) if is_ready => format!("{}\n", admin.node.join_state()),
        (true, false) => format!("{readiness}\n"),
    })
}

/// Returns why the replica is not ready, without any name or address.
fn public_reason(readiness: &Readiness) -> &'static str {
    match readiness {
        Readiness::NotJoined(JoinState::Joining) => ": joining",
        Readiness::NotJoined(JoinState::Alone { .. }) => ": no seed could be joined; see the log",
        Readiness::NotJoined(JoinState::Unreachable { .. }) => ": peers cannot reach this node",
        Readiness::Waiting(_) => ": starting",
        Readiness::ShuttingDown => ": shutting down",
        _ => "",
    }
}

pub(super) async fn metrics(admin: Data<AdminState>) -> HttpResponse {
    HttpResponse::Ok().content_type("text/plain; version=0.0.4").body(admin.exporter.render(
        &admin.node,
        &local::reach(&admin),
        &admin.probe(),
    ))
}

/// Returns the findings and hints for the whole cluster.
pub(super) async fn doctor(admin: Data<AdminState>) -> Answer {
    answer(&admin, json!(crate::doctor::all(&admin).await))
}

pub(super) async fn info(admin: Data<AdminState>) -> Answer {
    let (node, view) = (&admin.node, admin.node.view());
    let local = view.local();
    let (label, accepted_labels) = node.labels();
    let keys = node.keyring().map(|ring| ring.list()).unwrap_or_default();
    let metrics = node.metrics();
    let traffic = json!({
        "packets_sent": metrics.packets_sent, "packets_received": metrics.packets_received,
        "bytes_sent": metrics.bytes_sent, "bytes_received": metrics.bytes_received,
        "broadcasts_queued": metrics.broadcasts_queued, "messages_waiting": metrics.user_messages_waiting,
        "suspicions": metrics.suspect_messages,
    });
    let object = json!({
        "addr": local.addr,
        "state": local.state,
        "ready": admin.probe().readiness.is_ready(),
        "join": node.join_state().to_string(),
        "probation": crate::doctor::own_probation(node),
        "members": view.alive_count(),
        "health": node.health(),
        "tcp_only": node.is_tcp_only(),
        "udp_fallback": metrics.udp_fallback > 0,
        "label": label,
        "accepted_labels": accepted_labels,
        "encryption": format!("{:?}", node.sealing()).to_lowercase(),
        "keys": keys.iter().map(|key| key.id().to_string()).collect::<Vec<_>>(),
        "tls": node.tls_mode(),
        "tags": local.tags(),
        "seconds": Instant::now().saturating_duration_since(local.since).as_secs(),
        "traffic": traffic,
        "version": crate::version::own(),
    });
    answer(&admin, object)
}
