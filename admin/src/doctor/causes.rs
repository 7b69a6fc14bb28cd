//! Reduces the findings of all nodes, so that each root cause is reported once. Side effects are dropped,
//! and findings with the same cause are merged.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use serde::Serialize;

use super::finding::{Finding, Kind, MAX_NAMES, list_names};
use super::kind::Severity;

/// Maximum number of reporters that are listed for one cause.
const MAX_REPORTERS: usize = 20;

/// A finding, and the member at which it was found.
pub(super) type Located = (String, Finding);

/// One cause, as `doctor` presents it.
#[derive(Debug, Serialize)]
pub(super) struct Cause {
    pub(super) about: Kind,
    severity: Severity,
    /// A description that starts with the culprits.
    pub(super) summary: String,
    pub(super) culprits: Vec<String>,
    pub(super) reporters: Vec<String>,
    reporter_count: usize,
    /// The start time, by the clock of the queried node.
    since: Option<String>,
    pub(super) seconds: Option<u64>,
    pub(super) advice: String,
    /// The CLI of version 0.1.2 prints `at` and `text`.
    at: String,
    text: String,
}

impl Cause {
    /// Merges a finding with the findings of other members about the same cause.
    fn new((at, finding): &Located, others: &[&Located], now: SystemTime) -> Self {
        let also_at: Vec<_> = others.iter().map(|(node, _)| node.as_str()).collect();
        let text = match also_at.len() {
            0 => finding.text.clone(),
            1..=MAX_NAMES => format!("{} (also at {})", finding.text, also_at.join(", ")),
            more => format!("{} (also at {more} others)", finding.text),
        };
        let locations = [&[at.as_str()], &also_at[..]].concat();
        let owned = || locations.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        let (summary, culprits) = match &finding.culprits {
            Some(culprits) => (finding.text.clone(), culprits.clone()),
            None => (format!("{}: {}", list_names(&locations), finding.text), owned()),
        };
        let mut reporters = if finding.reporters.is_empty() { owned() } else { finding.reporters.clone() };
        let reporter_count = reporters.len();
        reporters.truncate(MAX_REPORTERS);
        let seconds = others.iter().map(|(_, other)| other.seconds).fold(finding.seconds, Option::max);
        // An age from a peer is not trusted to be a time that can be formatted.
        let start = seconds.and_then(|seconds| now.checked_sub(Duration::from_secs(seconds)));
        let since = start.filter(|start| *start >= SystemTime::UNIX_EPOCH);
        Self {
            about: finding.about.clone(),
            severity: finding.about.severity(),
            summary,
            culprits,
            reporters,
            reporter_count,
            since: since.map(|since| humantime::format_rfc3339_seconds(since).to_string()),
            seconds,
            advice: finding.advice.clone().unwrap_or_else(|| finding.about.advice().to_owned()),
            at: at.clone(),
            text,
        }
    }
}

/// Merges the findings that have the same [cause](Finding::cause), and sorts the result with the most severe
/// cause first.
pub(super) fn merge(found: &[Located], now: SystemTime) -> Vec<Cause> {
    let mut groups: Vec<(&Located, Vec<&Located>)> = Vec::new();
    let (mut indexes, mut seen) = (BTreeMap::new(), BTreeSet::new());
    for located @ (at, finding) in found {
        // A merged finding shows only one text, which could hide the earliest expiry.
        let expiry = (finding.about == Kind::Certificate).then_some(&finding.text);
        let index = *indexes.entry((finding.cause(), expiry)).or_insert(groups.len());
        if seen.insert((index, at)) {
            match groups.get_mut(index) {
                Some((_, others)) => others.push(located),
                None => groups.push((located, Vec::new())),
            }
        }
    }
    for (first, others) in &mut groups {
        prefer_common_advice(first, others);
    }
    let mut causes: Vec<_> = groups.iter().map(|(first, others)| Cause::new(first, others, now)).collect();
    causes.sort_by_key(|cause| cause.about.rank());
    causes
}

