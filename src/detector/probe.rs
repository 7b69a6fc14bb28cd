//! The failure detector: which member is probed when, and what follows from an answer or its
//! absence (SWIM, section 3; Lifeguard, section IV).
//!
//! ```text
//!                    ack                                    ack, or the stream answers
//!            ┌────────────────► fine                    ┌───────────────────────────► fine
//!            │                                          │
//!   ping ────┤ it is late       ┌─ indirect pings ──────┤
//!            └────────────────► ┤                       │ probe_interval × (score + 1)
//!                               └─ ping over a stream ──┴───────────────────────────► accuse
//! ```
//!
//! A second round of the same kind goes to this node's neighbour on the ring, so that
//! each member is pinged about once a second, and not only by chance. Where everybody finds a host
//! silent, the round ends at once (`silence.rs`).
//!
//! An ack is late when it takes longer than acks usually do, at most `probe_timeout`. Where most
//! acks take longer than that, it is late after three times their usual time. Helpers that stay
//! silent are asked once more. Each helper's answer carries a number that only this helper was
//! given, so it counts once.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use rand::{Rng, RngExt};
use smallvec::{SmallVec, smallvec};

use crate::config::Config;
use crate::detector::awareness::Awareness;
use crate::detector::round_trip::{MemberRoundTrips, RoundTrip};
use crate::gossip::Piggyback;
use crate::membership::{Evidence, Member, MemberState, NodeId, View};
use crate::util::timer_queue::TimerQueue;
use crate::wire::message::{Ack, Dead, Message, Nack, Ping, Suspect};

mod action;
mod application_ping;
mod checks;
mod indirect;
mod late;
mod missed_verdicts;
mod neighbour;
mod order;
mod round;
mod silence;

pub use action::*;
use application_ping::ApplicationPing;
use checks::LivenessChecks;
use indirect::RelayedPings;
pub use indirect::pingable;
use late::LatePings;
use missed_verdicts::MissedVerdicts;
use neighbour::Neighbour;
use order::ProbeOrder;
use round::{ProbePhase, ProbeRound};
use silence::RecentLosses;

/// The two rounds that run side by side, so that a long one does not hold up the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Turn {
    /// The round of each member, in a random order.
    Random,
    /// The round of the neighbour on the ring, or of a suspect whose verdict this node may have missed.
    Neighbour,
}

impl Turn {
    const ALL: [Self; 2] = [Self::Random, Self::Neighbour];
}

/// The request that a sequence number belongs to.
#[derive(Clone, Copy, Debug)]
enum ExpectedAnswer {
    Direct(Turn),
    Helper(Turn, usize),
    Relay,
    Check,
    ApplicationPing(ApplicationPing),
}

/// The failure detector of one node.
#[derive(Debug)]
pub struct Detector {
    config: Arc<Config>,
    health: Awareness,
    round_trip: RoundTrip,
    members: MemberRoundTrips,
    order: ProbeOrder,
    neighbour: Neighbour,
    missed_verdicts: MissedVerdicts,
    losses: RecentLosses,
    /// When the next round of each [`Turn`] begins.
    next_probe: [Option<Instant>; 2],
    /// The running round of each [`Turn`].
    rounds: [Option<ProbeRound>; 2],
    expected: BTreeMap<u32, ExpectedAnswer>,
    late: LatePings,
    relays: RelayedPings,
    checks: LivenessChecks,
    application_pings: TimerQueue<u32>,
    degraded: u64,
    /// The digest of this node's view, if the last received digest differed from it.
    differed: Option<u32>,
    /// When the ping was sent of the last round in which the member was reached.
    answered: Option<Instant>,
}

