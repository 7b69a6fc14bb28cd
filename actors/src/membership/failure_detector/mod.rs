//! The **FailureDetector** actor runs the probe rounds.
//!
//! It sends pings, and receives acks, nacks and indirect ping requests from Transport. When a member does not
//! answer a probe, the actor notifies NodeState.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use actix::{Actor, Context, StreamHandler};
use bytes::Bytes;
use memberlist_protocol::detector::probe::{Action, PingFailure, ProbeDropReason, TooManyPings};
use memberlist_protocol::internal::{SortedMap, btree_map};
use memberlist_protocol::membership::{Evidence, Member, MemberState, NodeId};
use memberlist_protocol::wire::message::Ack;

use crate::context::actor_messages::{
    AfterPing, ClosedStream, FailedProbe, ToDetector, ToQueue, ToState, ToTransport,
};
use crate::context::datagrams::Target;
use crate::context::packets::Via;
use crate::membership::context::MembershipNode;
use crate::metrics::DropReason;
use crate::metrics::actor_names::DETECTOR;
use crate::public_types::{AskError, Cause, NotSent, Pinged, SendError};
use crate::runtime::{LogLine, Timer, Wakeup, Wakeups, log, logs, now};
use crate::supervisor::Child;

mod udp_checks;

/// The state of FailureDetector, which survives a restart of the actor.
#[derive(Default)]
pub(crate) struct DetectorState {
    /// The action to take when each on-demand ping completes, keyed by the ping's sequence number. On-demand
    /// pings are those sent outside the regular probe rounds.
    pings: SortedMap<u32, AfterPing>,
}

/// The actor that probes members.
pub(crate) struct FailureDetector {
    node: Rc<MembershipNode>,
    state: Rc<RefCell<DetectorState>>,
    timer: Timer,
    /// The number of local stalls (process pauses) that have already been applied to this node's health
    /// score.
    stalls: u64,
    /// The start time of the probe round that was in progress when the actor last ran, if any.
    probing: Option<Instant>,
    /// The send time of the most recent ping that a peer answered. It is stored so that each answered ping is
    /// reported to [`Core::contact`](crate::runtime::Core::contact) only once.
    answered: Option<Instant>,
    /// The earliest time at which the watched member is chosen again.
    next_watch: Instant,
    /// The unreachable members whose packet streams may have stalled, each with the send time of its missed
    /// ping.
    silent_streams: RefCell<Vec<(Arc<Member>, Instant)>>,
}

impl FailureDetector {
    pub(crate) fn new(node: Rc<MembershipNode>, state: Rc<RefCell<DetectorState>>) -> Self {
        let stalls = node.core.counters.stalls.load(Relaxed);
        let probing = node.detector.borrow().probing_since();
        Self {
            node,
            state,
            timer: Timer::default(),
            stalls,
            probing,
            answered: None,
            next_watch: now(),
            silent_streams: RefCell::default(),
        }
    }

