//! Findings about logged warnings that no other finding describes.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use actix_memberlist::{LogCause, Member, View};

use super::finding::{Finding, Kind, finding, without_amounts};
use crate::warnings::Warning;

/// Maximum number of distinct warnings reported, newest first.
const MAX_WARNINGS: usize = 20;

/// Returns one finding for each distinct warning. Warnings that differ only in counts and durations are
/// duplicates. `has_fallen_back` is whether the node uses TCP because UDP is blocked.
pub(super) fn findings(warnings: &[Warning], has_fallen_back: bool, view: &View) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut seen_texts = BTreeSet::new();
    for warning in warnings.iter().rev() {
        if !is_relevant(warning.cause, has_fallen_back) {
            continue;
        }

        let is_new = seen_texts.insert(without_amounts(&warning.text));
        if is_new && let Some(finding) = describe(warning, view) {
            findings.push(finding);
        }
        if findings.len() == MAX_WARNINGS {
            break;
        }
    }
    findings
}

/// Returns the finding about a warning, or `None` if the warning is outdated.
fn describe(warning: &Warning, view: &View) -> Option<Finding> {
    let peers: Vec<_> = warning.peers.iter().filter_map(|peer| find_member(view, peer)).collect();
    // A peer that has since died, left or returned is no longer in the state that caused the warning.
    if peers.iter().any(|peer| peer.since > warning.at) {
        return None;
    }

    let names: Vec<_> = peers.iter().map(|peer| peer.name()).collect();
    Some(finding(Kind::Log, &warning.text).involving(&names))
}

fn is_relevant(cause: Option<LogCause>, has_fallen_back: bool) -> bool {
    match cause {
        None | Some(LogCause::PeerFile) => true,
        // If the keys of the members differ, the comparison of their reports shows that.
        Some(LogCause::KeyInUse) => false,
        // A firewall on this host that blocks UDP also makes sends fail.
        Some(LogCause::DatagramNotSent) => !has_fallen_back,
        // These causes have findings of their own, which end when the problem does.
        Some(_) => false,
    }
}

fn find_member<'a>(view: &'a View, name_or_address: &str) -> Option<&'a Arc<Member>> {
    if let Some(member) = view.get(name_or_address) {
        return Some(member);
    }
    let addr: SocketAddr = name_or_address.parse().ok()?;
    view.all().find(|member| member.addr == addr)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relevance_depends_on_the_cause_and_on_the_state_of_the_node() {
        let relevant = |cause| [false, true].map(|has_fallen_back| is_relevant(cause, has_fallen_back));
        assert_eq!(relevant(None), [true; 2]);
        assert_eq!(relevant(Some(LogCause::RefusedPeer)), [false; 2]);
        assert_eq!(relevant(Some(LogCause::Joining)), [false; 2]);
        assert_eq!(relevant(Some(LogCause::DatagramNotSent)), [true, false]);
    }
}