impl Detector {
    /// A detector that starts its first round at a random moment of the first interval.
    pub fn new(config: Arc<Config>, now: Instant, rng: &mut impl Rng) -> Self {
        let interval = config.probe_interval;
        let next_probe = Turn::ALL.map(|turn| {
            let runs = turn == Turn::Random || config.early_verdicts;
            (runs && !interval.is_zero()).then(|| now + interval.mul_f64(rng.random::<f64>()))
        });
        Self {
            health: Awareness::new(config.awareness_max_multiplier),
            round_trip: RoundTrip::default(),
            members: MemberRoundTrips::default(),
            config,
            order: ProbeOrder::default(),
            neighbour: Neighbour::default(),
            missed_verdicts: MissedVerdicts::default(),
            losses: RecentLosses::default(),
            next_probe,
            rounds: [None, None],
            expected: BTreeMap::new(),
            late: LatePings::default(),
            relays: RelayedPings::default(),
            checks: LivenessChecks::default(),
            application_pings: TimerQueue::default(),
            degraded: 0,
            differed: None,
            answered: None,
        }
    }

    /// The local health score; 0 is healthy.
    pub fn score(&self) -> u32 {
        self.health.score()
    }

    /// When the running probe round was started, if there is one. The neighbour's does not count.
    pub fn probing_since(&self) -> Option<Instant> {
        self.rounds[Turn::Random as usize].as_ref().map(|round| round.sent)
    }

    /// When the latest ping of that member was sent that has no answer.
    pub fn missed_since(&self, id: &NodeId) -> Option<Instant> {
        self.late.sent_to(id)
    }

    /// The number of rounds that were longer than the probe interval because of this node's health.
    pub fn degraded_rounds(&self) -> u64 {
        self.degraded
    }

    /// Makes the health score worse (positive) or better (negative), for signs from outside of the
    /// probes.
    pub fn doubt(&mut self, delta: i32) {
        self.health.apply(delta);
    }

    /// The usual round-trip time, or zero without [`Config::measured_timeouts`].
    pub fn usual_round_trip(&self) -> Duration {
        if self.config.measured_timeouts { self.round_trip.usual() } else { Duration::ZERO }
    }

    /// The round-trip times and losses of each member.
    pub fn members(&self) -> &MemberRoundTrips {
        &self.members
    }

    /// Whether an answer with this sequence number is expected.
    pub fn expects(&self, seq: u32) -> bool {
        self.expected.contains_key(&seq) || self.late.get(seq).is_some()
    }

    /// The address that the ping with this number went to, if its receiver answers itself.
    pub fn pinged(&self, seq: u32) -> Option<SocketAddr> {
        if let Some(ping) = self.late.get(seq) {
            return Some(ping.to);
        }
        match self.expected.get(&seq)? {
            ExpectedAnswer::Direct(turn) => {
                self.rounds[*turn as usize].as_ref().map(|round| round.target.addr)
            }
            ExpectedAnswer::ApplicationPing(ping) => Some(ping.to),
            ExpectedAnswer::Helper(..) | ExpectedAnswer::Relay | ExpectedAnswer::Check => None,
        }
    }

    /// Adds a new member to the order of probes. `mark` is
    /// [`MemberMap::mark`](crate::membership::member_map::MemberMap::mark) of its name.
    pub fn newcomer(&mut self, mark: u32, members: usize, rng: &mut impl Rng) {
        self.order.insert(mark, members, rng);
    }

    /// Forgets the lost pings of a member that was dead and is back.
    pub fn returned(&mut self, id: &NodeId) {
        self.members.forget_losses(id);
    }

    /// Draws a new order of probes before the next one. That also happens by itself when the view
    /// has members that the order lacks.
    pub fn newcomers(&mut self) {
        self.order = ProbeOrder::default();
    }

    /// When [`Detector::on_time`] has something to do.
    pub fn due(&self) -> Option<Instant> {
        let [random, neighbour] = Turn::ALL.map(|turn| match &self.rounds[turn as usize] {
            Some(round) => Some(round.due()),
            None => self.next_probe[turn as usize],
        });
        let ping = self.application_pings.next_due();
        [random, neighbour, self.relays.due(), self.checks.due(), ping].into_iter().flatten().min()
    }

