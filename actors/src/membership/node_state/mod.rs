//! The **NodeState** actor owns the membership table.
//!
//! It receives membership updates and applies the rules of `memberlist-protocol` to them. It then sends
//! updates to BroadcastQueue, sends events to Delegates, and publishes a new [`View`] to all parts of the
//! node.
//!
//! [`View`]: memberlist_protocol::membership::view::View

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
use memberlist_protocol::membership::{Evidence, Exit, MemberState, Name, View};
use memberlist_protocol::sync::push_pull::OwnState;
use memberlist_protocol::sync::reconnect::Reconnect;
use memberlist_protocol::wire::message::{Alive, Dead, Message, Remembered};
use rand::rngs::Xoshiro256PlusPlus;

use crate::context::actor_messages::{FailedProbe, ToDelegates, ToDetector, ToQueue, ToState};
use crate::membership::context::MembershipNode;
use crate::metrics::actor_names::STATE;
use crate::metrics::{DropReason, up};
use crate::public_types::NodeEvent;
use crate::runtime::{LogLine, Timer, Wakeup, Wakeups, log, logs, now};
use crate::supervisor::Child;

mod admission;
mod crashes;
mod merging;
mod own_member;
mod push_pull_schedule;
mod reachability;
mod reconnecting;
mod reporting;

use merging::Merging;
use push_pull_schedule::{PushPullSchedule, returned_members};
use reporting::{Suspected, UpdateSource, kind, subject};

/// The state of NodeState, which survives a restart of the actor.
pub(crate) struct MembershipState {
    members: Members,
    own_state: OwnState,
    admission: AdmissionControl,
    merging: VecDeque<Merging>,
    /// The membership changes that have occurred since the last membership view was published.
    unpublished: Vec<(u64, Change)>,
    /// The start times of the unresolved suspicions, keyed by member name. Used for the metrics on how long
    /// suspicions last.
    suspected: SortedMap<Name, Suspected>,
    /// The version of the membership table from which the last published view was built.
    published: u64,
    schedule: PushPullSchedule,
    reconnect: Reconnect,
    /// Tracks whether peers can reach this node.
    reachability: Reachability,
    /// Tracks whether an attempt to reconnect to a missing member is in progress. The task that makes the
    /// attempt holds a clone of this `Rc`.
    attempt: Rc<()>,
}

