//! The helper's side of indirect pings (SWIM, section 3.1).
//!
//! When a direct ping times out, the prober asks a few peers, the helpers, to ping the target. Each helper
//! reports its outcome:
//!
//! ```text
//!               ack in time
//!             ┌─────────────► ack
//!   ping ─────┤                         refused
//!             └─► dial ─────┬─────────────────────► nack; the helper also suspects the target
//!                           ├─► no connection ────► nack, and a report that the host is unreachable
//!                           └─► no ack yet ───────► nack; a late ack is still forwarded
//! ```

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::Rng;
use smallvec::{SmallVec, smallvec};

use super::{Action, Actions, Detector, ExpectedAnswer, ProbeDropReason, member_at};
use crate::gossip::Piggyback;
use crate::internal::SortedMap;
use crate::membership::{Evidence, Member, MemberState, NodeId, View};
use crate::util::timer_queue::TimerQueue;
use crate::wire::message::{Ack, IndirectPing, Message, Nack, Ping, Suspect};

/// Maximum tolerated delay of the timer that sends the nack for an indirect ping. If the timer fires later,
/// this node assumes that it was itself stalled. After such a stall, a connection attempt that is still
/// pending does not prove that the target's host is unreachable.
pub(super) const MAX_NACK_LATENESS: Duration = Duration::from_millis(50);

/// A ping that this node sends on behalf of a peer that requested an indirect ping.
#[derive(Debug)]
struct RelayedPing {
    requester: SocketAddr,
    requester_run: u64,
    requester_seq: u32,
    target: Arc<Member>,
    /// The time at which a nack must be sent to the peer that requested the ping. Set when this node starts
    /// connecting to the ping's target, and cleared when the connection attempt finishes.
    dialling: Option<Instant>,
    /// Whether this node can report an unreachable host to the peer that requested the ping. Both nodes must
    /// use a protocol version that supports such reports.
    supports_silence_reports: bool,
    step: RelayStep,
    expires: Instant,
}

impl RelayedPing {
    /// Creates an action that sends `messages` to the peer that requested the indirect ping.
    fn answer(&self, messages: SmallVec<[Message; 1]>) -> Action {
        let (to, run) = (self.requester, self.requester_run);
        Action::Send { to, run, messages, piggyback: Piggyback::Yes, report: None }
    }

    fn nack(&self) -> Message {
        Message::Nack(Nack { seq: self.requester_seq })
    }

    /// Builds the response to an indirect ping request after the target has failed to send an ack in time.
    /// The response is a nack. If the target's host is unreachable, the response also reports that.
    ///
    /// If this node was stalled, its connection to the target may have been established during the stall. The
    /// report is then omitted.
    fn unanswered(&self, local: &Member, can_confirm: bool, now: Instant) -> Action {
        let mut messages: SmallVec<[Message; 1]> = smallvec![self.nack()];
        let in_time = self.dialling.is_some_and(|due| now <= due + MAX_NACK_LATENESS);
        if can_confirm && in_time && self.supports_silence_reports {
            let evidence = Evidence::Silent { helpers: 0 };
            messages.push(Message::Suspect(Suspect::of(&self.target, local.id.shared_name(), evidence)));
        }
        self.answer(messages)
    }
}

/// The next step for an unacknowledged ping that this node sent on behalf of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RelayStep {
    /// Connect to the ping's target to find out whether it refuses connections. Then send a nack to the
    /// requesting peer at the given time.
    Dial(Instant),
    /// Send a nack to the peer that requested the ping.
    Nack,
    /// Wait for the relayed ping to expire.
    End,
}

/// The pings that this node has in flight on behalf of peers, keyed by sequence number.
#[derive(Debug, Default)]
pub(super) struct RelayedPings {
    all: SortedMap<u32, RelayedPing>,
    /// Number of pings in flight for each requesting peer, keyed by the peer's address.
    of: SortedMap<SocketAddr, usize>,
    timers: TimerQueue<u32>,
}

impl RelayedPings {
    pub(super) fn due(&self) -> Option<Instant> {
        self.timers.next_due()
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty() && self.of.is_empty()
    }

    fn begin(&mut self, seq: u32, relay: RelayedPing, due: Instant) {
        *self.of.entry(relay.requester).or_default() += 1;
        self.all.insert(seq, relay);
        self.timers.set(seq, due);
    }

    pub(super) fn target(&self, seq: u32) -> Option<&NodeId> {
        self.all.get(&seq).map(|relay| &relay.target.id)
    }

    /// Records that the connection attempt for the relayed ping `seq` has reached the target's host.
    pub(super) fn connected(&mut self, seq: u32) {
        if let Some(relay) = self.all.get_mut(&seq) {
            relay.dialling = None;
        }
    }

    /// Removes a relayed ping that has completed or expired.
    fn end(&mut self, seq: u32) -> Option<RelayedPing> {
        let relay = self.all.remove(&seq)?;
        if let Some(count) = self.of.get_mut(&relay.requester) {
            *count -= 1;
            if *count == 0 {
                self.of.remove(&relay.requester);
            }
        }
        Some(relay)
    }

