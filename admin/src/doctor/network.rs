//! Findings about the kind of network that a node runs on: blocked UDP, and proxies between the members.

use actix_memberlist::internal::SourceProblems;
use actix_memberlist::metrics::Metrics;

use super::finding::{Finding, Kind, Located, finding};

/// Returns the findings about blocked UDP and rewritten source addresses.
pub(super) fn findings(local_name: &str, metrics: &Metrics, sources: &SourceProblems) -> Vec<Finding> {
    let mut findings = Vec::new();
    if metrics.udp_fallback > 0 {
        let text = format!("{local_name} has fallen back to TCP because UDP is blocked");
        findings.push(finding(Kind::UdpFallback, text).blaming(&[local_name]));
    }

    if let Some(source) = sources.refused {
        let text = format!(
            "cidrs_allowed refuses connections from {source}, which is probably a proxy that hides the peers' \
                addresses"
        );
        let advice =
            format!("Exclude the cluster port from the service mesh, or add {source} to cidrs_allowed.");
        findings.push(finding(Kind::ProxyRefused, text).with_advice(advice));
    }

    if let Some((member, source)) = &sources.unverified {
        let text = format!(
            "cannot verify that traffic from {source} belongs to {member:?}, so the registry, keyed actors and \
                Raft do not receive it; a proxy or NAT probably rewrites source addresses"
        );
        findings.push(finding(Kind::Unverified, text));
    }
    findings
}

/// If most of the members that sent a report have fallen back to TCP, blames the network instead of each member.
pub(super) fn blame_network_for_udp(findings: &mut [Located], report_count: usize) {
    let fallbacks: Vec<_> =
        findings.iter_mut().filter(|located| located.finding.about == Kind::UdpFallback).collect();
    let count = fallbacks.len();
    let is_widespread = count > 1 && count * 2 > report_count;
    if !is_widespread {
        return;
    }

    for Located { finding, .. } in fallbacks {
        finding.text = format!(
            "UDP is blocked in the network, so {count} of {report_count} nodes have fallen back to TCP"
        );
        finding.culprits = Some(Vec::new());
    }
}

/// Returns the observations that are worth knowing but are not problems.
pub(super) fn hints(metrics: &Metrics) -> Vec<Finding> {
    if metrics.proxied_streams == 0 {
        return Vec::new();
    }
    let text = "connections between members pass through a proxy, so a paused process is declared dead \
        sooner and some crashes are detected later";
    vec![finding(Kind::Proxy, text)]
}
