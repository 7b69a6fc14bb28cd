//! The **NodeState** actor owns the membership table.
//!
//! It receives membership updates and applies the rules of `memberlist-protocol` to them. It then sends
//! updates to BroadcastQueue, sends events to Delegates, and publishes a new [`View`] to all parts of the
//! node.
//!
//! Each update passes through three steps:
//!
//! 1. A rule reads the table and returns a [`Decision`]. The rule can fail, but changes nothing.
//! 2. The table carries out the decision, which cannot fail, and returns [`MembershipAction`]s.
//! 3. The actor performs these actions, for example by queueing gossip.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use actix::{Actor, Context, StreamHandler};
use memberlist_protocol::detector::reachability::Reachability;
use memberlist_protocol::gossip::Piggyback;
use memberlist_protocol::internal::SortedMap;
use memberlist_protocol::membership::accusation::AccusationOutcome;
use memberlist_protocol::membership::admission::AdmissionControl;
use memberlist_protocol::membership::table::{Change, Decision, Members, MembershipAction, UpdateDropReason};
use memberlist_protocol::membership::{Evidence, Exit, MemberState, Name, NodeId, View};
use memberlist_protocol::sync::push_pull::OwnState;
use memberlist_protocol::sync::reconnect::Reconnect;
use memberlist_protocol::wire::message::{Alive, Dead, Message, Remembered, Suspect};
use rand::rngs::Xoshiro256PlusPlus;

use crate::context::actor_messages::{FailedProbe, ToDelegates, ToDetector, ToQueue, ToState};
use crate::membership::context::MembershipContext;
use crate::metrics::actor_names::STATE;
use crate::metrics::increment;
use crate::public_types::NodeEvent;
use crate::runtime::{LogLine, Timer, Wakeup, Wakeups, log, logs, now};
use crate::supervisor::Child;

mod admission;
mod merging;
mod own_member;
mod push_pull_schedule;
mod reachability;
mod reconnecting;
mod reporting;

use merging::{OutboundPushPull, PendingMerge};
use push_pull_schedule::{PushPullSchedule, count_returned_members};
use reporting::{SuspicionStart, UpdateSource, describe_change};

/// Maximum number of members that are notified of a crash directly. In a larger cluster, they pass the update on by
/// gossip.
const MAX_CRASH_RECIPIENTS: usize = 128;

/// The state of NodeState, which survives a restart of the actor.
pub(crate) struct MembershipState {
    /// The membership table.
    members: Members,
    /// Caches the table in the encoding of a push/pull.
    encoded_state: OwnState,
    /// The new members that wait for the application to admit them.
    admission: AdmissionControl,
    /// The states that peers have sent in push/pulls, oldest first.
    merge_queue: VecDeque<PendingMerge>,
    /// The membership changes since the last view was published, each with its revision.
    unpublished_changes: Vec<(u64, Change)>,
    /// The start times of the unresolved suspicions, keyed by member name. Used for the metrics on how long
    /// suspicions last.
    suspicion_starts: SortedMap<Name, SuspicionStart>,
    /// The version of the membership table from which the last published view was built.
    published_version: u64,
    schedule: PushPullSchedule,
    reconnect: Reconnect,
    /// Tracks whether peers can reach this node.
    reachability: Reachability,
    /// Tracks whether an attempt to reconnect to a missing member is in progress. The task that makes the
    /// attempt holds a clone of this `Rc`.
    reconnect_token: Rc<()>,
}

impl MembershipState {
    pub(crate) fn new(members: Members, rng: &mut Xoshiro256PlusPlus, now: Instant) -> Self {
        Self {
            reconnect: Reconnect::new(members.config(), now, rng),
            reconnect_token: Rc::default(),
            reachability: Reachability::new(members.config()),
            published_version: members.version(),
            admission: AdmissionControl::new(members.config().admit_queue_depth),
            schedule: PushPullSchedule::new(members.config(), now, rng),
            members,
            encoded_state: OwnState::default(),
            merge_queue: VecDeque::new(),
            unpublished_changes: Vec::new(),
            suspicion_starts: SortedMap::new(),
        }
    }

    /// Returns the message that announces that this node is leaving the cluster. The message is also sent
    /// when the node stops after too many panics.
    pub(crate) fn leave_message(&self) -> Message {
        Message::Dead(Dead::farewell(self.members.local()))
    }
}

/// The actor that owns the membership table.
pub(crate) struct NodeState {
    node: Rc<MembershipContext>,
    state: Rc<RefCell<MembershipState>>,
    timer: Timer,
    /// The source of the update that is being handled.
    source: Cell<UpdateSource>,
    /// The highest incarnation of this node that peers have declared dead. This node logs a warning when it
    /// is declared dead, and uses this value to log only one warning per incarnation.
    last_dead_incarnation: Cell<u32>,
}

