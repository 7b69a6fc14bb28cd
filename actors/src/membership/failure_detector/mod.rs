//! The **FailureDetector** actor runs the probe rounds.
//!
//! It sends pings, and receives acks, nacks and indirect ping requests from Transport. When a member does not
//! respond to a probe, the actor notifies NodeState.
//!
//! The decisions are made by [`Detector`], a state machine without I/O. The actor passes each message and timeout to
//! that state machine, and carries out the [`Action`]s that it returns.
//!
//! [`Detector`]: memberlist_protocol::detector::probe::Detector

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use actix::{Actor, Context, StreamHandler};
use bytes::Bytes;
use memberlist_protocol::detector::probe::{Action, DialOutcome, PingFailure, ProbeDropReason, Route};
use memberlist_protocol::detector::round_trip::ProbeStats;
use memberlist_protocol::internal::{SortedMap, btree_map};
use memberlist_protocol::membership::{Evidence, Member, MemberState, NodeId};
use memberlist_protocol::wire::message::{Ack, IndirectPing};

use crate::context::actor_messages::{
    AfterPing, ClosedStream, FailedProbe, ToDetector, ToQueue, ToState, ToTransport,
};
use crate::context::datagrams::{Target, UntypedDatagram};
use crate::context::packets::Via;
use crate::membership::context::MembershipContext;
use crate::metrics::DropReason;
use crate::metrics::actor_names::DETECTOR;
use crate::public_types::{AskError, Cause, NodeEvent, NotSent, Pinged, SendError};
use crate::runtime::{LogLine, Timer, Wakeup, Wakeups, log, logs, now};
use crate::supervisor::Child;

mod udp_checks;

/// The amount by which the local health score worsens when this node has stalled, or has had to refute a suspicion.
const HEALTH_PENALTY: i32 = 1;

/// The state of FailureDetector, which survives a restart of the actor.
#[derive(Default)]
pub(crate) struct DetectorState {
    /// The action to take when each on-demand ping completes, keyed by the ping's sequence number. On-demand
    /// pings are those sent outside the regular probe rounds.
    pings: SortedMap<u32, AfterPing>,
}

/// The response to an on-demand ping.
struct PingResponse {
    rtt: Duration,
    /// The instance number of the node that responded.
    run: u64,
}

/// An unreachable member whose packet stream may have stalled. A packet stream is a TCP connection that replaces UDP.
struct SilentStream {
    member: Arc<Member>,
    /// The send time of the ping that the member has missed.
    pinged_at: Instant,
}

/// The actor that probes members.
pub(crate) struct FailureDetector {
    node: Rc<MembershipContext>,
    state: Rc<RefCell<DetectorState>>,
    timer: Timer,
    /// The number of local stalls (process pauses) that have already been applied to this node's health
    /// score.
    handled_stalls: u64,
    /// The start time of the probe round that was in progress when the actor last ran, if any.
    round_start: Option<Instant>,
    /// The send time of the most recent ping that a peer responded to. It is stored so that each answered ping is
    /// reported to [`Core::contact`](crate::runtime::Core::contact) only once.
    last_answered_ping: Option<Instant>,
    /// The earliest time at which [`update_watch`](Self::update_watch) chooses the watched member again.
    next_watch_update: Instant,
    /// The streams that are closed unless their members respond within a probe interval.
    silent_streams: RefCell<Vec<SilentStream>>,
}

impl FailureDetector {
    pub(crate) fn new(node: Rc<MembershipContext>, state: Rc<RefCell<DetectorState>>) -> Self {
        let handled_stalls = node.core.counters.stalls.load(Relaxed);
        let round_start = node.detector.borrow().probing_since();
        Self {
            node,
            state,
            timer: Timer::default(),
            handled_stalls,
            round_start,
            last_answered_ping: None,
            next_watch_update: now(),
            silent_streams: RefCell::default(),
        }
    }