    /// Carries out what is due: starts a round, continues or ends it, sends nacks.
    pub fn on_time(&mut self, view: &View, now: Instant, rng: &mut impl Rng) -> Actions {
        let mut actions = Actions::new();
        self.relays_on_time(view, now, &mut actions);
        self.checks_on_time(view, now, rng, &mut actions);
        self.application_pings_on_time(now, &mut actions);
        for turn in Turn::ALL {
            self.round_on_time(turn, view, now, rng, &mut actions);
        }
        actions
    }

    /// Continues or ends the running round of a turn, and starts the next one.
    fn round_on_time(
        &mut self,
        turn: Turn,
        view: &View,
        now: Instant,
        rng: &mut impl Rng,
        actions: &mut Actions,
    ) {
        if let Some(round) = &self.rounds[turn as usize] {
            match round.phase {
                // If this node itself did not run for long, the answer may lie unread: the round
                // does not count.
                _ if now > round.deadline + self.config.suspicion_base() / 2 => {
                    self.end_round(turn);
                    self.judge_health(turn, 1);
                }
                _ if now >= round.deadline => self.fail(turn, actions),
                ProbePhase::Direct(until) if now >= until => {
                    self.send_indirect_pings(turn, view, now, rng, actions)
                }
                ProbePhase::Indirect(Some(again)) if now >= again => {
                    self.repeat_indirect_pings(turn, view, actions)
                }
                _ => {}
            }
        }
        if self.rounds[turn as usize].is_none()
            && let Some(at) = self.next_probe[turn as usize].filter(|at| now >= *at)
        {
            // Probes that a long round has delayed are not made up for.
            let next = at + self.config.probe_interval;
            let next = if next > now { next } else { now + self.config.probe_interval };
            // The neighbour's turn moves up to the random one, so that the thread wakes once for both.
            let random = self.next_probe[Turn::Random as usize].filter(|at| *at > now);
            self.next_probe[turn as usize] = Some(random.map_or(next, |random| random.min(next)));
            self.start(turn, view, now, rng, actions);
        }
    }

    /// Makes the health score worse or better by the outcome of a round. It goes by random members
    /// alone, since the neighbour is always the same one.
    fn judge_health(&mut self, turn: Turn, delta: i32) {
        if turn == Turn::Random {
            self.health.apply(delta);
        }
    }

    /// Whether that member is pinged over streams as well.
    fn is_pinged_over_streams(&self, target: &Member) -> bool {
        !self.config.disable_tcp_pings
            && !self.config.disable_tcp_pings_for.contains(target.name())
            && self.config.wire.pings_streams(target.versions)
    }

    /// When the latest ping was sent whose target was reached.
    pub fn answered_since(&self) -> Option<Instant> {
        self.answered
    }

    /// Answers a ping that came from the address `from`.
    ///
    /// The payload and membership updates are for a member at its known address, and only with
    /// [`Piggyback::Yes`], so that no answer to a stranger is larger than its request: see
    /// [`Allowance`](crate::detector::allowance::Allowance).
    ///
    /// # Errors
    /// [`ProbeDropReason::NotForMe`].
    pub fn ping(
        &self,
        ping: &Ping,
        from: SocketAddr,
        piggyback: Piggyback,
        payload: &Bytes,
        view: &View,
        now: Instant,
    ) -> Result<Action, ProbeDropReason> {
        if !view.local().id.answers_to(&ping.target) {
            return Err(ProbeDropReason::NotForMe);
        }
        let run = ping.from.run();
        let requester = (piggyback == Piggyback::Yes).then(|| member_at(view, &ping.from, from)).flatten();
        let Some(requester) = requester else {
            let messages = smallvec![Message::Ack(Ack::bare(ping.seq))];
            return Ok(Action::Send { to: from, run, messages, piggyback: Piggyback::No, report: None });
        };
        let ack = Ack { seq: ping.seq, payload: payload.clone(), digest: view.digest(now) };
        let mut messages: SmallVec<[Message; 1]> = smallvec![Message::Ack(ack)];
        // A member on probation has refuted the accusation already.
        if !view.is_on_probation(requester.name()) {
            messages.extend(accusation(requester, view.local()));
        }
        Ok(Action::Send { to: from, run, messages, piggyback: Piggyback::Yes, report: None })
    }

