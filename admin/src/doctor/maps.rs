//! Findings about a node's shared maps, sets, cells and counters.

use std::collections::BTreeMap;

use actix_memberlist::Name;
use actix_memberlist::metrics::MapMetrics;

use super::causes::{Located, blamed};
use super::finding::{Finding, Kind, finding, first_few, for_each_name, list_names};

/// A map is reported as nearly full once it has used this percentage of its size budget.
const NEARLY_FULL: u64 = 80;

/// Maximum number of holders in the details of one finding, which keeps the reports of a large cluster small.
const MAX_INVOLVED: usize = 32;

/// A function that checks a shared map for one kind of problem. If the map has the problem, the function
/// describes the problem. Otherwise, it returns `None`.
type Check = fn(&MapMetrics) -> Option<String>;

const CHECKS: [(Kind, Check); 4] = [
    (Kind::MapFile, save_failure),
    (Kind::MapFull, nearly_full),
    (Kind::MapUnsynced, not_synced),
    (Kind::MapTtl, missing_ttl),
];

pub(super) fn findings(maps: &BTreeMap<Name, MapMetrics>) -> Vec<Finding> {
    let checked = CHECKS.into_iter().flat_map(|(about, check)| for_each_name(about, maps, check));
    checked.chain(first_few(maps.iter().filter_map(|(name, map)| differing_copies(name, map)))).collect()
}

/// Drops what the peers report about a member that cannot save its maps. Such a member does not confirm the writes
/// that must be saved, such as logouts.
pub(super) fn prefer_failing_disks(found: &mut Vec<Located>) {
    let failing = blamed(found, &[Kind::MapFile]);
    found.retain(|(_, Finding { about, involves, .. })| {
        let is_explained = !involves.is_empty() && involves.iter().all(|member| failing.contains(member));
        !(is_explained && matches!(about, Kind::MapDiffers | Kind::Log))
    });
}

fn save_failure(map: &MapMetrics) -> Option<String> {
    let error = map.save_error.as_ref()?;
    Some(format!("cannot be saved to {error}"))
}

fn nearly_full(&MapMetrics { bytes, budget, budget_used, .. }: &MapMetrics) -> Option<String> {
    let percent = budget_used.saturating_mul(100).checked_div(budget).filter(|used| *used >= NEARLY_FULL)?;
    // Each amount is a separate word, so that findings from several nodes are merged even if the amounts
    // differ.
    Some(if budget_used > bytes {
        format!(
            "uses {bytes} bytes of a shared budget that is {percent} % full, with {budget_used} of \
                {budget} bytes"
        )
    } else {
        format!("is {percent} % full, with {budget_used} of {budget} bytes")
    })
}

fn differing_copies(name: &Name, map: &MapMetrics) -> Option<Finding> {
    let members = listed(&map.differing_holders)?;
    let text = format!("{name:?} has differed from the copy on {members} for over a minute");
    let involves = map.differing_holders.iter().take(MAX_INVOLVED).map(ToString::to_string).collect();
    Some(Finding { involves, ..finding(Kind::MapDiffers, text) })
}

fn not_synced(map: &MapMetrics) -> Option<String> {
    let text = "is not synced and may lack entries";
    (!map.is_synced).then(|| text.to_owned())
}

fn missing_ttl(map: &MapMetrics) -> Option<String> {
    let members = listed(&map.holders_without_ttl)?;
    Some(format!("has no TTL on {members}, where its entries never expire"))
}

/// Formats member names as a sorted list, so that all nodes report the same text. Returns `None` if there are
/// no members.
fn listed(members: &[Name]) -> Option<String> {
    let mut names: Vec<&str> = members.iter().map(|name| &**name).collect();
    names.sort_unstable();
    (!names.is_empty()).then(|| list_names(&names))
}

#[cfg(test)]
mod tests {
    use super::super::causes::tests::merged;
    use super::*;

