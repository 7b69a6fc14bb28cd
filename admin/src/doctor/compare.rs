//! Compares the keys, labels and clocks of all members. The members that differ from the majority are blamed,
//! so the result does not depend on which node is queried.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use super::causes::Located;
use super::finding::{Finding, Kind, finding, list_names, subject};
use super::onsets::SettingAges;
use crate::reports::Report;

/// Clocks that differ by more than this many milliseconds are reported.
const MAX_CLOCK_SKEW: u64 = 5000;

/// Members with an equal setting, and their reports. A group is never empty.
type Group<'a> = Vec<(&'a str, &'a Report)>;

/// Returns the findings about members whose keys, label or clock differ from those of most members.
pub(super) fn findings(reports: &BTreeMap<&str, &Report>) -> Vec<Located> {
    let keys = grouped(reports, |report| {
        let mut all = report.keys.clone();
        all.sort_unstable();
        (report.keys.first().cloned(), all)
    });
    let labels = grouped(reports, |report| report.label.clone());
    let mut found = differences(keys, |ages| ages.keys, different_keys);
    found.extend(differences(labels, |ages| ages.label, different_label));
    found.extend(differences(similar_clocks(reports), |ages| ages.clock, different_clock));
    found
}

fn grouped<'a, K: Ord>(
    reports: &BTreeMap<&'a str, &'a Report>,
    key: impl Fn(&Report) -> K,
) -> Vec<Group<'a>> {
    let mut groups: BTreeMap<K, Group<'_>> = BTreeMap::new();
    for (name, report) in reports {
        groups.entry(key(report)).or_default().push((name, report));
    }
    groups.into_values().collect()
}

/// Groups the members whose clocks have no large gap between them.
fn similar_clocks<'a>(reports: &BTreeMap<&'a str, &'a Report>) -> Vec<Group<'a>> {
    let mut all: Group<'_> = reports.iter().map(|(name, report)| (*name, *report)).collect();
    all.retain(|(_, report)| report.time != 0);
    all.sort_by_key(|(_, report)| report.time);
    let groups = all.chunk_by(|(_, earlier), (_, later)| later.time - earlier.time <= MAX_CLOCK_SKEW);
    let mut groups: Vec<_> = groups.map(<[_]>::to_vec).collect();
    groups.iter_mut().for_each(|group| group.sort_by_key(|(name, _)| *name));
    groups
}

/// Describes each group that differs from the largest group.
fn differences(
    mut groups: Vec<Group<'_>>,
    age: fn(SettingAges) -> u64,
    describe: fn(&Group<'_>, &Group<'_>) -> Finding,
) -> Vec<Located> {
    // A restart resets a member's ages, so the oldest member of a group knows best when the group formed.
    let formed = |group: &Group<'_>| group.iter().filter_map(|(_, report)| report.ages.map(age)).max();
    groups.sort_by_key(|group| (Reverse(group.len()), group[0].0));
    let Some((majority, odd)) = groups.split_first() else { return Vec::new() };
    let found = odd.iter().map(|group| {
        // Without a majority, either side may be at fault.
        let tied = if group.len() == majority.len() { names(majority) } else { Vec::new() };
        let mut finding = describe(group, majority).blaming(&[names(group), tied].concat());
        if let Some(seconds) = [formed(group), formed(majority)].into_iter().flatten().min() {
            finding = finding.with_age(Duration::from_secs(seconds));
        }
        (group[0].0.to_owned(), finding.reported_by(&[names(group), names(majority)].concat()))
    });
    found.collect()
}

fn names<'a>(group: &Group<'a>) -> Vec<&'a str> {
    group.iter().map(|(name, _)| *name).collect()
}

