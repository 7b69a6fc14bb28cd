//! The routes that list members and compare views between nodes.
//!
//! A view is the member list of one node. An accusation is a suspicion or a death report about a member. A member
//! that fails and returns repeatedly is flapping, and flap damping puts it on probation.

use std::collections::BTreeMap;
use std::time::Duration;

use actix_memberlist::member_info::{MemberAccusations, ProbeStats};
use actix_memberlist::{Member, MemberState, NodeId, View};
use actix_web::web::{Data, Path, Query};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{RouteResult, respond};
use crate::doctor;
use crate::refused::Refused;
use crate::reports::{self, Reports};
use crate::round_trips::{self, millis};
use crate::state::AdminState;
use crate::version;

/// The time window over which a member's recent suspicions are counted.
const RECENT_WINDOW: Duration = Duration::from_secs(3600);

/// With `compare=few`, membership views are compared only if the cluster has at most this many members. The
/// limit exists because each comparison needs a connection to a peer.
const MAX_FEW_MEMBERS: usize = 50;

/// When to compare this node's view with the views of its peers.
#[derive(Default, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Compare {
    #[default]
    Never,
    /// Compare views only if there are at most [`MAX_FEW_MEMBERS`] members.
    Few,
    Always,
}

impl Compare {
    fn applies(&self, view: &View) -> bool {
        match self {
            Self::Never => false,
            Self::Few => view.alive_count() <= MAX_FEW_MEMBERS,
            Self::Always => true,
        }
    }
}

/// The query that asks for a comparison of views.
#[derive(Deserialize)]
pub(super) struct ComparisonQuery {
    #[serde(default)]
    compare: Compare,
}

/// Lists all members. If the `compare` parameter applies, the response includes what the peers report.
pub(super) async fn list(admin: Data<AdminState>, query: Query<ComparisonQuery>) -> RouteResult {
    let view = admin.node.view();
    let mut members = members_json(&admin, &view).await;
    let mut object = json!({ "health": admin.node.health() });

    if query.compare.applies(&view) {
        let reports = reports::all(&admin).await;
        for member in &mut members {
            add_reported_fields(member, &reports);
        }
        object["views"] = compare_views(&view, &reports);
    }

    object["members"] = members.into();
    respond(&admin, object)
}

/// Adds what the member has reported about itself.
fn add_reported_fields(member: &mut Value, reports: &Reports) {
    let Some(name) = member["name"].as_str() else { return };
    let Some(Ok(report)) = reports.get(name) else { return };

    member["version"] = json!(report.version);
    member["tls"] = json!(report.tls);
    if let Some(reason) = &report.no_work {
        member["no_work"] = reason.as_str().into();
    }
}

/// Compares every node's membership view with this node's view, by their digests. Groups the nodes by the result:
/// same, different or unknown. The field `comparing` is true while some view is still changing.
fn compare_views(view: &View, reports: &Reports) -> Value {
    let local_digest = match reports.get(view.local().name()) {
        Some(Ok(report)) => report.view,
        _ => None,
    };

    let mut agree = Vec::new();
    let mut differ = Vec::new();
    let mut unknown = Vec::new();
    for (name, report) in reports {
        let digest = report.as_ref().ok().and_then(|report| report.view);
        if digest.is_none() || local_digest.is_none() {
            unknown.push(name);
        } else if digest == local_digest {
            agree.push(name);
        } else {
            differ.push(name);
        }
    }

    // A view has a digest only after its latest update has had time to reach all members.
    let is_comparing = reports.values().flatten().any(|report| report.view.is_none());
    json!({ "agree": agree, "differ": differ, "unknown": unknown, "comparing": is_comparing })
}

/// Returns one member.
pub(super) async fn show(admin: Data<AdminState>, name: Path<String>) -> RouteResult {
    let view = admin.node.view();
    let member = view.get(&name).ok_or_else(|| Refused::unknown_member(&name))?;
    let probe_stats = probe_stats(&admin).await;
    respond(&admin, member_json(&admin, &view, member, &probe_stats))
}

