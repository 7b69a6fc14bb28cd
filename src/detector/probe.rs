//! The failure detector, which schedules probes and evaluates their results (SWIM, section 3; Lifeguard,
//! section IV).
//!
//! A probe round pings one member, the target. If no ack arrives in time, this node asks a few peers, the
//! helpers, to ping the target too. It also pings the target over a stream (a TCP connection). A helper
//! responds with the target's ack, or with a nack if it has received none.
//!
//! ```text
//!                    ack                                    ack over UDP or the stream
//!            ┌────────────────► alive                   ┌───────────────────────────► alive
//!            │                                          │
//!   ping ────┤ ack timeout      ┌─ indirect pings ──────┤
//!            └────────────────► ┤                       │ probe_interval × (score + 1)
//!                               └─ ping over a stream ──┴───────────────────────────► suspect
//! ```
//!
//! The score is the node's local health: it rises when this node may be at fault for failed
//! probes. The ring is the order of the members by the hashes of their IDs.
//!
//! Besides a random member, the node probes its neighbour on the ring in a second, concurrent round. This
//! ensures that every member is pinged about once per probe interval, which random selection alone does not.
//! A round ends early if the prober and all its helpers find the target's host unreachable (see
//! `silence.rs`). A third kind of round starts as soon as a member closes a connection (see `watch.rs`).
//!
//! The ack timeout follows the measured round-trip time, up to `probe_timeout`. If most acks are slower than
//! that, the timeout is three times the median round-trip time. An indirect ping is retried once if the
//! helper does not respond. Each helper gets its own sequence number, so its response counts only once.
//!
//! The detector does no I/O. Its methods take a message or the current time, and return [`Action`]s.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use rand::{Rng, RngExt};
use smallvec::SmallVec;

use crate::config::Config;
use crate::detector::awareness::Awareness;
use crate::detector::round_trip::{MemberRoundTrips, RoundTrip};
use crate::gossip::Piggyback;
use crate::internal::SortedMap;
use crate::membership::{Evidence, Member, MemberState, NodeId, View};
use crate::util::timer_queue::TimerQueue;
use crate::wire::message::{Ack, Dead, Message, Nack, Ping, Suspect};

mod action;
mod alone;
mod application_ping;
mod checks;
mod dial;
mod indirect;
mod late;
mod missed_verdicts;
mod neighbour;
mod order;
mod round;
mod silence;
mod watch;

pub use action::*;
use application_ping::ApplicationPing;
use checks::LivenessChecks;
use dial::Finding;
pub use dial::{DialOutcome, Route};
use indirect::RelayedPings;
pub use indirect::pingable;
use late::LatePings;
use missed_verdicts::MissedVerdicts;
use neighbour::Neighbour;
use order::ProbeOrder;
use round::{ProbePhase, ProbeRound};
use silence::RecentLosses;
use watch::Closes;

/// The kind of a probe round. The kinds run concurrently, so that a slow round of one kind does not delay the
/// others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProbeKind {
    /// A probe round whose target is the next member in a randomly shuffled list of all members.
    Random,
    /// A probe round whose target is this node's neighbour on the hash ring. Occasionally the target is a
    /// suspected member instead, if peers may already have declared that member dead.
    Neighbour,
    /// An unscheduled probe round whose target has just closed a connection.
    Closed,
}

impl ProbeKind {
    const ALL: [Self; 3] = [Self::Random, Self::Neighbour, Self::Closed];
}

/// The kind of pending ping that a sequence number belongs to. It determines how an ack or nack with that
/// sequence number is handled.
#[derive(Clone, Copy, Debug)]
enum Expected {
    /// The direct ping of a probe round, or its ping over a stream.
    Direct(ProbeKind),
    /// An indirect ping of a probe round. The number is the helper's index in that round.
    Helper(ProbeKind, usize),
    /// A repeated ping of a probe round that has no helpers.
    Repeat(ProbeKind),
    /// A ping that this node sent as another node's helper.
    Relay,
    /// The ping of a liveness check, which follows a name conflict.
    Check,
    ApplicationPing(ApplicationPing),
}