    fn on_message(&self, item: ToDetector) {
        let (node, now) = (&self.node, now());
        let detector = &node.detector;
        match item {
            ToDetector::IndirectPing(ping) => {
                let (request, from) = *ping;
                let mut rng = node.local.rng.borrow_mut();
                let relayed = detector.borrow_mut().indirect_ping(
                    &request,
                    from,
                    &node.core.view.borrow(),
                    now,
                    &mut *rng,
                );
                drop(rng);
                self.apply(relayed.map(Some));
            }
            ToDetector::Ack { seq, payload, digest, by } => {
                let ack = Ack { seq, payload: (*payload).clone(), digest };
                let result = detector.borrow_mut().ack(ack, by, &node.core.view.borrow(), now);
                self.apply(result);
            }
            ToDetector::Nack(nack) => {
                let result = detector.borrow_mut().nack(&nack);
                self.apply(result.map(|()| None));
            }
            ToDetector::SilentHost(report) => {
                let result = detector.borrow_mut().report(&report.0, report.1, now);
                self.apply(result.map(|()| None));
            }
            ToDetector::StreamConnected { seq } => detector.borrow_mut().stream_connected(seq),
            ToDetector::StreamClosed(ClosedStream { member, is_fin, route }) => {
                detector.borrow_mut().connection_closed(&member, is_fin, route, now);
            }
            ToDetector::StreamPinged { seq, outcome, route } => {
                let actions =
                    detector.borrow_mut().dial_ended(seq, outcome, route, &node.core.view.borrow(), now);
                match actions {
                    Ok(actions) => actions.into_iter().for_each(|action| self.carry_out(action)),
                    Err(reason) => node.core.counters.drop(reason),
                }
            }
            ToDetector::Ping { target, then } => {
                let is_dead = |member: &Arc<Member>| member.state == MemberState::Dead;
                if node.core.view.borrow().get(target.0.name()).is_some_and(is_dead) {
                    self.test_udp_after_failure(target.0.name());
                }
                self.ping(target.0, target.1, *then);
            }
            ToDetector::StreamOnly(member) => self.check_datagrams(&member),
            ToDetector::SendFailed { seq } => {
                let failed = detector.borrow_mut().send_failed(seq, now);
                self.apply(Ok(failed));
            }
            ToDetector::Newcomer { name, members } => {
                let view = node.core.view.borrow();
                let mut detector = detector.borrow_mut();
                detector.newcomer(view.roster().mark(&name), members, &mut *node.local.rng.borrow_mut());
                if let Some(member) = view.get(&name) {
                    detector.returned(&member.id);
                }
            }
            ToDetector::Refuted(member) => detector.borrow_mut().refuted(&member.id),
            ToDetector::ProbeHolder(id) => detector.borrow_mut().claimed(*id, now),
            ToDetector::ProbeClaimant(member) => detector.borrow_mut().claimant(member, now),
            ToDetector::Stats { reply } => {
                let (detector, view) = (detector.borrow(), node.core.view.borrow());
                let stats =
                    |member: &Arc<Member>| Some((member.id.clone(), detector.members().stats(&member.id)?));
                let _ = reply.send(btree_map(view.all().filter_map(stats)));
            }
            ToDetector::LowerHealth => detector.borrow_mut().doubt(1),
        }
    }

    /// Performs the action that the probe state machine returned for an incoming message. If the state
    /// machine rejected the message instead, increments the counter of dropped messages.
    fn apply(&self, result: Result<Option<Action>, ProbeDropReason>) {
        match result {
            Ok(Some(action)) => self.carry_out(action),
            Ok(None) => {}
            Err(reason) => self.node.core.counters.drop(reason),
        }
    }

    fn carry_out(&self, action: Action) {
        let node = &self.node;
        match action {
            Action::Send { to, run, messages, piggyback, report } => {
                node.local.send_messages(to, run, &messages, piggyback, report);
            }
            Action::StreamPing { seq, target, addr, deadline } => {
                let deadline = deadline.into();
                node.shared.command(ToTransport::StreamPing { seq, target, addr, deadline });
            }
            Action::Accuse { id, incarnation, evidence } => {
                self.accuse(id.clone(), incarnation, evidence);
                self.test_udp_after_failure(id.name());
            }
            Action::Measured { id, rtt, payload, differs } => {
                node.core.counters.probe_rtt.observe(rtt);
                if differs {
                    node.shared.push_update(ToState::DigestDiffers(id.shared_name().clone()));
                }
                tracing::trace!(member = %logs::node(&id), ?rtt, "answered");
                self.publish_rtt(&id, rtt, payload);
                self.recheck_udp(&id);
            }
            Action::Answered { seq, rtt, by } => self.end_ping(seq, Ok((rtt, by))),
            Action::Unanswered { seq, why: PingFailure::InTime } => {
                self.end_ping(seq, Err(AskError::Timeout));
            }
            Action::Unanswered { seq, why: PingFailure::NotSent } => {
                self.end_ping(seq, Err(AskError::NotSent(NotSent::Never(Cause::Network))));
            }
            Action::Found { alive } => node.shared.push_update(ToState::Alive { alive, answered: true }),
            Action::UdpLost { id } => self.answered_only_over_stream(&id),
        }
    }