    fn on_message(&self, message: ToDetector) {
        let detector = &self.node.detector;
        let now = now();

        match message {
            ToDetector::IndirectPing(ping) => {
                let (request, from) = *ping;
                self.on_indirect_ping(&request, from, now);
            }
            ToDetector::Ack { seq, payload, digest, by } => {
                let ack = Ack { seq, payload: (*payload).clone(), digest };
                let result = detector.borrow_mut().ack(ack, by, &self.node.core.view.borrow(), now);
                self.handle_result(result);
            }
            ToDetector::Nack(nack) => {
                let result = detector.borrow_mut().nack(&nack);
                self.count_if_dropped(result);
            }
            ToDetector::SilentHost(report) => {
                let (suspicion, from) = *report;
                let result = detector.borrow_mut().report(&suspicion, from, now);
                self.count_if_dropped(result);
            }
            ToDetector::StreamConnected { seq } => detector.borrow_mut().stream_connected(seq),
            ToDetector::StreamClosed(ClosedStream { member, is_fin, route }) => {
                detector.borrow_mut().connection_closed(&member, is_fin, route, now);
            }
            ToDetector::StreamPinged { seq, outcome, route } => {
                self.on_stream_ping_end(seq, outcome, route, now);
            }
            ToDetector::Ping { target, after_ping: follow_up } => {
                let (id, addr) = *target;
                self.on_ping_request(id, addr, *follow_up);
            }
            ToDetector::StreamOnly(member) => self.check_udp(&member),
            ToDetector::SendFailed { seq } => {
                let action = detector.borrow_mut().send_failed(seq, now);
                self.handle_result(Ok(action));
            }
            ToDetector::Newcomer { name, members } => self.on_new_member(&name, members),
            ToDetector::Refuted(member) => detector.borrow_mut().refuted(&member.id),
            // In a name conflict, both the member that holds the name and the node that claims it are probed.
            ToDetector::ProbeHolder(id) => detector.borrow_mut().claimed(*id, now),
            ToDetector::ProbeClaimant(member) => detector.borrow_mut().claimant(member, now),
            ToDetector::Stats { responder } => {
                let _ = responder.send(self.member_stats());
            }
            ToDetector::LowerHealth => detector.borrow_mut().doubt(HEALTH_PENALTY),
        }
    }

    /// Pings a member on behalf of the peer at `from`.
    fn on_indirect_ping(&self, request: &IndirectPing, from: SocketAddr, now: Instant) {
        let result = {
            let view = self.node.core.view.borrow();
            let rng = &mut *self.node.local.rng.borrow_mut();
            self.node.detector.borrow_mut().indirect_ping(request, from, &view, now, rng)
        };
        self.handle_result(result.map(Some));
    }

    fn on_stream_ping_end(&self, seq: u32, outcome: DialOutcome, route: Route, now: Instant) {
        let result = {
            let view = self.node.core.view.borrow();
            self.node.detector.borrow_mut().dial_ended(seq, outcome, route, &view, now)
        };

        match result {
            Ok(actions) => {
                for action in actions {
                    self.carry_out(action);
                }
            }
            Err(reason) => self.node.core.counters.count_drop(reason),
        }
    }

    /// Sends a ping that another part of the node has requested. A dead member may also get a UDP check.
    fn on_ping_request(&self, id: NodeId, addr: SocketAddr, follow_up: AfterPing) {
        let member_state = self.node.core.view.borrow().get(id.name()).map(|member| member.state);
        if member_state == Some(MemberState::Dead) {
            self.check_udp_after_failure(id.name());
        }
        self.ping(id, addr, follow_up);
    }

    /// Adds a member to the probe order, and resets its loss statistics in case it has returned.
    fn on_new_member(&self, name: &str, member_count: usize) {
        let view = self.node.core.view.borrow();
        let mut detector = self.node.detector.borrow_mut();

        let name_hash = view.members().mark(name);
        detector.newcomer(name_hash, member_count, &mut *self.node.local.rng.borrow_mut());
        if let Some(member) = view.get(name) {
            detector.returned(&member.id);
        }
    }

    /// Returns the round-trip times and loss rates of the members that have been probed.
    fn member_stats(&self) -> BTreeMap<NodeId, ProbeStats> {
        let detector = self.node.detector.borrow();
        let view = self.node.core.view.borrow();
        let entries = view.all().filter_map(|member| {
            let stats = detector.members().stats(&member.id)?;
            Some((member.id.clone(), stats))
        });
        btree_map(entries)
    }