/// The failure detector of one node.
#[derive(Debug)]
pub struct Detector {
    config: Arc<Config>,
    health: Awareness,
    /// The round-trip time over all members.
    round_trip: RoundTrip,
    /// The round-trip time and loss rate of each member.
    member_stats: MemberRoundTrips,
    order: ProbeOrder,
    neighbour: Neighbour,
    /// Chooses suspects to probe, in case this node has missed the message that declared them dead.
    missed_verdicts: MissedVerdicts,
    /// Which of the last few direct pings were lost, over all members.
    losses: RecentLosses,
    /// The connections that members have recently closed unexpectedly.
    closes: Closes,
    /// Start time of the next random round and of the next neighbour round, indexed by [`ProbeKind`]. `None`
    /// if that kind is disabled.
    next_probe: [Option<Instant>; 2],
    /// The round in progress, indexed by [`ProbeKind`].
    rounds: [Option<ProbeRound>; 3],
    /// The pending pings, by sequence number.
    expected: SortedMap<u32, Expected>,
    /// The direct pings of rounds that have ended, whose acks may still arrive.
    late_pings: LatePings,
    /// The pings that this node has sent as another node's helper.
    relays: RelayedPings,
    checks: LivenessChecks,
    /// The timeouts of the application's pings, by sequence number.
    application_pings: TimerQueue<u32>,
    /// Number of random rounds that started while this node was unhealthy.
    degraded_rounds: u64,
    /// The digest that this node's membership view had when it was last compared with a peer's digest. `None`
    /// if the two digests matched.
    last_mismatched_digest: Option<u32>,
    /// Send time of the most recent probe that was acknowledged, even if the ack arrived late.
    last_acked_ping: Option<Instant>,
}

impl Detector {
    /// Creates a detector whose first round starts at a random time within the first probe interval.
    pub fn new(config: Arc<Config>, now: Instant, rng: &mut impl Rng) -> Self {
        let interval = config.probe_interval;
        let next_probe = [ProbeKind::Random, ProbeKind::Neighbour].map(|kind| {
            let is_enabled = kind == ProbeKind::Random || config.early_verdicts;
            if !is_enabled || interval.is_zero() {
                return None;
            }
            let delay = interval.mul_f64(rng.random::<f64>());
            Some(now + delay)
        });

        Self {
            health: Awareness::new(config.awareness_max_multiplier),
            round_trip: RoundTrip::default(),
            member_stats: MemberRoundTrips::default(),
            config,
            order: ProbeOrder::default(),
            neighbour: Neighbour::default(),
            missed_verdicts: MissedVerdicts::default(),
            losses: RecentLosses::default(),
            closes: Closes::default(),
            next_probe,
            rounds: [None, None, None],
            expected: SortedMap::new(),
            late_pings: LatePings::default(),
            relays: RelayedPings::default(),
            checks: LivenessChecks::default(),
            application_pings: TimerQueue::default(),
            degraded_rounds: 0,
            last_mismatched_digest: None,
            last_acked_ping: None,
        }
    }

    /// Returns the local health score, where 0 means healthy.
    pub fn score(&self) -> u32 {
        self.health.score()
    }

    /// Returns the time at which the current probe of a random member started, or `None` if no such probe is
    /// in progress. Probes of the ring neighbour are not considered.
    pub fn probing_since(&self) -> Option<Instant> {
        self.rounds[ProbeKind::Random as usize].as_ref().map(|round| round.sent)
    }

    /// Returns the send time of the most recent missed ping to the member `id`. A ping is missed if its probe
    /// round ended without a direct ack. Only the last few missed pings are remembered.
    pub fn missed_since(&self, id: &NodeId) -> Option<Instant> {
        self.late_pings.last_sent_to(id)
    }

    /// Returns `true` if the [missed ping](Self::missed_since) that was sent to the member `id` at `sent` has
    /// not received a late ack either.
    pub fn is_still_missed(&self, id: &NodeId, sent: Instant) -> bool {
        self.late_pings.contains(id, sent)
    }

    /// Returns the number of probe rounds that were extended beyond the probe interval because of poor local
    /// health.
    pub fn degraded_rounds(&self) -> u64 {
        self.degraded_rounds
    }

    /// Adds `delta` to the local health score. Used for signs of poor health that are observed outside the
    /// failure detector. A positive `delta` means worse health.
    pub fn doubt(&mut self, delta: i32) {
        self.health.apply(delta);
    }