    /// Creates healthy metrics for maps with these names, applies `change` to them, and returns the resulting
    /// findings.
    fn found(names: &[&str], change: impl Fn(&mut MapMetrics)) -> Vec<Finding> {
        let mut map = MapMetrics::default();
        (map.is_synced, map.budget) = (true, 1000);
        change(&mut map);
        findings(&names.iter().map(|name| ((*name).into(), map.clone())).collect())
    }

    fn filled(bytes: u64) -> impl Fn(&mut MapMetrics) {
        move |map| (map.bytes, map.budget_used) = (bytes, bytes)
    }

    fn full_disk(map: &mut MapMetrics) {
        map.save_error = Some("/data/flags: no space".to_owned());
    }

    #[track_caller]
    fn assert_one(change: impl Fn(&mut MapMetrics), about: Kind, words: [&str; 2]) {
        let found = found(&["flags"], change);
        let [finding] = &found[..] else { panic!("{found:?}") };
        let (text, advice) = (&finding.text, finding.about.advice());
        assert!(
            finding.about == about && text.contains(words[0]) && advice.contains(words[1]),
            "{finding:?}"
        );
    }

    #[test]
    fn map_is_reported_from_80_percent_of_its_budget() {
        assert_eq!(found(&["flags"], filled(799)), []);
        assert_one(
            filled(800),
            Kind::MapFull,
            ["\"flags\" is 80 % full, with 800 of 1000", "Raise max_bytes"],
        );
        let shared = |map: &mut MapMetrics| (map.bytes, map.budget_used) = (10, 950);
        assert_one(shared, Kind::MapFull, ["10 bytes of a shared budget that is 95 %", "max_shared_state"]);
        assert_eq!(found(&["flags"], |map| map.budget = 0), []);
    }

    #[test]
    fn each_problem_names_its_members_and_a_remedy() {
        let members = || vec!["n2".into(), "n1".into()];
        assert_one(|map| map.differing_holders = members(), Kind::MapDiffers, ["on n1, n2 for", "Compare"]);
        assert_one(|map| map.holders_without_ttl = members(), Kind::MapTtl, ["on n1, n2, where", "same TTL"]);
        assert_one(|map| map.is_synced = false, Kind::MapUnsynced, ["not synced", "has joined"]);
        assert_one(full_disk, Kind::MapFile, ["cannot be saved to /data/flags: no space", "permissions"]);
        assert_eq!(found(&["flags"], |map| map.save_failures = 3), [], "past failures are not reported");
    }

    #[test]
    fn full_disk_explains_only_the_findings_that_involve_no_other_member() {
        for (peers, expected) in [(&["n1"][..], 1), (&["n1", "n3"], 3), (&[], 2)] {
            let mut at_peer =
                found(&["flags"], |map| map.differing_holders.extend(peers.iter().map(|&peer| peer.into())));
            at_peer.push(finding(Kind::Log, "a holder does not confirm writes").involving(peers));
            let mut all = vec![("n1".to_owned(), found(&["flags"], full_disk).remove(0))];
            all.extend(at_peer.into_iter().map(|finding| ("n2".to_owned(), finding)));

            prefer_failing_disks(&mut all);
            assert_eq!((all.len(), &all[0].1.about), (expected, &Kind::MapFile));
        }
    }

    #[test]
    fn findings_are_merged_across_nodes_but_not_across_maps() {
        let (one, two) = (found(&["1", "2"], filled(800)), found(&["1"], filled(900)));
        let all = merged(&[("n1", &one[0]), ("n1", &one[1]), ("n2", &two[0])]);
        assert_eq!(all.iter().map(|cause| cause.reporters.join(" ")).collect::<Vec<_>>(), ["n1 n2", "n1"]);
    }

    #[test]
    fn names_are_escaped_and_many_maps_are_summarized() {
        let found = found(&["\u{1b}[2J\n", "b", "c", "d", "e", "f", "g"], filled(1000));
        assert!(found[0].text.starts_with(r#""\u{1b}[2J\n" is"#), "{found:?}");
        assert!(found.len() == 6 && found[5].text.contains("2 more"), "{found:?}");
    }
}
