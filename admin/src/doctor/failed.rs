//! Findings about members that are dead, unreachable, or flapping.
//!
//! A member is flapping if it keeps failing and recovering. Such a member can be put on probation (flap damping):
//! its peers then treat it as dead until it has been stable for a while.
//!
//! The culprits of a finding are the members that it blames. [`Kind::Cut`] is the finding about a partition.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use actix_memberlist::member_info::AccusationOutcome;
use actix_memberlist::{Cluster, Member, MemberState, View};

use super::causes::{blamed, has_any};
use super::finding::{Finding, Kind, Located, finding, list_names};
use crate::clock::{now, since};

/// If two members are declared dead within this interval, `doctor` assumes that the same network partition
/// caused both failures. A node with a poor health score takes longer to declare a member dead, so the
/// interval is generous.
const PARTITION_WINDOW: Duration = Duration::from_secs(30);

/// The minimum number of deaths that indicates a network partition. `doctor` reports a partition if at least
/// this many members were declared dead at about the same time.
const MIN_PARTITION_DEATHS: usize = 3;

/// Maximum number of findings about failed members in a report.
const MAX_REPORTED: usize = 8;

/// Maximum number of members of a partition in a report.
const MAX_REPORTED_PARTITION: usize = 64;

/// Returns the findings about dead and flapping members. Members that died together share one finding,
/// because the likely cause is a partition.
pub(super) fn dead_and_flapping(node: &Cluster) -> Vec<Finding> {
    let view = node.view();
    let mut findings = flapping_members(node, &view);

    let mut dead: Vec<_> = view
        .all()
        .filter(|member| member.state == MemberState::Dead && !view.is_on_probation(member.name()))
        .collect();
    dead.sort_by_key(|member| member.since);
    let simultaneous_deaths = dead
        .chunk_by(|earlier, later| later.since.saturating_duration_since(earlier.since) <= PARTITION_WINDOW);

    for members in simultaneous_deaths {
        if members.len() >= MIN_PARTITION_DEATHS {
            findings.push(describe_partition(members, &view));
        } else {
            for member in members {
                findings.push(describe_member(node, member, Kind::Dead, "dead"));
            }
        }
    }
    findings
}

/// Returns a finding about unreachable members, which will soon be declared dead unless they respond.
pub(super) fn unreachable(node: &Cluster, view: &View) -> Option<Finding> {
    let names: Vec<&str> = view.unreachable().map(|name| &**name).collect();
    let earliest = names.iter().filter_map(|name| view.get(name)).min_by_key(|member| member.since)?;
    if names.len() == 1 {
        return Some(describe_member(node, earliest, Kind::Unreachable, "unreachable"));
    }

    let text = format!("{} are unreachable", list_names(&names));
    Some(finding(Kind::Unreachable, text).blaming(&names).with_age(since(earliest.since)))
}

/// Describes members that died together. `lost` is sorted by the time of death.
fn describe_partition(lost: &[&Arc<Member>], view: &View) -> Finding {
    let mut names: Vec<_> = lost.iter().map(|member| member.name()).collect();
    names.sort_unstable();

    let alive_count = view.alive_count();
    let former_count = alive_count + lost.len();
    let text = format!(
        "{} were lost together, possibly in a partition; {alive_count} of {former_count} members remain",
        list_names(&names)
    );
    finding(Kind::Cut, text).blaming(&names).with_age(since(lost[0].since))
}

/// Describes a dead or unreachable member, including the reason why it was suspected.
fn describe_member(node: &Cluster, member: &Member, kind: Kind, state: &str) -> Finding {
    let name = member.name();
    let mut text = format!("{name} is {state} ({})", member.addr);
    if let Some(history) = node.why(name)
        && let Some((accusation, _)) = history.accusations.last()
    {
        text = format!("{text}: {}", accusation.evidence);
    }
    finding(kind, text).blaming(&[name]).with_age(since(member.since))
}

/// Returns the findings about failed members that this node shares with its peers.
pub(crate) fn for_report(node: &Cluster) -> Vec<Finding> {
    dead_and_flapping(node).into_iter().filter(belongs_in_report).take(MAX_REPORTED).collect()
}

fn belongs_in_report(finding: &Finding) -> bool {
    match finding.about {
        Kind::Dead | Kind::Flapping => true,
        Kind::Cut => finding.culprits.as_ref().is_none_or(|lost| lost.len() <= MAX_REPORTED_PARTITION),
        _ => false,
    }
}

