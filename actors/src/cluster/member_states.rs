//! Per-member metrics intended for alerting. The metrics report:
//!
//! - the state of the local node;
//! - the members that are dead or flapping;
//! - the peers whose traffic this node is rejecting.

use std::cmp::Reverse;
use std::time::Duration;

use memberlist_protocol::internal::{lock, sort_by_key};
use memberlist_protocol::membership::{MemberState, Name, View};

use crate::cluster::handle::{HandleNode, MemberStates};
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

impl HandleNode {
    /// Updates and returns the gauges that report which members are in each state, such as dead or flapping.
    pub(super) fn member_states(&self, view: &View) -> MemberStates {
        let mut states = lock(&self.member_states);
        for names in states.values_mut() {
            if names.len() > MAX_RETAINED_NAMES - MAX_REPORTED_NAMES {
                // Forget the members that the previous snapshot already reported as 0.
                names.retain(|_, is_active| *is_active > 0);
            }
            names.values_mut().for_each(|is_active| *is_active = 0);
        }
        let mut note = |state, name: &Name, is_active: bool| {
            states.entry(state).or_default().insert(name.clone(), is_active.into());
        };

        let health = self.joining.attempts.health(&self.core, view);
        let local = view.local().id.shared_name();
        note("joined", local, health == JoinHealth::Healthy);
        note("cut_off", local, is_cut_off(&health));
        // Peers do not know the name of a refused node that was never a member.
        if is_cut_off(&health) && matches!(health, JoinHealth::Mismatch { .. }) {
            note("refused", local, true);
        }

        view.flapping().take(MAX_REPORTED_NAMES).for_each(|name| note("flapping", name, true));
        if view.count(MemberState::Dead) > 0 {
            let is_dead = |state, name: &str| state == MemberState::Dead && !view.is_on_probation(name);
            let mut dead: Vec<_> = view.all().filter(|member| is_dead(member.state, member.name())).collect();
            sort_by_key(&mut dead, |member| Reverse(member.since));
            let correlated = dead.chunk_by(|late, early| {
                late.since.saturating_duration_since(early.since) <= CORRELATION_INTERVAL
            });
            let states = correlated.flat_map(|members| {
                let state = if members.len() < MIN_CORRELATED_DEATHS { "dead" } else { "dead_together" };
                members.iter().map(move |member| (state, member.id.shared_name()))
            });
            states.take(MAX_REPORTED_NAMES).for_each(|(state, name)| note(state, name, true));
        }
        for (who, is_name_taken) in self.core.refused.lately(REFUSAL_WINDOW) {
            match who.member(view) {
                // Such a peer has its own name, but knows a second node under this node's name.
                Some(member) if is_name_taken && matches!(who, Subject::Node(_, at) if at == member.addr) => {
                    note("duplicate_name", local, true);
                }
                Some(member) if is_name_taken => note("duplicate_name", member.id.shared_name(), true),
                Some(member) => note("refused", member.id.shared_name(), true),
                None => note("refused", &NON_MEMBER_LABEL.into(), true),
            }
        }
        states.clone()
    }
}

/// Returns whether this node is the one to look at. A majority that a single seed refuses is not.
fn is_cut_off(health: &JoinHealth) -> bool {
    match health {
        JoinHealth::Healthy | JoinHealth::Starting | JoinHealth::Left => false,
        JoinHealth::Mismatch { odd_side, .. } => *odd_side != OddSide::Other,
        _ => true,
    }
}