    /// Performs the action that the probe state machine returned for an incoming message. If the state
    /// machine rejected the message instead, increments the counter of dropped messages.
    fn handle_result(&self, result: Result<Option<Action>, ProbeDropReason>) {
        match result {
            Ok(Some(action)) => self.carry_out(action),
            Ok(None) => {}
            Err(reason) => self.node.core.counters.count_drop(reason),
        }
    }

    fn count_if_dropped(&self, result: Result<(), ProbeDropReason>) {
        if let Err(reason) = result {
            self.node.core.counters.count_drop(reason);
        }
    }

    fn carry_out(&self, action: Action) {
        let node = &self.node;
        match action {
            Action::Send { to, run, messages, piggyback, report } => {
                node.local.send_messages(to, run, &messages, piggyback, report);
            }
            Action::StreamPing { seq, target, addr, deadline } => {
                node.shared.command(ToTransport::StreamPing { seq, target, addr, deadline: deadline.into() });
            }
            Action::Accuse { id, incarnation, evidence } => {
                self.report_failed_probe(id.clone(), incarnation, evidence);
                self.check_udp_after_failure(id.name());
            }
            Action::Measured { id, rtt, payload, differs: has_other_digest } => {
                node.core.counters.probe_rtt.observe(rtt);
                if has_other_digest {
                    node.shared.push_update(ToState::DigestDiffers(id.shared_name().clone()));
                }
                tracing::trace!(member = %logs::node(&id), ?rtt, "answered");
                self.publish_rtt(&id, rtt, payload);
                self.publish_own_death();
                self.recheck_udp(&id);
            }
            Action::Answered { seq, rtt, by: run } => self.end_ping(seq, Ok(PingResponse { rtt, run })),
            Action::Unanswered { seq, why } => {
                let error = match why {
                    PingFailure::InTime => AskError::Timeout,
                    PingFailure::NotSent => AskError::NotSent(NotSent::Never(Cause::Network)),
                };
                self.end_ping(seq, Err(error));
            }
            // A node that claims a member's name has responded to its probe.
            Action::Found { alive } => node.shared.push_update(ToState::Alive { alive, answered: true }),
            Action::UdpLost { id } => {
                self.publish_own_death();
                self.on_answer_only_over_stream(&id);
            }
        }
    }

    /// Reports a failed probe to NodeState, which then suspects the member. If the member's host is unreachable, also
    /// adds its packet stream to `silent_streams`.
    fn report_failed_probe(&self, id: NodeId, incarnation: u32, evidence: Evidence) {
        let detector = self.node.detector.borrow();
        let pinged_at = detector.missed_since(&id).unwrap_or_else(now);

        let is_host_unreachable = evidence.is_silence();
        if is_host_unreachable && let Some(member) = self.member_on_stream(&id) {
            self.silent_streams.borrow_mut().push(SilentStream { member, pinged_at });
        }

        // A closed connection is evidence of a process exit only if the member also refuses new connections.
        let recent_exit = detector.exit_of(&id, &self.node.core.view.borrow(), now());
        let exit = if evidence == Evidence::Refused { recent_exit } else { None };

        let failed_probe = FailedProbe { id, incarnation, evidence, exit, probed: pinged_at };
        self.node.shared.command(ToState::Accuse(Box::new(failed_probe)));
    }

    /// Returns the member `id` if it is alive or suspect, and its packets travel over a packet stream.
    fn member_on_stream(&self, id: &NodeId) -> Option<Arc<Member>> {
        self.node.core.live_member(id).filter(|member| self.node.local.uses_stream(member.addr))
    }

    /// Publishes that peers have declared this node dead, if they have. This waits for an answered probe, because the
    /// application reacts by sending messages, which a node that is still cut off would lose.
    fn publish_own_death(&self) {
        if self.node.was_declared_dead.take() {
            self.node.core.node_events.publish(&NodeEvent::DeclaredDead);
        }
    }

    /// Publishes the round-trip time and ack payload of a successful probe to the ping subscribers, if there
    /// are any.
    fn publish_rtt(&self, id: &NodeId, rtt: Duration, payload: Bytes) {
        let core = &self.node.core;
        if !core.pings.has_subscribers() {
            return;
        }
        let member = core.view.borrow().get(id.name()).filter(|member| member.id == *id).cloned();
        let Some(member) = member else { return };

        let len = payload.len();
        let had_room = core.pings.publish_sized(&Pinged { member, rtt, payload }, len);
        if !had_room {
            core.counters.count_drop(DropReason::PingUnheard);
        }
    }

