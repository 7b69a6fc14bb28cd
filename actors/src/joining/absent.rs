//! Lists the absent members that may return. A change of the cluster's key or label would lock them out.
//!
//! An absent member is in the membership table, or is *missing*: this node knew it before restarting,
//! and has not seen it since. A missing member that had left has the state `Left`. A missing member that
//! was alive has the state `Dead`, but is not reported as dead, because it may have left in the meantime.
//!
//! Before a key or label change, the CLI asks all members whom they expect back. If the whole cluster crashed, a
//! member that has not returned counts as absent for `dead_retention`, although `memberlist status` does not report
//! it. That does not work in a cluster of more than 256 members, because of the size of the peer file. After a
//! graceful stop of the whole cluster, the usual five minutes apply.

use std::sync::Arc;
use std::time::{Duration, Instant};

use memberlist_protocol::internal::{SortedMap, SortedSet, lock};
use memberlist_protocol::membership::{Member, MemberState, View};

use crate::joining::JoiningContext;
use crate::runtime::now;

/// How long this node expects a member to rejoin after that member has left the cluster. Most members leave
/// in order to restart, and five minutes is enough even for a host reboot.
const RESTART_GRACE_PERIOD: Duration = Duration::from_secs(5 * 60);

/// Returns the dead members, the members that left recently, and the missing members.
pub(crate) fn expected_back(node: &JoiningContext, view: &View) -> Vec<Arc<Member>> {
    // `take` ends the scan of the table after the last member that is gone.
    let gone_count = view.count(MemberState::Dead) + view.count(MemberState::Left);
    let gone_members = view.all().filter(|member| member.state.is_gone()).take(gone_count);

    let mut expected = Vec::new();
    for member in gone_members {
        let is_expected = match member.state {
            MemberState::Left => member.id != view.local().id && may_return(node, member),
            // A dead member is expected for as long as the table keeps it.
            state => state == MemberState::Dead,
        };
        if is_expected {
            expected.push(member.clone());
        }
    }

    remove_replaced(&mut expected, view);
    expected.extend(missing(node, view));
    expected
}

/// Returns the missing members, and forgets those that no longer count as missing.
pub(crate) fn missing(node: &JoiningContext, view: &View) -> Vec<Arc<Member>> {
    let mut missing = lock(&node.missing);
    if missing.is_empty() {
        return Vec::new();
    }

    // A *survivor* has kept running through a restart of this node. It knows what happened to the others that were
    // alive before that restart, so they are no longer missing. Their common `since` identifies the restart. The
    // survivors are found first, because they are in the table and are therefore removed below.
    let survivors = missing.iter().filter(|member| has_kept_running(member, view));
    let survived_restarts: SortedSet<_> = survivors.map(|member| member.since).collect();

    remove_replaced(&mut missing, view);
    missing.retain(|member| {
        let is_in_table = view.get(member.name()).is_some();
        let is_known_to_survivor =
            was_alive_before_restart(member) && survived_restarts.contains(&member.since);
        !is_in_table && !is_known_to_survivor && may_return(node, member)
    });
    missing.clone()
}

/// Returns whether a missing member was alive before this node's restart, and the same instance is in the table again.
fn has_kept_running(missing_member: &Member, view: &View) -> bool {
    was_alive_before_restart(missing_member)
        && view.get(missing_member.name()).is_some_and(|current| current.id == missing_member.id)
}

/// For a missing member, the state `Dead` only means that it had not left.
fn was_alive_before_restart(missing_member: &Member) -> bool {
    missing_member.state == MemberState::Dead
}

/// Removes the members whose address another member has taken, even if that member has gone since.
fn remove_replaced(members: &mut Vec<Arc<Member>>, view: &View) {
    if members.is_empty() {
        return;
    }

    // Find the most recent member of the table at each address. `None` means that the table has no member there.
    let mut newest_by_addr: SortedMap<_, Option<Recency>> =
        members.iter().map(|member| (member.addr, None)).collect();
    for member in view.all() {
        let recency = Recency::of(member);
        if let Some(newest) = newest_by_addr.get_mut(&member.addr)
            && newest.is_none_or(|newest| recency > newest)
        {
            *newest = Some(recency);
        }
    }

    members.retain(|member| {
        let newest = newest_by_addr.get(&member.addr).copied().flatten();
        let is_replaced = newest.is_some_and(|newest| newest > Recency::of(member));
        !is_replaced
    });
}

/// Orders the members that have had one address. A live member is more recent than any member that is gone. Otherwise,
/// the later change of state decides.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Recency {
    is_present: bool,
    since: Instant,
}

impl Recency {
    fn of(member: &Member) -> Self {
        Self { is_present: member.state.is_present(), since: member.since }
    }
}

/// Returns whether an absent member is still expected. An operator can declare earlier that it is gone for good.
fn may_return(node: &JoiningContext, member: &Member) -> bool {
    let has_left = member.state == MemberState::Left;
    let max_absence = if has_left { RESTART_GRACE_PERIOD } else { node.core.config.dead_retention };
    let absence = now().saturating_duration_since(member.since);
    absence < max_absence && !node.shared.is_declared_gone(member.name())
}