impl NodeState {
    pub(crate) fn new(node: Rc<MembershipContext>, state: Rc<RefCell<MembershipState>>) -> Self {
        Self {
            node,
            state,
            timer: Timer::default(),
            source: Cell::new(UpdateSource::Timer),
            last_dead_incarnation: Cell::new(0),
        }
    }

    fn on_message(&self, message: ToState, now: Instant) {
        self.source.set(UpdateSource::of(&message));
        self.count_message_for_tests(&message);

        match message {
            ToState::Alive { alive, answered: false } => self.on_alive(*alive, now),
            ToState::Alive { alive, answered: true } => self.on_claimant_answered(*alive, now),
            ToState::Suspect(suspect) => self.on_suspect(&suspect, now),
            ToState::Dead(dead) => self.on_dead(&dead, now),
            ToState::Accuse(probe) => self.on_failed_probe(*probe, now),
            ToState::DigestDiffers(name) => self.start_anti_entropy(&name, now),
            ToState::OwnState { join, responder } => {
                let _ = responder.send(self.encode_own_state(join));
            }
            ToState::Merge { peer, admitted, purpose, millis, responder } => {
                let push_pull = OutboundPushPull { reason: purpose, elapsed_millis: millis, responder };
                self.on_push_pull_response(peer, admitted, push_pull);
            }
            ToState::PushPull { peer, admitted, responder } => {
                let response = self.on_push_pull_request(peer, admitted);
                let _ = responder.send(response);
            }
            ToState::MergeJoiner { peer, admitted } => self.on_confirmed_join(peer, admitted),
            ToState::Admitted { newcomer, verdict } => {
                let (name, request_number) = *newcomer;
                self.on_admission_decision(&name, request_number, verdict, now);
            }
            ToState::Update { update, responder } => {
                let result = self.update_own_record(*update, now);
                let _ = responder.send(result);
            }
            ToState::PublishPhase { responder } => {
                self.publish_phase(now);
                let _ = responder.send(());
            }
            ToState::ForceLeave { name, responder } => {
                let result = self.force_leave(&name, now);
                let _ = responder.send(result);
            }
            ToState::Rejoin { responder } => {
                self.rejoin(now);
                let _ = responder.send(());
            }
            ToState::Leave { responder } => {
                let leave_message = self.leave(now);
                let _ = responder.send(leave_message);
            }
        }
    }

    fn on_alive(&self, alive: Alive, now: Instant) {
        // Shortly after its join, this node does not gossip the members that it learns, because its peers know them.
        let is_quiet = self.state.borrow().schedule.is_learning(now);
        let record = Remembered { alive, state: MemberState::Alive };
        self.merge_record(record, is_quiet, None, now);
    }

    /// Handles a node that has claimed a member's name, and has now responded to a probe. If that member still holds
    /// the name, the response only confirms the claim. Otherwise, the node may join.
    fn on_claimant_answered(&self, alive: Alive, now: Instant) {
        let is_name_taken = self.state.borrow_mut().members.answered(&alive.id, now);
        if !is_name_taken {
            self.on_alive(alive, now);
        }
    }

    fn on_suspect(&self, suspect: &Suspect, now: Instant) {
        self.note_if_self_suspected(&suspect.id, now);

        let has_refuted = self.apply_rule(now, |members, rng| members.suspect(suspect, now, rng));
        if has_refuted {
            self.report_own_suspicion(&suspect.from, suspect.evidence);
        }
    }

    fn on_dead(&self, dead: &Dead, now: Instant) {
        // Both calls do nothing unless the message is about this node.
        if !dead.is_left() {
            self.note_if_self_declared_dead(&dead.id, &dead.from, now);
            self.report_if_own_death(&dead.id, dead.incarnation, Some((&dead.by, dead.evidence)));
        }

        self.apply_rule(now, |members, rng| members.dead(dead, now, rng));

        // The sender had all the evidence of a process exit, so this node need not see a connection close itself.
        if dead.evidence == Evidence::Refused {
            self.state.borrow_mut().members.exited(&dead.id, dead.incarnation, Exit::default(), now);
        }
    }

    fn on_failed_probe(&self, probe: FailedProbe, now: Instant) {
        let FailedProbe { id, incarnation, evidence, exit, .. } = probe;
        self.apply_rule(now, |members, rng| members.accuse(&id, incarnation, evidence, now, rng));

        if let Some(exit) = exit {
            self.state.borrow_mut().members.exited(&id, incarnation, exit, now);
        }
    }

