//! Reduces the findings of all nodes, so that each root cause is reported once. Side effects are dropped,
//! and findings with the same cause are merged.
//!
//! The culprits of a finding are the members that it blames. Its reporters are the members that observed it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use serde::Serialize;

use super::finding::{Kind, Located, MAX_NAMES, list_names, to_strings};
use super::kind::Severity;

/// Maximum number of reporters that are listed for one cause.
const MAX_REPORTERS: usize = 20;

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
    /// The age of the oldest finding.
    pub(super) seconds: Option<u64>,
    pub(super) advice: String,
    /// The node of the finding that represents the cause. The CLI of version 0.1.2 prints `at` and `text`.
    at: String,
    text: String,
}

impl Cause {
    /// Merges findings about one cause. `group` is not empty, and its first finding represents the cause.
    fn new(group: &[&Located], now: SystemTime) -> Self {
        let Located { node, finding } = group[0];
        let nodes: Vec<_> = group.iter().map(|located| located.node.as_str()).collect();
        let (summary, culprits) = match &finding.culprits {
            Some(culprits) => (finding.text.clone(), culprits.clone()),
            // Such a finding blames the node at which it was found, but its text does not name that node.
            None => (format!("{}: {}", list_names(&nodes), finding.text), to_strings(&nodes)),
        };

        let mut reporters =
            if finding.reporters.is_empty() { to_strings(&nodes) } else { finding.reporters.clone() };
        let reporter_count = reporters.len();
        reporters.truncate(MAX_REPORTERS);

        let seconds = group.iter().filter_map(|located| located.finding.seconds).max();
        Self {
            about: finding.about.clone(),
            severity: finding.about.severity(),
            summary,
            culprits,
            reporters,
            reporter_count,
            since: seconds.and_then(|age| format_start_time(age, now)),
            seconds,
            advice: finding.advice.clone().unwrap_or_else(|| finding.about.advice().to_owned()),
            at: node.clone(),
            text: mention_other_nodes(&finding.text, &nodes[1..]),
        }
    }
}

/// Formats the time at which a problem began. Returns `None` if the age, which may come from a peer, is too large.
fn format_start_time(age_in_seconds: u64, now: SystemTime) -> Option<String> {
    let start = now.checked_sub(Duration::from_secs(age_in_seconds))?;
    if start < SystemTime::UNIX_EPOCH {
        return None;
    }
    Some(humantime::format_rfc3339_seconds(start).to_string())
}

fn mention_other_nodes(text: &str, other_nodes: &[&str]) -> String {
    match other_nodes.len() {
        0 => text.to_owned(),
        1..=MAX_NAMES => format!("{text} (also at {})", other_nodes.join(", ")),
        count => format!("{text} (also at {count} others)"),
    }
}

/// Merges the findings that have the same [cause](super::Finding::cause), and sorts the result with the most
/// severe cause first.
pub(super) fn merge(findings: &[Located], now: SystemTime) -> Vec<Cause> {
    let mut causes = Vec::new();
    for mut group in group_by_cause(findings) {
        move_most_common_advice_first(&mut group);
        causes.push(Cause::new(&group, now));
    }
    causes.sort_by_key(|cause| cause.about.rank());
    causes
}

/// Groups the findings by cause, in the order of their first appearance. A group has only the first finding of
/// each node.
fn group_by_cause(findings: &[Located]) -> Vec<Vec<&Located>> {
    let mut groups: Vec<Vec<&Located>> = Vec::new();
    let mut group_indexes = BTreeMap::new();
    let mut seen = BTreeSet::new();
    for located in findings {
        let finding = &located.finding;
        // A merged finding shows only one text, which could hide the earliest expiry of several certificates.
        let expiry = (finding.about == Kind::Certificate).then_some(&finding.text);
        let key = (finding.cause(), expiry);
        let index = *group_indexes.entry(key).or_insert_with(|| {
            groups.push(Vec::new());
            groups.len() - 1
        });

        let is_first_of_node = seen.insert((index, &located.node));
        if is_first_of_node {
            groups[index].push(located);
        }
    }
    groups
}

/// Lets a finding with the most common advice represent its group, because the members can disagree. For
/// example, if two nodes have the same name, a member that has admitted the second node advises stopping the first.
fn move_most_common_advice_first(group: &mut [&Located]) {
    let mut advice_counts = BTreeMap::<_, usize>::new();
    for &located in group.iter() {
        *advice_counts.entry(&located.finding.advice).or_default() += 1;
    }

    for index in 1..group.len() {
        let count = advice_counts[&group[index].finding.advice];
        let highest_count = advice_counts[&group[0].finding.advice];
        if count > highest_count {
            group.swap(0, index);
        }
    }
}

/// Returns whether there is a finding of one of these kinds.
pub(super) fn has_any(findings: &[Located], kinds: &[Kind]) -> bool {
    findings.iter().any(|located| kinds.contains(&located.finding.about))
}

/// Returns the members that are blamed by a finding of one of these kinds.
pub(super) fn blamed(findings: &[Located], kinds: &[Kind]) -> BTreeSet<String> {
    let matching = findings.iter().filter(|located| kinds.contains(&located.finding.about));
    matching.flat_map(Located::culprits).cloned().collect()
}

/// Returns the members that are blamed for, or involved in, a fault that has side effects.
pub(super) fn disturbed_members(findings: &[Located]) -> BTreeSet<String> {
    let mut members = BTreeSet::new();
    for located in findings {
        if located.finding.about.has_side_effects() {
            members.extend(located.culprits().iter().cloned());
            members.extend(located.finding.involves.iter().cloned());
        }
    }
    members
}

/// Drops each finding that is only a side effect of a cause that another finding reports.
pub(super) fn drop_side_effects(findings: &mut Vec<Located>) {
    let faults = Faults::new(findings);
    findings.retain(|located| !faults.is_side_effect(located));
}