    /// Returns the median round-trip time, or zero if [`Config::measured_timeouts`] is disabled.
    pub fn usual_round_trip(&self) -> Duration {
        if self.config.measured_timeouts { self.round_trip.usual() } else { Duration::ZERO }
    }

    /// Returns the per-member round-trip times and loss rates.
    pub fn members(&self) -> &MemberRoundTrips {
        &self.member_stats
    }

    /// Returns `true` if the detector is waiting for a response with this sequence number.
    pub fn expects(&self, seq: u32) -> bool {
        self.expected.contains_key(&seq) || self.late_pings.get(seq).is_some()
    }

    /// Returns the destination of the direct probe or application ping with this sequence number.
    pub fn pinged(&self, seq: u32) -> Option<SocketAddr> {
        if let Some(ping) = self.late_pings.get(seq) {
            return Some(ping.to);
        }

        match self.expected.get(&seq)? {
            Expected::Direct(kind) | Expected::Repeat(kind) => {
                self.rounds[*kind as usize].as_ref().map(|round| round.target.addr)
            }
            Expected::ApplicationPing(ping) => Some(ping.to),
            Expected::Helper(..) | Expected::Relay | Expected::Check => None,
        }
    }

    /// Adds a new member to the probe order. `mark` is the short hash of the member's name that
    /// [`MemberMap::mark`](crate::membership::member_map::MemberMap::mark) returns.
    pub fn newcomer(&mut self, mark: u32, member_count: usize, rng: &mut impl Rng) {
        self.order.insert(mark, member_count, rng);
    }

    /// Resets the packet loss statistics of a member that has rejoined after being declared dead.
    pub fn returned(&mut self, id: &NodeId) {
        self.member_stats.forget_losses(id);
    }

    /// Discards the order in which members are probed, so that the next probe reshuffles all members. The
    /// order is also discarded automatically if it lists fewer peers than the membership view contains.
    pub fn newcomers(&mut self) {
        self.order = ProbeOrder::default();
    }

    /// Returns the time at which [`Detector::on_time`] should next be called.
    pub fn due(&self) -> Option<Instant> {
        let round_timers = ProbeKind::ALL.map(|kind| match &self.rounds[kind as usize] {
            Some(round) => Some(round.due()),
            None if kind == ProbeKind::Closed => self.closes.due(),
            None => self.next_probe[kind as usize],
        });
        let other_timers = [self.relays.due(), self.checks.due(), self.application_pings.next_due()];
        round_timers.into_iter().chain(other_timers).flatten().min()
    }

    /// Handles all expired timers. A timer can start, advance or end a probe round, or cause a nack to be
    /// sent.
    pub fn on_time(&mut self, view: &View, now: Instant, rng: &mut impl Rng) -> Actions {
        let mut actions = Actions::new();
        self.relays_on_time(view, now, &mut actions);
        self.checks_on_time(view, now, rng, &mut actions);
        self.application_pings_on_time(now, &mut actions);
        for kind in ProbeKind::ALL {
            self.advance_round(kind, view, now, rng, &mut actions);
            self.start_round_if_due(kind, view, now, rng, &mut actions);
        }
        actions
    }

    /// Ends the current round of the given kind or runs its next step, if either is due.
    fn advance_round(
        &mut self,
        kind: ProbeKind,
        view: &View,
        now: Instant,
        rng: &mut impl Rng,
        actions: &mut Actions,
    ) {
        let Some(round) = &self.rounds[kind as usize] else { return };

        if self.was_stalled(round.deadline, now) {
            // The ack may still be unread, so discard the round without suspecting its target. In a random
            // round, the stall counts against this node's own health instead.
            self.end_round(kind);
            self.update_health(kind, 1);
        } else if now >= round.deadline {
            self.end_failed_round(kind, actions);
        } else if now >= round.due() {
            self.run_next_step(kind, view, now, rng, actions);
        }
    }

    /// Returns `true` if a timer that was set for `due` fires so late that this node must have been stalled.
    fn was_stalled(&self, due: Instant, now: Instant) -> bool {
        now > due + self.config.suspicion_base() / 2
    }