/// Returns the suspicions raised against a member, each with its evidence and outcome. If the `compare`
/// parameter is set, the response can also include the member's state in each node's view.
pub(super) async fn why(
    admin: Data<AdminState>,
    name: Path<String>,
    query: Query<ComparisonQuery>,
) -> RouteResult {
    let view = admin.node.view();
    let history = admin.node.why(&name);
    let probe_stats = probe_stats(&admin).await;
    let member = view.get(&name).map(|member| member_json(&admin, &view, member, &probe_stats));
    if history.is_none() && member.is_none() {
        return Err(Refused::unknown_member(&name));
    }

    let accusations = match history {
        Some(history) => json!(history)["accusations"].take(),
        None => json!([]),
    };
    let mut object = json!({ "member": member, "accusations": accusations });
    if query.compare.applies(&view) {
        let nodes_by_state = reports::seen_as(&admin, &name).await;
        object["seen_as"] = json!(nodes_by_state);
    }
    respond(&admin, object)
}

/// The query of a round-trip measurement.
#[derive(Deserialize)]
pub(super) struct RoundTripQuery {
    /// The member to measure from. Defaults to this node.
    from: Option<String>,
}

/// Measures the round-trip time to a member.
pub(super) async fn rtt(
    admin: Data<AdminState>,
    name: Path<String>,
    query: Query<RoundTripQuery>,
) -> RouteResult {
    let name = name.into_inner();
    let local_name = admin.node.view().local().name().to_owned();
    let from = query.from.as_deref().unwrap_or(&local_name);
    if from == name {
        return Err(Refused::conflict(format!("{name:?} cannot ping itself")));
    }

    let measurement = if from == local_name {
        let measurement = round_trips::measure(&admin.node, &name).await;
        measurement.ok_or_else(|| Refused::unknown_member(&name))?
    } else {
        let response = reports::round_trip(&admin, from, &name).await;
        response.ok_or_else(|| {
            Refused::conflict(format!("{from:?} did not report a round-trip time to {name:?}"))
        })?
    };
    respond(&admin, measurement)
}

/// Returns the members of a view, sorted by name.
pub(super) async fn members_json(admin: &AdminState, view: &View) -> Vec<Value> {
    let mut members: Vec<_> = view.all().collect();
    members.sort_unstable_by_key(|member| member.name());
    let probe_stats = probe_stats(admin).await;
    members.into_iter().map(|member| member_json(admin, view, member, &probe_stats)).collect()
}

/// Returns the probe statistics for each peer, or an empty map if the node has stopped.
async fn probe_stats(admin: &AdminState) -> BTreeMap<NodeId, ProbeStats> {
    admin.node.probe_stats().await.unwrap_or_default()
}

/// Returns a member's own fields, extended with what this node has observed about the member.
fn member_json(
    admin: &AdminState,
    view: &View,
    member: &Member,
    probe_stats: &BTreeMap<NodeId, ProbeStats>,
) -> Value {
    let name = member.name();
    let mut object = json!(member);

    let stats = probe_stats.get(&member.id);
    object["rtt_ms"] = json!(stats.and_then(|stats| stats.rtt).map(millis));
    object["loss"] = json!(stats.map(|stats| (stats.loss * 100.0).round() / 100.0));

    let history = admin.node.why(name);
    // The wire version of a member that died before this node restarted is not stored. Such a member has no history.
    let has_versions = member.state != MemberState::Dead || history.is_some();
    object["wire_version"] =
        if has_versions { json!(version::max_wire_version(view, member)) } else { Value::Null };

    // The release and the TLS mode of a peer are known only from its report, which `add_reported_fields` adds.
    let is_local = member.id == view.local().id;
    object["version"] = if is_local { json!(version::local_release()) } else { Value::Null };
    object["tls"] = if is_local { json!(admin.node.tls_mode()) } else { Value::Null };

    object["accusations_lately"] = history.as_ref().map_or(0, count_recent_accusations).into();
    let flapping = doctor::describe_flapping(&admin.node, view, name);
    object["probation"] = if view.is_on_probation(name) { json!(flapping) } else { Value::Null };
    object["flapping"] = json!(flapping);

    if view.is_unreachable(name) {
        object["unreachable"] = true.into();
    }
    if member.state != MemberState::Alive {
        object["why"] = latest_accusation_json(history.as_ref());
    }
    object
}

fn count_recent_accusations(history: &MemberAccusations) -> usize {
    history
        .accusations
        .iter()
        .filter(|(accusation, _outcome)| accusation.at.elapsed() < RECENT_WINDOW)
        .count()
}

/// Returns the latest accusation against a member, or `null` if there is none.
pub(super) fn latest_accusation_json(history: Option<&MemberAccusations>) -> Value {
    match history.and_then(|history| history.accusations.last()) {
        Some((accusation, _outcome)) => json!(accusation),
        None => Value::Null,
    }
}
