//! Merges the membership states that peers send during a push/pull.
//!
//! A peer's state is first checked, and then queued. Each turn of the NodeState actor merges one batch of records
//! from the queue, so that the actor stays responsive.
//!
//! Throughout this module, `is_admitted` means that the application has already admitted the peer as a member.
//! `transport::push_pull` explains tentative joins.

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use memberlist_protocol::membership::table::{Change, UpdateDropReason};
use memberlist_protocol::membership::{MemberState, NodeId};
use memberlist_protocol::sync::{differences, push_pull};
use memberlist_protocol::wire::message::{Alive, Remembered};
use memberlist_protocol::wire::state::{OwnBytes, Question, Refusal, State};

use super::{MembershipState, NodeState, UpdateSource};
use crate::context::actor_messages::PushPull;
use crate::metrics::DropReason;
use crate::runtime::{ResponseSender, now};

/// Number of member records that are merged before the actor yields. A batch of this size takes about a
/// millisecond.
const RECORDS_PER_TURN: usize = 1024;

/// The size limit of the merge queue, as a multiple of `max_state_size`.
const MAX_QUEUED_STATES: usize = 4;

/// A peer's membership state that is being merged into the local table.
pub(super) struct PendingMerge {
    peer_state: Box<State>,
    /// The ID of the peer that sent the state, if the application has already admitted that peer.
    admitted_peer: Option<NodeId>,
    table_before: TableSummary,
    /// `None` if the peer initiated the push/pull.
    outbound: Option<OutboundPushPull>,
}

/// A push/pull that this node has initiated.
pub(super) struct OutboundPushPull {
    pub(super) reason: PushPull,
    /// The time from the dial until the peer's state was ready to be merged.
    pub(super) elapsed_millis: u32,
    /// Receives the peer's ID when the merge has finished.
    pub(super) responder: ResponseSender<Result<NodeId, Refusal>>,
}

/// Properties of the local table that show what a merge has changed.
struct TableSummary {
    member_count: usize,
    /// The digest of the live members.
    digest: u32,
    version: u64,
}

impl MembershipState {
    /// Queues a peer's membership state to be merged into the local table.
    fn queue_merge(&mut self, peer_state: Box<State>, is_admitted: bool, outbound: Option<OutboundPushPull>) {
        let table_before = TableSummary {
            member_count: self.members.members().len(),
            digest: self.members.members().digest(),
            version: self.members.version(),
        };
        let admitted_peer = is_admitted.then(|| peer_state.header.from.clone());
        self.merge_queue.push_back(PendingMerge { peer_state, admitted_peer, table_before, outbound });
    }

    /// Queues the event for a name conflict. The task that runs the push/pull logs the refusal.
    fn report_conflict(&mut self, rival: &Alive) {
        if let Some(event) = self.members.report_refused_name(rival, now()) {
            self.unpublished_changes.push(event);
        }
    }
}

impl NodeState {
    /// Returns this node's full membership state, encoded for a push/pull. Also records its size in the metrics.
    pub(super) fn encode_own_state(&self, is_join: bool) -> OwnBytes {
        let MembershipState { members, encoded_state, .. } = &mut *self.state.borrow_mut();
        let own_state = encoded_state.at(members, is_join, now());

        let application_state_len = 0;
        let header_len = State::head(&own_state.header, application_state_len).len();
        let len = header_len + own_state.members.len();
        self.node.core.counters.size_local.store(len as u64, Relaxed);
        own_state
    }

    /// Handles the state of a peer that has initiated a push/pull, and returns this node's response. The state of a
    /// tentative join is merged only once the peer has [confirmed](Self::on_confirmed_join) the join.
    pub(super) fn on_push_pull_request(
        &self,
        peer_state: Box<State>,
        is_admitted: bool,
    ) -> Result<OwnBytes, Refusal> {
        self.check_state(&peer_state, None)?;

        let response = self.response_to(&peer_state);
        if !peer_state.header.tentative {
            self.state.borrow_mut().queue_merge(peer_state, is_admitted, None);
        }
        Ok(response)
    }

    /// Returns the part of this node's state that the peer has requested, or else the full state.
    fn response_to(&self, peer_state: &State) -> OwnBytes {
        let Some(question) = peer_state.question() else {
            return self.encode_own_state(peer_state.header.join);
        };

        let members = &self.state.borrow().members;
        match question {
            Question::Known(known_members) => push_pull::rest(members, known_members),
            // The stream's task responds to a summary with a comparison, so no records are wanted yet.
            Question::Summary(_) => differences::wanted(&members.view(), &[]),
            Question::Wanted(names) => differences::wanted(&members.view(), names),
        }
    }