    /// Pings a node outside the probe rounds, and performs `follow_up` when the ping has completed.
    fn ping(&self, target: NodeId, addr: SocketAddr, follow_up: AfterPing) {
        let node = &self.node;
        let result = {
            let view = node.core.view.borrow();
            let rng = &mut *node.local.rng.borrow_mut();
            node.detector.borrow_mut().ask(target, addr, &view, now(), rng)
        };
        let Ok((seq, action)) = result else {
            // Too many pings are already in flight.
            self.run_follow_up(follow_up, Err(AskError::Send(SendError::Full)));
            return;
        };

        // A test of UDP must bypass the usual route, which may be a packet stream.
        let is_udp_test = matches!(
            follow_up,
            AfterPing::ConfirmBlockedUdp { .. } | AfterPing::ReportBlockedUdp(_) | AfterPing::TestUdp
        );
        let via = if is_udp_test { Via::Udp } else { Via::Route };
        self.state.borrow_mut().pings.insert(seq, follow_up);
        if let Action::Send { to, run, messages, piggyback, report } = action {
            node.local.send_messages_via(via, (to, run), &messages, piggyback, report);
        }
    }

    /// Completes a ping that was sent outside the probe rounds.
    fn end_ping(&self, seq: u32, result: Result<PingResponse, AskError>) {
        let follow_up = self.state.borrow_mut().pings.remove(&seq);
        if let Some(follow_up) = follow_up {
            self.run_follow_up(follow_up, result);
        }
    }

    /// Performs the follow-up action of a completed ping.
    fn run_follow_up(&self, follow_up: AfterPing, result: Result<PingResponse, AskError>) {
        match follow_up {
            AfterPing::Report(responder) => {
                let rtt = result.map(|response| response.rtt);
                let _ = responder.send(rtt);
            }
            AfterPing::Send(datagram) => match result {
                Ok(response) => self.send_to_instance(datagram, response.run),
                Err(_) => self.node.core.counters.count_drop(DropReason::NobodyThere),
            },
            AfterPing::FallBackToStreams(member) if result.is_err() => {
                self.on_failed_udp_check(&member);
                self.confirm_blocked_udp(&member, udp_checks::CONFIRMATIONS);
                self.node.shared.command(ToQueue::StreamOnly(Box::new(member)));
            }
            AfterPing::ConfirmBlockedUdp { member, remaining } if result.is_err() => {
                self.confirm_blocked_udp(&member, remaining);
            }
            AfterPing::ReportBlockedUdp(member) if result.is_err() => {
                self.on_failed_udp_check(&member);
                self.report_udp_loss(&member);
            }
            // An answered check needs no action here, because Transport records each ack that arrives over UDP.
            AfterPing::FallBackToStreams(_)
            | AfterPing::ConfirmBlockedUdp { .. }
            | AfterPing::ReportBlockedUdp(_)
            | AfterPing::TestUdp => {}
        }
    }

    /// Queues a datagram for the instance `run`, which has just responded to a ping.
    fn send_to_instance(&self, datagram: UntypedDatagram, run: u64) {
        let target = Target { run, ..datagram.to };
        let result = self.node.shared.cast(&target, &datagram.bytes);
        if result.is_err() {
            self.node.core.counters.count_drop(DropReason::NobodyThere);
        }
    }

    /// Closes the packet streams on which a ping has been unanswered for a whole probe interval. Until then, the
    /// member may only be slow, and the handshake of a new stream would delay its refutation.
    fn abandon_silent_streams(&self) {
        let node = &self.node;
        let mut streams = self.silent_streams.borrow_mut();
        let overdue =
            streams.extract_if(.., |stream| now() >= stream.pinged_at + node.core.config.probe_interval);

        for SilentStream { member, pinged_at } in overdue {
            if node.detector.borrow().is_still_missed(&member.id, pinged_at) {
                node.local.abandon_stream(&member.id, member.addr);
            }
        }
    }

    /// Worsens the local health score if this node has stalled since the last turn.
    fn penalize_new_stalls(&mut self) {
        let stalls = self.node.core.counters.stalls.load(Relaxed);
        if stalls > self.handled_stalls {
            self.node.detector.borrow_mut().doubt(HEALTH_PENALTY);
            self.handled_stalls = stalls;
        }
    }

