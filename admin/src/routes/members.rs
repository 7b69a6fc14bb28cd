//! The routes that list members and compare views between nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use actix_memberlist::{Member, MemberState, NodeId, ProbeStats, View};
use actix_web::web::{Data, Path, Query};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Answer, answer};
use crate::doctor;
use crate::refused::Refused;
use crate::reports::{self, Reports};
use crate::round_trips;
use crate::round_trips::millis;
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

#[derive(Deserialize)]
pub(super) struct Compared {
    #[serde(default)]
    compare: Compare,
}

pub(super) async fn all(admin: Data<AdminState>, query: Query<Compared>) -> Answer {
    let view = admin.node.view();
    let mut members = list(&admin, &view).await;
    let mut object = json!({ "health": admin.node.health() });
    if query.compare.applies(&view) {
        let reports = reports::all(&admin).await;
        members.iter_mut().for_each(|member| add_reported(member, &reports));
        object["views"] = compared(&view, &reports);
    }
    object["members"] = members.into();
    answer(&admin, object)
}

/// Adds what the member has reported about itself.
fn add_reported(member: &mut Value, reports: &Reports) {
    let Some(Ok(report)) = member["name"].as_str().and_then(|name| reports.get(name)) else { return };
    if let Some(version) = &report.version {
        member["version"] = version.as_str().into();
    }
    member["tls"] = json!(report.tls);
    if let Some(reason) = &report.no_work {
        member["no_work"] = reason.as_str().into();
    }
}

/// Returns the members of a view, sorted by name.
pub(super) async fn list(admin: &AdminState, view: &View) -> Vec<Value> {
    let mut members: Vec<_> = view.all().collect();
    members.sort_unstable_by_key(|member| member.name());
    let probes = probes(admin).await;
    members.into_iter().map(|member| member_json(admin, view, member, &probes)).collect()
}

pub(super) async fn one(admin: Data<AdminState>, name: Path<String>) -> Answer {
    let view = admin.node.view();
    let member = view.get(&name).ok_or_else(|| Refused::unknown(&name))?;
    answer(&admin, member_json(&admin, &view, member, &probes(&admin).await))
}

/// Returns the suspicions raised against a member, each with its evidence and outcome. If the `compare`
/// parameter is set, the response can also include the member's state in each node's view.
pub(super) async fn why(admin: Data<AdminState>, name: Path<String>, query: Query<Compared>) -> Answer {
    let view = admin.node.view();
    let why = admin.node.why(&name);
    let probes = probes(&admin).await;
    let member = view.get(&name).map(|member| member_json(&admin, &view, member, &probes));
    if why.is_none() && member.is_none() {
        return Err(Refused::unknown(&name));
    }
    let accusations = why.map(|why| json!(why)["accusations"].take()).unwrap_or_else(|| json!([]));
    let mut object = json!({ "member": member, "accusations": accusations });
    if query.compare.applies(&view) {
        object["seen_as"] = json!(reports::seen_as(&admin, &name).await);
    }
    answer(&admin, object)
}

#[derive(Deserialize)]
pub(super) struct Measured {
    /// The member to measure from. Defaults to this node.
    from: Option<String>,
}

/// Measures the round-trip time to a member.
pub(super) async fn rtt(admin: Data<AdminState>, name: Path<String>, query: Query<Measured>) -> Answer {
    let (own, name) = (admin.node.view().local().name().to_owned(), name.into_inner());
    let from = query.into_inner().from.unwrap_or(own.clone());
    if from == name {
        return Err(Refused::conflict(format!("{name:?} cannot ping itself")));
    }
    let measured = match Some(from).filter(|from| *from != own) {
        None => round_trips::measure(&admin.node, &name).await.ok_or_else(|| Refused::unknown(&name))?,
        Some(from) => {
            let silent =
                || Refused::conflict(format!("{from:?} did not report a round-trip time to {name:?}"));
            reports::round_trip(&admin, &from, &name).await.ok_or_else(silent)?
        }
    };
    answer(&admin, measured)
}

/// Returns the probe statistics for each peer, or an empty map if the node has stopped.
async fn probes(admin: &AdminState) -> BTreeMap<NodeId, ProbeStats> {
    admin.node.probe_stats().await.unwrap_or_default()
}

fn member_json(
    admin: &AdminState,
    view: &View,
    member: &Member,
    probes: &BTreeMap<NodeId, ProbeStats>,
) -> Value {
    let mut object = json!(member);
    let probes = probes.get(&member.id);
    object["rtt_ms"] = json!(probes.and_then(|probes| probes.rtt).map(millis));
    object["loss"] = json!(probes.map(|probes| (probes.loss * 100.0).round() / 100.0));
    let why = admin.node.why(member.name());
    let recent =
        why.iter().flat_map(|why| &why.accusations).filter(|(why, _)| why.at.elapsed() < RECENT_WINDOW);
    // The versions of a member that died before this node restarted are not stored.
    let has_versions = member.state != MemberState::Dead || why.is_some();
    object["version"] = json!(has_versions.then(|| version::of(view, member)));
    object["wire_version"] = json!(has_versions.then(|| version::wire(view, member)));
    object["tls"] = json!((member.id == view.local().id).then(|| admin.node.tls_mode()));
    object["accusations_lately"] = recent.count().into();
    let flapping = doctor::flapping(&admin.node, view, member.name());
    object["probation"] = json!(flapping.as_ref().filter(|_| view.is_on_probation(member.name())));
    object["flapping"] = json!(flapping);
    if view.is_unreachable(member.name()) {
        object["unreachable"] = true.into();
    }
    if member.state != MemberState::Alive {
        let last = why.and_then(|mut why| why.accusations.pop());
        object["why"] = json!(last.map(|(accusation, _)| accusation));
    }
    object
}

/// Compares every node's membership view with this node's view. Groups the nodes by the result: same,
/// different, unknown or still changing.
fn compared(view: &View, reports: &Reports) -> Value {
    let own = reports.get(view.local().name()).and_then(|report| report.as_ref().ok()?.view);
    let (mut agree, mut differ, mut unknown) = (Vec::new(), Vec::new(), Vec::new());
    // A view has a digest only after its latest update has had time to reach all members.
    let is_comparing =
        reports.values().any(|report| report.as_ref().is_ok_and(|report| report.view.is_none()));
    for (name, report) in reports {
        let nodes = match report.as_ref().ok().and_then(|report| report.view).zip(own) {
            Some((theirs, own)) if theirs == own => &mut agree,
            Some(_) => &mut differ,
            None => &mut unknown,
        };
        nodes.push(name);
    }
    json!({ "agree": agree, "differ": differ, "unknown": unknown, "comparing": is_comparing })
}