    /// Handles the state of a peer that has confirmed its tentative join.
    pub(super) fn on_confirmed_join(&self, peer_state: Box<State>, is_admitted: bool) {
        match self.check_state(&peer_state, None) {
            Ok(()) => self.state.borrow_mut().queue_merge(peer_state, is_admitted, None),
            Err(_) => self.node.core.counters.count_drop(DropReason::JoinRefused),
        }
    }

    /// Handles the state with which a peer has responded to this node's push/pull.
    pub(super) fn on_push_pull_response(
        &self,
        peer_state: Box<State>,
        is_admitted: bool,
        outbound: OutboundPushPull,
    ) {
        match self.check_state(&peer_state, Some(outbound.reason)) {
            Ok(()) => self.state.borrow_mut().queue_merge(peer_state, is_admitted, Some(outbound)),
            Err(refusal) => {
                let _ = outbound.responder.send(Err(refusal));
            }
        }
    }

    /// Checks whether a peer's state may be merged. The peer's versions, address and name must be acceptable, and
    /// the state must fit into the merge queue.
    ///
    /// `reason` is the reason for the push/pull, or `None` if the peer initiated it.
    fn check_state(&self, peer_state: &State, reason: Option<PushPull>) -> Result<(), Refusal> {
        let config = &self.node.core.config;
        let mut state = self.state.borrow_mut();
        push_pull::admit(&state.members, &peer_state.header)?;
        let pending = state.merge_queue.iter().map(|merge| &*merge.peer_state);
        push_pull::admit_members(&state.members, pending, peer_state)?;

        // Check the peer's own record, if its state has one. A dialling peer must not use another member's name.
        let sender = peer_state.sender().map_err(|_| Refusal::Wire)?;
        if let Some(sender) = sender {
            push_pull::admit_address(&state.members, &sender.alive)?;
            let is_inbound = reason.is_none();
            if is_inbound && let Err(refusal) = push_pull::admit_name(&state.members, &sender.alive) {
                state.report_conflict(&sender.alive);
                return Err(refusal);
            }
        }

        // Check that the peer lists no rival, which is another node with this node's name. If the wire protocol has no
        // instance IDs, an outdated record of this node can look like a rival, so only this node's own joins are
        // checked, and the responses of the rival itself.
        let is_from_namesake =
            reason.is_some() && peer_state.header.from.name() == state.members.local().name();
        let can_detect_rival =
            config.wire.has_instances() || reason == Some(PushPull::Join) || is_from_namesake;
        if can_detect_rival && let Some(rival) = push_pull::rival(state.members.local(), peer_state) {
            state.report_conflict(rival);
            return Err(Refusal::NameTaken);
        }

        let queued_bytes: usize = state.merge_queue.iter().map(|merge| merge.peer_state.len()).sum();
        if queued_bytes + peer_state.len() > MAX_QUEUED_STATES * config.max_state_size {
            self.node.core.counters.count_drop(UpdateDropReason::Merging);
            return Err(Refusal::Vetoed("too many states are waiting to be merged".into()));
        }
        Ok(())
    }

    /// Merges one batch of member records from the merge queue into the local table.
    pub(super) fn merge_batch(&self, now: Instant) {
        self.source.set(UpdateSource::PeerState);

        let mut budget = RECORDS_PER_TURN;
        let mut fast_merges = 0;
        while budget > 0 {
            let Some(mut merge) = self.state.borrow_mut().merge_queue.pop_front() else { break };
            fast_merges += self.merge_records(&mut merge, &mut budget, now);

            if merge.peer_state.is_empty() {
                self.finish_merge(merge, now);
            } else {
                self.state.borrow_mut().merge_queue.push_front(merge);
            }
        }

        if fast_merges > 0 {
            self.node.core.counters.msg_alive.fetch_add(fast_merges, Relaxed);
        }
    }