/// The reported faults that can explain other findings. Unless noted otherwise, the sets contain member names.
struct Faults {
    /// See [`disturbed_members`].
    disturbed: BTreeSet<String>,
    paused: BTreeSet<String>,
    flapping: BTreeSet<String>,
    partitioned: BTreeSet<String>,
    /// The members that any node refuses.
    refused: BTreeSet<String>,
    /// The members that each node refuses.
    refused_by_node: BTreeMap<String, BTreeSet<String>>,
    /// The IP addresses of the refused members whose names are known.
    named_refused_hosts: BTreeSet<String>,
    /// Whether any packet loss or blocked path is reported.
    has_path_fault: bool,
}

impl Faults {
    fn new(findings: &[Located]) -> Self {
        let mut refused_by_node = BTreeMap::<_, BTreeSet<_>>::new();
        let mut named_refused_hosts = BTreeSet::new();
        for refusal in findings.iter().filter(|located| located.finding.about == Kind::Refused) {
            let refused = refused_by_node.entry(refusal.node.clone()).or_default();
            refused.extend(refusal.culprits().iter().cloned());
            named_refused_hosts.extend(refusal.finding.involves.iter().cloned());
        }

        Self {
            disturbed: disturbed_members(findings),
            paused: blamed(findings, &[Kind::Paused]),
            flapping: blamed(findings, &[Kind::Probation, Kind::Flapping]),
            partitioned: blamed(findings, &[Kind::Cut]),
            refused: blamed(findings, &[Kind::Refused]),
            refused_by_node,
            named_refused_hosts,
            has_path_fault: has_any(findings, &[Kind::Reach, Kind::Loss, Kind::UdpFallback]),
        }
    }

    fn is_side_effect(&self, located: &Located) -> bool {
        let finding = &located.finding;
        let culprits = located.culprits();
        match &finding.about {
            // A UDP finding names no peer, so any finding about packet loss or blocked paths explains it.
            Kind::Udp => self.has_path_fault,
            // The tests of a network path fail whenever a flapping member is down. A finding about a
            // single path blames both ends.
            Kind::Reach => is_any_in(culprits, &self.flapping),
            Kind::Loss => is_any_in(culprits, &self.flapping) || are_all_in(culprits, &self.paused),
            // A node that joined after the refused member was lost can blame only that member's address. Such a finding
            // is dropped if another refusal blames the member by name, with the address in `involves`.
            Kind::Refused => {
                let blames_address = finding.involves.is_empty();
                blames_address && are_all_in(culprits, &self.named_refused_hosts)
            }
            Kind::Dead => self.only_look_dead(culprits),
            Kind::Unreachable => are_all_in(culprits, &self.flapping) || self.only_look_dead(culprits),
            // The refusal blames the refused member. If the other nodes accept that member, the refusing node may be at
            // fault instead, which only the finding about its view shows.
            Kind::Views if self.is_alone_in_refusing(located) => false,
            kind if kind.can_be_side_effect() => {
                are_all_in(culprits, &self.disturbed) || is_any_in(&finding.involves, &self.disturbed)
            }
            _ => false,
        }
    }

    /// A member whose traffic is refused is running, but looks dead. So may a partitioned member.
    fn only_look_dead(&self, members: &[String]) -> bool {
        are_all_in(members, &self.refused) || are_all_in(members, &self.partitioned)
    }

    /// Returns whether the node of a finding refuses an involved member that none of the reporters refuses.
    fn is_alone_in_refusing(&self, Located { node, finding }: &Located) -> bool {
        finding.involves.iter().any(|member| {
            let is_refused_by_reporter =
                finding.reporters.iter().any(|reporter| self.refuses(reporter, member));
            self.refuses(node, member) && !is_refused_by_reporter
        })
    }

    fn refuses(&self, node: &str, member: &str) -> bool {
        self.refused_by_node.get(node).is_some_and(|refused| refused.contains(member))
    }
}

fn is_any_in(names: &[String], set: &BTreeSet<String>) -> bool {
    names.iter().any(|name| set.contains(name))
}

/// Returns whether `set` contains all of the names. Returns `false` if there are no names.
pub(super) fn are_all_in(names: &[String], set: &BTreeSet<String>) -> bool {
    !names.is_empty() && names.iter().all(|name| set.contains(name))
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::json;

    use super::super::finding::{Finding, finding};
    use super::super::released::upgrade;
    use super::*;

    /// Merges findings, each of which is paired with its node, at 100 seconds after the Unix epoch.
    pub(in crate::doctor) fn merged(findings: &[(&str, &Finding)]) -> Vec<Cause> {
        let findings: Vec<_> =
            findings.iter().map(|&(node, finding)| finding.clone().located_at(node)).collect();
        merge(&findings, SystemTime::UNIX_EPOCH + Duration::from_secs(100))
    }

    #[test]
    fn findings_about_one_culprit_are_merged_and_start_with_the_earliest() {
        let refused = |who: &str, seconds| {
            let text = format!("{who} is refused");
            finding(Kind::Refused, text).blaming(&[who]).with_age(Duration::from_secs(seconds))
        };
        let n5 = refused("n5", 7);
        let earlier = refused("n5", 40);
        let n6 = refused("n6", 7);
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
        let odd = advise("Stop the first node.");
        let usual = advise("Stop the second node.");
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
    fn remaining(findings: impl IntoIterator<Item = (&'static str, Finding)>) -> Vec<String> {
        let mut findings: Vec<_> =
            findings.into_iter().map(|(node, finding)| finding.located_at(node)).collect();
        drop_side_effects(&mut findings);
        let causes = merge(&findings, SystemTime::UNIX_EPOCH);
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
