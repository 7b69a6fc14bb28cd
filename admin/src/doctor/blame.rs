//! The rule that decides which member is at fault.
//!
//! Many findings are symptoms between two sides, such as two copies of a map that differ. The member that reports a
//! symptom is often the healthy one, so a symptom belongs to:
//!
//! 1. the side with a finding that [can cause](Kind::can_cause) it. A warning about the future causes nothing;
//! 2. otherwise the member that several symptoms share. Its data may still be the only good data;
//! 3. otherwise both sides.
//!
//! The symptom then moves into the finding to which it belongs.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::successors;

use super::finding::{Finding, Kind, Located, finding, list_names};

/// Stands for the other side of a symptom that names no peer. No member has an empty name.
const ANY_MEMBER: &str = "";

/// Returns the findings that are not symptoms of another, each with its symptoms. `live` has the live members.
pub(super) fn assign(findings: Vec<Located>, live: &BTreeSet<&str>) -> Vec<Located> {
    let (mut disputes, mut findings): (Vec<_>, Vec<_>) =
        attach_to_causes(findings).into_iter().partition(|located| is_dispute(located, live));

    while let Some(culprits) = next_culprits(&disputes) {
        let symptoms = disputes.extract_if(.., |located| concerns_any(located, &culprits)).collect();
        findings.push(describe_dispute(&culprits, symptoms));
    }
    findings
}

/// Applies the first step of the rule.
fn attach_to_causes(mut findings: Vec<Located>) -> Vec<Located> {
    let causes = Causes::new(&findings);
    let direct_causes: Vec<_> = findings.iter().map(|located| causes.of(located)).collect();

    // A remaining symptom no longer counts against the peers whose part in it has a cause.
    let explained_peers: Vec<_> = findings.iter().map(|located| causes.explained_peers(located)).collect();
    for (located, explained) in findings.iter_mut().zip(explained_peers) {
        located.finding.involves.retain(|peer| !explained.contains(peer));
    }

    // A cause can itself be a symptom. The chain ends, because `can_cause` has no cycles.
    let root_of = |index: usize| successors(direct_causes[index], |cause| direct_causes[*cause]).last();
    let mut findings: BTreeMap<_, _> = findings.into_iter().enumerate().collect();
    for (index, root) in (0..direct_causes.len()).filter_map(|index| Some((index, root_of(index)?))) {
        let symptom = findings.remove(&index);
        findings.entry(root).and_modify(|cause| cause.symptoms.extend(symptom));
    }
    findings.into_values().collect()
}

/// An index of the findings that may have symptoms.
struct Causes<'a> {
    findings: &'a [Located],
    /// For each affected member, the position of its first finding of each kind.
    by_member: BTreeMap<&'a str, BTreeMap<&'a Kind, usize>>,
}

impl<'a> Causes<'a> {
    fn new(findings: &'a [Located]) -> Self {
        let mut by_member = BTreeMap::<_, BTreeMap<_, _>>::new();
        let harmful = findings.iter().enumerate().filter(|(_, located)| !located.finding.is_harmless());
        for (index, located) in harmful {
            // A fault of the whole network and a failed join also affect the members that they involve.
            let Finding { about, involves, .. } = &located.finding;
            let involved = involves.iter().filter(|_| located.culprits().is_empty() || *about == Kind::Join);
            for member in located.culprits().iter().chain(involved).map(String::as_str).chain([ANY_MEMBER]) {
                by_member.entry(member).or_default().entry(about).or_insert(index);
            }
        }
        Self { findings, by_member }
    }

    /// Returns the position of a finding that explains `symptom`.
    fn of(&self, symptom: &Located) -> Option<usize> {
        let Finding { about, involves, job, .. } = &symptom.finding;
        let own_side = symptom.culprits().iter().filter(|name| !involves.contains(name));
        let own_cause = self.of_all(own_side, symptom);

        let other_cause = match about {
            // One faulty member suffices for a warning or a view that mentions several.
            Kind::Log | Kind::Views => involves.iter().find_map(|peer| self.of_member(peer, symptom)),
            Kind::Refused | Kind::Silent => self.of_member(&symptom.node, symptom),
            // The errors of failed runs are a better explanation than any fault of another member.
            Kind::JobOverdue if job.as_ref().is_some_and(|job| job.has_failures) => return None,
            Kind::Udp | Kind::JobRecordAhead | Kind::JobOverdue => self.of_member(ANY_MEMBER, symptom),
            _ => self.of_all(involves.iter(), symptom),
        };
        own_cause.or(other_cause).filter(|cause| !self.is_lone_refusal(*cause, symptom))
    }

