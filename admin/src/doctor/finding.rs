//! A problem as one node observes it, in the form in which it travels in a report.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use actix_memberlist::member_info::Name;
use serde::{Deserialize, Serialize};

pub(crate) use super::kind::Kind;

/// Maximum number of names listed in one finding.
pub(super) const MAX_NAMES: usize = 5;

/// The end of a finding that blames both sides.
pub(super) const UNKNOWN_SIDE: &str = "; the side at fault is unknown";

/// A problem that needs an operator's attention.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Finding {
    /// The category of the problem.
    pub(crate) about: Kind,
    /// The description. If there are `culprits`, it is a sentence that starts with them.
    pub(crate) text: String,
    /// The members or addresses at fault. `None` blames the reporting node, and an empty list blames the
    /// network as a whole.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) culprits: Option<Vec<String>>,
    /// Other members that the problem concerns, such as the far end of a blocked path.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) involves: Vec<String>,
    /// The age of the problem. An age is sent instead of a time, because the clocks may differ.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) seconds: Option<u64>,
    /// The remedy, if [`Kind::advice`] is too general.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) advice: Option<String>,
    /// The details of a [`Kind::JobOverdue`] finding.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) job: Option<OverdueJob>,
    /// The details of a [`Kind::MessageTypes`] finding.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) refused_type: Option<RefusedType>,
    /// The members that observed the problem, if the queried node derived the finding from their reports.
    #[serde(skip)]
    pub(crate) reporters: Vec<String>,
    /// Whether the problem has an effect already. `None` leaves that to its kind; see [`Self::is_harmless`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) has_effect: Option<bool>,
}

/// Details of an overdue job. When several nodes report the same job, `doctor` uses these details to decide
/// which findings to show.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OverdueJob {
    pub(crate) name: String,
    /// Whether a run of the job has failed on the reporting node.
    pub(crate) has_failures: bool,
}

/// Details of a type mismatch, with which `doctor` combines the findings of all affected nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RefusedType {
    /// The `KIND` of the message.
    pub(crate) kind: String,
    /// Names the field that differs.
    pub(crate) why: String,
    pub(crate) senders: BTreeSet<String>,
    pub(crate) receivers: BTreeSet<String>,
}

/// A finding, and the node at which it was found.
#[derive(Debug)]
pub(super) struct Located {
    pub(super) node: String,
    pub(super) finding: Finding,
    /// The findings that this one explains.
    pub(super) symptoms: Vec<Self>,
}

impl Located {
    /// Returns the members that the finding blames.
    pub(super) fn culprits(&self) -> &[String] {
        match &self.finding.culprits {
            Some(culprits) => culprits,
            None => std::slice::from_ref(&self.node),
        }
    }
}

/// Identifies the cause of a finding.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CauseKey {
    kind: Kind,
    culprits: Option<Vec<String>>,
    /// The text without its amounts. Empty if the other two fields identify the cause.
    topic: String,
}

/// Creates a finding that blames the reporting node.
pub(super) fn finding(kind: Kind, text: impl Into<String>) -> Finding {
    Finding {
        about: kind,
        text: text.into(),
        culprits: None,
        involves: Vec::new(),
        seconds: None,
        advice: None,
        job: None,
        refused_type: None,
        reporters: Vec::new(),
        has_effect: None,
    }
}

impl Finding {
    pub(super) fn blaming(self, culprits: &[&str]) -> Self {
        Self { culprits: Some(to_strings(culprits)), ..self }
    }

    /// Blames the members on both sides of a problem, because nothing shows which side has caused it.
    pub(super) fn blaming_both(self, members: &[&str]) -> Self {
        Self { text: format!("{}{UNKNOWN_SIDE}", self.text), ..self.blaming(members) }
    }

    pub(super) fn involving(self, members: &[&str]) -> Self {
        Self { involves: to_strings(members), ..self }
    }

    pub(super) fn reported_by(self, members: &[&str]) -> Self {
        Self { reporters: to_strings(members), ..self }
    }

    pub(super) fn with_age(self, age: Duration) -> Self {
        Self { seconds: Some(age.as_secs()), ..self }
    }

    pub(super) fn with_advice(self, advice: impl Into<String>) -> Self {
        Self { advice: Some(advice.into()), ..self }
    }

    pub(super) fn with_effect(self, has_effect: bool) -> Self {
        Self { has_effect: Some(has_effect), ..self }
    }

