//! Compares the keys, labels and clocks of all members. The members that differ from the majority are blamed,
//! so the result does not depend on which node is queried.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use super::ReportsByName;
use super::finding::{Finding, Kind, Located, finding, list_names, names_with_verb};
use super::onsets::SettingAges;
use crate::reports::Report;

/// Clocks that differ by more than this many milliseconds are reported.
const MAX_CLOCK_SKEW: u64 = 5000;

/// Shared maps and jobs tolerate clocks that differ by up to this many milliseconds.
const TOLERATED_CLOCK_SKEW: u64 = 3_600_000;

/// The members that have the same value of a setting, sorted by name. A group is never empty.
struct Group<'a> {
    names: Vec<&'a str>,
    /// The members' reports, in the order of `names`.
    reports: Vec<&'a Report>,
}

impl<'a> Group<'a> {
    fn new(mut members: Vec<(&'a str, &'a Report)>) -> Self {
        members.sort_by_key(|(name, _)| *name);
        let (names, reports) = members.into_iter().unzip();
        Self { names, reports }
    }

    /// Returns whether this group accepts the key with which `other` encrypts, if any.
    fn accepts_key_of(&self, other: &Self) -> bool {
        let keys = &self.reports[0].keys;
        keys.is_empty() || other.reports[0].keys.first().is_none_or(|key| keys.contains(key))
    }

    /// Returns the seconds since the group formed. A restart resets a member's ages, so the highest age is the
    /// best estimate.
    fn age(&self, setting_age: fn(SettingAges) -> u64) -> Option<u64> {
        self.reports.iter().filter_map(|report| report.ages).map(setting_age).max()
    }
}

/// Returns the findings about members whose keys, label or clock differ from those of most members.
pub(super) fn findings(reports: &ReportsByName<'_>) -> Vec<Located> {
    let key_groups = group_by(reports, |report| {
        let primary_key = report.keys.first().cloned();
        let mut accepted_keys = report.keys.clone();
        accepted_keys.sort_unstable();
        (primary_key, accepted_keys)
    });
    let label_groups = group_by(reports, |report| report.label.clone());
    let clock_groups = group_by_clock(reports);

    let mut findings = match find_skipped_rollout(&key_groups) {
        Some(skipped_rollout) => vec![skipped_rollout],
        None => blame_minorities(key_groups, |ages| ages.keys, describe_keys),
    };
    findings.extend(blame_minorities(label_groups, |ages| ages.label, describe_labels));
    findings.extend(blame_minorities(clock_groups, |ages| ages.clock, describe_clocks));
    findings
}

fn group_by<'a, Setting: Ord>(
    reports: &ReportsByName<'a>,
    setting: impl Fn(&Report) -> Setting,
) -> Vec<Group<'a>> {
    let mut members_by_setting = BTreeMap::<Setting, Vec<_>>::new();
    for (&name, &report) in reports {
        members_by_setting.entry(setting(report)).or_default().push((name, report));
    }
    members_by_setting.into_values().map(Group::new).collect()
}

/// Groups the members whose clocks have no large gap between them. Omits the members that report no time.
fn group_by_clock<'a>(reports: &ReportsByName<'a>) -> Vec<Group<'a>> {
    let mut members: Vec<_> = reports.iter().map(|(&name, &report)| (name, report)).collect();
    members.retain(|(_, report)| report.time != 0);
    members.sort_by_key(|(_, report)| report.time);

    members
        .chunk_by(|(_, earlier), (_, later)| later.time - earlier.time <= MAX_CLOCK_SKEW)
        .map(|similar| Group::new(similar.to_vec()))
        .collect()
}

/// Returns a finding for each group except the largest. `describe` compares such a group with the largest group, and
/// `setting_age` selects the age of the compared setting from a report's ages.
fn blame_minorities(
    mut groups: Vec<Group<'_>>,
    setting_age: fn(SettingAges) -> u64,
    describe: fn(&Group<'_>, &Group<'_>) -> Finding,
) -> Vec<Located> {
    groups.sort_by_key(|group| (Reverse(group.names.len()), group.names[0]));
    let Some((majority, minorities)) = groups.split_first() else { return Vec::new() };

    let mut findings = Vec::new();
    for minority in minorities {
        let both_sides = [minority.names.as_slice(), majority.names.as_slice()].concat();
        // Without a majority, either side may be at fault.
        let is_tie = minority.names.len() == majority.names.len();
        let mut finding = describe(minority, majority).reported_by(&both_sides);
        finding = if is_tie { finding.blaming_both(&both_sides) } else { finding.blaming(&minority.names) };

        // The difference began when the younger of the two groups formed.
        let group_ages = [minority.age(setting_age), majority.age(setting_age)];
        if let Some(seconds) = group_ages.into_iter().flatten().min() {
            finding = finding.with_age(Duration::from_secs(seconds));
        }
        findings.push(finding.located_at(minority.names[0]));
    }
    findings
}