    /// Runs `rule` against the membership table and applies its decision. Returns whether this node has
    /// refuted a report that it is suspect or dead.
    fn apply_rule(
        &self,
        now: Instant,
        rule: impl FnOnce(&Members, &mut Xoshiro256PlusPlus) -> Result<Decision, UpdateDropReason>,
    ) -> bool {
        match self.decide(rule) {
            Ok(decision) => {
                let is_refutation = decision.refutes() && !self.is_withdrawn();
                self.carry_out(decision, now);
                is_refutation
            }
            Err(reason) => {
                self.node.core.counters.count_drop(reason);
                false
            }
        }
    }

    /// Evaluates the membership rule `rule` and returns the rule's decision without applying it. The
    /// membership table is not modified, so a panic in `rule` cannot corrupt the table.
    fn decide(
        &self,
        rule: impl FnOnce(&Members, &mut Xoshiro256PlusPlus) -> Result<Decision, UpdateDropReason>,
    ) -> Result<Decision, UpdateDropReason> {
        rule(&self.state.borrow().members, &mut self.node.local.rng.borrow_mut())
    }

    /// Returns whether this node lets its peers declare it dead, because they cannot dial it.
    fn is_withdrawn(&self) -> bool {
        self.node.joining.attempts.is_withdrawn.load(Relaxed)
    }

    /// Applies a decision to the membership table and performs the resulting actions. A
    /// [withdrawn](Self::is_withdrawn) node discards its refutations. All code in this function must be infallible.
    fn carry_out(&self, decision: Decision, now: Instant) {
        if decision.refutes() && self.is_withdrawn() {
            return;
        }

        let mut state = self.state.borrow_mut();
        let actions = state.members.carry_out(decision, now);
        let local_name = state.members.local().id.shared_name().clone();
        let member_count = state.members.members().present();
        drop(state);

        let has_alive_peer = actions.iter().any(|action| gossips_alive_peer(action, &local_name));
        let returned_members = count_returned_members(&actions, has_alive_peer);
        if has_alive_peer || actions.iter().any(|action| self.counts_as_alive_message(action)) {
            increment(&self.node.core.counters.msg_alive);
        }

        for action in actions {
            self.perform(action, &local_name, member_count, now);
        }

        // Returning members suggest that this node has missed updates. With `compare_views`, anti-entropy finds those.
        if returned_members > 0 && !self.node.core.config.compare_views {
            self.on_members_returned(returned_members, now);
        }
    }

    /// Returns whether `action` is a join, or this node's refutation of an alive message. HashiCorp's memberlist
    /// includes both in its count of alive messages.
    fn counts_as_alive_message(&self, action: &MembershipAction) -> bool {
        match action {
            MembershipAction::Publish { change: Change::Joined(_), .. } => true,
            MembershipAction::LowerHealth => self.source.get() == UpdateSource::Alive,
            _ => false,
        }
    }

    fn perform(&self, action: MembershipAction, local_name: &Name, member_count: usize, now: Instant) {
        let node = &self.node;
        match action {
            MembershipAction::Publish { rev, change } => self.record_change(rev, change, member_count, now),
            MembershipAction::Broadcast { about, message } => {
                self.announce_if_crash(&message, local_name);
                self.queue_for_gossip(&about, message, local_name);
            }
            MembershipAction::Send { to, run, message } => {
                node.local.send_messages(to, run, &[message], Piggyback::No, None);
            }
            // Each refutation by this node lowers its health.
            MembershipAction::LowerHealth => {
                increment(&node.core.counters.refutations);
                node.shared.command(ToDetector::LowerHealth);
            }
            MembershipAction::RecordConfirmation(id, accusation) => {
                node.shared.history().note(&id, &accusation, AccusationOutcome::Open);
            }
            MembershipAction::ProbeOnProbation(name) => {
                increment(&node.core.counters.probations);
                let member = logs::name(&name);
                log!(
                    node.core, LogLine::Change, info, %member,
                    "flapping member is responding again; putting it on probation"
                );
                node.shared.push_update(ToDetector::Newcomer { name, members: member_count });
            }
            MembershipAction::ProbeHolder(id) => {
                node.shared.push_update(ToDetector::ProbeHolder(Box::new(id)));
            }
            MembershipAction::CountDegradedSuspicion => increment(&node.core.counters.degraded_timeouts),
            MembershipAction::ProbeClaimant(alive) => {
                let claimant = Arc::new(alive.into_member(now));
                node.shared.push_update(ToDetector::ProbeClaimant(claimant));
            }
        }
    }