    /// Reports a failed probe to NodeState.
    fn accuse(&self, id: NodeId, incarnation: u32, evidence: Evidence) {
        let (node, detector) = (&self.node, self.node.detector.borrow());
        let probed = detector.missed_since(&id).unwrap_or_else(now);
        if evidence.is_silence()
            && let Some(member) = node.core.present(&id).filter(|member| node.local.uses_stream(member.addr))
        {
            self.silent_streams.borrow_mut().push((member, probed));
        }
        let exit =
            detector.exit_of(&id, &node.core.view.borrow(), now()).filter(|_| evidence == Evidence::Refused);
        node.shared.command(ToState::Accuse(Box::new(FailedProbe {
            id,
            incarnation,
            evidence,
            exit,
            probed,
        })));
    }

    /// Closes the packet streams on which a ping has been unanswered for a whole probe interval. Until then, the
    /// member may only be slow, and the handshake of a new stream would delay its refutation.
    fn abandon_silent_streams(&self) {
        let node = &self.node;
        let mut streams = self.silent_streams.borrow_mut();
        let overdue = streams.extract_if(.., |(_, sent)| now() >= *sent + node.core.config.probe_interval);
        for (member, sent) in overdue {
            if node.detector.borrow().is_still_missed(&member.id, sent) {
                node.local.abandon_stream(&member.id, member.addr);
            }
        }
    }

    /// Publishes the round-trip time and ack payload of a successful probe to the ping subscribers, if there
    /// are any.
    fn publish_rtt(&self, id: &NodeId, rtt: Duration, payload: Bytes) {
        let node = &self.node;
        if !node.core.pings.has_subscribers() {
            return;
        }
        let member = node.core.view.borrow().get(id.name()).filter(|m| m.id == *id).cloned();
        if let Some(member) = member {
            let len = payload.len();
            if !node.core.pings.publish_sized(&Pinged { member, rtt, payload }, len) {
                node.core.counters.drop(DropReason::PingUnheard);
            }
        }
    }

    /// Pings a node outside the probe rounds.
    fn ping(&self, target: NodeId, addr: SocketAddr, then: AfterPing) {
        let node = &self.node;
        let mut rng = node.local.rng.borrow_mut();
        let asked = node.detector.borrow_mut().ask(target, addr, &node.core.view.borrow(), now(), &mut *rng);
        drop(rng);
        match asked {
            Ok((seq, ping)) => {
                let tests_udp = matches!(then, AfterPing::ReportBlockedUdp(_) | AfterPing::TestUdp);
                let via = if tests_udp { Via::Udp } else { Via::Route };
                self.state.borrow_mut().pings.insert(seq, then);
                if let Action::Send { to, run, messages, piggyback, report } = ping {
                    node.local.send_messages_via(via, (to, run), &messages, piggyback, report);
                }
            }
            Err(TooManyPings) => self.follow_up(then, Err(AskError::Send(SendError::Full))),
        }
    }

    /// Completes a ping that was sent outside the probe rounds.
    fn end_ping(&self, seq: u32, answer: Result<(Duration, u64), AskError>) {
        let then = self.state.borrow_mut().pings.remove(&seq);
        if let Some(then) = then {
            self.follow_up(then, answer);
        }
    }