/// Returns a finding if one group lacks the key with which another encrypts. They are then two steps of a rotation
/// apart, and the group whose keys are older has missed a step.
fn find_skipped_rollout(groups: &[Group<'_>]) -> Option<Located> {
    let mut pairs = groups.iter().flat_map(|one| groups.iter().map(move |other| (one, other)));
    let (receivers, senders) =
        pairs.find(|(one, other)| !one.accepts_key_of(other) && other.accepts_key_of(one))?;

    let key_age = |group: &Group<'_>| group.age(|ages| ages.keys);
    let has_missed_first = key_age(receivers) >= key_age(senders);
    let [behind, ahead] = if has_missed_first { [receivers, senders] } else { [senders, receivers] };
    let (rollout, keys) = if has_missed_first { (1, "OLD,NEW") } else { (2, "NEW,OLD") };

    let subject = names_with_verb(&behind.names, "has", "have");
    let text = format!("{subject} missed a step of a key rotation, and cannot talk to {}", ahead.names[0]);
    let names = list_names(&behind.names);
    let advice = format!("Finish rollout {rollout} first: restart {names} with the keys `{keys}`.");

    let advice = (!behind.reports[0].keeps_keys).then_some(advice);
    let finding = Finding { advice, seconds: key_age(ahead), ..finding(Kind::Keys, text) };
    Some(finding.blaming(&behind.names).located_at(behind.names[0]))
}

fn describe_keys(minority: &Group<'_>, majority: &Group<'_>) -> Finding {
    let minority_keys = &minority.reports[0].keys;
    let majority_keys = &majority.reports[0].keys;
    let has_same_primary_key = minority_keys.first() == majority_keys.first();

    let text = if has_same_primary_key {
        format!(
            "{} keys {}, but {} {}",
            names_with_verb(&minority.names, "accepts", "accept"),
            minority_keys.join(", "),
            names_with_verb(&majority.names, "accepts", "accept"),
            majority_keys.join(", ")
        )
    } else {
        format!(
            "{} with {}, but {} {}",
            names_with_verb(&minority.names, "encrypts", "encrypt"),
            format_primary_key(minority_keys),
            names_with_verb(&majority.names, "uses", "use"),
            format_primary_key(majority_keys)
        )
    };
    let can_communicate = minority.accepts_key_of(majority) && majority.accepts_key_of(minority);
    finding(Kind::Keys, text).with_effect(!can_communicate)
}

fn format_primary_key(keys: &[String]) -> String {
    match keys.first() {
        Some(id) => format!("key {id}"),
        None => "no key".to_owned(),
    }
}

fn describe_labels(minority: &Group<'_>, majority: &Group<'_>) -> Finding {
    let text = format!(
        "{} label {:?}, but {} label {:?}",
        names_with_verb(&minority.names, "uses", "use"),
        minority.reports[0].label,
        names_with_verb(&majority.names, "uses", "use"),
        majority.reports[0].label
    );
    finding(Kind::Label, text)
}

fn describe_clocks(minority: &Group<'_>, majority: &Group<'_>) -> Finding {
    let minority_time = minority.reports[0].time;
    let majority_time = majority.reports[0].time;
    let skew_millis = minority_time.abs_diff(majority_time);
    let rounded_seconds = skew_millis.saturating_add(500) / 1000;

    let subject = names_with_verb(&minority.names, "has a clock that is", "have clocks that are");
    let direction = if minority_time < majority_time { "behind" } else { "ahead of" };
    let text = format!("{subject} {rounded_seconds} s {direction} {}", list_names(&majority.names));
    finding(Kind::Clock, text).with_effect(skew_millis > TOLERATED_CLOCK_SKEW)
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
        findings(&reports).into_iter().map(|located| located.finding).collect()
    }

    #[test]
    fn minority_is_blamed_once_for_each_setting() {
        let usual = report(&["a", "b"], "", 1000);
        let odd = report(&["b", "a"], "x", 1070);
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
        let ahead = aged(&["a", "b"], 40);
        let restarted = aged(&["a", "b"], 2);
        let behind = aged(&["a"], 900);
        let [finding] = &compare(&[&ahead, &behind, &restarted])[..] else { panic!("not one finding") };
        assert_eq!(
            (&*finding.text, finding.seconds),
            ("n2 accepts keys a, but n1, n3 accept a, b", Some(40))
        );
    }

    #[test]
    fn skipped_rollout_is_blamed_on_the_member_with_the_older_keys() {
        let aged = |keys, age| Report {
            ages: Some(SettingAges { keys: age, label: 0, clock: 0 }),
            ..report(keys, "", 1)
        };
        let advice = |reports: &[&Report]| {
            let [finding] = &compare(reports)[..] else { panic!("not one finding") };
            finding.advice.clone().unwrap()
        };

        let second_has_begun = [&aged(&["a"], 900), &aged(&["a", "b"], 300), &aged(&["b", "a"], 20)];
        assert_eq!(advice(&second_has_begun), "Finish rollout 1 first: restart n1 with the keys `OLD,NEW`.");
        let third_has_begun = [&aged(&["b"], 20), &aged(&["b", "a"], 300), &aged(&["a", "b"], 900)];
        assert_eq!(advice(&third_has_begun), "Finish rollout 2 first: restart n3 with the keys `NEW,OLD`.");
    }

    #[test]
    fn clock_is_harmless_up_to_an_hour() {
        let usual = report(&[], "", 10);
        let is_harmless =
            |skew: u64| compare(&[&report(&[], "", 10 + skew), &usual, &usual])[0].is_harmless();
        assert_eq!([3600, 3601].map(is_harmless), [true, false]);
    }

    #[test]
    fn both_sides_are_named_without_a_majority() {
        let [finding] = &compare(&[&report(&[], "", 100), &report(&[], "", 10)])[..] else { panic!() };
        assert_eq!(finding.text, "n2 has a clock that is 90 s behind n1; the side at fault is unknown");
        assert_eq!(finding.culprits, Some(vec!["n2".to_owned(), "n1".to_owned()]));
    }

    #[test]
    fn small_skew_and_the_order_of_accepted_keys_are_not_reported() {
        assert_eq!(compare(&[&report(&["a", "b", "c"], "", 10), &report(&["a", "c", "b"], "", 15)]), []);
    }
}
