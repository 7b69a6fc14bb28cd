//! Findings about logged warnings that no other finding describes.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use actix_memberlist::internal::LogCause;
use actix_memberlist::{Member, View};

use super::finding::{Finding, Kind, Located, finding, without_amounts};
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

/// Replaces a finding that is a whole log line with a finding that has only the line's message. The line becomes its
/// symptom, so that lines which differ only in their fields have one headline.
pub(super) fn shorten(located: Located) -> Located {
    let words = located.finding.text.split(' ');
    let message: Vec<_> = words.take_while(|word| !word.contains('=')).collect();
    let message = message.join(" ");
    let is_log_line = located.finding.about == Kind::Log && located.symptoms.is_empty();
    if !is_log_line || message.is_empty() || message == located.finding.text {
        return located;
    }
    Located { node: located.node.clone(), finding: finding(Kind::Log, message), symptoms: vec![located] }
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
    fn lines_that_differ_only_in_their_fields_have_one_headline() {
        let lines =
            ["a save failed name=a tries=1", "a save failed name=a tries=2", "a save failed name=b tries=1"];
        let findings = lines.map(|line| shorten(finding(Kind::Log, line).located_at("n1")));
        let causes =
            serde_json::json!(super::super::causes::merge(&findings, std::time::SystemTime::UNIX_EPOCH));

        assert_eq!(causes.as_array().unwrap().len(), 1);
        assert_eq!(causes[0]["summary"], "n1: a save failed");
        assert_eq!(causes[0]["text"], "a save failed name=a tries=1");
        let symptoms: Vec<_> =
            causes[0]["symptoms"].as_array().unwrap().iter().map(|line| &line["summary"]).collect();
        assert_eq!(symptoms, ["n1: a save failed name=a tries=1", "n1: a save failed name=b tries=1"]);
    }

    #[test]
    fn relevance_depends_on_the_cause_and_on_the_state_of_the_node() {
        let relevant = |cause| [false, true].map(|has_fallen_back| is_relevant(cause, has_fallen_back));
        assert_eq!(relevant(None), [true; 2]);
        assert_eq!(relevant(Some(LogCause::RefusedPeer)), [false; 2]);
        assert_eq!(relevant(Some(LogCause::Joining)), [false; 2]);
        assert_eq!(relevant(Some(LogCause::DatagramNotSent)), [true, false]);
    }
}
