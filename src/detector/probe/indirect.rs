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
//!
//! To dial the target is to ping it over a new TCP connection. The ping that a helper sends is called a relay.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::Rng;
use smallvec::SmallVec;

use super::{Action, Actions, Detector, Expected, ProbeDropReason, member_at};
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
    /// The instance number of the requester.
    requester_run: u64,
    /// The sequence number of the request, which the response must carry.
    requester_seq: u32,
    target: Arc<Member>,
    /// The connection attempt to the target, for as long as it has not reached the target's host.
    pending_dial: Option<PendingDial>,
    step: RelayStep,
    /// The time after which even a late ack is not forwarded any more.
    expires: Instant,
}

#[derive(Clone, Copy, Debug)]
struct PendingDial {
    /// The time at which the host counts as unreachable, and the nack is sent.
    nack_due: Instant,
}

impl PendingDial {
    /// Returns `true` if the nack is so late that this node must have been stalled.
    fn was_node_stalled(self, now: Instant) -> bool {
        now > self.nack_due + MAX_NACK_LATENESS
    }
}

impl RelayedPing {
    /// Creates an action that sends `messages` to the peer that requested the indirect ping.
    fn response(&self, messages: SmallVec<Message, 1>) -> Action {
        Action::Send {
            to: self.requester,
            run: self.requester_run,
            messages,
            piggyback: Piggyback::Yes,
            report: None,
        }
    }

    fn nack(&self) -> Message {
        Message::Nack(Nack { seq: self.requester_seq })
    }

    /// Builds the response to an indirect ping request after the target has failed to send an ack in time.
    /// The response is a nack. If the target's host is unreachable, the response also reports that.
    ///
    /// If this node was stalled, its connection to the target may have been established during the stall. The
    /// report is then omitted.
    fn timeout_response(&self, local: &Member, can_report_unreachable: bool, now: Instant) -> Action {
        let mut messages: SmallVec<Message, 1> = SmallVec::from([self.nack()]);

        let is_unreachable = self.pending_dial.is_some_and(|dial| !dial.was_node_stalled(now));
        if is_unreachable && can_report_unreachable {
            // On the wire, the report is a suspect message with this evidence and no helpers of its own.
            let report = Suspect::of(&self.target, local.id.shared_name(), Evidence::Silent { helpers: 0 });
            messages.push(Message::Suspect(report));
        }
        self.response(messages)
    }
}

/// The next step for an unacknowledged ping that this node sent on behalf of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RelayStep {
    /// Connect to the ping's target to find out whether it refuses connections. Then send a nack to the
    /// requesting peer at `nack_due`.
    Dial { nack_due: Instant },
    /// Send a nack to the peer that requested the ping.
    Nack,
    /// Wait for the relayed ping to expire.
    End,
}

/// The pings that this node has in flight on behalf of peers.
#[derive(Debug, Default)]
pub(super) struct RelayedPings {
    /// The relays, keyed by the sequence number of this node's ping.
    all: SortedMap<u32, RelayedPing>,
    /// Number of pings in flight for each requesting peer, keyed by the peer's address.
    count_by_requester: SortedMap<SocketAddr, usize>,
    /// The time of each relay's next step.
    timers: TimerQueue<u32>,
}

impl RelayedPings {
    pub(super) fn due(&self) -> Option<Instant> {
        self.timers.next_due()
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty() && self.count_by_requester.is_empty()
    }

    fn is_requester_at_limit(&self, requester: SocketAddr, limit: usize) -> bool {
        self.count_by_requester.get(&requester).is_some_and(|count| *count >= limit)
    }

    fn begin(&mut self, seq: u32, relay: RelayedPing, due: Instant) {
        *self.count_by_requester.entry(relay.requester).or_default() += 1;
        self.all.insert(seq, relay);
        self.timers.set(seq, due);
    }

    pub(super) fn target(&self, seq: u32) -> Option<&NodeId> {
        self.all.get(&seq).map(|relay| &relay.target.id)
    }

    /// Records that the connection attempt for the relayed ping `seq` has reached the target's host.
    pub(super) fn on_connected(&mut self, seq: u32) {
        if let Some(relay) = self.all.get_mut(&seq) {
            relay.pending_dial = None;
        }
    }