    /// Performs the follow-up action of a completed ping. On success, `answer` contains the round-trip time
    /// and the instance number of the node that answered.
    fn follow_up(&self, then: AfterPing, answer: Result<(Duration, u64), AskError>) {
        match then {
            AfterPing::Report(reply) => drop(reply.send(answer.map(|(rtt, _)| rtt))),
            AfterPing::Send(cast) => {
                let sent = answer.map_err(drop).and_then(|(_, run)| {
                    let (to, bytes) = (Target { run, ..cast.to }, cast.bytes);
                    self.node.shared.cast(&to, &bytes).map_err(drop)
                });
                if sent.is_err() {
                    self.node.core.counters.drop(DropReason::NobodyThere);
                }
            }
            AfterPing::FallBackToStreams(member) if answer.is_err() => {
                self.udp_check_failed(&member);
                self.node.shared.command(ToQueue::StreamOnly(Box::new(member)));
            }
            AfterPing::ReportBlockedUdp(member) if answer.is_err() => {
                self.udp_check_failed(&member);
                self.report_udp_loss(&member);
            }
            AfterPing::FallBackToStreams(_) | AfterPing::ReportBlockedUdp(_) | AfterPing::TestUdp => {}
        }
    }

    fn on_timer(&mut self) {
        let node = &self.node;
        let stalls = node.core.counters.stalls.load(Relaxed);
        if stalls > self.stalls {
            node.detector.borrow_mut().doubt(1);
            self.stalls = stalls;
        }
        let actions = {
            let mut detector = node.detector.borrow_mut();
            detector.on_time(&node.core.view.borrow(), now(), &mut *node.local.rng.borrow_mut())
        };
        for action in actions {
            self.carry_out(action);
        }
    }

    /// Keeps a connection open to the member that the detector wants to watch. This needs no timer, because
    /// the actor runs at least once per probe. The delay avoids a dial for each of many concurrent joins.
    fn update_watch(&mut self) {
        let (node, now) = (&self.node, now());
        if now >= self.next_watch && !node.core.config.probe_interval.is_zero() {
            self.next_watch = now + node.core.config.probe_interval / 2;
            let watched = node.detector.borrow_mut().watched(&node.core.view.borrow());
            node.local.watch(watched.as_deref());
        }
    }

    fn set_timer(&mut self) {
        let detector = self.node.detector.borrow();
        let probing = detector.probing_since();
        if let Some(since) = self.probing.filter(|since| probing != Some(*since)) {
            self.node.core.counters.probe.observe(now().saturating_duration_since(since));
        }
        self.probing = probing;
        if let Some(sent) = detector.answered_since().filter(|sent| self.answered != Some(*sent)) {
            self.answered = Some(sent);
            let members = self.node.core.view.borrow().alive_count();
            if let Some(silent) = self.node.core.answered(sent, members) {
                let seconds = silent.as_secs();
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
        self.node.core.counters.health.store(detector.score().into(), Relaxed);
        self.node.core.counters.degraded_probes.store(detector.degraded_rounds(), Relaxed);

        let streams = self.silent_streams.borrow();
        let deadlines = streams.iter().map(|(_, sent)| *sent + self.node.core.config.probe_interval);
        self.timer.set(deadlines.chain(detector.due()).min());
    }
}

impl Actor for FailureDetector {
    type Context = Context<Self>;

    /// Fails the pending pings, so that their callers get an error.
    fn stopped(&mut self, _: &mut Context<Self>) {
        self.state.take();
    }
}

impl actix::Supervised for FailureDetector {}

impl Child for FailureDetector {
    fn boot(&mut self, ctx: &mut Context<Self>) {
        self.set_timer();
        Self::add_stream(
            Wakeups::new(self.node.shared.mailboxes.detector.clone(), self.timer.clone(), None),
            ctx,
        );
    }
}

impl StreamHandler<Wakeup> for FailureDetector {
    fn handle(&mut self, _: Wakeup, _: &mut Context<Self>) {
        // Handle acks before timeouts, so that a probe cannot fail while its ack is in the inbox.
        self.node.core.turn(DETECTOR, &self.node.shared.mailboxes.detector, |item| self.on_message(item));
        self.node.core.hooks.fail_point(DETECTOR, "tick");
        self.abandon_silent_streams();
        self.on_timer();
        self.update_watch();
        self.set_timer();
    }
}
