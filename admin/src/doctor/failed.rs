//! Findings about members that are dead, unreachable, or temporarily excluded by flap damping (probation).

use std::time::Duration;

use actix_memberlist::{AccusationOutcome, Cluster, Member, MemberState, View};

use super::finding::{Finding, Kind, finding, list_names};
use crate::clock::{now, since};

/// If two members are declared dead within this interval, `doctor` assumes that the same network partition
/// caused both failures. A node with a poor health score takes longer to declare a member dead, so the
/// interval is generous.
const PARTITION_WINDOW: Duration = Duration::from_secs(30);

/// The minimum number of deaths that indicates a network partition. `doctor` reports a partition if at least
/// this many members were declared dead at about the same time.
const MIN_PARTITION_DEATHS: usize = 3;

/// Returns the findings about dead members. Members that died together share one finding, because the likely
/// cause is a partition.
pub(super) fn of(node: &Cluster) -> Vec<Finding> {
    let view = node.view();
    let (back, mut dead): (Vec<_>, Vec<_>) = view
        .all()
        .filter(|member| member.state == MemberState::Dead)
        .partition(|member| view.is_on_probation(member.name()));
    let back = back.iter().filter_map(|member| Some((member, probation(node, &view, member.name())?)));
    let mut found: Vec<_> = back.map(|(member, text)| about(member, Kind::Probation, &text)).collect();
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
    about(member, kind, &format!("{state} ({}){why}", member.addr))
}

/// Returns a finding that states what a member is.
fn about(member: &Member, kind: Kind, state: &str) -> Finding {
    let name = member.name();
    finding(kind, format!("{name} is {state}")).blaming(&[name]).with_age(since(member.since))
}

/// Describes a member that is temporarily excluded by flap damping (probation). The text states when the
/// member will be considered alive again. It also states how often the member has been declared dead.
pub(crate) fn probation(node: &Cluster, view: &View, name: &str) -> Option<String> {
    let left = view.probation_end(name)?.saturating_duration_since(now()).as_secs();
    let accusations = node.why(name).map(|why| why.accusations).unwrap_or_default();
    let deaths = accusations.iter().filter_map(|(_, outcome)| match outcome {
        AccusationOutcome::Dead(at) => Some(since(*at)),
        _ => None,
    });
    let deaths: Vec<_> = deaths.collect();
    let since = deaths.iter().max().map_or(0, |first| first.as_secs().div_ceil(60));
    let times = deaths.len();
    Some(format!(
        "back but flapping, and will count as alive in {left} s (declared dead {times} times in {since} \
        min)"
    ))
}