    /// Reports a change of the table, and queues it for [`publish`](Self::publish). If a member has died, also closes
    /// its packet streams, and makes it a target for reconnect attempts.
    fn record_change(&self, rev: u64, change: Change, member_count: usize, now: Instant) {
        let node = &self.node;
        let mut state = self.state.borrow_mut();
        state.measure_change(&change, self.source.get(), &node.core.counters, now);
        self.report_change(&change, member_count, now);

        if let Change::Dead { member, .. } = &change {
            node.local.close_streams(member);
            let name = member.id.shared_name().clone();
            state.reconnect.died(name, &mut *node.local.rng.borrow_mut());
        }
        state.unpublished_changes.push((rev, change));
    }

    /// Sends `message` directly to many members if it reports a crash that this node was the first to suspect, and
    /// has itself declared. Gossip alone misses some member after about one crash in fifty, and that member would
    /// take seconds to find out.
    fn announce_if_crash(&self, message: &Message, local_name: &Name) {
        let node = &self.node;
        let Message::Dead(dead) = message else { return };
        let is_crash = dead.evidence == Evidence::Refused;
        let is_own_verdict = is_crash && dead.from == *local_name && dead.by == *local_name;
        // Without UDP, every node that has a stream to the member notices the crash itself.
        if !is_own_verdict || node.local.packet_streams.borrow().lacks_udp() {
            return;
        }

        let recipients = node.core.random_peers(MAX_CRASH_RECIPIENTS, &mut node.local.rng.borrow_mut());
        let messages = std::slice::from_ref(message);
        for member in recipients {
            node.local.send_messages(member.addr, member.id.run(), messages, Piggyback::No, None);
        }
    }

    /// Passes an update about the member `subject` to BroadcastQueue.
    fn queue_for_gossip(&self, subject: &Name, message: Message, local_name: &Name) {
        match self.encode_for_gossip(subject, message) {
            // An update about this node itself must not be lost, so it is a command, which gossip cannot displace.
            Some(update) if subject == local_name => self.node.shared.command(update),
            Some(update) => self.node.shared.push_update(update),
            None => self.node.local.report_too_large(),
        }
    }

    /// Prepares a membership message for the gossip queue. Returns `None` if the message is too large for a packet.
    fn encode_for_gossip(&self, subject: &Name, message: Message) -> Option<ToQueue> {
        // An alive message is queued as a reference to the table's record, which saves memory. A record with tags
        // is encoded once here instead, to avoid encoding the tags for each packet.
        if let Message::Alive(alive) = &message
            && alive.tags.as_bytes().is_empty()
            && let Some(record) = self.state.borrow().members.members().get(alive.id.name())
            && Alive::of(record) == *alive
        {
            return Some(ToQueue::Record(record.clone()));
        }

        let key = gossip_key(subject, &message);
        let wire = self.node.core.config.wire;
        let max_size = self.node.shared.max_broadcast.load(Relaxed);
        let mut encoded = wire.encoded(&message, max_size);

        // A dead message may still fit without its list of confirming members.
        if encoded.is_err()
            && let Message::Dead(dead) = message
        {
            let shortened = Message::Dead(Dead { confirmed_by: Vec::new(), ..dead });
            encoded = wire.encoded(&shortened, max_size);
        }

        let bytes = Vec::from(encoded.ok()?).into_boxed_slice();
        Some(ToQueue::Written(Box::new((key, bytes))))
    }

    fn on_timer(&self, now: Instant) {
        self.source.set(UpdateSource::Timer);
        while let Some(decision) = self.next_due_decision(now) {
            self.carry_out(decision, now);
        }

        let expired_admissions = self.state.borrow_mut().admission.on_time(now);
        self.node.core.counters.count_drops(UpdateDropReason::Vetoed, expired_admissions);

        self.push_pull_if_due(now);
        self.catch_up_if_due(now);
        self.reconnect_if_due(now);
        self.check_reachability(now);
    }

    /// Returns the decision for the table's next expired timer, such as that of a suspicion.
    fn next_due_decision(&self, now: Instant) -> Option<Decision> {
        self.state.borrow_mut().members.on_time(now, &mut self.node.local.rng.borrow_mut())
    }

