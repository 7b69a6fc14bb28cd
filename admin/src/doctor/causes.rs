//! Merges the findings of all nodes, so that each cause is reported once.
//!
//! The culprits of a finding are the members that it blames. Its reporters are the members that observed it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use serde::Serialize;

use super::finding::{Kind, Located, MAX_NAMES, UNKNOWN_SIDE, list_names, to_strings};
use super::kind::Severity;

/// Maximum number of reporters that are listed for one cause.
const MAX_REPORTERS: usize = 20;

/// Maximum number of symptoms that are listed for one cause.
const MAX_SYMPTOMS: usize = 20;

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
    /// The node of the finding that represents the cause.
    at: String,
    text: String,
    /// The findings that follow from this cause, most severe first.
    symptoms: Vec<Symptom>,
    #[serde(skip)]
    is_harmless: bool,
}

#[derive(Debug, Serialize)]
struct Symptom {
    about: Kind,
    summary: String,
}

impl Cause {
    /// Merges findings about one cause. `group` is not empty, and its first finding represents the cause.
    fn new(group: &[&Located], now: SystemTime) -> Self {
        let Located { node, finding, .. } = group[0];
        let mut seen_nodes = BTreeSet::new();
        let mut nodes: Vec<_> = group.iter().map(|located| located.node.as_str()).collect();
        nodes.retain(|node| seen_nodes.insert(*node));
        let (summary, culprits) = match &finding.culprits {
            Some(culprits) => (finding.text.clone(), culprits.clone()),
            // Such a finding blames the node at which it was found, but its text does not name that node.
            None => (format!("{}: {}", list_names(&nodes), finding.text), to_strings(&nodes)),
        };

        let mut reporters =
            if finding.reporters.is_empty() { to_strings(&nodes) } else { finding.reporters.clone() };
        let reporter_count = reporters.len();
        reporters.truncate(MAX_REPORTERS);

        let symptoms = merge(group.iter().flat_map(|located| &located.symptoms), now);
        let own_age = group.iter().filter_map(|located| located.finding.seconds).max();
        let seconds = own_age.or(symptoms.iter().filter_map(|symptom| symptom.seconds).max());

        // The summary of a log line omits its fields, which the readers of `text` still get.
        let log_line = group[0].symptoms.first().filter(|line| line.finding.text.starts_with(&finding.text));
        let text = log_line.map_or(&finding.text, |line| &line.finding.text);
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
            text: mention_other_nodes(text, &nodes[1..]),
            symptoms: symptoms.into_iter().take(MAX_SYMPTOMS).map(Self::into_symptom).collect(),
            is_harmless: finding.is_harmless(),
        }
    }

    fn into_symptom(self) -> Symptom {
        Symptom { about: self.about, summary: self.summary.replace(UNKNOWN_SIDE, "") }
    }

    /// Returns the sort key. A cause precedes all findings that its worst symptom would precede.
    fn rank(&self) -> u8 {
        self.symptoms.iter().map(|symptom| symptom.about.rank()).fold(self.about.rank(), u8::min)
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
/// severe cause first. Problems that have no effect yet come last.
pub(super) fn merge<'a>(findings: impl IntoIterator<Item = &'a Located>, now: SystemTime) -> Vec<Cause> {
    let mut causes = Vec::new();
    for mut group in group_by_cause(findings) {
        move_most_common_advice_first(&mut group);
        causes.push(Cause::new(&group, now));
    }
    causes.sort_by_key(|cause| (cause.is_harmless, cause.rank(), cause.symptoms.is_empty()));
    causes
}

/// Groups the findings by cause, in the order of their first appearance.
fn group_by_cause<'a>(findings: impl IntoIterator<Item = &'a Located>) -> Vec<Vec<&'a Located>> {
    let mut groups: Vec<Vec<&Located>> = Vec::new();
    let mut group_indexes = BTreeMap::new();
    for located in findings {
        let finding = &located.finding;
        // A merged finding shows only one text, which could hide the earliest expiry of several certificates.
        let expiry = (finding.about == Kind::Certificate).then_some(&finding.text);
        let key = (finding.cause(), expiry);
        let index = *group_indexes.entry(key).or_insert_with(|| {
            groups.push(Vec::new());
            groups.len() - 1
        });
        groups[index].push(located);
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

#[cfg(test)]
pub(super) mod tests {
    use serde_json::json;

    use super::super::finding::{Finding, finding};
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
                "at": "n1", "text": "n5 is refused (also at n2, n3)", "symptoms": [],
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
}
