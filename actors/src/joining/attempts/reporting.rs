//! Presents the [`Decision`] whether the node has found its cluster: as a [`JoinState`], as events, and in the log.
//!
//! The state also shows whether the node is *unreachable*, which means that peers have failed to dial it, or that their
//! probes do not arrive. An [`Accusation`] holds the evidence for that.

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
use crate::joining::discover::pace::max_pause_while_alone;
use crate::public_types::display::Unreachable;
use crate::public_types::{JoinState, NodeEvent};
use crate::runtime::{Core, LogLine, log};

/// The history of the join state.
#[derive(Default)]
pub(super) struct JoinHistory {
    /// The state that was last published, without regard to reachability.
    state: Option<JoinState>,
    /// The reachability that was last published.
    is_unreachable: bool,
    /// Evidence that the probes of peers do not reach this node.
    missing_probes: Option<Accusation>,
    /// Whether the node has ever had a peer, even one that was still searching.
    had_peers: bool,
    /// Whether the state has ever been [`JoinState::Joined`].
    pub(super) was_joined: bool,
    /// Whether the node is alone because all of its peers have left. No peer can then have declared it dead.
    pub(super) have_all_left: bool,
    logged_notices: SortedSet<Notice>,
}

impl JoinHistory {
    pub(super) fn is_joined(&self) -> bool {
        self.state == Some(JoinState::Joined)
    }
}

impl Attempts {
    pub(crate) fn state(&self, view: &View) -> JoinState {
        let state = self.lock_and_decide();
        match state.unreachability() {
            Some(why) if !view.local().state.is_gone() => JoinState::Unreachable { why },
            _ => state.join_state(view),
        }
    }

    /// Records that no probe reaches this node. Pass `None` when probes arrive again.
    pub(crate) fn set_missing_probes(&self, core: &Core, evidence: Option<Accusation>) {
        lock(&self.state).history.missing_probes = evidence;
        self.publish_reachability(core);
    }

    /// Forgets the missing probes without an event, because no node probes a node that has left.
    pub(crate) fn forget_missing_probes(&self) {
        let mut state = lock(&self.state);
        state.history.missing_probes = None;
        state.history.is_unreachable = state.unreachability().is_some();
    }

    /// Takes account of the members in `view`, and reports the changes of the join state to subscribers and to the log.
    /// Also begins or ends the node's [withdrawal](Self::update_withdrawal).
    pub(crate) fn publish(&self, shared: &NodeShared, view: &View) {
        let mut state = lock(&self.state);
        let has_peers = view.alive_count() > 1 && !view.local().state.is_gone();
        // Fast path, because this function runs after every membership event, even in a large cluster.
        if has_peers && state.history.is_joined() {
            return;
        }

        // The first peer counts as contact with the cluster, even if the decision takes longer.
        if has_peers && !state.history.had_peers {
            state.history.had_peers = true;
            shared.core.record_contact(view.alive_count());
        }
        // Without a seed source, `seeds` holds the results of the latest explicit join. Any peer makes up for its
        // failure.
        if has_peers && !state.has_seeds() {
            state.knowledge.seeds.clear();
        }
        drop(state);

        // Each step takes the lock again, and releases it before it logs or notifies.
        self.update_withdrawal(shared);
        self.publish_reachability(&shared.core);
        self.log_notice(&shared.core, view);
        self.publish_join_state(&shared.core, view);
    }

    /// Lets peers declare this node dead for as long as the running cluster cannot dial it.
    fn update_withdrawal(&self, shared: &NodeShared) {
        let state = self.lock_and_decide();
        let is_withdrawn = state.decision == Decision::Refused
            && state.knowledge.is_undialable()
            && state.knowledge.has_peer(PeerStatus::WasReady);
        let was_withdrawn = self.is_withdrawn.swap(is_withdrawn, Relaxed);
        drop(state);

        if was_withdrawn && !is_withdrawn {
            // Peers may list this node as dead by now. An empty update raises the incarnation, which overrides that. If
            // the inbox is full, the next push/pull leads to a refutation.
            let (responder, _) = oneshot::channel();
            let empty_update = ToState::Update { update: Box::default(), responder };
            let _ = shared.mailboxes.state.command(empty_update);
        }
    }

    fn publish_reachability(&self, core: &Core) {
        let mut state = self.lock_and_decide();
        let evidence = state.unreachability();
        let is_unreachable = evidence.is_some();
        if is_unreachable == state.history.is_unreachable {
            return;
        }
        state.history.is_unreachable = is_unreachable;
        drop(state);

        if let Some(evidence) = evidence {
            log!(
                core, LogLine::Unreachable, warn[Unreachable], addr = %core.view().local().addr,
                "this node is unreachable: {}; check the advertised address and that UDP and TCP traffic can reach it, \
                    and that it has the current key and label",
                Unreachable(&evidence)
            );
            core.node_events.publish(&NodeEvent::Unreachable { why: evidence });
        } else {
            log!(core, LogLine::Reachable, info, "this node is reachable again");
            core.node_events.publish(&NodeEvent::Reachable);
        }
    }

