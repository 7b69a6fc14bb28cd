//! One probe round, which finds out whether a member, the target, is alive. Any ack ends the round.
//!
//! 1. This node pings the target directly.
//! 2. After the ack timeout, this node dials the target, which means that it pings the target over a new TCP
//!    connection. It also asks a few peers, the helpers, to ping the target. A helper that receives no ack
//!    responds with a nack.
//! 3. At the deadline, this node suspects the target. The results of step 2 are its evidence.
//!
//! The three [kinds](ProbeKind) of round differ as follows:
//!
//! - A `Random` round follows these steps exactly. Only this kind affects the local health score, which
//!   estimates whether this node is itself at fault.
//! - A `Neighbour` round repeatedly probes the same member, so it avoids load: it dials first, and asks
//!   helpers only if the connection is not established.
//! - A `Closed` round starts when the target closes a connection, and dials together with the direct ping.
//!
//! The last two kinds suspect the target only if its port is closed or its host is unreachable.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::Rng;
use smallvec::SmallVec;

use super::late::LatePing;
use super::{Action, Actions, Detector, Expected, ProbeKind};
use crate::gossip::Piggyback;
use crate::membership::{Evidence, Member, MemberState, NodeId, View};
use crate::wire::message::{IndirectPing, Message, Ping, Suspect};

/// Ack timeout on a slow network, as a multiple of the median round-trip time. Nearly all acks arrive within
/// this time.
const SLOW_ACK_RTT_FACTOR: u32 = 3;

/// Minimum ack timeout, as a multiple of the median round-trip time. Without this minimum, a short burst of
/// work on an overloaded CPU would make many pings time out together. Handling those timeouts would then
/// prolong the overload.
const MIN_ACK_RTT_FACTOR: u32 = 8;

/// However fast the network is, the ack timeout is at least `probe_timeout / MIN_ACK_TIMEOUT_DIVISOR`.
const MIN_ACK_TIMEOUT_DIVISOR: u32 = 10;

#[derive(Debug)]
pub(super) struct ProbeRound {
    pub(super) target: Arc<Member>,
    /// The sequence number of the direct ping, and of the ping over a stream.
    pub(super) seq: u32,
    /// The time at which the direct ping was sent.
    pub(super) sent: Instant,
    pub(super) phase: ProbePhase,
    pub(super) deadline: Instant,
    pub(super) helpers: SmallVec<Helper, 4>,
    /// Whether the direct ping could be sent.
    pub(super) was_ping_sent: bool,
    /// Whether dialling has shown that nothing listens on the target's port.
    pub(super) is_port_closed: bool,
    /// Whether the helpers cannot see that the port is closed, for example because a proxy accepts their
    /// connections. Their nacks then serve as confirmations.
    pub(super) needs_nacks_as_proof: bool,
    /// Whether the connection attempt to the probed member has not reached the member's host so far.
    pub(super) is_dial_pending: bool,
    /// Whether a `Closed` round has used its one extra dial.
    pub(super) has_redialled: bool,
    /// The sequence number of the pings that are repeated in a round without helpers.
    pub(super) repeat_seq: Option<u32>,
    /// Whether a round without helpers has waited long enough to report an unreachable host.
    pub(super) has_waited_alone: bool,
}

impl ProbeRound {
    /// Returns the time at which the next step of this probe round is due.
    pub(super) fn due(&self) -> Instant {
        match self.phase {
            ProbePhase::Direct { until: due }
            | ProbePhase::Indirect { retry_at: Some(due) }
            | ProbePhase::Alone { due, .. } => due.min(self.deadline),
            ProbePhase::Indirect { retry_at: None } => self.deadline,
        }
    }

    /// Resends the indirect ping request to each helper that has sent neither an ack nor a nack, in case a
    /// packet was lost.
    fn repeat_indirect_pings(&mut self, local_id: &NodeId, actions: &mut Actions) {
        self.phase = ProbePhase::Indirect { retry_at: None };
        let unresponsive = self.helpers.iter().filter(|helper| !helper.has_nacked);
        actions.extend(unresponsive.map(|helper| helper.request(&self.target, local_id)));
    }

