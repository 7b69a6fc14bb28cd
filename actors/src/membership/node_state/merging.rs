//! Merges the full membership states that peers send during push/pull. The work is split into batches, so
//! that the NodeState actor stays responsive.

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use crate::context::actor_messages::PushPull;
use crate::runtime::{Reply, now};
use memberlist_protocol::membership::table::{Change, UpdateDropReason};
use memberlist_protocol::membership::{MemberState, NodeId};
use memberlist_protocol::sync::{differences, push_pull};
use memberlist_protocol::wire::message::{Alive, Remembered};
use memberlist_protocol::wire::state::{OwnBytes, Question, Refusal, State};

use super::{MembershipState, NodeState, UpdateSource};

/// Number of member records that are merged before the actor yields. A batch of this size takes about a
/// millisecond.
const MERGED_PER_TURN: usize = 1024;

/// A peer's full membership state that is being merged into the local table.
pub(super) struct Merging {
    peer: Box<State>,
    /// The ID of the peer that sent the state, if the application has already admitted that peer.
    admitted: Option<NodeId>,
    /// The reason for the push/pull and its duration in milliseconds. `None` if the peer initiated the
    /// push/pull.
    why: Option<(PushPull, u32)>,
    /// A snapshot of the local membership table from before the merge: its member count, its digest of live
    /// members, and its version.
    before: (usize, u32, u64),
    reply: Option<Reply<Result<NodeId, Refusal>>>,
}

impl MembershipState {
    /// Queues a peer's full membership state to be merged into the local table.
    pub(super) fn queue_merge(
        &mut self,
        peer: Box<State>,
        admitted: bool,
        why: Option<(PushPull, u32)>,
        reply: Option<Reply<Result<NodeId, Refusal>>>,
    ) {
        let roster = self.members.roster();
        let before = (roster.len(), roster.digest(), self.members.version());
        let admitted = admitted.then(|| peer.header.from.clone());
        self.merging.push_back(Merging { peer, admitted, why, before, reply });
    }