/// Lets a finding with the most common advice represent its group. For example, a member that has admitted
/// the second node with a name advises stopping the first.
fn prefer_common_advice<'a>(first: &mut &'a Located, others: &mut [&'a Located]) {
    let mut counts = BTreeMap::<_, usize>::new();
    for (_, finding) in others.iter().chain([&*first]) {
        *counts.entry(&finding.advice).or_default() += 1;
    }
    for other in others {
        if counts.get(&other.1.advice) > counts.get(&first.1.advice) {
            std::mem::swap(first, other);
        }
    }
}

/// Returns the members that a finding blames.
fn culprits((at, finding): &Located) -> &[String] {
    finding.culprits.as_deref().unwrap_or(std::slice::from_ref(at))
}

/// Returns the members that are blamed by a finding of one of these kinds.
pub(super) fn blamed(found: &[Located], kinds: &[Kind]) -> BTreeSet<String> {
    let matching = found.iter().filter(|(_, finding)| kinds.contains(&finding.about));
    matching.flat_map(culprits).cloned().collect()
}

/// Returns the members whose fault explains other findings.
pub(super) fn disturbed_members(found: &[Located]) -> BTreeSet<String> {
    let faults = found.iter().filter(|(_, finding)| finding.about.has_side_effects());
    faults.flat_map(|located| culprits(located).iter().chain(&located.1.involves)).cloned().collect()
}

