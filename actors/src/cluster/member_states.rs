//! Per-member metrics intended for alerting. The metrics report:
//!
//! - the state of the local node;
//! - the members that are dead or flapping;
//! - the peers whose traffic this node is rejecting.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use memberlist_protocol::internal::{lock, sort_by_key};
use memberlist_protocol::membership::{MemberState, Name, View};

use crate::cluster::handle::HandleContext;
use crate::joining::health::{JoinHealth, OddSide};
use crate::runtime::Subject;

/// Maximum number of members that the metrics list per member state, such as dead or flapping. Beyond this
/// limit, the remaining members are omitted. For dead members, the most recent deaths are listed.
const MAX_REPORTED_NAMES: usize = 32;

/// Maximum number of member names whose gauges are kept for each member state, such as dead or flapping. This
/// includes members that are no longer in that state.
const MAX_RETAINED_NAMES: usize = 256;

/// The maximum interval between two member failures that are treated as correlated. A series of at least
/// `MIN_CORRELATED_DEATHS` correlated failures probably has a common cause.
const CORRELATION_INTERVAL: Duration = Duration::from_secs(10);
const MIN_CORRELATED_DEATHS: usize = 3;

/// How long the metrics report a peer as `refused` after this node last rejected the peer's traffic. A
/// joining peer retries within 10 s, so the metrics report such a peer without gaps.
const REFUSAL_WINDOW: Duration = Duration::from_secs(30);

/// The metric label value shared by all rejected senders that are not members. A separate value for each
/// sender could create an unlimited number of time series.
const NON_MEMBER_LABEL: &str = "a stranger";

/// The per-member gauges, keyed by member state (such as dead or flapping) and then by member name. A gauge
/// is 1 while the member is in that state, and 0 afterwards. The gauge is not simply removed, because a
/// metrics exporter would then keep reporting the last value.
pub(super) type MemberGauges = BTreeMap<&'static str, BTreeMap<Name, u64>>;

impl HandleContext {
    /// Updates and returns the gauges that report which members are in each state, such as dead or flapping.
    pub(super) fn update_member_gauges(&self, view: &View) -> MemberGauges {
        let mut gauges = lock(&self.member_gauges);
        reset(&mut gauges);

        let health = self.joining.attempts.health(&self.core, view);
        report_local_node(&mut gauges, view, &health);
        for name in view.flapping().take(MAX_REPORTED_NAMES) {
            raise(&mut gauges, "flapping", name);
        }
        report_dead_members(&mut gauges, view);
        for (peer, is_name_taken) in self.core.refused.recent(REFUSAL_WINDOW) {
            report_refused_peer(&mut gauges, view, &peer, is_name_taken);
        }

        gauges.clone()
    }
}

/// Sets all gauges to 0, and makes room for new names.
fn reset(gauges: &mut MemberGauges) {
    for by_name in gauges.values_mut() {
        let has_room_for_new_names = by_name.len() <= MAX_RETAINED_NAMES - MAX_REPORTED_NAMES;
        if !has_room_for_new_names {
            // Forget the members that the previous snapshot already reported as 0.
            by_name.retain(|_, gauge| *gauge > 0);
        }
        for gauge in by_name.values_mut() {
            *gauge = 0;
        }
    }
}

fn report_local_node(gauges: &mut MemberGauges, view: &View, health: &JoinHealth) {
    let local_name = view.local().id.shared_name();
    set(gauges, "joined", local_name, *health == JoinHealth::Healthy);
    set(gauges, "cut_off", local_name, is_cut_off(health));

    // Peers do not know the name of a refused node that was never a member, so that node reports itself.
    if is_cut_off(health) && matches!(health, JoinHealth::Mismatch { .. }) {
        raise(gauges, "refused", local_name);
    }
}

/// Reports the most recent deaths. A series of correlated deaths has the state `dead_together`.
fn report_dead_members(gauges: &mut MemberGauges, view: &View) {
    if view.count(MemberState::Dead) == 0 {
        return;
    }

    // A member on probation is listed as dead, but is running. It is reported as flapping instead.
    let mut dead: Vec<_> = view
        .all()
        .filter(|member| member.state == MemberState::Dead && !view.is_on_probation(member.name()))
        .collect();
    sort_by_key(&mut dead, |member| Reverse(member.since));

    let all_series = dead.chunk_by(|later, earlier| {
        later.since.saturating_duration_since(earlier.since) <= CORRELATION_INTERVAL
    });

    // A series is classified by its full length, even if only a part of it can be listed.
    let mut names_left = MAX_REPORTED_NAMES;
    for series in all_series {
        let state = if series.len() < MIN_CORRELATED_DEATHS { "dead" } else { "dead_together" };
        for member in series.iter().take(names_left) {
            raise(gauges, state, member.id.shared_name());
        }
        names_left = names_left.saturating_sub(series.len());
    }
}

/// Reports a peer whose traffic this node has rejected. `is_name_taken` means that the cause was a duplicate name.
fn report_refused_peer(gauges: &mut MemberGauges, view: &View, peer: &Subject, is_name_taken: bool) {
    let Some(member) = peer.member(view) else {
        raise(gauges, "refused", &NON_MEMBER_LABEL.into());
        return;
    };
    if !is_name_taken {
        raise(gauges, "refused", member.id.shared_name());
        return;
    }

    // Either name can be the duplicate. A peer at another address has copied the member's name. A peer at the member's
    // address is the member itself, and was refused because it knows a second node under this node's name.
    let is_at_member_address = matches!(peer, Subject::Node(_, addr) if *addr == member.addr);
    let duplicated_id = if is_at_member_address { &view.local().id } else { &member.id };
    raise(gauges, "duplicate_name", duplicated_id.shared_name());
}

/// Sets a gauge to 1.
fn raise(gauges: &mut MemberGauges, state: &'static str, name: &Name) {
    set(gauges, state, name, true);
}

fn set(gauges: &mut MemberGauges, state: &'static str, name: &Name, is_active: bool) {
    gauges.entry(state).or_default().insert(name.clone(), u64::from(is_active));
}

/// Returns whether this node is outside its cluster, and the fault may be on its side. If a single seed refuses a
/// majority, the nodes of that majority are not cut off.
fn is_cut_off(health: &JoinHealth) -> bool {
    match health {
        JoinHealth::Healthy | JoinHealth::Starting | JoinHealth::Left => false,
        // The *odd side* is the one whose settings are probably wrong.
        JoinHealth::Mismatch { odd_side, .. } => *odd_side != OddSide::Other,
        _ => true,
    }
}
