//! One probe round: a direct ping, then pings through others and over a stream, then an accusation.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::Rng;
use smallvec::{SmallVec, smallvec};

use super::late::LatePing;
use super::{Action, Actions, Detector, ExpectedAnswer, Turn};
use crate::gossip::Piggyback;
use crate::membership::{Evidence, Member, MemberState, NodeId, View};
use crate::wire::message::{IndirectPing, Message, Ping, Suspect};

/// Multiple of the usual round-trip time within which nearly all answers come, however slow the
/// network is.
const PATIENCE: u32 = 3;

/// Multiple of the usual round-trip time that an ack has at least. Where a processor is far too slow, a
/// short burst of work would else make many pings fail at once, and all that follows from that would
/// keep it busy.
const LEAST_WAIT: u32 = 8;

#[derive(Debug)]
pub(super) struct ProbeRound {
    pub(super) target: Arc<Member>,
    pub(super) seq: u32,
    pub(super) sent: Instant,
    pub(super) phase: ProbePhase,
    pub(super) deadline: Instant,
    pub(super) helpers: SmallVec<[Helper; 4]>,
    pub(super) direct: bool,
    pub(super) refused: bool,
    /// Whether a connection to the target is being opened, which so far has not come about.
    pub(super) dialling: bool,
}

impl ProbeRound {
    /// When the round has to go on.
    pub(super) fn due(&self) -> Instant {
        match self.phase {
            ProbePhase::Direct(until) => until.min(self.deadline),
            ProbePhase::Indirect(again) => again.map_or(self.deadline, |at| at.min(self.deadline)),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProbePhase {
    /// Waits until then for the ack to the direct ping.
    Direct(Instant),
    /// Waits for any answer until the deadline. Helpers that have sent nothing are asked again at
    /// that time.
    Indirect(Option<Instant>),
}

#[derive(Clone, Debug)]
pub(super) struct Helper {
    pub(super) member: Arc<Member>,
    pub(super) seq: u32,
    pub(super) nacked: bool,
    /// Whether it found that the target's host is silent.
    pub(super) found_silence: bool,
}

impl Helper {
    /// The indirect ping that `requester` sends to this helper.
    fn request(&self, target: &Member, requester: &NodeId) -> Action {
        let (seq, addr) = (self.seq, target.addr);
        let request = IndirectPing { seq, target: target.id.clone(), addr, from: requester.clone() };
        Action::send(&self.member, Message::IndirectPing(request), Piggyback::Yes)
    }
}

impl Detector {
    pub(super) fn start(
        &mut self,
        turn: Turn,
        view: &View,
        now: Instant,
        rng: &mut impl Rng,
        actions: &mut Actions,
    ) {
        if view.local().state == MemberState::Left {
            return;
        }
        let target = match turn {
            Turn::Random => self.order.next(view, rng),
            // Where answers are late or lost, more pings would only add to that.
            Turn::Neighbour if !self.is_witness() => None,
            // Its random turn may be running, which says more.
            Turn::Neighbour => {
                self.missed_verdicts.take(view).or_else(|| self.neighbour.of(view)).filter(|member| {
                    !self.rounds.iter().flatten().any(|round| round.target.id == member.id)
                        && self.is_pinged_over_streams(member)
                })
            }
        };
        let Some(target) = target else { return };
        // Helpers get as much time as the member itself.
        let slow = self.patience().map(|patience| 2 * patience);
        let interval = self.health.scale(self.config.probe_interval).max(slow.unwrap_or_default());
        self.degraded += u64::from(turn == Turn::Random && self.health.score() > 0);
        let seq = self.sequence(ExpectedAnswer::Direct(turn), rng);
        let mut messages: SmallVec<[Message; 1]> =
            smallvec![Message::Ping(Ping { seq, target: target.id.clone(), from: view.local().id.clone() })];
        if target.state == MemberState::Suspect {
            // Lifeguard's buddy system: the suspect itself gets the accusation first, and can
            // refute at once.
            let suspect = Suspect::of(&target, view.local().id.shared_name(), Evidence::Hearsay);
            messages.push(Message::Suspect(suspect));
        }
        actions.push(Action::Send {
            to: target.addr,
            run: target.id.run(),
            messages,
            piggyback: Piggyback::Yes,
            report: Some(seq),
        });
        self.rounds[turn as usize] = Some(ProbeRound {
            target,
            seq,
            sent: now,
            phase: ProbePhase::Direct(now + self.ack_timeout()),
            deadline: now + interval,
            helpers: SmallVec::new(),
            direct: true,
            refused: false,
            dialling: false,
        });
    }

    /// The time that an answer may take where most answers are slow. Without it an overloaded
    /// cluster would accuse its members, and have even more work. It is limited to half of the
    /// longest round of an unhealthy node.
    fn patience(&self) -> Option<Duration> {
        let longest = self.config.probe_interval * self.config.awareness_max_multiplier;
        let patience = (PATIENCE * self.usual_round_trip()).min(longest / 2);
        (patience > self.config.probe_timeout).then_some(patience)
    }

    /// The wait for an ack before indirect pings are sent. A node that may be at fault itself waits
    /// longer.
    pub(super) fn ack_timeout(&self) -> Duration {
        let most = self.config.probe_timeout;
        if let Some(patience) = self.patience() {
            return patience;
        }
        let measured =
            self.round_trip.timeout().filter(|_| self.config.measured_timeouts && self.score() == 0);
        let least = LEAST_WAIT * self.usual_round_trip();
        measured.map_or(most, |usual| usual.max(least).clamp(most / 10, most))
    }

    pub(super) fn send_indirect_pings(
        &mut self,
        turn: Turn,
        view: &View,
        now: Instant,
        rng: &mut impl Rng,
        actions: &mut Actions,
    ) {
        let Some(mut round) = self.rounds[turn as usize].take() else { return };
        if turn == Turn::Neighbour && !round.refused && self.rounds[Turn::Random as usize].is_some() {
            // Another member has not answered either: perhaps all are slow, and need no more work.
            round.phase = ProbePhase::Direct(now + self.ack_timeout());
            self.rounds[turn as usize] = Some(round);
            return;
        }
        let dials = self.is_pinged_over_streams(&round.target) && now < round.deadline;
        if dials && !round.dialling && !round.refused {
            actions.push(Action::stream_ping(round.seq, &round.target, round.deadline));
            round.dialling = true;
            if turn == Turn::Neighbour {
                // Others are asked only if the connection does not come about, so that a slow
                // cluster has no more work by this.
                round.phase = ProbePhase::Direct(now + self.ack_timeout());
                self.rounds[turn as usize] = Some(round);
                return;
            }
        }
        // After the time for a nack, if there is still time for a second one.
        let again = now + self.config.nack_delay() + self.ack_timeout();
        let in_time = self.config.measured_timeouts && again + self.config.nack_delay() < round.deadline;
        round.phase = ProbePhase::Indirect(in_time.then_some(again));
        let local = view.local();
        let checks = self.config.indirect_checks as usize;
        let helpers = view.members().sample(checks, rng, |m| {
            m.state == MemberState::Alive && m.id != local.id && m.id != round.target.id
        });
        for (i, helper) in helpers.iter().enumerate() {
            let seq = self.sequence(ExpectedAnswer::Helper(turn, i), rng);
            let helper = Helper { member: helper.clone(), seq, nacked: false, found_silence: false };
            actions.push(helper.request(&round.target, &local.id));
            round.helpers.push(helper);
        }
        self.rounds[turn as usize] = Some(round);
    }

    /// Asks the helpers again that have not even sent a nack: their packets may be lost.
    pub(super) fn repeat_indirect_pings(&mut self, turn: Turn, view: &View, actions: &mut Actions) {
        let Some(round) = &mut self.rounds[turn as usize] else { return };
        round.phase = ProbePhase::Indirect(None);
        let silent = round.helpers.iter().filter(|helper| !helper.nacked);
        actions.extend(silent.map(|helper| helper.request(&round.target, &view.local().id)));
    }

    pub(super) fn fail(&mut self, turn: Turn, actions: &mut Actions) {
        let Some(round) = self.end_round(turn) else { return };
        let (id, incarnation) = (round.target.id.clone(), round.target.incarnation);
        self.members.note_lost(&id);
        if round.refused {
            // The fault is the target's, and the helpers had less time than usual.
            actions.push(Action::Accuse { id, incarnation, evidence: Evidence::Refused });
            return;
        }
        let helpers = round.helpers.len();
        let nacks = round.helpers.iter().filter(|helper| helper.nacked).count();
        let healthy = self.health.score() == 0;
        if let Some(evidence) = self.silence(&round) {
            actions.push(Action::Accuse { id, incarnation, evidence });
            return;
        }
        self.losses.note_failed(nacks == helpers);
        if turn == Turn::Neighbour {
            // Whether it is at fault shows in its random turns, as for all others.
            return;
        }
        // Each helper without even a nack makes it likelier that this node is at fault.
        let able = round.helpers.iter().filter(|h| self.config.wire.sends_nacks(h.member.versions));
        let (able, silent) = able.fold((0, 0), |(able, silent), h| (able + 1, silent + i32::from(!h.nacked)));
        self.health.apply(if able == 0 { 1 } else { silent });
        actions.push(Action::Accuse {
            id,
            incarnation,
            evidence: Evidence::NoAnswer {
                direct: round.direct,
                helpers: helpers as u8,
                nacks: nacks as u8,
                healthy,
            },
        });
    }

    pub(super) fn end_round(&mut self, turn: Turn) -> Option<ProbeRound> {
        let round = self.rounds[turn as usize].take()?;
        let (to, run) = (round.target.addr, round.target.id.run());
        self.late.add(LatePing { seq: round.seq, to, run, sent: round.sent });
        self.expected.remove(&round.seq);
        for helper in &round.helpers {
            self.expected.remove(&helper.seq);
        }
        Some(round)
    }

    pub(super) fn succeed(&mut self, turn: Turn) -> Option<ProbeRound> {
        self.judge_health(turn, -1);
        let round = self.end_round(turn);
        self.answered = self.answered.max(round.as_ref().map(|round| round.sent));
        round
    }
}