    /// Publishes a new membership view if the table has changed. Then passes the changes since the previous view to
    /// the links, the join state and the subscribers.
    fn publish(&self) {
        let mut state = self.state.borrow_mut();
        if state.members.version() == state.published_version && state.unpublished_changes.is_empty() {
            return;
        }
        state.published_version = state.members.version();
        let view = state.members.view();
        let changes = std::mem::take(&mut state.unpublished_changes);
        drop(state);

        self.replace_view(&view);
        if changes.is_empty() {
            return;
        }

        self.update_links(&changes, &view.local().id);
        if cfg!(feature = "testing") {
            self.trace_changes_for_tests(&changes, &view.local().id);
        }
        self.node.joining.attempts.publish(&self.node.shared, &view);
        self.node.shared.command(ToDelegates::Events { changes, view });
    }

    fn trace_changes_for_tests(&self, changes: &[(u64, Change)], local_id: &NodeId) {
        for (rev, change) in changes {
            let label = format_args!("{local_id} {rev}");
            self.node.core.hooks.record("event", &label, describe_change(change).as_bytes());
        }
    }

    /// Makes `view` the node's current view, and reports if it has a different oldest member.
    fn replace_view(&self, view: &View) {
        let core = &self.node.core;
        let previous_oldest = oldest_id(&core.view.borrow());
        core.view.replace(view.clone());

        if oldest_id(view) != previous_oldest {
            core.node_events.publish(&NodeEvent::Oldest { member: view.oldest().cloned() });
        }
    }

    fn update_links(&self, changes: &[(u64, Change)], local_id: &NodeId) {
        for (_, change) in changes {
            // The node's link to itself stays open after a leave.
            let is_own_leave = matches!(change, Change::Left { member, .. } if member.id == *local_id);
            if !is_own_leave {
                self.node.messaging.links.apply(change);
            }
        }
    }

    fn set_timer(&self, now: Instant) {
        let state = self.state.borrow();
        // An unfinished merge continues immediately, in the next turn.
        let next_merge = if state.merge_queue.is_empty() { None } else { Some(now) };
        let deadlines = [
            Some(state.members.due()),
            state.schedule.next_push_pull,
            state.schedule.next_catch_up,
            state.admission.due(),
            state.reconnect.due(),
            state.reachability.due(),
            next_merge,
        ];
        self.timer.set(deadlines.into_iter().flatten().min());
    }

    /// Sets the metric for the size of this node's state, which is a side effect of encoding the state.
    fn measure_own_state(&self) {
        let is_join = false;
        self.encode_own_state(is_join);
        self.state.borrow_mut().encoded_state.forget();
    }
}

/// Returns whether `action` gossips an alive message about another node.
fn gossips_alive_peer(action: &MembershipAction, local_name: &Name) -> bool {
    matches!(action, MembershipAction::Broadcast { about, message: Message::Alive(_) } if about != local_name)
}

/// Returns the ID of the node instance that a membership update is about. In the gossip queue, an update
/// replaces older updates with the same ID.
///
/// The ID identifies an instance rather than a name. A restarted node's alive message therefore does not
/// replace the report that its old instance is dead. Without that report, members that still list the old
/// instance would detect a name conflict.
fn gossip_key(subject: &Name, message: &Message) -> NodeId {
    match message {
        Message::Alive(alive) => alive.id.clone(),
        Message::Suspect(suspect) => suspect.id.clone(),
        Message::Dead(dead) => dead.id.clone(),
        _ => NodeId::new(subject.clone(), NodeId::ANY_RUN),
    }
}

fn oldest_id(view: &View) -> Option<NodeId> {
    view.oldest().map(|member| member.id.clone())
}

impl Actor for NodeState {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        let is_state_measured = self.node.core.counters.size_local.load(Relaxed) != 0;
        if !is_state_measured {
            self.measure_own_state();
        }
        // A panic may have lost the message that announces a new phase.
        self.publish_phase(now());
        self.set_timer(now());

        let inbox = self.node.shared.mailboxes.state.clone();
        let wakeups = Wakeups::new(inbox, self.timer.clone(), None);
        Self::add_stream(wakeups, ctx);
    }
}

impl actix::Supervised for NodeState {}

impl Child for NodeState {}

impl StreamHandler<Wakeup> for NodeState {
    fn handle(&mut self, _: Wakeup, _: &mut Context<Self>) {
        let now = now();
        // First publish any changes that were left unpublished when the actor restarted.
        self.publish();

        let inbox = &self.node.shared.mailboxes.state;
        self.node.core.turn(STATE, inbox, |message| self.on_message(message, now));

        self.node.core.hooks.fail_point(STATE, "tick");
        self.merge_batch(now);
        self.on_timer(now);
        self.publish();

        // Requests in the same turn share the encoded state. By the next turn, the state has usually changed.
        self.state.borrow_mut().encoded_state.forget();
        self.set_timer(now);
    }
}
