//! Findings about the kind of network that a node runs on: blocked UDP, and proxies between the members.

use actix_memberlist::{Metrics, SourceProblems};

use super::causes::Located;
use super::finding::{Finding, Kind, finding};

/// Returns the findings about blocked UDP and rewritten source addresses.
pub(super) fn findings(own: &str, metrics: &Metrics, sources: &SourceProblems) -> Vec<Finding> {
    let fallback = (metrics.udp_fallback > 0).then(|| {
        finding(Kind::UdpFallback, format!("{own} has fallen back to TCP because UDP is blocked"))
            .blaming(&[own])
    });
    let refused = sources.refused.map(|from| {
        let text = format!(
            "cidrs_allowed refuses connections from {from}, which is probably a proxy that hides the peers' \
                addresses"
        );
        let advice =
            format!("Exclude the cluster port from the service mesh, or add {from} to cidrs_allowed.");
        finding(Kind::ProxyRefused, text).with_advice(advice)
    });
    let unverified = sources.unverified.as_ref().map(|(member, from)| {
        let text = format!(
            "cannot verify that traffic from {from} belongs to {member:?}, so the registry, keyed actors and \
                Raft do not receive it; a proxy or NAT probably rewrites source addresses"
        );
        finding(Kind::Unverified, text)
    });
    [fallback, refused, unverified].into_iter().flatten().collect()
}

/// If most of the `reporting` members have fallen back to TCP, blames the network instead of each member.
pub(super) fn blame_network_for_udp(found: &mut [Located], reporting: usize) {
    let fallen_back: Vec<_> =
        found.iter_mut().filter(|(_, found)| found.about == Kind::UdpFallback).collect();
    let count = fallen_back.len();
    if count > 1 && count * 2 > reporting {
        for (_, found) in fallen_back {
            found.text = format!(
                "UDP is blocked in the network, so {count} of {reporting} nodes have fallen back to TCP"
            );
            found.culprits = Some(Vec::new());
        }
    }
}

/// Returns the observations that are worth knowing but are not problems.
pub(crate) fn hints(metrics: &Metrics) -> Vec<Finding> {
    let text = "connections between members pass through a proxy, so a paused process is declared dead \
        sooner and some crashes are detected later";
    (metrics.proxied_streams > 0).then(|| finding(Kind::Proxy, text)).into_iter().collect()
}
