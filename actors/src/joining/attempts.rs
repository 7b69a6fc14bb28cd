//! The results of the attempts to join: whether a node has found its cluster, and if not, the reasons.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use memberlist_protocol::membership::{Accusation, MemberState, View};

use crate::joining::discover::pace::pause_alone;
use crate::public_types::{JoinError, JoinState, NodeEvent, Refusal};
use crate::runtime::{Core, LogLine, log, now};
use crate::supervisor::lock;

/// The time in which a restarted node has found the members of its last run, if any is there. It is longer than the longest
/// pause between two searches, so that nodes which were all restarted at once find each other first.
const SEARCHED: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum JoinRequester {
    /// The program. Each address is tried, and a node that has left comes back.
    Program,
    /// A source with fixed seeds. The addresses of present members are skipped.
    Source(usize),
    /// A source whose seeds may change. They are not remembered, but asked for again.
    Changing(usize),
}

#[derive(Default)]
pub(crate) struct Attempts(Mutex<AttemptsState>);

#[derive(Default)]
struct AttemptsState {
    searches: bool,
    untried: BTreeSet<JoinRequester>,
    failed: BTreeMap<JoinRequester, Vec<(String, JoinError)>>,
    /// True if any seed was reached, or is a member, or there was none to look for.
    found: bool,
    was_joined: bool,
    /// The start of the search for the members of the node's last run, if there were any.
    looks_for_last_run: Option<Instant>,
    /// The last state that subscribers know.
    reported: Option<JoinState>,
    /// The reason why no member reaches the node, if that is so.
    unreachable: Option<Accusation>,
}

impl Attempts {
    /// Adds a source of seeds.
    pub(crate) fn add_source(&self, requester: JoinRequester) {
        let mut inner = lock(&self.0);
        inner.searches = true;
        inner.untried.insert(requester);
    }

    /// Returns true if any source of seeds is configured. The members in a membership snapshot count as a source.
    pub(crate) fn has_seeds(&self) -> bool {
        lock(&self.0).searches
    }

    /// Notes that the node looks for members that it knew before a restart.
    pub(crate) fn look_for_last_run(&self) {
        lock(&self.0).looks_for_last_run = Some(now());
    }

    /// True if the node has seeds and has not found any of them yet: the members that it sees are not the cluster
    /// that it looks for.
    pub(crate) fn is_searching(&self) -> bool {
        lock(&self.0).is_searching()
    }

    /// Records whether a seed was found, and which ones failed, and publishes the new state of joining.
    pub(crate) fn record(
        &self,
        core: &Core,
        requester: JoinRequester,
        found: bool,
        failed: Vec<(String, JoinError)>,
    ) {
        let mut inner = lock(&self.0);
        inner.found |= found;
        inner.untried.remove(&requester);
        inner.failed.insert(requester, failed);
        drop(inner);
        self.publish(core, &core.view());
    }

    pub(crate) fn state(&self, view: &View) -> JoinState {
        let inner = lock(&self.0);
        match &inner.unreachable {
            Some(why) if !view.local().state.is_gone() => JoinState::Unreachable { why: why.clone() },
            _ => inner.state(view),
        }
    }

    /// Sets the reason why no member reaches the node; `None` if one does.
    pub(crate) fn set_unreachable(&self, why: Option<Accusation>) {
        lock(&self.0).unreachable = why;
    }

    /// Sends subscribers an event if the state of joining has changed.
    pub(crate) fn publish(&self, core: &Core, view: &View) {
        let mut inner = lock(&self.0);
        // The quick exit, because this is called after each event of a large cluster.
        if inner.reported == Some(JoinState::Joined)
            && view.alive_count() > 1
            && !view.local().state.is_gone()
        {
            return;
        }
        let state = inner.state(view);
        if inner.reported.as_ref() == Some(&state) {
            return;
        }
        let event = match &state {
            JoinState::Joined => {
                // They would not explain why the node is alone again later.
                inner.failed.clear();
                inner.was_joined = true;
                // The time that it was alone does not count as a loss of contact.
                core.record_contact(view.alive_count());
                Some(NodeEvent::Joined { members: view.alive_count() })
            }
            JoinState::Alone { failed, .. } => Some(NodeEvent::Alone { failed: failed.clone() }),
            // NodeState sends that event itself.
            JoinState::Unreachable { .. } => None,
            JoinState::Joining | JoinState::Left => None,
        };
        // No warning for a node that is still alone, for another reason.
        let is_left_alone =
            matches!(state, JoinState::Alone { .. }) && inner.reported == Some(JoinState::Joined);
        let searches = inner.searches;
        inner.reported = Some(state);
        drop(inner);
        if is_left_alone {
            let [dead, left] = [MemberState::Dead, MemberState::Left].map(|state| view.count(state));
            let looking = looks_for(core, dead > 0, searches);
            let gone = match (dead, left) {
                (0, left) => format!("have left ({left})"),
                (dead, 0) => format!("are dead ({dead})"),
                (dead, left) => format!("have left ({left}) or are dead ({dead})"),
            };
            log!(
                core,
                LogLine::LeftAlone,
                warn,
                dead,
                left,
                "alone: all others {gone}; looking for {looking}"
            );
        }
        if let Some(event) = event {
            core.node_events.publish(&event);
        }
    }
}

impl AttemptsState {
    fn is_searching(&self) -> bool {
        self.searches && !self.found && !self.was_joined()
    }

    /// True if the node has seen others, in this run or in its last one: a restart changes nothing for
    /// the last node of a cluster. If others answer and refuse this node, it is not the last one.
    fn was_joined(&self) -> bool {
        let is_silent = |error: &JoinError| {
            matches!(
                error,
                JoinError::Unreachable(..)
                    | JoinError::Timeout
                    | JoinError::Resolve(_)
                    | JoinError::Source(_)
                    | JoinError::Refused(Refusal::NotMe)
            )
        };
        let is_last = |start| {
            now().saturating_duration_since(start) >= SEARCHED
                && self.failed.values().flatten().all(|(_, error)| is_silent(error))
        };
        self.was_joined || self.looks_for_last_run.is_some_and(is_last)
    }

    fn state(&self, view: &View) -> JoinState {
        if view.local().state.is_gone() {
            JoinState::Left
        } else if view.alive_count() > 1 && !self.is_searching() {
            JoinState::Joined
        } else if !self.untried.is_empty() && self.is_searching() {
            JoinState::Joining
        } else {
            let failed = self.failed.values().flatten().cloned().collect();
            JoinState::Alone { failed, was_joined: self.was_joined() }
        }
    }
}

fn looks_for(core: &Core, dead: bool, searches: bool) -> String {
    let (heal, seeds) = (core.config.heal_interval, pause_alone(core.config.discover_interval));
    match (dead && !heal.is_zero(), searches) {
        (true, true) => format!("the dead every {heal:?}, and for its seeds every {seeds:?}"),
        (true, false) => format!("the dead every {heal:?}"),
        (false, true) => format!("its seeds every {seeds:?}"),
        (false, false) => "nobody".to_owned(),
    }
}