    /// Merges the records of one state, and deducts each from `budget`, until either runs out. Returns the number
    /// of records that took the [fast path](Self::try_fast_merge).
    fn merge_records(&self, merge: &mut PendingMerge, budget: &mut usize, now: Instant) -> u64 {
        // A quiet merge does not gossip the members that it adds.
        let is_quiet = self.is_push_pull_enabled() && self.is_catching_up(merge, now);

        let mut fast_merges = 0;
        while *budget > 0 {
            let Some(record) = merge.peer_state.next_member() else { break };
            *budget -= 1;
            self.count_update_for_tests(update_kind(record.state), &record.alive.id);

            let is_merged = is_quiet && self.try_fast_merge(&record, now);
            if is_merged {
                fast_merges += 1;
                continue;
            }

            let sender = merge.peer_state.header.from.shared_name();
            match record.state {
                MemberState::Suspect => self.note_if_self_suspected(&record.alive.id, now),
                MemberState::Dead => self.note_if_self_declared_dead(&record.alive.id, sender, now),
                MemberState::Alive | MemberState::Left => {}
            }
            self.merge_record(record, is_quiet, merge.admitted_peer.as_ref(), now);
        }
        fast_merges
    }

    /// Returns whether this node is merely catching up on members that the rest of the cluster already knows.
    /// If so, this node need not gossip the members in `merge`.
    ///
    /// A joining node is catching up when it learns members from its seed. It is also catching up when it
    /// learns members from other peers shortly after the join. If it gossiped those members, n nodes that
    /// join together would gossip n * n records.
    fn is_catching_up(&self, merge: &PendingMerge, now: Instant) -> bool {
        let Some(outbound) = &merge.outbound else {
            // The peer has dialled this node. If the peer is joining, its members are new to the cluster.
            let is_peer_joining = merge.peer_state.header.join;
            return !is_peer_joining && self.state.borrow().schedule.is_learning(now);
        };

        match outbound.reason {
            PushPull::Join | PushPull::Rejoin | PushPull::FollowUp => true,
            PushPull::Periodic | PushPull::Heal | PushPull::AntiEntropy | PushPull::Differences => false,
        }
    }

    /// Fast path for adding a live member that the rest of the cluster already knows. Returns false if the
    /// record must go through the regular membership rules instead. When a node joins a large cluster, nearly
    /// all records take this path.
    fn try_fast_merge(&self, record: &Remembered, now: Instant) -> bool {
        let has_admission_control = self.node.has_admission_control;
        if record.state != MemberState::Alive || has_admission_control {
            return false;
        }

        let mut state = self.state.borrow_mut();
        let Some((rev, member)) = state.members.learn(&record.alive, now) else { return false };
        self.log_joined(&member);
        state.unpublished_changes.push((rev, Change::Joined(member)));
        true
    }

    /// Completes a merge by scheduling any follow-up push/pulls. If this node initiated the push/pull, it publishes
    /// a view that includes the merged state, and then responds to the waiting task.
    fn finish_merge(&self, merge: PendingMerge, now: Instant) {
        let PendingMerge { peer_state, table_before, outbound, .. } = merge;
        let change_count = self.state.borrow().members.version() - table_before.version;
        self.speed_up_catch_up(change_count, now);

        let Some(outbound) = outbound else { return };
        let peer = &peer_state.header.from;
        match outbound.reason {
            PushPull::Join | PushPull::Rejoin => {
                // The seed gossips this node's arrival. This node also gossips it, in case the seed fails.
                let announcement = self.state.borrow().members.announced();
                self.carry_out(announcement, now);

                let join_duration = Duration::from_millis(outbound.elapsed_millis.into());
                self.on_join_finished(peer.shared_name(), join_duration, now);
            }
            PushPull::FollowUp => {
                let has_found_members =
                    self.state.borrow().members.members().len() > table_before.member_count;
                self.on_follow_up_finished(peer.shared_name(), has_found_members, now);
            }
            PushPull::AntiEntropy | PushPull::Differences => {
                let mut state = self.state.borrow_mut();
                let has_found_missed_updates = state.members.members().digest() != table_before.digest;
                if has_found_missed_updates {
                    state.schedule.anti_entropy.helped(&self.node.core.config, now);
                }
            }
            PushPull::Periodic | PushPull::Heal => {}
        }

        self.publish();
        let _ = outbound.responder.send(Ok(peer.clone()));
    }
}

/// Returns the label under which the test hooks count a member record received in a push/pull. The label
/// depends on the member's `state`, such as alive or dead.
fn update_kind(state: MemberState) -> &'static str {
    match state {
        MemberState::Alive => "told-alive",
        MemberState::Suspect => "told-suspect",
        MemberState::Dead => "told-dead",
        MemberState::Left => "told-left",
    }
}
