//! Findings about members whose membership view differs from the view of the queried node.

use std::collections::{BTreeMap, BTreeSet};

use super::causes::Located;
use super::finding::{Finding, Kind, finding};
use crate::reports::{self, Report};
use crate::state::AdminState;

/// Maximum number of peers whose full membership view is fetched for a detailed comparison.
const MAX_COMPARED_VIEWS: usize = 5;

/// Maximum number of differences listed when two views are compared.
const MAX_DIFFERENCES: usize = 10;

/// Returns a finding for each peer with a different view. If more peers share one other view than this node's,
/// a single finding blames this node instead.
pub(super) async fn findings(admin: &AdminState, reports: &BTreeMap<&str, &Report>) -> Vec<Located> {
    let view = admin.node.view();
    let own = view.local().name();
    let mut holders: BTreeMap<u32, Vec<&str>> = BTreeMap::new();
    for (name, digest) in reports.iter().filter_map(|(name, report)| Some((*name, report.view?))) {
        holders.entry(digest).or_default().push(name);
    }
    let agreeing = reports.get(own).and_then(|report| holders.remove(&report.view?));
    let Some(agreeing) = agreeing else { return Vec::new() };
    let ours = reports::states(&view);
    let largest = holders.values().max_by_key(|names| names.len());
    if let Some(majority) = largest.filter(|names| names.len() > agreeing.len()) {
        let theirs = reports::states_of(admin, majority[0]).await;
        let mut found = theirs.and_then(|theirs| differences(&ours, &theirs, majority[0]));
        if found.is_none() {
            found = duplicate_name(admin, majority[0]).await;
        }
        return found.map(|found| (own.to_owned(), found.reported_by(majority))).into_iter().collect();
    }
    let mut found = Vec::new();
    for name in holders.values().flatten().take(MAX_COMPARED_VIEWS) {
        let theirs = reports::states_of(admin, name).await;
        let mut finding = theirs.and_then(|theirs| differences(&theirs, &ours, own));
        if finding.is_none() {
            finding = duplicate_name(admin, name).await;
        }
        found.extend(finding.map(|finding| ((*name).to_owned(), finding.reported_by(&[own]))));
    }
    found
}

/// Looks for a name under which this node and `peer` know different nodes. Both sides of a partition can admit
/// a node with the same name, and they rarely refuse each other afterwards.
async fn duplicate_name(admin: &AdminState, peer: &str) -> Option<Finding> {
    let theirs = reports::instances_of(admin, peer).await?;
    let view = admin.node.view();
    reports::instances(&view).into_iter().find_map(|(name, (run, addr))| {
        let (_, other) =
            theirs.get(&name).filter(|(other_run, other)| *other_run != run && *other != addr)?;
        let own = view.local().name();
        let text =
            format!("{name} is the name of two nodes: {own} knows it at {addr}, and {peer} at {other}");
        Some(finding(Kind::DuplicateName, text).blaming(&[&name]))
    })
}

/// Describes how the view `odd` differs from the view `usual`, which belongs to the member `other`.
fn differences(
    odd: &BTreeMap<String, String>,
    usual: &BTreeMap<String, String>,
    other: &str,
) -> Option<Finding> {
    let names: BTreeSet<_> = odd.keys().chain(usual.keys()).collect();
    let described = names.into_iter().filter_map(|name| {
        let text = match (odd.get(name), usual.get(name)) {
            (odd, usual) if odd == usual => return None,
            (Some(odd), Some(usual)) => format!("sees {name} as {odd}, but {other} sees it as {usual}"),
            (None, _) => format!("does not know {name}"),
            (_, None) => format!("knows {name}, but {other} does not"),
        };
        Some((name.as_str(), text))
    });
    let (names, mut texts): (Vec<_>, Vec<_>) = described.unzip();
    let more = texts.len().saturating_sub(MAX_DIFFERENCES);
    texts.truncate(MAX_DIFFERENCES);
    if more > 0 {
        texts.push(format!("and {more} more"));
    }
    (!texts.is_empty()).then(|| finding(Kind::Views, texts.join("; ")).involving(&names))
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