    /// Returns whether the problem has no effect yet, so that it cannot be the cause of another.
    pub(super) fn is_harmless(&self) -> bool {
        match self.has_effect {
            Some(has_effect) => !has_effect,
            None => matches!(self.about, Kind::Certificate | Kind::NoSeeds | Kind::MapTtl),
        }
    }

    pub(super) fn located_at(self, node: &str) -> Located {
        Located { node: node.to_owned(), finding: self, symptoms: Vec::new() }
    }

    /// Returns a key that is equal for two findings if they describe the same cause.
    pub(super) fn cause(&self) -> CauseKey {
        let has_culprits = self.culprits.as_ref().is_some_and(|culprits| !culprits.is_empty());
        // The same voters can be missing from several Raft groups, which only the text tells apart.
        let is_identified_by_culprits = has_culprits && self.about != Kind::RaftVoters;
        let topic = if is_identified_by_culprits || self.about.has_shared_cause() {
            String::new()
        } else {
            without_amounts(&self.text)
        };
        CauseKey { kind: self.about.clone(), culprits: self.culprits.clone(), topic }
    }
}

pub(super) fn to_strings(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

/// Removes counts and durations from a text, because findings with the same cause can differ in these
/// numbers. Names and addresses are kept.
pub(super) fn without_amounts(text: &str) -> String {
    let words: Vec<_> = text.split_whitespace().filter(|word| !is_amount(word)).collect();
    words.join(" ")
}

/// Returns whether a word is a number, which may be the value of a log field, and may be followed by a unit or by
/// punctuation.
fn is_amount(word: &str) -> bool {
    let value = word.split_once('=').map_or(word, |(_field, value)| value);
    let number = value.trim_end_matches(|character: char| !character.is_ascii_digit());
    !number.is_empty() && number.parse::<f64>().is_ok()
}

/// Runs `check` on each of the named maps or jobs in `items`, and returns the problems as findings.
///
/// A single cause often affects many maps or jobs, so only the first few problems get their own finding. If
/// there are more, a final finding states how many were omitted.
pub(super) fn check_each<T>(
    kind: Kind,
    items: &BTreeMap<Name, T>,
    check: impl Fn(&T) -> Option<String>,
) -> Vec<Finding> {
    let findings = items.iter().filter_map(|(name, item)| {
        let problem = check(item)?;
        Some(finding(kind.clone(), format!("{name:?} {problem}")))
    });
    first_few(findings)
}

/// Keeps the first `MAX_NAMES` findings. Any remaining findings are replaced by a single finding that states
/// how many were omitted. That finding concerns the same peers and the same job as the first omitted finding.
pub(super) fn first_few(findings: impl Iterator<Item = Finding>) -> Vec<Finding> {
    let mut remaining = findings.fuse();
    let mut kept: Vec<_> = remaining.by_ref().take(MAX_NAMES).collect();

    if let Some(first_omitted) = remaining.next() {
        let omitted_count = 1 + remaining.count();
        let text = format!("the same applies to {omitted_count} more; see `memberlist metrics`");
        let Finding { about, involves, job, .. } = first_omitted;
        kept.push(Finding { involves, job, ..finding(about, text) });
    }
    kept
}

/// Formats the first few names as a list, followed by "and N more" if any are omitted.
pub(super) fn list_names(names: &[&str]) -> String {
    if names.len() <= MAX_NAMES {
        return names.join(", ");
    }
    let (listed, omitted) = names.split_at(MAX_NAMES);
    format!("{} and {} more", listed.join(", "), omitted.len())
}

/// Formats names as the subject of a sentence, followed by the matching form of a verb.
pub(super) fn names_with_verb(names: &[&str], singular: &str, plural: &str) -> String {
    let verb = if names.len() == 1 { singular } else { plural };
    format!("{} {verb}", list_names(names))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finding_for_the_omitted_findings_concerns_their_peers_and_job() {
        let job = Some(OverdueJob { name: "billing".to_owned(), has_failures: true });
        let overdue = Finding { job, ..finding(Kind::JobOverdue, "late").involving(&["n3"]) };
        let kept = first_few(std::iter::repeat_n(overdue.clone(), MAX_NAMES + 2));

        let text = "the same applies to 2 more; see `memberlist metrics`".to_owned();
        assert_eq!(kept[MAX_NAMES..], [Finding { text, ..overdue }]);
    }
}
