//! Presents the decision as a `JoinState`, as events, and in the log.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use memberlist_protocol::internal::{SortedSet, lock};
use memberlist_protocol::membership::{Accusation, MemberState, View};
use tokio::sync::oneshot;

use super::notices::Notice;
use super::{Attempts, AttemptsState, JoinRequester, SLOW_START_THRESHOLD};
use crate::context::NodeShared;
use crate::context::actor_messages::ToState;
use crate::joining::decision::{Basis, Contact, Decision, PeerStatus};
use crate::joining::discover::pace::pause_alone;
use crate::public_types::display::Unreachable;
use crate::public_types::{JoinState, NodeEvent};
use crate::runtime::{Core, LogLine, log};

/// The history of the join state.
#[derive(Default)]
pub(super) struct JoinHistory {
    /// The state that was last published, without regard to reachability.
    state: Option<JoinState>,
    is_unreachable: bool,
    /// Evidence that the probes of peers do not reach this node.
    missing_probes: Option<Accusation>,
    had_peers: bool,
    pub(super) was_joined: bool,
    /// Whether the node is alone because all of its peers have left. No peer can then have declared it dead.
    pub(super) have_all_left: bool,
    notices: SortedSet<Notice>,
}

impl JoinHistory {
    pub(super) fn is_joined(&self) -> bool {
        self.state == Some(JoinState::Joined)
    }
}

impl Attempts {
    pub(crate) fn state(&self, view: &View) -> JoinState {
        let state = self.current();
        match state.unreachable() {
            Some(why) if !view.local().state.is_gone() => JoinState::Unreachable { why },
            _ => state.join_state(view),
        }
    }

    /// Records that no probe reaches this node. Pass `None` when probes arrive again.
    pub(crate) fn set_missing_probes(&self, core: &Core, why: Option<Accusation>) {
        lock(&self.state).reported.missing_probes = why;
        self.publish_reachability(core);
    }

    /// Forgets the missing probes without an event, because no node probes a node that has left.
    pub(crate) fn forget_missing_probes(&self) {
        let mut state = lock(&self.state);
        state.reported.missing_probes = None;
        state.reported.is_unreachable = state.unreachable().is_some();
    }

    /// Reports the changes of the join state to subscribers and to the log.
    pub(crate) fn publish(&self, shared: &NodeShared, view: &View) {
        let mut state = lock(&self.state);
        let has_peers = view.alive_count() > 1 && !view.local().state.is_gone();
        // Fast path, because this function runs after every membership event, even in a large cluster.
        if has_peers && state.reported.is_joined() {
            return;
        }
        // The first peer is a contact, even if the decision takes longer.
        if has_peers && !std::mem::replace(&mut state.reported.had_peers, true) {
            shared.core.record_contact(view.alive_count());
        }
        // Without seeds, any peer makes up for a failed explicit join.
        if has_peers && !state.has_seeds() {
            state.known.seeds.clear();
        }
        drop(state);

        self.update_withdrawal(shared);
        self.publish_reachability(&shared.core);
        self.log_notice(&shared.core, view);
        self.publish_join_state(&shared.core, view);
    }

    fn update_withdrawal(&self, shared: &NodeShared) {
        let state = self.current();
        let withdraws = state.decision == Decision::Refused
            && state.known.is_undialable()
            && state.known.has_peer(PeerStatus::WasReady);
        let was_withdrawn = self.is_withdrawn.swap(withdraws, Relaxed);
        drop(state);

        if was_withdrawn && !withdraws {
            // An update raises the incarnation. If the inbox is full, the next push/pull leads to a refutation.
            let (reply, _) = oneshot::channel();
            let _ = shared.mailboxes.state.command(ToState::Update { update: Box::default(), reply });
        }
    }

    fn publish_reachability(&self, core: &Core) {
        let mut state = self.current();
        let why = state.unreachable();
        if std::mem::replace(&mut state.reported.is_unreachable, why.is_some()) == why.is_some() {
            return;
        }
        drop(state);

        let Some(why) = why else {
            log!(core, LogLine::Reachable, info, "this node is reachable again");
            core.node_events.publish(&NodeEvent::Reachable);
            return;
        };
        log!(
            core, LogLine::Unreachable, warn[Unreachable], addr = %core.view().local().addr,
            "this node is unreachable: {}; check the advertised address and that UDP and TCP traffic can reach it, \
                and that it has the current key and label",
            Unreachable(&why)
        );
        core.node_events.publish(&NodeEvent::Unreachable { why });
    }

