//! Cluster diagnosis for `memberlist doctor`, `memberlist status` and the live page.
//!
//! The node that receives the request builds a list of [`Cause`]s in three steps.
//!
//! 1. **Collect.** The node requests a [`Report`] from every live member. A [`Finding`] has a [`Kind`], its
//!    culprits (the members at fault) and an age. It is [`Located`] at the node where it was found. Findings have
//!    three sources:
//!    - Each member checks itself ([`local`]) and includes the findings in its report.
//!    - The queried node reports the dead and unreachable members in its own view ([`failed`]), and the members
//!      that sent no report.
//!    - The queried node compares the reports: keys, labels and clocks in [`compare`], membership in [`views`],
//!      packet loss and blocked paths in [`reach`], and the probes in [`readiness`].
//! 2. **Assign the blame.** A faulty member also causes warnings, missing reports and differing copies on its peers.
//!    One rule moves each such symptom below its cause ([`blame`]). Before that, findings that describe one problem
//!    from several sides are reduced to one ([`remove_duplicates`]).
//! 3. **Merge and sort.** Findings with the same [cause](Finding::cause) become one. Membership and network
//!    failures come first ([`Kind::rank`]).
//!
//! A report can also contain hints. A hint has the same form as a finding, but is not a problem. Hints are
//! listed separately, so that no version of the CLI fails because of a hint.
//!
//! # Compatibility
//!
//! Reports travel as JSON between nodes of different versions, and any of those nodes can run the steps
//! above. The serialized names of [`Kind`] must therefore not change. The text of a finding can be reworded,
//! provided that numbers remain separate words, because findings that differ only in their numbers are merged.

use std::collections::{BTreeMap, BTreeSet};

use actix_memberlist::{MemberState, View};
use serde::Serialize;

use crate::reports;
use crate::reports::{NoReport, Report};
use crate::state::AdminState;

mod blame;
mod causes;
mod compare;
pub(crate) mod failed;
pub(crate) mod finding;
mod jobs;
mod joining;
mod keyed;
mod kind;
pub(crate) mod local;
mod maps;
mod message_types;
mod network;
pub(crate) mod onsets;
pub(crate) mod paths;
mod pings;
mod raft;
pub(crate) mod reach;
mod readiness;
pub(crate) mod recent;
mod refusals;
mod views;
mod warnings;

use self::causes::Cause;
pub(crate) use self::failed::{describe_flapping, describe_own_probation};
use self::finding::{Finding, Kind, Located, MAX_NAMES, finding, list_names};
use self::reach::Reach;

/// The reports that have arrived, by the name of their sender.
type ReportsByName<'a> = BTreeMap<&'a str, &'a Report>;

/// The result of a diagnosis.
#[derive(Serialize)]
pub(crate) struct Diagnosis {
    /// The problems, most severe first.
    findings: Vec<Cause>,
    hints: Vec<Cause>,
}

/// Diagnoses the whole cluster.
pub(crate) async fn diagnose(admin: &AdminState) -> Diagnosis {
    let mut responses = reports::all(admin).await;
    let view = admin.node.view();

    // A request can cross the member's leave, and then gets no response.
    let has_left = |name: &str| view.get(name).is_some_and(|member| member.state == MemberState::Left);
    responses.retain(|name, response| response.is_ok() || !has_left(name));
    let mut silent: Vec<_> = responses.keys().map(String::as_str).collect();
    silent.retain(|name| responses[*name] == Err(NoReport::Silent));

    // A member that is cut off from this node alone often has the only finding that explains why.
    let collected = reports::collected(admin, &responses, &silent).await;
    let reports: ReportsByName<'_> = responses
        .iter()
        .chain(&collected)
        .filter_map(|(name, response)| Some((name.as_str(), response.as_ref().ok()?)))
        .collect();

    let mut findings = collect_findings(admin, &view, &reports).await;
    add_unresponsive_members(&mut findings, &silent, view.local().name());
    remove_duplicates(&mut findings, &reports);

    let mut hints = collect_hints(&reports, &findings);
    readiness::add_unready_members(&view, &reports, &mut findings, &mut hints);

    let live = view.alive().map(|member| member.name()).collect();
    let findings: Vec<_> = blame::assign(findings, &live).into_iter().map(warnings::shorten).collect();

    let now = admin.node.now();
    Diagnosis { findings: causes::merge(&findings, now), hints: causes::merge(&hints, now) }
}