    /// Starts, advances or ends the probe rounds that are due.
    fn on_timer(&self) {
        let node = &self.node;
        let actions = {
            let view = node.core.view.borrow();
            let rng = &mut *node.local.rng.borrow_mut();
            node.detector.borrow_mut().on_time(&view, now(), rng)
        };
        for action in actions {
            self.carry_out(action);
        }
    }

    /// Keeps a connection open to the member that the detector wants to watch, because a crash closes that
    /// connection. This needs no timer, because the actor runs at least once per probe.
    fn update_watch(&mut self) {
        let node = &self.node;
        let probe_interval = node.core.config.probe_interval;
        let now = now();
        if now < self.next_watch_update || probe_interval.is_zero() {
            return;
        }

        // The delay avoids a dial for each of many concurrent joins.
        self.next_watch_update = now + probe_interval / 2;
        let watched = node.detector.borrow_mut().watched(&node.core.view.borrow());
        node.local.watch(watched.as_deref());
    }

    /// Reports the detector's progress to the rest of the node, and schedules the next wake-up.
    fn end_turn(&mut self) {
        self.measure_round();
        self.record_contact();
        self.update_health_metrics();
        self.set_timer();
    }

    /// Records the duration of the probe round that has just ended, if any.
    fn measure_round(&mut self) {
        let current_start = self.node.detector.borrow().probing_since();
        if current_start != self.round_start
            && let Some(start) = self.round_start
        {
            let duration = now().saturating_duration_since(start);
            self.node.core.counters.probe.observe(duration);
        }
        self.round_start = current_start;
    }

    /// Records a newly answered ping as contact with the cluster, and warns if the response ends a long outage.
    fn record_contact(&mut self) {
        let Some(pinged_at) = self.node.detector.borrow().answered_since() else { return };
        if self.last_answered_ping == Some(pinged_at) {
            return;
        }
        self.last_answered_ping = Some(pinged_at);

        let member_count = self.node.core.view.borrow().alive_count();
        let outage = self.node.core.record_response(pinged_at, member_count);
        if let Some(outage) = outage {
            let seconds = outage.as_secs();
            log!(
                self.node.core,
                LogLine::Silent,
                warn[Reconnected],
                seconds,
                "contact with peers restored after {seconds} s; they may have declared this node \
                    dead (possible causes: process or host pause, overload, partition)"
            );
        }
    }

    fn update_health_metrics(&self) {
        let detector = self.node.detector.borrow();
        let counters = &self.node.core.counters;
        counters.health.store(detector.score().into(), Relaxed);
        counters.degraded_probes.store(detector.degraded_rounds(), Relaxed);
    }

    fn set_timer(&self) {
        let probe_interval = self.node.core.config.probe_interval;
        let streams = self.silent_streams.borrow();
        let stream_deadlines = streams.iter().map(|stream| stream.pinged_at + probe_interval);
        let detector_deadline = self.node.detector.borrow().due();
        self.timer.set(stream_deadlines.chain(detector_deadline).min());
    }
}

impl Actor for FailureDetector {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        self.end_turn();

        let inbox = self.node.shared.mailboxes.detector.clone();
        let wakeups = Wakeups::new(inbox, self.timer.clone(), None);
        Self::add_stream(wakeups, ctx);
    }

    /// Drops the pending pings with their response channels, so that their callers get an error.
    fn stopped(&mut self, _: &mut Context<Self>) {
        self.state.take();
    }
}

impl actix::Supervised for FailureDetector {}

impl Child for FailureDetector {}

impl StreamHandler<Wakeup> for FailureDetector {
    fn handle(&mut self, _: Wakeup, _: &mut Context<Self>) {
        // Handle acks before timeouts, so that a probe cannot fail while its ack is in the inbox.
        let inbox = &self.node.shared.mailboxes.detector;
        self.node.core.turn(DETECTOR, inbox, |message| self.on_message(message));

        self.node.core.hooks.fail_point(DETECTOR, "tick");
        self.abandon_silent_streams();
        self.penalize_new_stalls();
        self.on_timer();
        self.update_watch();
        self.end_turn();
    }
}