    fn start_round_if_due(
        &mut self,
        kind: ProbeKind,
        view: &View,
        now: Instant,
        rng: &mut impl Rng,
        actions: &mut Actions,
    ) {
        if self.rounds[kind as usize].is_some() {
            return;
        }

        if kind == ProbeKind::Closed {
            // This kind has no schedule. The round starts if a closed connection provides a target.
            self.start_round(kind, view, now, rng, actions);
        } else if let Some(due) = self.next_probe[kind as usize]
            && now >= due
        {
            self.schedule_next_round(kind, due, now);
            self.start_round(kind, view, now, rng, actions);
        }
    }

    /// Schedules the round that follows the round which was due at `previous_due`.
    fn schedule_next_round(&mut self, kind: ProbeKind, previous_due: Instant, now: Instant) {
        let mut next_due = previous_due + self.config.probe_interval;
        // Skip the probes that were missed during a long round.
        if next_due <= now {
            next_due = now + self.config.probe_interval;
        }

        // Align the neighbour probe with the random probe, so that the thread wakes once for both. This never
        // affects a random round, for which `random_due` is `previous_due`, and has therefore passed.
        if let Some(random_due) = self.next_probe[ProbeKind::Random as usize]
            && random_due > now
        {
            next_due = next_due.min(random_due);
        }
        self.next_probe[kind as usize] = Some(next_due);
    }

    /// Adds `delta` to the local health score if `kind` is a probe of a random member. A positive `delta`
    /// means worse health. Probes of the ring neighbour are ignored, because they always target the same
    /// member and would bias the score.
    fn update_health(&mut self, kind: ProbeKind, delta: i32) {
        if kind == ProbeKind::Random {
            self.health.apply(delta);
        }
    }

    /// Returns `true` if stream pings are enabled for `target`.
    fn is_pinged_over_streams(&self, target: &Member) -> bool {
        !self.config.disable_tcp_pings
            && !self.config.disable_tcp_pings_for.contains(target.name())
            && self.config.wire.pings_streams(target.versions)
    }

    /// Returns the send time of the most recent ping that was acknowledged, either directly or indirectly.
    pub fn answered_since(&self) -> Option<Instant> {
        self.last_acked_ping
    }

    /// Builds the ack for a ping that came from the address `from`.
    ///
    /// The ack carries the payload and membership updates only if both conditions hold:
    ///
    /// - The sender of the ping is a member at its known address.
    /// - `piggyback` is [`Piggyback::Yes`].
    ///
    /// This keeps the response to an unknown sender no larger than the request. See
    /// [`Allowance`](crate::detector::allowance::Allowance).
    ///
    /// # Errors
    /// Returns [`ProbeDropReason::NotForMe`] if the ping is addressed to another node or instance.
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
        let verified_sender = match piggyback {
            Piggyback::Yes => member_at(view, &ping.from, from),
            // The ack is bare whoever the sender is, so skip the lookup.
            Piggyback::No => None,
        };
        let Some(sender) = verified_sender else {
            let ack = Ack::empty(ping.seq);
            return Ok(Action::bare_response(from, run, Message::Ack(ack)));
        };