impl MembershipState {
    pub(crate) fn new(members: Members, rng: &mut Xoshiro256PlusPlus, now: Instant) -> Self {
        Self {
            reconnect: Reconnect::new(members.config(), now, rng),
            attempt: Rc::default(),
            reachability: Reachability::new(members.config()),
            published: members.version(),
            admission: AdmissionControl::new(members.config().admit_queue_depth),
            schedule: PushPullSchedule::new(members.config(), now, rng),
            members,
            own_state: OwnState::default(),
            merging: VecDeque::new(),
            unpublished: Vec::new(),
            suspected: SortedMap::new(),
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
    node: Rc<MembershipNode>,
    state: Rc<RefCell<MembershipState>>,
    timer: Timer,
    /// The source of the update that is being handled.
    source: Cell<UpdateSource>,
    /// The highest incarnation of this node that peers have declared dead. This node logs a warning when it
    /// is declared dead, and uses this value to log only one warning per incarnation.
    last_death: Cell<u32>,
}

impl NodeState {
    pub(crate) fn new(node: Rc<MembershipNode>, state: Rc<RefCell<MembershipState>>) -> Self {
        Self {
            node,
            state,
            timer: Timer::default(),
            source: Cell::new(UpdateSource::Time),
            last_death: Cell::new(0),
        }
    }

    fn on_message(&self, item: ToState, now: Instant) {
        self.note_source(&item);
        match item {
            ToState::Alive { alive, answered } => {
                // A node may claim the name of an existing member. If that node answers a probe, the answer
                // only confirms the claim. It is not applied as an update.
                if !answered || !self.state.borrow_mut().members.answered(&alive.id, now) {
                    let quiet = self.state.borrow().schedule.is_learning(now);
                    self.apply(Remembered { alive: *alive, state: MemberState::Alive }, quiet, None, now);
                }
            }
            ToState::DigestDiffers(name) => self.start_anti_entropy(&name, now),
            ToState::Suspect(m) => {
                self.note_suspicion(&m.id, now);
                if self.decide_and_apply(now, |members, rng| members.suspect(&m, now, rng)) {
                    self.report_own_suspicion(&m.from, m.evidence);
                }
            }
            ToState::Dead(m) => {
                if !m.is_left() {
                    self.note_death(&m.id, &m.from, now);
                    self.report_own_death(&m.id, m.incarnation, Some((&m.by, m.evidence)));
                }
                let _ = self.decide_and_apply(now, |members, rng| members.dead(&m, now, rng));
                // The sender has had all the evidence for a verdict, so this node need not see a FIN itself.
                if m.evidence == Evidence::Refused {
                    self.state.borrow_mut().members.exited(&m.id, m.incarnation, Exit::default(), now);
                }
            }
            ToState::Accuse(missed) => {
                let FailedProbe { id, incarnation, evidence, exit, .. } = *missed;
                let _ = self.decide_and_apply(now, |members, rng| {
                    members.accuse(&id, incarnation, evidence, now, rng)
                });
                if let Some(exit) = exit {
                    self.state.borrow_mut().members.exited(&id, incarnation, exit, now);
                }
            }
            ToState::OwnState { join, reply } => drop(reply.send(self.own_state(join))),
            ToState::Merge { peer, admitted, why, millis, reply } => {
                self.merge(peer, admitted, (why, millis), reply);
            }
            ToState::PushPull { peer, admitted, reply } => {
                let answer = self.admit(&peer, None).map(|()| self.answer_state(&peer));
                if answer.is_ok() && !peer.header.tentative {
                    self.state.borrow_mut().queue_merge(peer, admitted, None, None);
                }
                let _ = reply.send(answer);
            }
            ToState::MergeJoiner { peer, admitted } => match self.admit(&peer, None) {
                Ok(()) => self.state.borrow_mut().queue_merge(peer, admitted, None, None),
                Err(_) => self.node.core.counters.drop(DropReason::JoinRefused),
            },
            ToState::Admitted { newcomer, verdict } => {
                let (name, number) = *newcomer;
                self.admitted(&name, number, verdict, now);
            }
            ToState::Update { update, reply } => drop(reply.send(self.update(*update, now))),
            ToState::ForceLeave { name, reply } => drop(reply.send(self.force_leave(&name, now))),
            ToState::Rejoin { reply } => {
                self.rejoin(now);
                let _ = reply.send(());
            }
            ToState::Leave { reply } => drop(reply.send(self.leave(now))),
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

    /// Runs `rule` against the membership table and applies its decision. Returns whether the decision
    /// refutes a report that this node is suspect or dead.
    fn decide_and_apply(
        &self,
        now: Instant,
        rule: impl FnOnce(&Members, &mut Xoshiro256PlusPlus) -> Result<Decision, UpdateDropReason>,
    ) -> bool {
        match self.decide(rule) {
            Ok(decision) => {
                let refutes = decision.refutes() && !self.node.joining.attempts.is_withdrawn.load(Relaxed);
                self.carry_out(decision, now);
                refutes
            }
            Err(ignored) => {
                self.node.core.counters.drop(ignored);
                false
            }
        }
    }

    /// Applies a decision to the membership table and performs the resulting actions. All code in this
    /// function must be infallible.
    fn carry_out(&self, decision: Decision, now: Instant) {
        if decision.refutes() && self.node.joining.attempts.is_withdrawn.load(Relaxed) {
            return;
        }

        let (actions, local, members) = {
            let members = &mut self.state.borrow_mut().members;
            let actions = members.carry_out(decision, now);
            (actions, members.local().id.shared_name().clone(), members.roster().present())
        };
        let is_update = |action: &MembershipAction| match action {
            MembershipAction::Broadcast { about, message: Message::Alive(_) } => *about != local,
            _ => false,
        };
        let about_other = actions.iter().any(is_update);
        let changes = || {
            actions.iter().filter_map(|action| match action {
                MembershipAction::Publish { change, .. } => Some(change),
                _ => None,
            })
        };
        let joined = changes().any(|change| matches!(change, Change::Joined(_)));
        let returned = returned_members(changes(), about_other);
        let refuted = || actions.iter().any(|action| matches!(action, MembershipAction::LowerHealth));
        // Count as HashiCorp's memberlist does, which includes refutations and this node's own response to an
        // alive message.
        if about_other || joined || (self.source.get() == UpdateSource::Alive && refuted()) {
            up(&self.node.core.counters.msg_alive);
        }
        for action in actions {
            self.act(action, &local, members, now);
        }
        if returned > 0 && !self.node.core.config.compare_views {
            self.count_returned(returned, now);
        }
    }

    fn act(&self, action: MembershipAction, local: &Name, members: usize, now: Instant) {
        let node = &self.node;
        match action {
            MembershipAction::Publish { rev, change } => {
                let state = &mut *self.state.borrow_mut();
                state.measure(&change, self.source.get(), &node.core.counters, now);
                self.report(&change, members, now);
                if let Change::Dead { member, .. } = &change {
                    node.local.close_streams(member);
                    state.reconnect.died(member.id.shared_name().clone(), &mut *node.local.rng.borrow_mut());
                }
                state.unpublished.push((rev, change));
            }
            MembershipAction::Broadcast { about, message } => {
                self.announce_crash(&message, local);
                match self.encode_for_gossip(&about, message) {
                    // An update about this node itself must not be lost.
                    Some(update) if about == *local => node.shared.command(update),
                    Some(update) => node.shared.push_update(update),
                    None => node.local.no_room(),
                }
            }
            MembershipAction::Send { to, run, message } => {
                node.local.send_messages(to, run, &[message], Piggyback::No, None);
            }
            MembershipAction::LowerHealth => {
                up(&node.core.counters.refutations);
                node.shared.command(ToDetector::LowerHealth);
            }
            MembershipAction::RecordConfirmation(id, accusation) => {
                node.shared.history().note(&id, &accusation, AccusationOutcome::Open);
            }
            MembershipAction::ProbeOnProbation(name) => {
                up(&node.core.counters.probations);
                let member = logs::name(&name);
                log!(
                    node.core, LogLine::Change, info, %member,
                    "flapping member is responding again; putting it on probation"
                );
                node.shared.push_update(ToDetector::Newcomer { name, members });
            }
            MembershipAction::ProbeHolder(id) => {
                node.shared.push_update(ToDetector::ProbeHolder(Box::new(id)))
            }
            MembershipAction::CountDegradedSuspicion => up(&node.core.counters.degraded_timeouts),
            MembershipAction::ProbeClaimant(alive) => {
                node.shared.push_update(ToDetector::ProbeClaimant(Arc::new(alive.into_member(now))));
            }
        }
    }

    /// Prepares a membership message for the gossip queue. If a `Dead` message is too large for a packet, its
    /// list of confirming members is omitted.
    fn encode_for_gossip(&self, name: &Name, message: Message) -> Option<ToQueue> {
        if let Message::Alive(alive) = &message
            // A record with tags is encoded once here, to avoid encoding the tags for each packet.
            && alive.tags.as_bytes().is_empty()
            && let Some(record) = self.state.borrow().members.roster().get(alive.id.name())
            && Alive::of(record) == *alive
        {
            return Some(ToQueue::Record(record.clone()));
        }
        let max = self.node.shared.max_broadcast.load(Relaxed);
        let short = match &message {
            Message::Dead(dead) => Some(Message::Dead(Dead { confirmed_by: Vec::new(), ..dead.clone() })),
            _ => None,
        };
        let (wire, about) = (self.node.core.config.wire, subject(name, &message));
        let bytes = wire.encoded(&message, max).ok().or_else(|| wire.encoded(&short?, max).ok())?;
        Some(ToQueue::Written(Box::new((about, Vec::from(bytes).into()))))
    }

    fn on_timer(&self, now: Instant) {
        self.source.set(UpdateSource::Time);
        loop {
            let decision =
                self.state.borrow_mut().members.on_time(now, &mut self.node.local.rng.borrow_mut());
            match decision {
                Some(decision) => self.carry_out(decision, now),
                None => break,
            }
        }
        let mut state = self.state.borrow_mut();
        let unanswered = state.admission.on_time(now);
        self.node.core.counters.drop_many(UpdateDropReason::Vetoed, unanswered);
        drop(state);
        self.push_pull_if_due(now);
        self.catch_up(now);
        self.reconnect(now);
        self.check_reachability(now);
    }

    /// Publishes a new membership view, and then sends subscribers the changes since the previous view.
    fn publish(&self) {
        let mut state = self.state.borrow_mut();
        if state.members.version() == state.published && state.unpublished.is_empty() {
            return;
        }
        state.published = state.members.version();
        let view = state.members.view();
        let changes = std::mem::take(&mut state.unpublished);
        drop(state);
        let oldest = |view: &View| view.oldest().map(|member| member.id.clone());
        let before = oldest(&self.node.core.view.borrow());
        self.node.core.view.replace(view.clone());
        if oldest(&view) != before {
            self.node.core.node_events.publish(&NodeEvent::Oldest { member: view.oldest().cloned() });
        }
        if !changes.is_empty() {
            // The node's link to itself stays open after a leave.
            let is_own = |change: &Change| matches!(change, Change::Left { member, .. } if member.id == view.local().id);
            for (_, change) in changes.iter().filter(|(_, change)| !is_own(change)) {
                self.node.messaging.links.apply(change);
            }
            if cfg!(feature = "testing") {
                for (rev, change) in &changes {
                    let who = format_args!("{} {rev}", view.local().id);
                    self.node.core.hooks.record("event", &who, kind(change).as_bytes());
                }
            }
            self.node.joining.attempts.publish(&self.node.shared, &view);
            self.node.shared.command(ToDelegates::Events { changes, view });
        }
    }

    fn set_timer(&self, now: Instant) {
        let state = self.state.borrow();
        let merging = (!state.merging.is_empty()).then_some(now);
        let due = [
            Some(state.members.due()),
            state.schedule.next,
            state.schedule.catch_up,
            state.admission.due(),
            state.reconnect.due(),
            state.reachability.due(),
            merging,
        ]
        .into_iter()
        .flatten()
        .min();
        self.timer.set(due);
    }
}

impl Actor for NodeState {
    type Context = Context<Self>;
}

impl actix::Supervised for NodeState {}

impl Child for NodeState {
    fn boot(&mut self, ctx: &mut Context<Self>) {
        if self.node.core.counters.size_local.load(Relaxed) == 0 {
            self.own_state(false);
            self.state.borrow_mut().own_state.forget();
        }
        self.set_timer(now());
        Self::add_stream(
            Wakeups::new(self.node.shared.mailboxes.state.clone(), self.timer.clone(), None),
            ctx,
        );
    }
}

impl StreamHandler<Wakeup> for NodeState {
    fn handle(&mut self, _: Wakeup, _: &mut Context<Self>) {
        let now = now();
        // First publish any changes that were left unpublished when the actor restarted.
        self.publish();
        self.node.core.turn(STATE, &self.node.shared.mailboxes.state, |item| self.on_message(item, now));
        self.node.core.hooks.fail_point(STATE, "tick");
        self.merge_some(now);
        self.on_timer(now);
        self.publish();
        // Requests in the same turn share the encoded state. By the next turn, the state has usually changed.
        self.state.borrow_mut().own_state.forget();
        self.set_timer(now);
    }
}
