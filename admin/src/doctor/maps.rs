//! Findings about a node's shared maps, sets, cells and counters. A holder is a node that has a replica of such a
//! value.

use std::collections::BTreeMap;

use actix_memberlist::member_info::Name;
use actix_memberlist::metrics::MapMetrics;

use super::finding::{Finding, Kind, check_each, finding, first_few, list_names};

/// A map or a host of kept states is reported as nearly full once it has used this percentage of its limit.
pub(super) const NEARLY_FULL_PERCENT: u64 = 80;

/// Maximum number of holders in the details of one finding, which keeps the reports of a large cluster small.
const MAX_INVOLVED: usize = 32;

pub(super) fn findings(maps: &BTreeMap<Name, MapMetrics>) -> Vec<Finding> {
    let mut findings = check_each(Kind::MapFile, maps, save_failure);
    findings.extend(check_each(Kind::MapFull, maps, nearly_full));
    findings.extend(check_each(Kind::MapUnsynced, maps, not_synced));
    findings.extend(check_each(Kind::MapTtl, maps, missing_ttl));

    let differing_maps = maps.iter().filter_map(|(name, map)| differing_copies(name, map));
    findings.extend(first_few(differing_maps));
    findings
}

fn save_failure(map: &MapMetrics) -> Option<String> {
    let error = map.save_error.as_ref()?;
    Some(format!("cannot be saved to {error}"))
}

fn nearly_full(&MapMetrics { budget, budget_used, .. }: &MapMetrics) -> Option<String> {
    let percent = budget_used.saturating_mul(100).checked_div(budget)?;
    if percent < NEARLY_FULL_PERCENT {
        return None;
    }

    // Each amount is a separate word, so that findings from several nodes are merged even if the amounts
    // differ.
    Some(format!("is {percent} % full, with {budget_used} of {budget} bytes"))
}

fn differing_copies(name: &Name, map: &MapMetrics) -> Option<Finding> {
    let members = list_sorted(&map.differing_holders)?;
    let text = format!("{name:?} has differed from the copy on {members} for over a minute");
    let involves = map.differing_holders.iter().take(MAX_INVOLVED).map(ToString::to_string).collect();
    Some(Finding { involves, ..finding(Kind::MapDiffers, text) })
}

fn not_synced(map: &MapMetrics) -> Option<String> {
    let text = "is not synced and may lack entries";
    (!map.is_synced).then(|| text.to_owned())
}

fn missing_ttl(map: &MapMetrics) -> Option<String> {
    let members = list_sorted(&map.holders_without_ttl)?;
    Some(format!("has no TTL on {members}, where its entries never expire"))
}

/// Formats member names as a sorted list, so that all nodes report the same text. Returns `None` if there are
/// no members.
fn list_sorted(members: &[Name]) -> Option<String> {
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
        map.is_synced = true;
        map.budget = 1000;
        change(&mut map);
        findings(&names.iter().map(|name| ((*name).into(), map.clone())).collect())
    }

    fn filled(bytes: u64) -> impl Fn(&mut MapMetrics) {
        move |map| {
            map.bytes = bytes;
            map.budget_used = bytes;
        }
    }

    fn full_disk(map: &mut MapMetrics) {
        map.save_error = Some("/data/flags: no space".to_owned());
    }

    /// Asserts that `change` causes exactly one finding, whose text and advice contain the given excerpts.
    #[track_caller]
    fn assert_one(change: impl Fn(&mut MapMetrics), kind: Kind, [text, advice]: [&str; 2]) {
        let findings = found(&["flags"], change);
        let [finding] = &findings[..] else { panic!("{findings:?}") };
        assert_eq!(finding.about, kind);
        assert!(finding.text.contains(text), "{finding:?}");
        assert!(finding.about.advice().contains(advice), "{finding:?}");
    }

    #[test]
    fn map_is_reported_from_80_percent_of_its_budget() {
        assert_eq!(found(&["flags"], filled(799)), []);
        assert_one(
            filled(800),
            Kind::MapFull,
            ["\"flags\" is 80 % full, with 800 of 1000", "Raise max_bytes"],
        );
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
    fn findings_are_merged_across_nodes_but_not_across_maps() {
        let at_n1 = found(&["1", "2"], filled(800));
        let at_n2 = found(&["1"], filled(900));
        let all = merged(&[("n1", &at_n1[0]), ("n1", &at_n1[1]), ("n2", &at_n2[0])]);
        assert_eq!(all.iter().map(|cause| cause.reporters.join(" ")).collect::<Vec<_>>(), ["n1 n2", "n1"]);
    }

    #[test]
    fn names_are_escaped_and_many_maps_are_summarized() {
        let found = found(&["\u{1b}[2J\n", "b", "c", "d", "e", "f", "g"], filled(1000));
        assert!(found[0].text.starts_with(r#""\u{1b}[2J\n" is"#), "{found:?}");
        assert!(found.len() == 6 && found[5].text.contains("2 more"), "{found:?}");
    }
}