async fn collect_findings(admin: &AdminState, view: &View, reports: &ReportsByName<'_>) -> Vec<Located> {
    // The failed members, from this node's view and from the views of its peers.
    let mut findings = Vec::new();
    for finding in failed::dead_and_flapping(&admin.node) {
        findings.push(finding.located_at(view.local().name()));
    }
    if let Some(finding) = failed::unreachable(&admin.node, view) {
        findings.push(finding.located_at(view.local().name()));
    }
    let reported_failures = from_each_report(reports, |report| &report.failed);
    let missed_failures = failed::missed_by_this_node(reported_failures, view, &findings, reports.len());
    findings.extend(missed_failures);

    // The problems that a comparison of the reports reveals.
    findings.extend(path_findings(reports));
    findings.extend(compare::findings(reports));
    findings.extend(views::findings(admin, reports).await);

    // The problems that each member has found by checking itself.
    findings.extend(from_each_report(reports, |report| &report.findings));
    network::blame_network_for_udp(&mut findings, reports.len());
    findings
}

/// Concatenates the lists of findings that `select` takes from the reports.
fn from_each_report(reports: &ReportsByName<'_>, select: fn(&Report) -> &Vec<Finding>) -> Vec<Located> {
    let mut findings = Vec::new();
    for (name, report) in reports {
        findings.extend(select(report).iter().map(|finding| finding.clone().located_at(name)));
    }
    findings
}

/// Returns the findings about packet loss and blocked paths. Ignores UDP to and from the nodes that have
/// fallen back to TCP, because those nodes report the cause themselves.
fn path_findings(reports: &ReportsByName<'_>) -> Vec<Located> {
    let nodes_without_udp: BTreeSet<&str> = reports
        .iter()
        .filter(|(_, report)| report.findings.iter().any(|finding| finding.about == Kind::UdpFallback))
        .map(|(name, _)| *name)
        .collect();

    let mut reach_by_node = BTreeMap::new();
    for (name, report) in reports {
        let has_fallen_back = nodes_without_udp.contains(name);
        let remaining =
            report.reach.without_udp_to(|peer| has_fallen_back || nodes_without_udp.contains(peer));
        reach_by_node.insert(*name, Reach { has_fallen_back, ..remaining });
    }
    reach::findings(&reach_by_node)
}

/// Adds the findings about the members that did not respond to the request for a report.
fn add_unresponsive_members(findings: &mut Vec<Located>, names: &[&str], local_name: &str) {
    // Separate findings can have separate causes, but a partition must not yield thousands.
    let group_size = if names.len() <= MAX_NAMES { 1 } else { names.len() };
    for names in names.chunks(group_size) {
        let text = format!("{} did not respond to the request for a report", list_names(names));
        findings.push(finding(Kind::Silent, text).blaming(names).located_at(local_name));
    }
}

/// Drops or combines the findings that describe the same problem as another.
fn remove_duplicates(findings: &mut Vec<Located>, reports: &ReportsByName<'_>) {
    let has_peer_reports = reports.len() > 1;
    if has_peer_reports {
        // A node that receives reports from peers is not isolated.
        findings.retain(|Located { finding, .. }| finding.about != Kind::Alone);
    } else if causes::has_any(findings, &[Kind::Alone]) {
        // An isolated node sees all peers as lost, so those findings carry no information.
        findings.retain(|Located { finding, .. }| {
            !matches!(finding.about, Kind::Cut | Kind::Dead | Kind::Unreachable | Kind::Reach | Kind::Silent)
        });
    }

    joining::keep_one_cause(findings);
    refusals::prefer_names(findings);
    jobs::prefer_failures(findings);
    message_types::combine_nodes(findings);
}

/// Returns the members' hints. Omits the hint about a proxy if a finding already reports the proxy.
fn collect_hints(reports: &ReportsByName<'_>, findings: &[Located]) -> Vec<Located> {
    let mut hints = from_each_report(reports, |report| &report.hints);
    if causes::has_any(findings, &[Kind::ProxyRefused, Kind::Unverified]) {
        hints.retain(|hint| hint.finding.about != Kind::Proxy);
    }
    hints
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn udp_loss_is_not_reported_for_a_node_that_has_fallen_back_but_blocked_tcp_is() {
        let report = |to: &str, over: &str| -> Report {
            let blocked = json!([{ "to": to, "over": over, "seconds": 40 }]);
            let reach = json!({ "losses": { to: { "share": 1.0, "missed": 9 } }, "blocked": blocked });
            serde_json::from_value(json!({ "reach": reach })).unwrap()
        };
        let count = |first, second| path_findings(&BTreeMap::from([("n1", first), ("n2", second)])).len();
        let udp = report("n2", "UDP");
        let tcp = report("n2", "TCP");
        let peer = report("n1", "UDP");
        let fallen_back = Report { findings: vec![finding(Kind::UdpFallback, "")], ..peer.clone() };
        assert_eq!([count(&udp, &peer), count(&udp, &fallen_back), count(&tcp, &fallen_back)], [1, 0, 1]);
    }
}
