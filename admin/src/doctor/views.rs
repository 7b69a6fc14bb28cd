//! Findings about members whose membership view differs from the view of the queried node.

use std::collections::{BTreeMap, BTreeSet};

use super::ReportsByName;
use super::finding::{Finding, Kind, Located, finding};
use crate::reports;
use crate::state::AdminState;

/// Maximum number of peers whose full membership view is fetched for a detailed comparison.
const MAX_COMPARED_VIEWS: usize = 5;

/// Maximum number of differences listed when two views are compared.
const MAX_DIFFERENCES: usize = 10;

/// The state of each member in one node's view, such as "alive", by name.
type MemberStates = BTreeMap<String, String>;

/// Returns a finding for each peer with a different view. If more peers share one other view than this node's,
/// a single finding blames this node instead.
pub(super) async fn findings(admin: &AdminState, reports: &ReportsByName<'_>) -> Vec<Located> {
    let view = admin.node.view();
    let local_name = view.local().name();
    let Some(local_digest) = reports.get(local_name).and_then(|report| report.view) else {
        return Vec::new();
    };
    let local_states = reports::states(&view);

    let mut groups = group_by_view_digest(reports);
    let local_group = groups.remove(&local_digest).unwrap_or_default();
    if let Some(majority) = groups.values().max_by_key(|names| names.len())
        && majority.len() > local_group.len()
    {
        // This node deviates. The majority shares one view, so any of its members can serve as the reference.
        let peer = majority[0];
        let describe = |peer_states: &MemberStates| differences(&local_states, peer_states, peer);
        return match compare_with_peer(admin, peer, describe).await {
            Some(finding) => vec![finding.reported_by(majority).located_at(local_name)],
            None => Vec::new(),
        };
    }

    // The peers in the remaining groups deviate, and this node's view is the reference.
    let mut findings = Vec::new();
    for peer in groups.values().flatten().take(MAX_COMPARED_VIEWS) {
        let describe = |peer_states: &MemberStates| differences(peer_states, &local_states, local_name);
        if let Some(finding) = compare_with_peer(admin, peer, describe).await {
            findings.push(finding.reported_by(&[local_name]).located_at(peer));
        }
    }
    findings
}

/// Groups the names of the members by the hash of their view. Omits the members that report no hash.
fn group_by_view_digest<'a>(reports: &ReportsByName<'a>) -> BTreeMap<u32, Vec<&'a str>> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for (&name, report) in reports {
        if let Some(digest) = report.view {
            groups.entry(digest).or_default().push(name);
        }
    }
    groups
}

/// Fetches the member states in a peer's view, and passes them to `describe_differences`. If that yields no
/// finding, looks for a duplicate name instead.
async fn compare_with_peer(
    admin: &AdminState,
    peer: &str,
    describe_differences: impl FnOnce(&MemberStates) -> Option<Finding>,
) -> Option<Finding> {
    if let Some(peer_states) = reports::states_of(admin, peer).await
        && let Some(finding) = describe_differences(&peer_states)
    {
        return Some(finding);
    }
    duplicate_name(admin, peer).await
}

/// Looks for a name under which this node and `peer` know different nodes. Both sides of a partition can admit
/// a node with the same name, and they rarely refuse each other afterwards.
async fn duplicate_name(admin: &AdminState, peer: &str) -> Option<Finding> {
    let peer_instances = reports::instances_of(admin, peer).await?;
    let view = admin.node.view();
    let local_name = view.local().name();

    for (name, (instance, addr)) in reports::instances(&view) {
        let Some((other_instance, other_addr)) = peer_instances.get(&name) else { continue };
        // Another instance at the same address is only a restart.
        if *other_instance != instance && *other_addr != addr {
            let text = format!(
                "{name} is the name of two nodes: {local_name} knows it at {addr}, and {peer} at {other_addr}"
            );
            return Some(finding(Kind::DuplicateName, text).blaming(&[&name]));
        }
    }
    None
}

/// Describes how the view `deviating` differs from the view `reference`, which belongs to `reference_node`.
fn differences(deviating: &MemberStates, reference: &MemberStates, reference_node: &str) -> Option<Finding> {
    let all_names: BTreeSet<_> = deviating.keys().chain(reference.keys()).collect();
    let mut differing_names = Vec::new();
    let mut texts = Vec::new();
    for name in all_names {
        let text = match (deviating.get(name), reference.get(name)) {
            (Some(state), Some(expected)) if state == expected => continue,
            (Some(state), Some(expected)) => {
                format!("sees {name} as {state}, but {reference_node} sees it as {expected}")
            }
            (Some(_), None) => format!("knows {name}, but {reference_node} does not"),
            (None, _) => format!("does not know {name}"),
        };
        differing_names.push(name.as_str());
        texts.push(text);
    }
    if texts.is_empty() {
        return None;
    }

    if texts.len() > MAX_DIFFERENCES {
        let omitted_count = texts.len() - MAX_DIFFERENCES;
        texts.truncate(MAX_DIFFERENCES);
        texts.push(format!("and {omitted_count} more"));
    }
    Some(finding(Kind::Views, texts.join("; ")).involving(&differing_names))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn views_are_compared_member_by_member() {
        let view = |members: &[(&str, &str)]| {
            members.iter().map(|(name, state)| ((*name).into(), (*state).into())).collect()
        };
        let usual = view(&[("a", "alive"), ("b", "alive"), ("c", "dead")]);
        assert_eq!(differences(&usual, &usual, "a"), None);
        let found =
            differences(&view(&[("a", "alive"), ("c", "alive"), ("d", "alive")]), &usual, "a").unwrap();
        assert_eq!(
            found.text,
            "does not know b; sees c as alive, but a sees it as dead; knows d, but a does not"
        );
        assert_eq!(found.involves, ["b", "c", "d"]);
        let many: BTreeMap<_, _> = (0..100).map(|n| (format!("n{n}"), "alive".to_owned())).collect();
        assert!(differences(&usual, &many, "a").unwrap().text.ends_with("and 93 more"));
    }
}