/// Selects the findings of peers that this node cannot make itself: the death of a member that it has never
/// seen, a partition that began in its absence, flapping that it has missed, and its own crash loop.
///
/// `reported` has the findings from the reports, and `local_findings` has those from this node's view.
pub(super) fn missed_by_this_node(
    reported: Vec<Located>,
    view: &View,
    local_findings: &[Located],
    report_count: usize,
) -> Vec<Located> {
    let already_blamed = blamed(local_findings, &[Kind::Cut, Kind::Dead, Kind::Probation, Kind::Flapping]);
    let flapping = reported_flapping(&reported, report_count);
    let has_seen_partition = has_any(local_findings, &[Kind::Cut]);
    let missed_partition = if has_seen_partition { None } else { reported_partition(&reported, view) };

    let mut missed = Vec::new();
    for mut located in reported {
        match (&located.finding.about, located.finding.culprits.as_deref()) {
            (Kind::Flapping, Some([name])) => {
                // If the flapping member is this node, one report suffices, because it cannot observe its own crashes.
                let is_credible = name == view.local().name() || flapping.contains(name);
                if is_credible && !already_blamed.contains(name) {
                    missed.push(located);
                }
            }
            (Kind::Dead, Some([name])) if view.get(name).is_none() => {
                // The usual advice is `memberlist why`, which knows nothing about the member on this node.
                let advice = format!("Restart {name}. If it will not return, run `memberlist force-leave`.");
                located.finding.advice = Some(advice);
                missed.push(located);
            }
            (Kind::Cut, lost) if lost == missed_partition.as_deref() => missed.push(located),
            _ => {}
        }
    }
    missed
}

/// Returns the members that are flapping according to most of the reports. One report is not enough, because a
/// node with an unstable network sees healthy peers fail.
fn reported_flapping(reported: &[Located], report_count: usize) -> BTreeSet<String> {
    let mut counts = BTreeMap::<_, usize>::new();
    for Located { finding, .. } in reported {
        if finding.about == Kind::Flapping
            && let Some([name]) = finding.culprits.as_deref()
        {
            *counts.entry(name).or_default() += 1;
        }
    }

    counts.retain(|_, count| *count * 2 > report_count);
    counts.into_keys().cloned().collect()
}

/// Returns the group of members that the most peers have lost together. Ignores a group with a member that this node's
/// view shows as not dead.
fn reported_partition(reported: &[Located], view: &View) -> Option<Vec<String>> {
    let is_lost = |name: &String| view.get(name).is_none_or(|member| member.state == MemberState::Dead);
    let mut counts = BTreeMap::<_, usize>::new();
    for Located { finding, .. } in reported {
        if finding.about == Kind::Cut
            && let Some(names) = &finding.culprits
            && names.iter().all(is_lost)
        {
            *counts.entry(names).or_default() += 1;
        }
    }

    let (names, _) = counts.into_iter().max_by_key(|(_, count)| *count)?;
    Some(names.clone())
}

/// Returns one finding for each flapping member, including this node if it is on probation.
fn flapping_members(node: &Cluster, view: &View) -> Vec<Finding> {
    let own_finding = own_probation_finding(node, view);

    let mut findings = Vec::new();
    for name in view.flapping() {
        let Some(description) = describe_flapping(node, view, name) else { continue };
        let kind = if view.is_on_probation(name) { Kind::Probation } else { Kind::Flapping };
        let age = death_ages(node, name).into_iter().max().unwrap_or_default();
        findings.push(finding(kind, format!("{name} is {description}")).blaming(&[name]).with_age(age));
    }

    findings.extend(own_finding);
    findings
}

fn own_probation_finding(node: &Cluster, view: &View) -> Option<Finding> {
    let description = describe_own_probation(node)?;
    let name = view.local().name();
    // The peers refuse this node's requests for their reports. `doctor` does not report the peers as unresponsive if
    // this finding involves them.
    let peers: Vec<_> = view.alive().map(|member| member.name()).filter(|peer| *peer != name).collect();
    Some(finding(Kind::Probation, format!("{name} is {description}")).blaming(&[name]).involving(&peers))
}

/// Describes this node's probation, if a peer has reported one.
pub(crate) fn describe_own_probation(node: &Cluster) -> Option<String> {
    let peer = node.on_probation_at()?;
    Some(format!(
        "on probation after repeated failures: peers such as {peer} treat it as dead until it has been \
        stable for a full probation period"
    ))
}

/// Describes a flapping member: how often it was declared dead, and when its probation ends, if it has one.
pub(crate) fn describe_flapping(node: &Cluster, view: &View, name: &str) -> Option<String> {
    if !view.is_flapping(name) {
        return None;
    }

    let mut text = "back but flapping".to_owned();
    if let Some(end) = view.probation_end(name) {
        let remaining = end.saturating_duration_since(now());
        text = format!("{text}, and will count as alive in {} s", remaining.as_secs());
    }

    let deaths = death_ages(node, name);
    let time_since_first = deaths.iter().max().copied().unwrap_or_default();
    let minutes = time_since_first.as_secs().div_ceil(60).max(1);
    Some(format!("{text} (declared dead {} times in {minutes} min)", deaths.len()))
}

/// Returns how long ago each recorded death of a member was.
fn death_ages(node: &Cluster, name: &str) -> Vec<Duration> {
    let Some(history) = node.why(name) else { return Vec::new() };
    let mut ages = Vec::new();
    for (_, outcome) in &history.accusations {
        if let AccusationOutcome::Dead(died_at) = outcome {
            ages.push(since(*died_at));
        }
    }
    ages
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flapping_is_adopted_only_from_most_reports() {
        let reported = ["n1", "n2"].map(|node| finding(Kind::Flapping, "").blaming(&["n3"]).located_at(node));
        assert!(reported_flapping(&reported, 3).contains("n3"));
        assert!(reported_flapping(&reported, 4).is_empty());
    }
}