    /// Returns a cause only if each of the members has one.
    fn of_all<'m>(&self, members: impl Iterator<Item = &'m String>, symptom: &Located) -> Option<usize> {
        let causes: Option<Vec<_>> = members.map(|member| self.of_member(member, symptom)).collect();
        causes?.first().copied()
    }

    fn of_member(&self, member: &str, symptom: &Located) -> Option<usize> {
        let kinds = self.by_member.get(member)?;
        let (_, index) = kinds.iter().find(|(kind, _)| kind.can_cause(&symptom.finding.about))?;
        let is_itself = std::ptr::eq(&self.findings[*index], symptom);
        (!is_itself).then_some(*index)
    }

    fn explained_peers(&self, symptom: &Located) -> Vec<String> {
        let peers = symptom.finding.involves.iter().filter(|_| symptom.finding.about == Kind::MapDiffers);
        peers.filter(|peer| self.of_member(peer, symptom).is_some()).cloned().collect()
    }

    /// A refusal blames the refused member. If only the node with the differing view refuses that member, that node may
    /// be at fault instead, which only the finding about its view shows.
    fn is_lone_refusal(&self, cause: usize, Located { node, finding, .. }: &Located) -> bool {
        let refuses = |node: &String| {
            let mut at_node = self.findings.iter().filter(|located| located.node == *node);
            at_node.any(|located| located.finding.cause() == self.findings[cause].finding.cause())
        };
        let is_refusal = self.findings[cause].finding.about == Kind::Refused;
        finding.about == Kind::Views && is_refusal && refuses(node) && !finding.reporters.iter().any(refuses)
    }
}

/// Returns whether a finding is a symptom between its node and other live members, and blames no side.
fn is_dispute(Located { node, finding, .. }: &Located, live: &BTreeSet<&str>) -> bool {
    let are_peers_live = finding.involves.iter().all(|peer| live.contains(peer.as_str()));
    let has_peer = finding.involves.iter().any(|peer| peer != node);
    matches!(finding.about, Kind::MapDiffers | Kind::Udp | Kind::Log) && has_peer && are_peers_live
}

fn concerns_any(located: &Located, members: &[String]) -> bool {
    located.finding.involves.iter().chain([&located.node]).any(|name| members.contains(name))
}

/// Returns the member that has disputes with the most peers, if it stands out from them. Otherwise, returns that member
/// together with those peers.
fn next_culprits(disputes: &[Located]) -> Option<Vec<String>> {
    let mut opponents = BTreeMap::<&str, BTreeSet<&str>>::new();
    for Located { node, finding, .. } in disputes {
        for peer in finding.involves.iter().filter(|peer| *peer != node) {
            opponents.entry(node).or_default().insert(peer);
            opponents.entry(peer).or_default().insert(node);
        }
    }

    let (member, peers) = opponents.iter().max_by_key(|(_, peers)| peers.len())?;
    let stands_out = peers.iter().any(|peer| opponents[peer].len() < peers.len());
    let culprits: BTreeSet<_> = peers.iter().filter(|_| !stands_out).chain([member]).collect();
    Some(culprits.into_iter().map(ToString::to_string).collect())
}

/// Returns the finding for the second or the third step of the rule. `symptoms` is not empty.
fn describe_dispute(culprits: &[String], symptoms: Vec<Located>) -> Located {
    let kinds = symptoms.iter().map(|located| located.finding.about.clone());
    let kind = kinds.min_by_key(Kind::rank).unwrap_or(Kind::Log);
    let evidence = match kind {
        Kind::MapDiffers => "as their shared maps show",
        Kind::Udp => "as their pings show",
        _ => "as their logs show",
    };

    let culprits: Vec<_> = culprits.iter().map(String::as_str).collect();
    let blamed = match culprits[..] {
        [only] => finding(kind, format!("{only} differs from the others, {evidence}")).blaming(&culprits),
        _ => finding(kind, format!("{} disagree, {evidence}", list_names(&culprits))).blaming_both(&culprits),
    };

    let reporters: BTreeSet<_> = symptoms.iter().map(|located| located.node.as_str()).collect();
    let finding = blamed.reported_by(&Vec::from_iter(reporters));
    Located { node: culprits[0].to_owned(), finding, symptoms }
}

#[cfg(test)]
mod tests;