    fn log_notice(&self, core: &Core, view: &View) {
        if Duration::from_millis(core.clock.read()) < SLOW_START_THRESHOLD || view.local().state.is_gone() {
            return;
        }

        let mut state = self.current();
        let health = state.health(core, view);
        let notice = Notice::of(state.decision, &state.known, &health, view);
        if let Some(notice) = notice
            && !state.reported.was_joined
            && state.reported.notices.insert(notice)
        {
            let join_state = state.join_state(view);
            drop(state);
            notice.log(core, &join_state, &health);
        }
    }

    fn publish_join_state(&self, core: &Core, view: &View) {
        let mut state = self.current();
        // The report may be about to end the search.
        if state.is_searching() && state.known.awaits_report {
            return;
        }

        let join_state = state.join_state(view);
        let previous = state.reported.state.replace(join_state.clone());
        if previous.as_ref() == Some(&join_state) {
            return;
        }
        if join_state.is_ready() {
            core.is_established.store(true, Relaxed);
        }

        match join_state {
            JoinState::Joined => {
                let members = view.alive_count();
                state.note_join(core, members);
                drop(state);
                log!(core, LogLine::Joined, info, members, "the node has joined its cluster");
                core.node_events.publish(&NodeEvent::Joined { members });
            }
            JoinState::Alone { failed, .. } => {
                let is_left_alone = previous == Some(JoinState::Joined);
                state.reported.have_all_left |= is_left_alone && view.count(MemberState::Dead) == 0;
                drop(state);
                if is_left_alone {
                    log_left_alone(core, view, self.has_seeds());
                }
                core.node_events.publish(&NodeEvent::Alone { failed });
            }
            JoinState::Joining | JoinState::Unreachable { .. } | JoinState::Left => {}
        }
    }
}

impl AttemptsState {
    fn note_join(&mut self, core: &Core, members: usize) {
        // The errors would be misleading if the node became isolated later.
        self.results.clear();
        self.reported.was_joined = true;
        self.known.is_bootstrapped = false;

        // The time spent joining, or alone after all peers had left, is not a loss of contact.
        if std::mem::take(&mut self.reported.have_all_left) {
            core.contact.forget();
        }
        core.record_contact(members);
    }

    pub(super) fn unreachable(&self) -> Option<Accusation> {
        if self.decision == Decision::Refused && self.known.is_undialable() {
            return self.reports.failed_dials();
        }
        self.reported.missing_probes.clone()
    }

    fn join_state(&self, view: &View) -> JoinState {
        if view.local().state.is_gone() {
            return JoinState::Left;
        }
        let Decision::Found(basis) = self.decision else { return self.unready_state() };
        if view.alive_count() > 1 {
            return JoinState::Joined;
        }

        let failed: Vec<_> = self.results.values().flat_map(|(result, _)| result.failed.clone()).collect();
        let is_first_node = matches!(basis, Basis::NoSeeds | Basis::MostSeeds)
            && failed.is_empty()
            && !self.known.is_bootstrapped
            && !self.results.contains_key(&JoinRequester::REJOIN_FILE);
        JoinState::Alone { failed, was_joined: self.reported.was_joined || !is_first_node }
    }

    fn unready_state(&self) -> JoinState {
        let is_in_first_attempt = self.known.has_untried_source
            || self.known.awaits_report && self.reported.state == Some(JoinState::Joining);
        if is_in_first_attempt || self.is_founding() {
            return JoinState::Joining;
        }

        let mut failed: Vec<_> = self.results.values().flat_map(|(result, _)| result.obstacles()).collect();
        failed.extend(self.reports.refused_peer().filter(|_| !self.known.has_contact(Contact::Refuses)));
        // An empty list would mean "ready".
        if failed.is_empty() { JoinState::Joining } else { JoinState::Alone { failed, was_joined: false } }
    }
}

fn log_left_alone(core: &Core, view: &View, has_seeds: bool) {
    let [dead, left] = [MemberState::Dead, MemberState::Left].map(|state| view.count(state));
    let retries = describe_retries(core, dead > 0, has_seeds);
    if dead == 0 {
        log!(
            core,
            LogLine::LastMember,
            info,
            dead,
            left,
            "node is alone: all peers have left ({left}); retrying {retries}"
        );
        return;
    }

    let gone = match left {
        0 => format!("are dead ({dead})"),
        left => format!("have left ({left}) or are dead ({dead})"),
    };
    log!(core, LogLine::LeftAlone, warn, dead, left, "node is alone: all peers {gone}; retrying {retries}");
}

fn describe_retries(core: &Core, dead: bool, searches: bool) -> String {
    let heal = core.config.heal_interval;
    let seeds = pause_alone(core.config.discover_interval);
    match (dead && !heal.is_zero(), searches) {
        (true, true) => format!("dead members every {heal:?} and seeds every {seeds:?}"),
        (true, false) => format!("dead members every {heal:?}"),
        (false, true) => format!("seeds every {seeds:?}"),
        (false, false) => "nothing".to_owned(),
    }
}
