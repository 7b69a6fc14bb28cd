//! Findings about members that are dead, unreachable, or flapping.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use actix_memberlist::{AccusationOutcome, Cluster, Member, MemberState, View};

use super::causes::{Located, blamed};
use super::finding::{Finding, Kind, finding, list_names};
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
pub(super) fn of(node: &Cluster) -> Vec<Finding> {
    let view = node.view();
    let mut found = flapping_members(node, &view);
    let mut dead: Vec<_> = view
        .all()
        .filter(|member| member.state == MemberState::Dead && !view.is_on_probation(member.name()))
        .collect();
    dead.sort_by_key(|member| member.since);
    for members in
        dead.chunk_by(|one, next| next.since.saturating_duration_since(one.since) <= PARTITION_WINDOW)
    {
        if members.len() < MIN_PARTITION_DEATHS {
            found.extend(members.iter().map(|member| describe(node, member, Kind::Dead, "dead")));
            continue;
        }
        let mut names: Vec<_> = members.iter().map(|member| member.name()).collect();
        names.sort_unstable();
        let (here, all) = (view.alive_count(), view.alive_count() + members.len());
        let text = format!(
            "{} were lost together, possibly in a partition; {here} of {all} members remain",
            list_names(&names)
        );
        found.push(finding(Kind::Cut, text).blaming(&names).with_age(since(members[0].since)));
    }
    found
}

/// Returns the findings about failed members that this node shares with its peers.
pub(crate) fn for_report(node: &Cluster) -> Vec<Finding> {
    let is_shared = |finding: &Finding| match finding.about {
        Kind::Cut => finding.culprits.iter().flatten().count() <= MAX_REPORTED_PARTITION,
        _ => matches!(finding.about, Kind::Dead | Kind::Flapping),
    };
    of(node).into_iter().filter(is_shared).take(MAX_REPORTED).collect()
}

/// Selects the findings of peers that this node cannot make itself: the death of a member that it has never
/// seen, a partition that began in its absence, flapping that it has missed, and its own crash loop. `own` has
/// the findings from this node's view, and `reporting` is the number of reports.
pub(super) fn unseen(
    mut reported: Vec<Located>,
    view: &View,
    own: &[Located],
    reporting: usize,
) -> Vec<Located> {
    let local = view.local().name();
    let seen = blamed(own, &[Kind::Cut, Kind::Dead, Kind::Probation, Kind::Flapping]);
    let flapping = reported_flapping(&reported, reporting);
    let has_partition = own.iter().any(|(_, finding)| finding.about == Kind::Cut);
    let partition = reported_partition(&reported, view).filter(|_| !has_partition);
    reported.retain_mut(|(_, finding)| match (&finding.about, finding.culprits.as_deref()) {
        (Kind::Flapping, Some([name])) => (name == local || flapping.contains(name)) && !seen.contains(name),
        (Kind::Dead, Some([name])) if view.get(name).is_none() => {
            // The usual advice is `memberlist why`, which knows nothing about the member on this node.
            finding.advice =
                Some(format!("Restart {name}. If it will not return, run `memberlist force-leave`."));
            true
        }
        (Kind::Cut, culprits) => culprits == partition.as_deref(),
        _ => false,
    });
    reported
}

/// Returns the members that are flapping according to most of the `reporting` nodes. One report is not enough,
/// because a node with an unstable network sees healthy peers fail.
fn reported_flapping(reported: &[Located], reporting: usize) -> BTreeSet<String> {
    let mut counts = BTreeMap::<_, usize>::new();
    for (_, finding) in reported {
        if finding.about == Kind::Flapping
            && let Some([name]) = finding.culprits.as_deref()
        {
            *counts.entry(name).or_default() += 1;
        }
    }
    counts.into_iter().filter(|(_, count)| count * 2 > reporting).map(|(name, _)| name.clone()).collect()
}

/// Returns the members that most peers have lost together, ignoring any report that this node's view
/// contradicts.
fn reported_partition(reported: &[Located], view: &View) -> Option<Vec<String>> {
    let is_lost = |name: &String| view.get(name).is_none_or(|member| member.state == MemberState::Dead);
    let mut counts = BTreeMap::<_, usize>::new();
    for (_, finding) in reported.iter().filter(|(_, finding)| finding.about == Kind::Cut) {
        if let Some(names) = finding.culprits.as_ref().filter(|names| names.iter().all(is_lost)) {
            *counts.entry(names).or_default() += 1;
        }
    }
    counts.into_iter().max_by_key(|(_, count)| *count).map(|(names, _)| names.clone())
}

