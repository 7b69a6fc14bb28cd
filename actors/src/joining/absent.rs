//! The absent members that may return. A change of the key or the label would lock them out.
//!
//! An absent member is in the membership table, or is *missing*: this node knew it before restarting,
//! and has not seen it since. A missing member that had left has the state `Left`. A missing member that
//! was alive has the state `Dead`, but is not reported as dead, because it may have left in the meantime.

use std::sync::Arc;
use std::time::Duration;

use memberlist_protocol::internal::{SortedMap, SortedSet, lock};
use memberlist_protocol::membership::{Member, MemberState, View};

use crate::joining::JoiningNode;
use crate::runtime::now;

/// How long this node expects a member to rejoin after that member has left the cluster. Most members leave
/// in order to restart, and five minutes is enough even for a host reboot.
const RESTART_GRACE_PERIOD: Duration = Duration::from_secs(5 * 60);

/// Returns the dead members, the members that left recently, and the missing members.
pub(crate) fn expected_back(node: &JoiningNode, view: &View) -> Vec<Arc<Member>> {
    let is_expected = |member: &&Arc<Member>| match member.state {
        MemberState::Left => member.id != view.local().id && may_return(node, member),
        state => state == MemberState::Dead,
    };
    let gone = view.all().filter(|member| member.state.is_gone());
    let gone = gone.take(view.count(MemberState::Dead) + view.count(MemberState::Left));
    let mut expected: Vec<_> = gone.filter(is_expected).cloned().collect();
    remove_replaced(&mut expected, view);
    expected.extend(missing(node, view));
    expected
}

/// Returns the missing members, and forgets those that no longer count as missing.
pub(crate) fn missing(node: &JoiningNode, view: &View) -> Vec<Arc<Member>> {
    let mut missing = lock(&node.missing);
    if missing.is_empty() {
        return Vec::new();
    }
    // A member that kept running through a restart of this node has seen what happened to the other members.
    let has_survived = |member: &&Arc<Member>| {
        member.state == MemberState::Dead && view.get(member.name()).is_some_and(|now| now.id == member.id)
    };
    let witnessed: SortedSet<_> = missing.iter().filter(has_survived).map(|member| member.since).collect();
    remove_replaced(&mut missing, view);
    missing.retain(|member| {
        view.get(member.name()).is_none()
            && !(member.state == MemberState::Dead && witnessed.contains(&member.since))
            && may_return(node, member)
    });
    missing.clone()
}

/// Removes the members whose address another member has taken, even if that member has gone since.
fn remove_replaced(members: &mut Vec<Arc<Member>>, view: &View) {
    if members.is_empty() {
        return;
    }
    let recency = |member: &Member| (member.state.is_present(), member.since);
    let mut latest: SortedMap<_, _> = members.iter().map(|member| (member.addr, None)).collect();
    for member in view.all() {
        if let Some(latest) = latest.get_mut(&member.addr) {
            *latest = Some(recency(member)).max(*latest);
        }
    }
    members.retain(|member| latest.get(&member.addr).is_none_or(|latest| *latest <= Some(recency(member))));
}

fn may_return(node: &JoiningNode, member: &Member) -> bool {
    let has_left = member.state == MemberState::Left;
    let limit = if has_left { RESTART_GRACE_PERIOD } else { node.core.config.dead_retention };
    now().saturating_duration_since(member.since) < limit && !node.shared.is_declared_gone(member.name())
}