    fn nacking_helpers(&self) -> impl Iterator<Item = &Helper> {
        self.helpers.iter().filter(|helper| helper.has_nacked)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProbePhase {
    /// The probe round is waiting for the ack to its direct ping until the given time.
    Direct { until: Instant },
    /// The probe round is waiting for a direct or indirect ack until its deadline. At `retry_at`, if set, the
    /// helpers that have not responded are asked again.
    Indirect { retry_at: Option<Instant> },
    /// The probe round has no helpers, and has repeated its ping `repeats` times. See `alone.rs`.
    Alone { due: Instant, repeats: u8 },
}

/// A peer that was asked to ping the target of a probe round.
#[derive(Clone, Debug)]
pub(super) struct Helper {
    pub(super) member: Arc<Member>,
    pub(super) seq: u32,
    pub(super) has_nacked: bool,
    /// Whether the helper has reported that the target's host is unreachable.
    pub(super) found_host_unreachable: bool,
}

impl Helper {
    /// Builds the request that asks this peer to ping `target` on behalf of `requester`.
    fn request(&self, target: &Member, requester: &NodeId) -> Action {
        let request = IndirectPing {
            seq: self.seq,
            target: target.id.clone(),
            addr: target.addr,
            from: requester.clone(),
        };
        Action::send(&self.member, Message::IndirectPing(request), Piggyback::Yes)
    }
}

impl Detector {
    /// Starts a round of the given kind, unless that kind currently has no target.
    pub(super) fn start_round(
        &mut self,
        kind: ProbeKind,
        view: &View,
        now: Instant,
        rng: &mut impl Rng,
        actions: &mut Actions,
    ) {
        let Some(target) = self.next_target(kind, view, rng) else { return };
        let deadline = now + self.round_duration();
        let is_extended_by_poor_health = self.health.score() > 0;
        if kind == ProbeKind::Random && is_extended_by_poor_health {
            self.degraded_rounds += 1;
        }

        let seq = self.register_ping(Expected::Direct(kind), rng);
        actions.push(direct_ping(seq, &target, view.local()));
        let dials_immediately = kind == ProbeKind::Closed;
        if dials_immediately {
            actions.push(Action::stream_ping(seq, &target, deadline));
        }

        self.rounds[kind as usize] = Some(ProbeRound {
            target,
            seq,
            sent: now,
            phase: ProbePhase::Direct { until: now + self.ack_timeout() },
            deadline,
            helpers: SmallVec::new(),
            was_ping_sent: true,
            is_port_closed: false,
            needs_nacks_as_proof: false,
            is_dial_pending: dials_immediately,
            has_redialled: false,
            repeat_seq: None,
            has_waited_alone: false,
        });
    }

    fn next_target(&mut self, kind: ProbeKind, view: &View, rng: &mut impl Rng) -> Option<Arc<Member>> {
        match kind {
            ProbeKind::Closed => self.closes.next_target(view),
            ProbeKind::Random | ProbeKind::Neighbour if view.local().state == MemberState::Left => None,
            ProbeKind::Random => self.order.next(view, rng),
            ProbeKind::Neighbour => self.next_neighbour_target(view),
        }
    }

    /// Chooses the target of a `Neighbour` round, or returns `None` to skip the round. The target is this
    /// node's neighbour on the ring, unless a suspect is due for a probe because this node may have missed
    /// its dead message.
    fn next_neighbour_target(&mut self, view: &View) -> Option<Arc<Member>> {
        // If acks are late or lost, extra pings would only add load.
        if !self.can_report_unreachable() {
            return None;
        }

        let target = match self.missed_verdicts.take_due_suspect(view) {
            Some(suspect) => suspect,
            None => self.neighbour.of(view)?,
        };

        // Skip a member that a random probe is already targeting, because that probe is more informative.
        let is_being_probed = self.rounds.iter().flatten().any(|round| round.target.id == target.id);
        if is_being_probed || !self.is_pinged_over_streams(&target) {
            return None;
        }
        Some(target)
    }

    /// Returns the time from the start of a round to its deadline.
    fn round_duration(&self) -> Duration {
        let duration = self.health.scale(self.config.probe_interval);
        match self.slow_ack_timeout() {
            // Give the helpers as much time as the direct ping.
            Some(ack_timeout) => duration.max(2 * ack_timeout),
            None => duration,
        }
    }

    /// Returns an extended ack timeout if most acks are slow, or `None` otherwise.
    ///
    /// Without the extension, an overloaded cluster would suspect healthy members and create even more load.
    /// The timeout is capped at half the length of a probe round at the worst local health score.
    fn slow_ack_timeout(&self) -> Option<Duration> {
        let max_round_duration = self.config.probe_interval * self.config.awareness_max_multiplier;
        let timeout = (SLOW_ACK_RTT_FACTOR * self.usual_round_trip()).min(max_round_duration / 2);
        (timeout > self.config.probe_timeout).then_some(timeout)
    }

    /// Returns how long to wait for a direct ack before sending indirect pings:
    ///
    /// - More than `probe_timeout` if most acks are slow.
    /// - Exactly `probe_timeout` if this node is unhealthy or has no measurements to use.
    /// - Otherwise, a time that follows the measured round-trip time, up to `probe_timeout`.
    pub(super) fn ack_timeout(&self) -> Duration {
        if let Some(timeout) = self.slow_ack_timeout() {
            return timeout;
        }

        let max_timeout = self.config.probe_timeout;
        if !self.config.measured_timeouts || self.score() > 0 {
            return max_timeout;
        }
        let Some(measured_timeout) = self.round_trip.timeout() else { return max_timeout };

        let timeout = measured_timeout.max(MIN_ACK_RTT_FACTOR * self.usual_round_trip());
        timeout.clamp(max_timeout / MIN_ACK_TIMEOUT_DIVISOR, max_timeout)
    }

    /// Continues a round whose current phase has timed out.
    pub(super) fn run_next_step(
        &mut self,
        kind: ProbeKind,
        view: &View,
        now: Instant,
        rng: &mut impl Rng,
        actions: &mut Actions,
    ) {
        // Take the round out of the detector, so that a step can modify both.
        let Some(mut round) = self.rounds[kind as usize].take() else { return };
        match round.phase {
            ProbePhase::Direct { .. } => self.on_ack_timeout(&mut round, kind, view, now, rng, actions),
            ProbePhase::Indirect { .. } => round.repeat_indirect_pings(&view.local().id, actions),
            ProbePhase::Alone { .. } => self.probe_alone(&mut round, kind, view, now, rng, actions),
        }
        self.rounds[kind as usize] = Some(round);
    }

    /// Dials the target and involves helpers, after the direct ping has timed out.
    ///
    /// To avoid adding load to a slow cluster, a neighbour probe may prolong its direct phase instead. This
    /// method then runs again for the same round, and skips the dial if that has already started.
    fn on_ack_timeout(
        &mut self,
        round: &mut ProbeRound,
        kind: ProbeKind,
        view: &View,
        now: Instant,
        rng: &mut impl Rng,
        actions: &mut Actions,
    ) {
        let is_neighbour_round = kind == ProbeKind::Neighbour;

        // If the random probe is outstanding too, the whole cluster may be slow.
        let is_random_probe_pending = self.rounds[ProbeKind::Random as usize].is_some();
        if is_neighbour_round && !round.is_port_closed && is_random_probe_pending {
            self.prolong_direct_phase(round, now);
            return;
        }

        if self.should_dial(round, kind, now) {
            actions.push(Action::stream_ping(round.seq, &round.target, round.deadline));
            round.is_dial_pending = true;

            // A neighbour probe needs helpers only if the connection is not established.
            if is_neighbour_round {
                self.prolong_direct_phase(round, now);
                return;
            }
        }

        if self.must_probe_alone(round, view) {
            self.probe_alone(round, kind, view, now, rng, actions);
        } else {
            self.send_indirect_pings(round, kind, view, now, rng, actions);
        }
    }

    /// Waits for the direct ack for one more ack timeout.
    fn prolong_direct_phase(&self, round: &mut ProbeRound, now: Instant) {
        round.phase = ProbePhase::Direct { until: now + self.ack_timeout() };
    }

    /// Returns `true` if a round whose direct ping has timed out can dial its target, and has not done so.
    fn should_dial(&self, round: &ProbeRound, kind: ProbeKind, now: Instant) -> bool {
        // A `Closed` round dials at its start.
        let has_dialled = kind == ProbeKind::Closed || round.is_dial_pending || round.is_port_closed;
        !has_dialled && self.is_pinged_over_streams(&round.target) && now < round.deadline
    }

    /// Asks random alive peers to ping the target.
    fn send_indirect_pings(
        &mut self,
        round: &mut ProbeRound,
        kind: ProbeKind,
        view: &View,
        now: Instant,
        rng: &mut impl Rng,
        actions: &mut Actions,
    ) {
        // Retry once the nacks are overdue, provided that the round has time for a second nack.
        let nack_delay = self.config.nack_delay();
        let retry_at = now + nack_delay + self.ack_timeout();
        let can_retry = self.config.measured_timeouts && retry_at + nack_delay < round.deadline;
        round.phase = ProbePhase::Indirect { retry_at: can_retry.then_some(retry_at) };

        let local_id = &view.local().id;
        let can_help = |member: &Member| {
            member.state == MemberState::Alive && member.id != *local_id && member.id != round.target.id
        };
        let peers = view.members().sample(self.config.indirect_checks as usize, rng, can_help);

        for (index, peer) in peers.iter().enumerate() {
            let seq = self.register_ping(Expected::Helper(kind, index), rng);
            let helper =
                Helper { member: peer.clone(), seq, has_nacked: false, found_host_unreachable: false };
            actions.push(helper.request(&round.target, local_id));
            round.helpers.push(helper);
        }
    }

    /// Ends a round that has reached its deadline without an ack, and suspects the target if there is
    /// evidence against it.
    pub(super) fn end_failed_round(&mut self, kind: ProbeKind, actions: &mut Actions) {
        let Some(round) = self.end_round(kind) else { return };
        let id = round.target.id.clone();
        self.member_stats.note_lost(&id);

        // Store the helpers that confirm the exit, because `exit_of` reports them after the round has ended.
        if round.needs_nacks_as_proof {
            let witnesses = round.nacking_helpers().map(|helper| helper.member.id.shared_name().clone());
            self.closes.set_witnesses(&id, witnesses.collect());
        }

        let evidence =
            self.connection_evidence(&round).or_else(|| self.record_unexplained_failure(&round, kind));
        if let Some(evidence) = evidence {
            actions.push(Action::Accuse { id, incarnation: round.target.incarnation, evidence });
        }
    }

    /// Returns the evidence that the target's port is closed or its host is unreachable. Such a failure is
    /// the target's fault, so it affects neither local health nor the loss history in `losses`.
    fn connection_evidence(&self, round: &ProbeRound) -> Option<Evidence> {
        if round.is_port_closed { Some(Evidence::Refused) } else { self.unreachable_evidence(round) }
    }

    /// Updates the loss history and local health after a failure that this node or the network may have
    /// caused. Returns the evidence against the target, or `None` if the target should not be suspected.
    fn record_unexplained_failure(&mut self, round: &ProbeRound, kind: ProbeKind) -> Option<Evidence> {
        // Every helper should have sent a nack, so a missing nack indicates packet loss.
        let helpers = round.helpers.len();
        let nacks = round.nacking_helpers().count();
        if nacks < helpers {
            self.losses.note_lost();
        }

        // Only a random round suspects a member without evidence from a connection attempt.
        if kind != ProbeKind::Random {
            return None;
        }

        let was_healthy = self.health.score() == 0;
        let penalty = self.health_penalty(round);
        self.health.apply(penalty);
        Some(Evidence::NoAnswer {
            direct: round.was_ping_sent,
            helpers: helpers as u8,
            nacks: nacks as u8,
            healthy: was_healthy,
        })
    }

    /// Returns how much a failed round worsens the local health score. Each missing nack makes it more likely
    /// that this node is at fault. If no helper supports nacks, the failure itself counts once.
    fn health_penalty(&self, round: &ProbeRound) -> i32 {
        let mut expected_nacks = 0;
        let mut missing_nacks = 0;
        for helper in &round.helpers {
            if self.config.wire.sends_nacks(helper.member.versions) {
                expected_nacks += 1;
                if !helper.has_nacked {
                    missing_nacks += 1;
                }
            }
        }

        if expected_nacks == 0 { 1 } else { missing_nacks }
    }

    /// Ends a round whose target has responded, and returns the round. The response counts as contact with a
    /// peer, and shows that an earlier closed connection was harmless. In a random round, it also improves
    /// local health.
    pub(super) fn end_successful_round(&mut self, kind: ProbeKind) -> Option<ProbeRound> {
        self.update_health(kind, -1);
        let round = self.end_round(kind)?;
        self.last_acked_ping = self.last_acked_ping.max(Some(round.sent));
        self.closes.on_ack(&round.target.id, round.sent);
        Some(round)
    }

    /// Removes and returns the round. Its direct ping is remembered in case the ack arrives late.
    pub(super) fn end_round(&mut self, kind: ProbeKind) -> Option<ProbeRound> {
        let round = self.rounds[kind as usize].take()?;
        let target = &round.target;
        self.late_pings.add(LatePing {
            seq: round.seq,
            to: target.addr,
            run: target.id.run(),
            sent: round.sent,
        });

        self.expected.remove(&round.seq);
        for helper in &round.helpers {
            self.expected.remove(&helper.seq);
        }
        if let Some(repeat_seq) = round.repeat_seq {
            self.expected.remove(&repeat_seq);
        }
        Some(round)
    }
}

/// Builds the action that sends the direct ping of a round.
fn direct_ping(seq: u32, target: &Member, local: &Member) -> Action {
    let ping = Ping { seq, target: target.id.clone(), from: local.id.clone() };
    let mut messages: SmallVec<Message, 1> = SmallVec::from([Message::Ping(ping)]);

    // Lifeguard's buddy system: notify the suspect directly, so that it can refute immediately.
    if target.state == MemberState::Suspect {
        let suspect = Suspect::of(target, local.id.shared_name(), Evidence::Hearsay);
        messages.push(Message::Suspect(suspect));
    }

    Action::Send {
        to: target.addr,
        run: target.id.run(),
        messages,
        piggyback: Piggyback::Yes,
        report: Some(seq),
    }
}