    /// Handles an ack. `by` is the instance that encrypted it, or [`NodeId::ANY_RUN`] without
    /// encryption.
    ///
    /// # Errors
    /// [`ProbeDropReason::UnknownSequence`].
    pub fn ack(
        &mut self,
        Ack { seq, payload, digest }: Ack,
        by: u64,
        view: &View,
        now: Instant,
    ) -> Result<Option<Action>, ProbeDropReason> {
        if let Some(ping) = self.late.answered(seq) {
            self.round_trip.note_any(now.saturating_duration_since(ping.sent));
            self.answered = self.answered.max(Some(ping.sent));
            return Ok(None);
        }
        match self.expected.get(&seq).copied().ok_or(ProbeDropReason::UnknownSequence)? {
            ExpectedAnswer::Relay => {
                self.expected.remove(&seq);
                self.relays.answered(seq).map(Some).ok_or(ProbeDropReason::UnknownSequence)
            }
            ExpectedAnswer::Helper(turn, _) => {
                if let Some(round) = self.succeed(turn) {
                    self.losses.note(true);
                    self.members.note_lost(&round.target.id);
                }
                Ok(None)
            }
            ExpectedAnswer::Check => Ok(self.checked(seq, StreamPingOutcome::Answered)),
            ExpectedAnswer::Direct(turn) => {
                let round = self.succeed(turn).ok_or(ProbeDropReason::UnknownSequence)?;
                let rtt = now.saturating_duration_since(round.sent);
                self.late.answered(seq);
                self.round_trip.note(rtt.min(self.config.probe_timeout));
                self.round_trip.note_any(rtt);
                let id = round.target.id.clone();
                // The neighbour is always the same one, and may be the one that has missed updates.
                let digest = digest.filter(|_| turn == Turn::Random);
                let differs = digest.zip(view.digest(now)).is_some_and(|(theirs, ours)| {
                    let before = std::mem::replace(&mut self.differed, (theirs != ours).then_some(ours));
                    theirs != ours && before == Some(ours)
                });
                self.losses.note(matches!(round.phase, ProbePhase::Indirect(_)));
                if rtt > self.config.probe_timeout {
                    self.members.note_lost(&id);
                    return Ok(None);
                }
                self.members.note(&id, rtt);
                if differs {
                    self.probe_a_suspect(view, now);
                }
                Ok(Some(Action::Measured { id, rtt, payload, differs }))
            }
            ExpectedAnswer::ApplicationPing(ping) => {
                self.end_application_ping(seq);
                let rtt = now.saturating_duration_since(ping.sent);
                Ok(Some(Action::Answered { seq, rtt, by }))
            }
        }
    }

    /// Handles a helper's nack: the target has not answered so far.
    ///
    /// # Errors
    /// [`ProbeDropReason::UnknownSequence`].
    pub fn nack(&mut self, nack: &Nack) -> Result<(), ProbeDropReason> {
        let Some(ExpectedAnswer::Helper(turn, i)) = self.expected.get(&nack.seq).copied() else {
            return Err(ProbeDropReason::UnknownSequence);
        };
        let round = self.rounds[turn as usize].as_mut().ok_or(ProbeDropReason::UnknownSequence)?;
        round.helpers[i].nacked = true;
        if round.helpers.iter().all(|helper| helper.nacked) {
            round.phase = ProbePhase::Indirect(None);
        }
        Ok(())
    }