    /// Removes a relayed ping that has completed or expired. Its timer, if any, is ignored when it fires.
    fn end(&mut self, seq: u32) -> Option<RelayedPing> {
        let relay = self.all.remove(&seq)?;
        if let Some(count) = self.count_by_requester.get_mut(&relay.requester) {
            *count -= 1;
            if *count == 0 {
                self.count_by_requester.remove(&relay.requester);
            }
        }
        Some(relay)
    }

    /// Handles the ack for the relayed ping `seq`. Returns the action that forwards the ack to the peer that
    /// requested the ping.
    pub(super) fn on_ack(&mut self, seq: u32) -> Option<Action> {
        let relay = self.end(seq)?;
        let ack = Ack::empty(relay.requester_seq);
        Some(relay.response(SmallVec::from([Message::Ack(ack)])))
    }

    /// Handles a refused connection to the target of a relayed ping. The returned actions send a nack and a
    /// suspect message to the peer that requested the ping. They also make this node suspect the target.
    pub(super) fn on_refusal(&mut self, seq: u32, local: &Member) -> Option<Actions> {
        let relay = self.end(seq)?;
        let target = &relay.target;
        let evidence = Evidence::Refused;

        let suspect = Suspect::of(target, local.id.shared_name(), evidence);
        let response = relay.response(SmallVec::from([relay.nack(), Message::Suspect(suspect)]));
        let accusation = Action::Accuse { id: target.id.clone(), incarnation: target.incarnation, evidence };
        Some(SmallVec::from([response, accusation]))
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
        if member_at(view, &request.from, from).is_none() {
            let nack = Nack { seq: request.seq };
            return Ok(Action::bare_response(from, request.from.run(), Message::Nack(nack)));
        }
        if self.relays.is_requester_at_limit(from, self.config.max_relays_per_source) {
            return Err(ProbeDropReason::TooManyRelaysOfSource);
        }
        if self.relays.all.len() >= self.config.max_relays {
            return Err(ProbeDropReason::TooManyRelays);
        }

        let seq = self.register_ping(Expected::Relay, rng);
        let (step, due) = self.first_relay_step(target, now);
        let relay = RelayedPing {
            requester: from,
            requester_run: request.from.run(),
            requester_seq: request.seq,
            target: target.clone(),
            pending_dial: None,
            step,
            expires: now + self.config.suspicion_base().max(self.config.probe_timeout),
        };
        self.relays.begin(seq, relay, due);

        let ping = Ping { seq, target: target.id.clone(), from: view.local().id.clone() };
        Ok(Action::send(target, Message::Ping(ping), Piggyback::Yes))
    }

    /// Returns what a relay does first if `target` sends no ack, and when.
    fn first_relay_step(&self, target: &Member, now: Instant) -> (RelayStep, Instant) {
        let nack_due = now + self.config.nack_delay();
        let is_dial_useful = self.config.count_refusals || self.config.early_verdicts;
        if is_dial_useful && self.is_pinged_over_streams(target) {
            (RelayStep::Dial { nack_due }, now + self.dial_delay())
        } else {
            (RelayStep::Nack, nack_due)
        }
    }

    /// Runs the steps of the relays that are due.
    pub(super) fn relays_on_time(&mut self, view: &View, now: Instant, actions: &mut Actions) {
        let can_report_unreachable = self.can_report_unreachable() && self.config.wire.has_evidence();
        let relays = &mut self.relays;
        while let Some(seq) = relays.timers.pop_due(now) {
            // A relay that has already ended leaves its timer behind.
            let Some(relay) = relays.all.get_mut(&seq) else { continue };

            // If the timer fires after the relay has expired, skip the remaining steps.
            let step = if now < relay.expires { relay.step } else { RelayStep::End };
            match step {
                RelayStep::Dial { nack_due } => {
                    relay.step = RelayStep::Nack;
                    relay.pending_dial = Some(PendingDial { nack_due });
                    relays.timers.set(seq, nack_due);
                    actions.push(Action::stream_ping(seq, &relay.target, relay.expires));
                }
                RelayStep::Nack => {
                    relay.step = RelayStep::End;
                    relays.timers.set(seq, relay.expires);
                    actions.push(relay.timeout_response(view.local(), can_report_unreachable, now));
                }
                RelayStep::End => {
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
    let member = member_at(view, &request.target, request.addr)?;
    let is_pingable = member.state != MemberState::Left && member.id != view.local().id;
    is_pingable.then_some(member)
}