/// Returns a finding about unreachable members, which will soon be declared dead unless they respond.
pub(super) fn unreachable(node: &Cluster, view: &View) -> Option<Finding> {
    let names: Vec<_> = view.unreachable().map(|name| &**name).collect();
    let first = names.iter().filter_map(|name| view.get(name)).min_by_key(|member| member.since)?;
    if names.len() == 1 {
        return Some(describe(node, first, Kind::Unreachable, "unreachable"));
    }
    let text = format!("{} are unreachable", list_names(&names));
    Some(finding(Kind::Unreachable, text).blaming(&names).with_age(since(first.since)))
}

/// Describes a dead or unreachable member, including the reason why it was suspected.
fn describe(node: &Cluster, member: &Member, kind: Kind, state: &str) -> Finding {
    let why = node.why(member.name()).and_then(|why| Some(why.accusations.last()?.0.evidence));
    let why = why.map(|why| format!(": {why}")).unwrap_or_default();
    let (name, addr) = (member.name(), member.addr);
    finding(kind, format!("{name} is {state} ({addr}){why}")).blaming(&[name]).with_age(since(member.since))
}

/// Returns one finding for each flapping member, including this node if it is on probation.
fn flapping_members(node: &Cluster, view: &View) -> Vec<Finding> {
    let peers = view.flapping().filter_map(|name| {
        let kind = if view.is_on_probation(name) { Kind::Probation } else { Kind::Flapping };
        let text = format!("{name} is {}", flapping(node, view, name)?);
        let age = deaths(node, name).into_iter().max().unwrap_or_default();
        Some(finding(kind, text).blaming(&[name]).with_age(age))
    });
    let own = own_probation(node).map(|state| {
        let name = view.local().name();
        // The peers refuse this node's requests for their reports, which is no fault of theirs.
        let peers: Vec<_> = view.alive().map(|member| member.name()).filter(|peer| *peer != name).collect();
        finding(Kind::Probation, format!("{name} is {state}")).blaming(&[name]).involving(&peers)
    });
    peers.chain(own).collect()
}

/// Moves the pause of a flapping member into the finding about its flapping, because both have one cause.
pub(super) fn merge_pauses(found: &mut Vec<Located>) {
    let is_flapping = |finding: &Finding, name: &String| {
        matches!(finding.about, Kind::Probation | Kind::Flapping)
            && finding.culprits.as_deref() == Some(std::slice::from_ref(name))
    };
    let pauses: Vec<_> = found.extract_if(.., |(_, finding)| finding.about == Kind::Paused).collect();
    for (at, pause) in pauses {
        match found.iter_mut().find(|(_, finding)| is_flapping(finding, &at)) {
            Some((_, flapping)) => flapping.text = format!("{}; {}", flapping.text, pause.text),
            None => found.push((at, pause)),
        }
    }
}

/// Describes this node's probation, if a peer has reported one.
pub(crate) fn own_probation(node: &Cluster) -> Option<String> {
    let peer = node.on_probation_at()?;
    Some(format!(
        "on probation after repeated failures: peers such as {peer} treat it as dead until it has been \
        stable for a full probation period"
    ))
}

/// Describes a flapping member: how often it was declared dead, and when its probation ends, if it has one.
pub(crate) fn flapping(node: &Cluster, view: &View, name: &str) -> Option<String> {
    if !view.is_flapping(name) {
        return None;
    }
    let probation = view.probation_end(name).map(|end| {
        format!(", and will count as alive in {} s", end.saturating_duration_since(now()).as_secs())
    });
    let deaths = deaths(node, name);
    let minutes = deaths.iter().max().map_or(0, |first| first.as_secs().div_ceil(60)).max(1);
    let (probation, times) = (probation.unwrap_or_default(), deaths.len());
    Some(format!("back but flapping{probation} (declared dead {times} times in {minutes} min)"))
}

/// Returns how long ago each recorded death of a member was.
fn deaths(node: &Cluster, name: &str) -> Vec<Duration> {
    let accusations = node.why(name).map(|why| why.accusations).unwrap_or_default();
    let deaths = accusations.iter().filter_map(|(_, outcome)| match outcome {
        AccusationOutcome::Dead(at) => Some(since(*at)),
        _ => None,
    });
    deaths.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flapping_is_adopted_only_from_most_reports() {
        let reported = ["n1", "n2"].map(|at| (at.to_owned(), finding(Kind::Flapping, "").blaming(&["n3"])));
        assert!(reported_flapping(&reported, 3).contains("n3"));
        assert!(reported_flapping(&reported, 4).is_empty());
    }
}
