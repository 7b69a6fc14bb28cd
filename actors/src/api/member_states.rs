//! The members that alerts name: those that are dead, flap or are refused, and this node itself.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use memberlist_protocol::membership::{MemberState, Name, View};

use crate::api::handle::HandleNode;
use crate::public_types::JoinState;
use crate::supervisor::lock;

/// The most members that are named in one state: those that entered it last.
const NAMES: usize = 32;

/// The most names that are kept for one state, including members that are not in it any more.
const KNOWN: usize = 256;

/// The longest time between two deaths that may have one cause, and the number of such deaths that
/// makes that likely.
const TOGETHER: Duration = Duration::from_secs(10);
const MANY: usize = 3;

/// The time for which a peer counts as refused. One that looks for its cluster tries again within 10 s.
const REFUSED: Duration = Duration::from_secs(60);

/// The name for all refused peers that are no members: these could send any number of names.
const STRANGER: &str = "a stranger";

/// The names of members by state: 1 while a member is in the state, and 0 afterwards, since an exporter
/// keeps the last value.
pub(crate) type MemberStates = BTreeMap<&'static str, BTreeMap<Name, u64>>;

impl HandleNode {
    /// The states of members as this node sees them now.
    pub(super) fn member_states(&self, view: &View) -> MemberStates {
        let mut states = lock(&self.member_states);
        for names in states.values_mut() {
            if names.len() > KNOWN - NAMES {
                // Members that had left the state in the last metrics already.
                names.retain(|_, is_so| *is_so > 0);
            }
            names.values_mut().for_each(|is_so| *is_so = 0);
        }
        let mut note = |state, name: &Name, is_so: bool| {
            states.entry(state).or_default().insert(name.clone(), is_so.into());
        };

        let (joined, cut_off) = self.own_state(view);
        let local = view.local().id.shared_name();
        note("joined", local, joined);
        note("cut_off", local, cut_off);

        view.on_probation().take(NAMES).for_each(|name| note("flapping", name, true));
        if view.count(MemberState::Dead) > 0 {
            let is_dead = |state, name: &str| state == MemberState::Dead && !view.is_on_probation(name);
            let mut dead: Vec<_> = view.all().filter(|member| is_dead(member.state, member.name())).collect();
            dead.sort_by_key(|member| Reverse(member.since));
            let at_once =
                dead.chunk_by(|late, early| late.since.saturating_duration_since(early.since) <= TOGETHER);
            let states = at_once.flat_map(|members| {
                let state = if members.len() < MANY { "dead" } else { "dead_together" };
                members.iter().map(move |member| (state, member.id.shared_name()))
            });
            states.take(NAMES).for_each(|(state, name)| note(state, name, true));
        }
        for who in self.refused.lately(REFUSED) {
            match who.member(view) {
                Some(member) => note("refused", member.id.shared_name(), true),
                None => note("refused", &STRANGER.into(), true),
            }
        }
        states.clone()
    }

    /// Whether this node has joined, and whether it is cut off. One that has left, or has not tried all seeds yet, is neither.
    fn own_state(&self, view: &View) -> (bool, bool) {
        match self.attempts.state(view) {
            JoinState::Joined => (true, false),
            // The first node of a cluster misses no members, nor does the last one after all others have left.
            JoinState::Alone { failed, was_joined } => {
                let misses = !failed.is_empty() || was_joined && view.count(MemberState::Dead) > 0;
                (!misses, misses)
            }
            JoinState::Unreachable { .. } => (false, true),
            JoinState::Joining | JoinState::Left => (false, false),
        }
    }
}