fn different_keys(odd: &Group<'_>, majority: &Group<'_>) -> Finding {
    let (theirs, usual) = (&odd[0].1.keys, &majority[0].1.keys);
    let (odd, majority) = (names(odd), names(majority));
    let text = if theirs.first() == usual.first() {
        let (odd, majority) = (subject(&odd, "accepts", "accept"), subject(&majority, "accepts", "accept"));
        format!("{odd} keys {}, but {majority} {}", theirs.join(", "), usual.join(", "))
    } else {
        let primary = |keys: &[String]| keys.first().map_or("no key".to_owned(), |id| format!("key {id}"));
        let (odd, majority) = (subject(&odd, "encrypts", "encrypt"), subject(&majority, "uses", "use"));
        format!("{odd} with {}, but {majority} {}", primary(theirs), primary(usual))
    };
    finding(Kind::Keys, text)
}

fn different_label(odd: &Group<'_>, majority: &Group<'_>) -> Finding {
    let uses =
        |group: &Group<'_>| format!("{} label {:?}", subject(&names(group), "uses", "use"), group[0].1.label);
    finding(Kind::Label, format!("{}, but {}", uses(odd), uses(majority)))
}

fn different_clock(odd: &Group<'_>, majority: &Group<'_>) -> Finding {
    let (theirs, usual) = (odd[0].1.time, majority[0].1.time);
    let text = format!(
        "{} {} s {} {}",
        subject(&names(odd), "has a clock that is", "have clocks that are"),
        theirs.abs_diff(usual).saturating_add(500) / 1000,
        if theirs < usual { "behind" } else { "ahead of" },
        list_names(&names(majority))
    );
    finding(Kind::Clock, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(keys: &[&str], label: &str, seconds: u64) -> Report {
        let keys = keys.iter().map(|id| (*id).to_owned()).collect();
        Report { keys, label: label.to_owned(), time: 1000 * seconds, ..Report::default() }
    }

    fn compare(reports: &[&Report]) -> Vec<Finding> {
        let reports = ["n1", "n2", "n3", "n4"].into_iter().zip(reports.iter().copied()).collect();
        findings(&reports).into_iter().map(|(_, finding)| finding).collect()
    }

    #[test]
    fn minority_is_blamed_once_for_each_setting() {
        let (usual, odd) = (report(&["a"], "", 1000), report(&["b", "a"], "x", 1070));
        let found = compare(&[&odd, &usual, &usual]);
        assert!(found.iter().all(|finding| finding.culprits == Some(vec!["n1".to_owned()])), "{found:?}");
        assert_eq!(
            found.iter().map(|finding| &finding.text).collect::<Vec<_>>(),
            [
                "n1 encrypts with key b, but n2, n3 use key a",
                "n1 uses label \"x\", but n2, n3 use label \"\"",
                "n1 has a clock that is 70 s ahead of n2, n3",
            ]
        );
    }

    #[test]
    fn stopped_rotation_blames_the_member_that_missed_a_step_from_the_time_of_that_step() {
        let aged = |keys, age| {
            let ages = Some(SettingAges { keys: age, label: 900, clock: 900 });
            Report { ages, ..report(keys, "", 1) }
        };
        let (ahead, restarted, behind) = (aged(&["a", "b"], 40), aged(&["a", "b"], 2), aged(&["a"], 900));
        let [finding] = &compare(&[&ahead, &behind, &restarted])[..] else { panic!("not one finding") };
        assert_eq!(
            (&*finding.text, finding.seconds),
            ("n2 accepts keys a, but n1, n3 accept a, b", Some(40))
        );
    }

    #[test]
    fn both_sides_are_named_without_a_majority() {
        let [finding] = &compare(&[&report(&[], "", 100), &report(&[], "", 10)])[..] else { panic!() };
        assert_eq!(finding.text, "n2 has a clock that is 90 s behind n1");
        assert_eq!(finding.culprits, Some(vec!["n2".to_owned(), "n1".to_owned()]));
    }

    #[test]
    fn small_skew_and_the_order_of_accepted_keys_are_not_reported() {
        assert_eq!(compare(&[&report(&["a", "b", "c"], "", 10), &report(&["a", "c", "b"], "", 15)]), []);
    }
}