    /// Handles the outcome of a ping over a stream. An answer ends the round at once. A refusal, if
    /// refusals count, ends it soon. A helper whose stream is refused reports that to the
    /// requester, and broadcasts an accusation of its own.
    ///
    /// # Errors
    /// [`ProbeDropReason::UnknownSequence`].
    pub fn stream_ping(
        &mut self,
        seq: u32,
        outcome: StreamPingOutcome,
        view: &View,
        now: Instant,
    ) -> Result<Actions, ProbeDropReason> {
        let refused = outcome == StreamPingOutcome::Refused && self.config.count_refusals;
        // Only a connection that never comes about speaks for silence, and no error does.
        self.stream_connected(seq);
        match self.expected.get(&seq).copied() {
            Some(ExpectedAnswer::Direct(turn)) if outcome == StreamPingOutcome::Answered => {
                let Some(round) = self.succeed(turn) else { return Ok(Actions::new()) };
                let id = round.target.id.clone();
                self.members.note_lost(&id);
                self.losses.note(true);
                Ok(std::iter::once(Action::UdpLost { id }).collect())
            }
            Some(ExpectedAnswer::Direct(turn)) => {
                let soon = now + self.config.nack_delay() / 2;
                if let Some(round) = self.rounds[turn as usize].as_mut().filter(|_| refused) {
                    (round.refused, round.deadline) = (true, round.deadline.min(soon));
                    if let ProbePhase::Direct(until) = &mut round.phase {
                        // The neighbour's process has ended, and that takes witnesses.
                        *until = now;
                    }
                }
                Ok(Actions::new())
            }
            // A node that has left sends no accusations.
            Some(ExpectedAnswer::Relay) if refused && view.local().state != MemberState::Left => {
                self.expected.remove(&seq);
                self.relays.refused(seq, view.local()).ok_or(ProbeDropReason::UnknownSequence)
            }
            Some(ExpectedAnswer::Relay) => Ok(Actions::new()),
            Some(ExpectedAnswer::Check) => Ok(self.checked(seq, outcome).into_iter().collect()),
            _ => Err(ProbeDropReason::UnknownSequence),
        }
    }

    /// Notes that a direct ping could not be sent, so no answer will come.
    pub fn send_failed(&mut self, seq: u32, now: Instant) -> Option<Action> {
        if let Some(ExpectedAnswer::ApplicationPing(_)) = self.expected.get(&seq) {
            self.end_application_ping(seq);
            return Some(Action::Unanswered { seq, why: PingFailure::NotSent });
        }
        if let Some(round) = self.rounds.iter_mut().flatten().find(|round| round.seq == seq) {
            round.direct = false;
            if matches!(round.phase, ProbePhase::Direct(_)) {
                round.phase = ProbePhase::Direct(now);
            }
        }
        None
    }

    /// Draws a random sequence number, which cannot be guessed and is not in use.
    fn sequence(&mut self, expected: ExpectedAnswer, rng: &mut impl Rng) -> u32 {
        loop {
            let seq = rng.random();
            if let std::collections::btree_map::Entry::Vacant(place) = self.expected.entry(seq) {
                place.insert(expected);
                return seq;
            }
        }
    }
}

/// The member `id`, if it is known at the address `from`. In plaintext the address is all that
/// identifies a sender.
pub fn member_at<'a>(view: &'a View, id: &NodeId, from: SocketAddr) -> Option<&'a Arc<Member>> {
    view.get(id.name()).filter(|m| m.id == *id && m.addr == from)
}

/// The accusation against a member, which goes with the ack to its ping, so that it can refute at
/// once (Lifeguard's buddy system). A member that counts as dead or left needs it too: it pings, so
/// it is not dead; and one that an operator has declared to have left gets no gossip.
fn accusation(member: &Member, local: &Member) -> Option<Message> {
    let (from, evidence) = (local.id.shared_name(), Evidence::Hearsay);
    match member.state {
        MemberState::Suspect => Some(Message::Suspect(Suspect::of(member, from, evidence))),
        MemberState::Dead | MemberState::Left => {
            Some(Message::Dead(Dead::by(from, &member.id, member.incarnation, evidence)))
        }
        MemberState::Alive => None,
    }
}

#[cfg(test)]
mod tests;