    /// Handles the ack for the relayed ping `seq`. Returns the action that forwards the ack to the peer that
    /// requested the ping.
    pub(super) fn answered(&mut self, seq: u32) -> Option<Action> {
        let relay = self.end(seq)?;
        Some(relay.answer(smallvec![Message::Ack(Ack::bare(relay.requester_seq))]))
    }

    /// Handles a refused connection to the target of a relayed ping. The returned actions send a nack and a
    /// suspect message to the peer that requested the ping. They also make this node suspect the target.
    pub(super) fn refused(&mut self, seq: u32, local: &Member) -> Option<Actions> {
        let relay = self.end(seq)?;
        let suspect = Suspect::of(&relay.target, local.id.shared_name(), Evidence::Refused);
        let Suspect { id, incarnation, evidence, .. } = suspect.clone();
        let answer = relay.answer(smallvec![relay.nack(), Message::Suspect(suspect)]);
        Some(smallvec![answer, Action::Accuse { id, incarnation, evidence }])
    }
}

impl Detector {
    /// Handles an indirect ping request from the address `from`.
    ///
    /// The ping is relayed only if both the target and the requester are members at their known addresses. An
    /// unknown requester receives an immediate nack (see [`allowance`](crate::detector::allowance)).
    ///
    /// # Errors
    /// Returns [`ProbeDropReason::UnknownTarget`] if the target is not a member at its known address. Returns
    /// [`ProbeDropReason::TooManyRelays`] or [`ProbeDropReason::TooManyRelaysOfSource`] if too many relayed
    /// pings are in flight.
    pub fn indirect_ping(
        &mut self,
        request: &IndirectPing,
        from: SocketAddr,
        view: &View,
        now: Instant,
        rng: &mut impl Rng,
    ) -> Result<Action, ProbeDropReason> {
        let target = pingable(view, request).ok_or(ProbeDropReason::UnknownTarget)?;
        let Some(requester) = member_at(view, &request.from, from) else {
            let messages = smallvec![Message::Nack(Nack { seq: request.seq })];
            let run = request.from.run();
            return Ok(Action::Send { to: from, run, messages, piggyback: Piggyback::No, report: None });
        };
        if self.relays.of.get(&from).is_some_and(|count| *count >= self.config.max_relays_per_source) {
            return Err(ProbeDropReason::TooManyRelaysOfSource);
        }
        if self.relays.all.len() >= self.config.max_relays {
            return Err(ProbeDropReason::TooManyRelays);
        }
        let seq = self.sequence(ExpectedAnswer::Relay, rng);
        let nack = now + self.config.nack_delay();
        let dials =
            (self.config.count_refusals || self.config.early_verdicts) && self.is_pinged_over_streams(target);
        let supports_silence_reports =
            [requester, view.local()].into_iter().all(|m| self.config.wire.has_version_3(m.versions));
        let relay = RelayedPing {
            requester: from,
            requester_run: request.from.run(),
            requester_seq: request.seq,
            target: target.clone(),
            dialling: None,
            supports_silence_reports,
            step: if dials { RelayStep::Dial(nack) } else { RelayStep::Nack },
            expires: now + self.config.suspicion_base().max(self.config.probe_timeout),
        };
        let due = if dials { now + self.config.nack_delay() / 4 } else { nack };
        self.relays.begin(seq, relay, due);
        let ping = Ping { seq, target: target.id.clone(), from: view.local().id.clone() };
        Ok(Action::send(target, Message::Ping(ping), Piggyback::Yes))
    }

    pub(super) fn relays_on_time(&mut self, view: &View, now: Instant, actions: &mut Actions) {
        let can_confirm = self.can_confirm();
        let relays = &mut self.relays;
        while let Some(seq) = relays.timers.pop_due(now) {
            let Some(relay) = relays.all.get_mut(&seq) else { continue };
            match relay.step {
                RelayStep::Dial(until) if now < relay.expires => {
                    (relay.step, relay.dialling) = (RelayStep::Nack, Some(until));
                    relays.timers.set(seq, until);
                    actions.push(Action::stream_ping(seq, &relay.target, relay.expires));
                }
                RelayStep::Nack if now < relay.expires => {
                    relay.step = RelayStep::End;
                    relays.timers.set(seq, relay.expires);
                    actions.push(relay.unanswered(view.local(), can_confirm, now));
                }
                _ => {
                    self.expected.remove(&seq);
                    relays.end(seq);
                }
            }
        }
    }
}

/// Returns the target of an indirect ping. Returns `None` if the target is not a known peer at the requested
/// address, or if the target has left.
pub fn pingable<'a>(view: &'a View, request: &IndirectPing) -> Option<&'a Arc<Member>> {
    let own = &view.local().id;
    view.get(request.target.name()).filter(|m| {
        m.id == request.target && m.addr == request.addr && m.state != MemberState::Left && m.id != *own
    })
}