    /// Logs why the start is slow, unless that reason has been logged before.
    fn log_notice(&self, core: &Core, view: &View) {
        let uptime = Duration::from_millis(core.clock.read());
        if uptime < SLOW_START_THRESHOLD || view.local().state.is_gone() {
            return;
        }

        let mut state = self.lock_and_decide();
        let health = state.health(core, view);
        let Some(notice) = Notice::of(state.decision, &state.knowledge, &health, view) else { return };
        // The notices explain only the first start.
        if state.history.was_joined {
            return;
        }

        let is_new = state.history.logged_notices.insert(notice);
        if is_new {
            let join_state = state.join_state(view);
            drop(state);
            notice.log(core, &join_state, &health);
        }
    }

    /// Records the join state in the history, and publishes it if it has changed.
    fn publish_join_state(&self, core: &Core, view: &View) {
        let mut state = self.lock_and_decide();
        // A peer's report that is due may be about to end the search.
        if state.is_searching() && state.knowledge.awaits_report {
            return;
        }

        let join_state = state.join_state(view);
        let previous = state.history.state.replace(join_state.clone());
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
                let has_lost_peers = previous == Some(JoinState::Joined);
                if has_lost_peers && view.count(MemberState::Dead) == 0 {
                    state.history.have_all_left = true;
                }
                drop(state);
                if has_lost_peers {
                    log_left_alone(core, view, self.has_seeds());
                }
                core.node_events.publish(&NodeEvent::Alone { failed });
            }
            JoinState::Joining | JoinState::Unreachable { .. } | JoinState::Left => {}
        }
    }
}

impl AttemptsState {
    /// Records that the node has joined its cluster, which ends its search.
    fn note_join(&mut self, core: &Core, members: usize) {
        // The errors of the searches would be misleading if the node became isolated later.
        self.searches.clear();
        self.history.was_joined = true;
        self.knowledge.is_bootstrapped = false;

        // The time spent joining, or alone after all peers had left, is not a loss of contact.
        if self.history.have_all_left {
            self.history.have_all_left = false;
            core.contact.forget();
        }
        core.record_contact(members);
    }

    /// Returns the evidence that peers cannot reach this node, if there is any.
    pub(super) fn unreachability(&self) -> Option<Accusation> {
        if self.decision == Decision::Refused && self.knowledge.is_undialable() {
            return self.reports.failed_dials();
        }
        self.history.missing_probes.clone()
    }

    fn join_state(&self, view: &View) -> JoinState {
        if view.local().state.is_gone() {
            return JoinState::Left;
        }
        let Decision::Found(basis) = self.decision else { return self.unready_state() };
        if view.alive_count() > 1 {
            return JoinState::Joined;
        }

        // The node is ready, but alone. `Alone` counts as ready only if no seed has failed, or if `was_joined` is set.
        // So unless the node is the first of its cluster, that flag is set even if the node has never joined.
        let failed: Vec<_> = self.all_results().flat_map(|result| result.failed_seeds.clone()).collect();
        let is_first_node = matches!(basis, Basis::NoSeeds | Basis::MostSeeds)
            && failed.is_empty()
            && !self.knowledge.is_bootstrapped
            && !self.searches.contains_key(&JoinRequester::REJOIN_FILE);
        JoinState::Alone { failed, was_joined: self.history.was_joined || !is_first_node }
    }

    /// Returns the state of a node that has not found its cluster. That is `Joining` while the outcome is still open,
    /// and otherwise `Alone` with the errors that keep the node from joining.
    fn unready_state(&self) -> JoinState {
        // A report that is due keeps the node in `Joining`, but does not return it there from `Alone`.
        let awaits_first_report =
            self.knowledge.awaits_report && self.history.state == Some(JoinState::Joining);
        if self.knowledge.has_untried_source || awaits_first_report || self.is_founding() {
            return JoinState::Joining;
        }

        let mut failed: Vec<_> = self.all_results().flat_map(|result| result.obstacles()).collect();
        // If a seed refuses this node itself, the list already has that more direct reason.
        if let Some(refused_peer) = self.reports.refused_peer()
            && !self.knowledge.has_contact(Contact::Refuses)
        {
            failed.push(refused_peer);
        }

        // `Alone` with an empty list would mean that the node is ready.
        if failed.is_empty() { JoinState::Joining } else { JoinState::Alone { failed, was_joined: false } }
    }
}

fn log_left_alone(core: &Core, view: &View, has_seeds: bool) {
    let dead = view.count(MemberState::Dead);
    let left = view.count(MemberState::Left);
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

    let fate = match left {
        0 => format!("are dead ({dead})"),
        left => format!("have left ({left}) or are dead ({dead})"),
    };
    log!(core, LogLine::LeftAlone, warn, dead, left, "node is alone: all peers {fate}; retrying {retries}");
}

/// Describes what a node without peers keeps dialling, and how often.
fn describe_retries(core: &Core, has_dead_members: bool, has_seeds: bool) -> String {
    let heal_interval = core.config.heal_interval;
    let search_interval = max_pause_while_alone(core.config.discover_interval);
    let retries_dead_members = has_dead_members && !heal_interval.is_zero();
    match (retries_dead_members, has_seeds) {
        (true, true) => format!("dead members every {heal_interval:?} and seeds every {search_interval:?}"),
        (true, false) => format!("dead members every {heal_interval:?}"),
        (false, true) => format!("seeds every {search_interval:?}"),
        (false, false) => "nothing".to_owned(),
    }
}