    /// Queues the event for a name conflict. The task that runs the push/pull logs the refusal.
    fn report_conflict(&mut self, rival: &Alive) {
        if let Some(event) = self.members.report_refused_name(rival, now()) {
            self.unpublished.push(event);
        }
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

impl NodeState {
    /// Returns this node's full membership state, encoded for a push/pull.
    pub(super) fn own_state(&self, join: bool) -> OwnBytes {
        let MembershipState { members, own_state, .. } = &mut *self.state.borrow_mut();
        let own = own_state.at(members, join, now());
        let head = State::head(&own.header, 0).len();
        self.node.core.counters.size_local.store((head + own.members.len()) as u64, Relaxed);
        own
    }

    /// Returns this node's reply to a push/pull that a peer initiated. If the peer requested only part of
    /// this node's state, the reply contains that part. Otherwise, the reply contains the full state.
    pub(super) fn answer_state(&self, peer: &State) -> OwnBytes {
        match peer.question() {
            Some(Question::Known(known)) => push_pull::rest(&self.state.borrow().members, known),
            Some(Question::Summary(_)) => differences::wanted(&self.state.borrow().members.view(), &[]),
            Some(Question::Wanted(names)) => differences::wanted(&self.state.borrow().members.view(), names),
            None => self.own_state(peer.header.join),
        }
    }

    /// Checks the membership state that a peer returned in an outgoing push/pull, and queues that state to be
    /// merged.
    pub(super) fn merge(
        &self,
        peer: Box<State>,
        admitted: bool,
        why: (PushPull, u32),
        reply: Reply<Result<NodeId, Refusal>>,
    ) {
        match self.admit(&peer, Some(why.0)) {
            Ok(()) => self.state.borrow_mut().queue_merge(peer, admitted, Some(why), Some(reply)),
            Err(refusal) => drop(reply.send(Err(refusal))),
        }
    }

    /// Checks whether a peer's state may be merged. The state must pass the admission checks, and it must fit
    /// into the merge queue. The queue's size limit is four times `max_state_size`.
    ///
    /// `why` is the reason for the push/pull, or `None` if the peer initiated it.
    pub(super) fn admit(&self, peer: &State, why: Option<PushPull>) -> Result<(), Refusal> {
        let mut state = self.state.borrow_mut();
        push_pull::admit(&state.members, &peer.header)?;
        if let Some(sender) = peer.sender().map_err(|_| Refusal::Wire)? {
            push_pull::admit_address(&state.members, &sender.alive)?;
            if why.is_none() {
                push_pull::admit_name(&state.members, &sender.alive)
                    .inspect_err(|_| state.report_conflict(&sender.alive))?;
            }
        }

        // If the wire protocol has no instance IDs, the state from a dialling peer may contain an outdated
        // record of this node.
        let is_current = self.node.core.config.wire.has_instances() || why == Some(PushPull::Join);
        if is_current && let Some(rival) = push_pull::rival(state.members.local(), peer) {
            state.report_conflict(rival);
            return Err(Refusal::NameTaken);
        }

        let waiting: usize = state.merging.iter().map(|merging| merging.peer.len()).sum();
        if waiting + peer.len() <= 4 * self.node.core.config.max_state_size {
            return Ok(());
        }
        self.node.core.counters.drop(UpdateDropReason::Merging);
        Err(Refusal::Vetoed("too many states are waiting to be merged".into()))
    }

    /// Merges one batch of member records into the local table. The records come from the peers' membership
    /// states in the merge queue.
    pub(super) fn merge_some(&self, now: Instant) {
        self.source.set(UpdateSource::State);
        let (mut left, mut learned) = (MERGED_PER_TURN, 0);
        while left > 0 {
            let Some(mut merging) = self.state.borrow_mut().merging.pop_front() else { return };
            let quiet = self.is_push_pull_enabled() && self.is_behind(&merging, now);
            while left > 0 {
                let Some(remembered) = merging.peer.next_member() else { break };
                left -= 1;
                self.count_update(update_kind(remembered.state), &remembered.alive.id);
                if quiet && self.learn(&remembered, now) {
                    learned += 1;
                    continue;
                }
                let (id, by) = (&remembered.alive.id, merging.peer.header.from.shared_name());
                match remembered.state {
                    MemberState::Suspect => self.note_suspicion(id, now),
                    MemberState::Dead => self.note_death(id, by, now),
                    MemberState::Alive | MemberState::Left => {}
                }
                self.apply(remembered, quiet, merging.admitted.as_ref(), now);
            }
            if merging.peer.is_empty() {
                self.finish_merge(merging, now);
            } else {
                self.state.borrow_mut().merging.push_front(merging);
            }
        }
        if learned > 0 {
            self.node.core.counters.msg_alive.fetch_add(learned, Relaxed);
        }
    }

    /// Fast path for adding a live member that the rest of the cluster already knows. Returns false if the
    /// record must go through the regular membership rules instead. When a node joins a large cluster, nearly
    /// all records take this path.
    fn learn(&self, remembered: &Remembered, now: Instant) -> bool {
        if remembered.state != MemberState::Alive || self.node.gated {
            return false;
        }
        let MembershipState { members, unpublished, .. } = &mut *self.state.borrow_mut();
        let Some((rev, member)) = members.learn(&remembered.alive, now) else { return false };
        self.log_joined(&member);
        unpublished.push((rev, Change::Joined(member)));
        true
    }

    /// Returns whether this node is merely catching up on members that the rest of the cluster already knows.
    /// If so, this node need not gossip the members in `merging`.
    ///
    /// A joining node is catching up when it learns members from its seed. It is also catching up when it
    /// learns members from other peers shortly after the join. If it gossiped those members, n nodes that
    /// join together would gossip n * n records.
    fn is_behind(&self, merging: &Merging, now: Instant) -> bool {
        match merging.why.map(|(why, _)| why) {
            Some(PushPull::Join | PushPull::Rejoin | PushPull::FollowUp { .. }) => true,
            Some(PushPull::Periodic | PushPull::Heal | PushPull::AntiEntropy | PushPull::Differences) => {
                false
            }
            None => !merging.peer.header.join && self.state.borrow().schedule.is_learning(now),
        }
    }

    /// Completes a merge by scheduling any follow-up push/pulls. If a caller is waiting, first publishes a
    /// view that includes the merged state, and then replies to the caller.
    fn finish_merge(&self, merging: Merging, now: Instant) {
        let (len, digest, version) = merging.before;
        let changes = self.state.borrow().members.version() - version;
        self.note_changes(changes, now);
        let grown = self.state.borrow().members.roster().len() > len;
        let (why, millis) = merging.why.unzip();
        match why {
            Some(PushPull::Join | PushPull::Rejoin) => {
                // The seed gossips this node's arrival. This node also gossips it, in case the seed fails.
                let announced = self.state.borrow().members.announced();
                self.carry_out(announced, now);
                let took = Duration::from_millis(millis.unwrap_or_default().into());
                self.joined(merging.peer.header.from.shared_name(), took, now);
            }
            Some(PushPull::FollowUp { .. }) => {
                self.followed_up(merging.peer.header.from.shared_name(), grown, now)
            }
            Some(PushPull::AntiEntropy | PushPull::Differences) => {
                let MembershipState { members, schedule, .. } = &mut *self.state.borrow_mut();
                if members.roster().digest() != digest {
                    schedule.anti_entropy.helped(&self.node.core.config, now);
                }
            }
            Some(PushPull::Periodic | PushPull::Heal) | None => {}
        }
        if let Some(reply) = merging.reply {
            self.publish();
            let _ = reply.send(Ok(merging.peer.header.from.clone()));
        }
    }
}