/// Drops each finding that is only a side effect of a cause that another finding reports.
pub(super) fn drop_side_effects(found: &mut Vec<Located>) {
    let disturbed = disturbed_members(found);
    let (paused, refused) = (blamed(found, &[Kind::Paused]), blamed(found, &[Kind::Refused]));
    let flapping = blamed(found, &[Kind::Probation, Kind::Flapping]);
    let partitioned = blamed(found, &[Kind::Cut]);
    let refusals = found.iter().filter(|(_, found)| found.about == Kind::Refused);
    let named_hosts: BTreeSet<_> = refusals.clone().flat_map(|(_, found)| found.involves.clone()).collect();
    let refusals: BTreeSet<_> = refusals
        .flat_map(|located| culprits(located).iter().map(|member| (located.0.clone(), member.clone())))
        .collect();
    let refuses = |node: &String, member: &String| refusals.contains(&(node.clone(), member.clone()));
    let is_lossy =
        found.iter().any(|(_, found)| matches!(found.about, Kind::Reach | Kind::Loss | Kind::UdpFallback));
    found.retain(|located @ (at, finding)| {
        let is_refused_only_there = |member| {
            refuses(at, member) && !finding.reporters.iter().any(|reporter| refuses(reporter, member))
        };
        let blames_only = |members: &BTreeSet<_>| {
            !culprits(located).is_empty() && culprits(located).iter().all(|name| members.contains(name))
        };
        match &finding.about {
            // A UDP finding names no peer, so any finding about packet loss or blocked paths explains it.
            Kind::Udp => !is_lossy,
            // The tests of a network path fail whenever a flapping member is down. A finding about a
            // single path blames both ends.
            Kind::Reach | Kind::Loss if culprits(located).iter().any(|name| flapping.contains(name)) => false,
            Kind::Unreachable if blames_only(&flapping) => false,
            Kind::Loss => !blames_only(&paused),
            // A node that joined after the refused member was lost knows only that member's address.
            Kind::Refused => !finding.involves.is_empty() || !blames_only(&named_hosts),
            // A member whose traffic is refused is running, but looks dead. So may a partitioned member.
            Kind::Dead | Kind::Unreachable => !blames_only(&refused) && !blames_only(&partitioned),
            // A refusal blames the refused member. The view shows that the other nodes accept that member.
            Kind::Views if finding.involves.iter().any(is_refused_only_there) => true,
            about if about.can_be_side_effect() => {
                !blames_only(&disturbed) && !finding.involves.iter().any(|name| disturbed.contains(name))
            }
            _ => true,
        }
    });
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::json;

    use super::super::finding::finding;
    use super::super::released::upgrade;
    use super::*;

    pub(in crate::doctor) fn merged(found: &[(&str, &Finding)]) -> Vec<Cause> {
        let found: Vec<_> = found.iter().map(|&(at, finding)| (at.to_owned(), finding.clone())).collect();
        merge(&found, SystemTime::UNIX_EPOCH + Duration::from_secs(100))
    }

    #[test]
    fn findings_about_one_culprit_are_merged_and_start_with_the_earliest() {
        let refused = |who: &str, seconds| {
            let text = format!("{who} is refused");
            finding(Kind::Refused, text).blaming(&[who]).with_age(Duration::from_secs(seconds))
        };
        let (n5, earlier, n6) = (refused("n5", 7), refused("n5", 40), refused("n6", 7));
        let found = merged(&[("n1", &n5), ("n2", &earlier), ("n2", &n6), ("n2", &n5), ("n3", &n5)]);
        assert_eq!(
            json!(found[0]),
            json!({
                "about": "refused", "severity": "warning", "summary": "n5 is refused", "culprits": ["n5"],
                "reporters": ["n1", "n2", "n3"], "reporter_count": 3,
                "since": "1970-01-01T00:01:00Z", "seconds": 40, "advice": Kind::Refused.advice(),
                "at": "n1", "text": "n5 is refused (also at n2, n3)",
            })
        );
        assert!(found.len() == 2 && found[1].culprits == ["n6"], "{found:?}");
    }

    #[test]
    fn nodes_with_the_same_problem_are_all_culprits() {
        let [one, other] = [5, 7].map(|score| finding(Kind::Health, format!("health score is {score}")));
        let [cause] = &merged(&[("n1", &one), ("n2", &other)])[..] else { panic!("not merged") };
        assert_eq!(cause.summary, "n1, n2: health score is 5");
        assert_eq!(cause.culprits, ["n1", "n2"]);
    }

    #[test]
    fn certificates_are_merged_only_if_they_expire_together() {
        let [late, soon] = [29, 2].map(|days| finding(Kind::Certificate, format!("expires in {days} days")));
        let causes = merged(&[("n1", &late), ("n2", &soon), ("n3", &late)]);
        let summaries: Vec<_> = causes.iter().map(|cause| &cause.summary).collect();
        assert_eq!(summaries, ["n1, n3: expires in 29 days", "n2: expires in 2 days"]);
        assert_eq!(late.cause(), soon.cause(), "a finding keeps its age while the expiry approaches");
    }

    #[test]
    fn unverified_senders_are_merged_although_each_node_sees_another_address() {
        let [one, other] = ["from 10.0.0.1", "from 10.0.0.2"].map(|text| finding(Kind::Unverified, text));
        let [cause] = &merged(&[("n1", &one), ("n2", &other)])[..] else { panic!("not merged") };
        assert_eq!(cause.text, "from 10.0.0.1 (also at n2)");
    }

    #[test]
    fn advice_of_the_majority_is_given() {
        let advise = |advice| finding(Kind::DuplicateName, "").blaming(&["n4"]).with_advice(advice);
        let (odd, usual) = (advise("Stop the first node."), advise("Stop the second node."));
        assert_eq!(
            merged(&[("n1", &odd), ("n2", &usual), ("n3", &usual)])[0].advice,
            "Stop the second node."
        );
    }

    #[test]
    fn impossible_age_has_no_start_time() {
        for seconds in [101, u64::MAX] {
            let old = finding(Kind::Log, "x").with_age(Duration::from_secs(seconds));
            assert_eq!(merged(&[("n1", &old)])[0].since, None);
        }
    }

    /// Returns the kind and the location of each finding that is not a side effect, most severe first.
    fn remaining(found: impl IntoIterator<Item = (&'static str, Finding)>) -> Vec<String> {
        let mut found: Vec<_> = found.into_iter().map(|(at, finding)| (at.to_owned(), finding)).collect();
        drop_side_effects(&mut found);
        let causes = merge(&found, SystemTime::UNIX_EPOCH);
        causes.iter().map(|cause| format!("{} {}", json!(cause.about).as_str().unwrap(), cause.at)).collect()
    }

    /// Returns a finding as version 0.1.2 reports it.
    fn released(about: &str, text: &str) -> Finding {
        upgrade(serde_json::from_value(json!({ "about": about, "text": text })).unwrap())
    }

    #[test]
    fn side_effects_are_dropped_also_from_the_reports_of_0_1_2() {
        let found = remaining([
            ("n2", released("log", "another trouble member=n11")),
            ("n1", released("health", "its score is 5")),
            ("n2", released("log", "no answer member=n1#00af")),
            ("n2", finding(Kind::Keys, "")),
            ("n1", released("paused", "stood still for 10 s, 5 s ago")),
            ("n1", finding(Kind::Loss, "").blaming(&["n1"])),
            ("n3", released("udp", "3 times in the last minute a member answered over TCP alone")),
            ("n2", finding(Kind::Dead, "").blaming(&["n7"])),
            ("n2", finding(Kind::Silent, "").blaming(&["n1"])),
            ("n3", finding(Kind::Views, "does not know n7").involving(&["n7"])),
            ("n4", finding(Kind::Views, "does not know n8").involving(&["n8"])),
        ]);
        assert_eq!(found, ["dead n2", "keys n2", "paused n1", "views n4", "log n2"]);
    }

    #[test]
    fn member_whose_name_is_a_common_word_explains_nothing_else() {
        let dead = finding(Kind::Dead, "disk is dead").blaming(&["disk"]);
        let warning = finding(Kind::Log, "the disk is full");
        assert_eq!(remaining([("n1", dead), ("n2", warning)]), ["dead n1", "log n2"]);
    }

    #[test]
    fn blocked_path_is_dropped_if_one_of_its_ends_is_flapping() {
        let flapping = |name| ("n1", finding(Kind::Flapping, "").blaming(&[name]));
        let path = || ("n3", finding(Kind::Reach, "").blaming(&["n3", "n2"]).involving(&["n2"]));
        assert_eq!(remaining([path(), flapping("n2")]), ["flapping n1"]);
        assert_eq!(remaining([path(), flapping("n3")]), ["flapping n1"]);
        assert_eq!(remaining([path(), flapping("n4")]), ["reach n3", "flapping n1"]);
    }

    #[test]
    fn refused_member_is_not_also_reported_as_dead() {
        let about = |kind, name| ("n1", finding(kind, "").blaming(&[name]));
        assert_eq!(remaining([about(Kind::Dead, "n4"), about(Kind::Refused, "n4")]), ["refused n1"]);
        assert_eq!(remaining([about(Kind::Dead, "n3"), about(Kind::Refused, "n4")]).len(), 2);
    }

    #[test]
    fn view_of_a_node_is_reported_if_only_that_node_refuses_a_member() {
        let refusal = |at| (at, finding(Kind::Refused, "").blaming(&["n7"]).involving(&["10.0.0.7"]));
        let view = || ("n6", finding(Kind::Views, "").involving(&["n7"]).reported_by(&["n1"]));
        assert_eq!(remaining([refusal("n6"), view()]), ["refused n6", "views n6"]);
        assert_eq!(remaining([refusal("n6"), refusal("n1"), view()]), ["refused n6"]);
    }

    #[test]
    fn refused_address_is_dropped_if_another_node_knows_its_name() {
        let named = finding(Kind::Refused, "").blaming(&["n4"]).involving(&["10.0.0.4"]);
        let address = |host| finding(Kind::Refused, "").blaming(&[host]);
        let found = [("n1", named), ("n2", address("10.0.0.4")), ("n3", address("10.0.0.9"))];
        assert_eq!(remaining(found), ["refused n1", "refused n3"]);
    }

    #[test]
    fn kinds_are_sorted_as_in_0_1_2_with_unknown_kinds_in_the_middle() {
        let order = "alone cut dead unreachable join reach loss probation disk_slow health clock log";
        let node = |about| match about {
            "health" | "log" => "n2",
            "probation" => "n3",
            "dead" | "unreachable" => "n4",
            _ => "n1",
        };
        let reversed = order.rsplit(' ').map(|about| (node(about), released(about, "")));
        let expected: Vec<_> = order.split(' ').map(|about| format!("{about} {}", node(about))).collect();
        assert_eq!(remaining(reversed), expected);
    }
}