        let ack = Ack { seq: ping.seq, payload: payload.clone(), digest: view.digest(now) };
        let mut messages: SmallVec<Message, 1> = SmallVec::from([Message::Ack(ack)]);
        if let Some(notice) = self.state_notice(sender, view) {
            messages.push(notice);
        }
        Ok(Action::Send { to: from, run, messages, piggyback: Piggyback::Yes, report: None })
    }

    /// Returns the message that notifies `member` that this node does not list it as alive, if one is needed.
    fn state_notice(&self, member: &Member, view: &View) -> Option<Message> {
        if !view.is_on_probation(member.name()) {
            return accusation(member, view.local());
        }

        // The member is on probation: it has refuted its death, but flap damping still lists it as dead.
        let local_name = view.local().id.shared_name();
        let notice = Dead::declared_by(local_name, &member.id, member.incarnation, Evidence::Probation);
        Some(Message::Dead(notice))
    }

    /// Handles a received ack. An ack that arrives after its round has ended still counts as a round-trip
    /// sample and as contact with a peer.
    ///
    /// `sender_run` identifies the node instance that encrypted the ack, and is
    /// [`NodeId::ANY_RUN`] if encryption is off.
    ///
    /// # Errors
    /// Returns [`ProbeDropReason::UnknownSequence`] if no ping is waiting for this ack.
    pub fn ack(
        &mut self,
        ack: Ack,
        sender_run: u64,
        view: &View,
        now: Instant,
    ) -> Result<Option<Action>, ProbeDropReason> {
        let seq = ack.seq;
        if let Some(late_ping) = self.late_pings.remove(seq) {
            let rtt = now.saturating_duration_since(late_ping.sent);
            self.round_trip.note_any(rtt);
            self.last_acked_ping = self.last_acked_ping.max(Some(late_ping.sent));
            return Ok(None);
        }

        let expected = *self.expected.get(&seq).ok_or(ProbeDropReason::UnknownSequence)?;
        match expected {
            Expected::Direct(kind) => self.on_direct_ack(kind, ack, view, now),
            Expected::Helper(kind, _) | Expected::Repeat(kind) => {
                // The target is alive, but its direct ping or the ack to that ping was lost.
                if let Some(round) = self.end_successful_round(kind) {
                    self.losses.note_lost();
                    self.member_stats.note_lost(&round.target.id);
                }
                Ok(None)
            }
            Expected::Relay => {
                self.expected.remove(&seq);
                let forwarded_ack = self.relays.on_ack(seq).ok_or(ProbeDropReason::UnknownSequence)?;
                Ok(Some(forwarded_ack))
            }
            Expected::Check => Ok(self.on_check_response(seq, Finding::Alive)),
            Expected::ApplicationPing(ping) => {
                self.end_application_ping(seq);
                let rtt = now.saturating_duration_since(ping.sent);
                Ok(Some(Action::Answered { seq, rtt, by: sender_run }))
            }
        }
    }

    /// Ends a round whose direct ping was acknowledged, records the round-trip time, and checks the digest in
    /// the ack for missed updates. An ack that took longer than `probe_timeout` counts as a loss in the
    /// member's statistics, and yields no action.
    fn on_direct_ack(
        &mut self,
        kind: ProbeKind,
        ack: Ack,
        view: &View,
        now: Instant,
    ) -> Result<Option<Action>, ProbeDropReason> {
        let round = self.end_successful_round(kind).ok_or(ProbeDropReason::UnknownSequence)?;
        // Ending a round adds its direct ping to `late_pings`, but this ping has just been acknowledged.
        self.late_pings.remove(ack.seq);

        let rtt = now.saturating_duration_since(round.sent);
        self.record_direct_ack(&round, rtt);

        let has_missed_updates = match kind {
            ProbeKind::Random => self.record_peer_digest(ack.digest, view, now),
            // The neighbour is always the same member, and may itself have missed updates.
            ProbeKind::Neighbour | ProbeKind::Closed => false,
        };

        let id = round.target.id.clone();
        if rtt > self.config.probe_timeout {
            self.member_stats.note_lost(&id);
            return Ok(None);
        }
        self.member_stats.note(&id, rtt);

        // One of the missed updates may be the dead message for a current suspect.
        if has_missed_updates {
            self.schedule_suspect_probe(view, now);
        }
        Ok(Some(Action::Measured { id, rtt, payload: ack.payload, differs: has_missed_updates }))
    }

    /// Updates the estimates of the network's round-trip time and packet loss. After a prompt ack, the target
    /// also stops counting as slow.
    fn record_direct_ack(&mut self, round: &ProbeRound, rtt: Duration) {
        // The smoothed estimate gets a capped sample. The median gets the true one, to detect a slow network.
        self.round_trip.note(rtt.min(self.config.probe_timeout));
        self.round_trip.note_any(rtt);

        let id = &round.target.id;
        // A member that responds this fast cannot be mistaken for an unreachable host (see `silence.rs`).
        if rtt <= self.connect_timeout() {
            self.member_stats.mark_prompt(id);
        }
        // One slow member must not make the network look lossy, which would delay other verdicts.
        if self.member_stats.may_be_slow(id) {
            return;
        }
        // An ack that arrives after the direct phase has missed its timeout, and so counts as a loss.
        match round.phase {
            ProbePhase::Direct { .. } => self.losses.note_delivered(),
            ProbePhase::Indirect { .. } | ProbePhase::Alone { .. } => self.losses.note_lost(),
        }
    }

    /// Compares a peer's digest of the membership with the local digest. Returns `true` if this is the second
    /// mismatch in a row with the same local digest, which suggests that this node has missed updates.
    fn record_peer_digest(&mut self, peer_digest: Option<u32>, view: &View, now: Instant) -> bool {
        let Some(peer_digest) = peer_digest else { return false };
        let Some(local_digest) = view.digest(now) else { return false };
        if peer_digest == local_digest {
            self.last_mismatched_digest = None;
            return false;
        }

        let is_second_mismatch = self.last_mismatched_digest == Some(local_digest);
        self.last_mismatched_digest = Some(local_digest);
        is_second_mismatch
    }

    /// Handles a nack for an indirect ping that this node requested. The relaying peer sends a nack if the
    /// target has not responded in time.
    ///
    /// # Errors
    /// Returns [`ProbeDropReason::UnknownSequence`] if no indirect ping is waiting for this nack.
    pub fn nack(&mut self, nack: &Nack) -> Result<(), ProbeDropReason> {
        let Some(&Expected::Helper(kind, helper_index)) = self.expected.get(&nack.seq) else {
            return Err(ProbeDropReason::UnknownSequence);
        };
        let round = self.rounds[kind as usize].as_mut().ok_or(ProbeDropReason::UnknownSequence)?;

        round.helpers[helper_index].has_nacked = true;
        if round.helpers.iter().all(|helper| helper.has_nacked) {
            // No request needs to be repeated.
            round.phase = ProbePhase::Indirect { retry_at: None };
        }
        Ok(())
    }

    /// Records that the direct ping `seq` could not be sent, so no ack will arrive. If the application
    /// requested the ping, returns an action that reports the failure.
    pub fn send_failed(&mut self, seq: u32, now: Instant) -> Option<Action> {
        if let Some(Expected::ApplicationPing(_)) = self.expected.get(&seq) {
            self.end_application_ping(seq);
            return Some(Action::Unanswered { seq, why: PingFailure::NotSent });
        }

        if let Some(round) = self.rounds.iter_mut().flatten().find(|round| round.seq == seq) {
            round.was_ping_sent = false;
            // Stop waiting for the ack, so that the indirect pings start immediately.
            if matches!(round.phase, ProbePhase::Direct { .. }) {
                round.phase = ProbePhase::Direct { until: now };
            }
        }
        None
    }

    /// Registers a pending ping, and returns its sequence number. The number is random, so that it cannot be
    /// guessed.
    fn register_ping(&mut self, expected: Expected, rng: &mut impl Rng) -> u32 {
        loop {
            let seq = rng.random();
            if !self.expected.contains_key(&seq) {
                self.expected.insert(seq, expected);
                return seq;
            }
        }
    }
}

/// Looks up the member `id` and returns it only if its known address equals the source address `from`.
/// Without encryption, the source address is the only way to verify a sender.
pub fn member_at<'a>(view: &'a View, id: &NodeId, from: SocketAddr) -> Option<&'a Arc<Member>> {
    view.get(id.name()).filter(|member| member.id == *id && member.addr == from)
}

/// Returns a message that tells `member` that it is considered suspect or dead. Returns `None` if `member` is
/// considered alive. The message is attached to an ack, so that the member can refute it immediately
/// (Lifeguard's buddy system).
///
/// Members in the dead or left state are notified too, because their ping shows that they are still running.
/// If an operator has marked a member as left, the member receives no gossip and would not find out
/// otherwise.
fn accusation(member: &Member, local: &Member) -> Option<Message> {
    let local_name = local.id.shared_name();
    match member.state {
        MemberState::Alive => None,
        MemberState::Suspect => {
            let suspect = Suspect::of(member, local_name, Evidence::Hearsay);
            Some(Message::Suspect(suspect))
        }
        MemberState::Dead | MemberState::Left => {
            let dead = Dead::declared_by(local_name, &member.id, member.incarnation, Evidence::Hearsay);
            Some(Message::Dead(dead))
        }
    }
}

#[cfg(test)]
mod tests;
