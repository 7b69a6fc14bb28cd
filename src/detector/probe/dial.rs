//! Interprets the result of a dial, which is a ping over a new stream (a TCP connection).
//!
//! A [`DialOutcome`] leads to a [`Finding`]. The finding depends on the [`Route`] to the member, and on whether
//! the member has just closed a [watched](super::watch) connection with a FIN. The first matching row applies:
//!
//! | outcome | condition | finding |
//! |---|---|---|
//! | `Answered` | always | `Alive` |
//! | `HostUnreachable` | always | `Unreachable` |
//! | `Unanswered` | always | `Inconclusive` |
//! | `Refused` | through a proxy | `Unreachable` |
//! | `Refused` | with UDP | `Refused` (the process has exited) |
//! | `Refused` | after a FIN | `UnconfirmableExit` |
//! | `Refused` | otherwise | `Unreachable` |
//! | `Closed` | after a FIN, and with UDP | `UnconfirmableExit` |
//! | `Closed` | after a FIN, or through a proxy | `Unreachable` |
//! | `Closed` | otherwise | `Inconclusive` |
//!
//! A dial is *pending* from its start until it is known to have reached the member's host. A pending dial is
//! evidence that the host is unreachable, so a dial that ends with `Unreachable` stays pending.
//!
//! A proxy accepts connections on behalf of a host that is down, so a dial that it accepts also stays pending.
//! A proxy refuses connections while it restarts, and without UDP that cannot be distinguished from a crash.
//! The member therefore counts as unreachable, which gives it
//! [`frozen_host_limit`](crate::config::Config::frozen_host_limit) to return.

use std::time::{Duration, Instant};

use smallvec::SmallVec;

use super::round::{ProbePhase, ProbeRound};
use super::{Action, Actions, Detector, Expected, ProbeDropReason, ProbeKind};
use crate::membership::{MemberState, NodeId, View};

/// The result of a ping over a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DialOutcome {
    /// A valid ack arrived before the deadline.
    Answered,
    /// The connection attempt was answered with a TCP reset.
    Refused,
    /// A router or a firewall responded to the connection attempt with an ICMP error.
    HostUnreachable,
    /// The connection was accepted, and then closed without a response.
    Closed,
    /// The ping timed out, or failed for another reason.
    Unanswered,
}

/// How this node's traffic reaches a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route {
    /// Whether connections pass through a proxy, such as the sidecar of a service mesh.
    pub is_proxied: bool,
    /// Whether pings travel over UDP, and therefore do not depend on a connection.
    pub has_udp: bool,
}

impl Default for Route {
    /// Returns a direct route with UDP.
    fn default() -> Self {
        Self { is_proxied: false, has_udp: true }
    }
}

/// The conclusion about a member that follows from a ping over a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Finding {
    Alive,
    /// Nothing listens on the member's port.
    Refused,
    /// The process has exited, but the helpers (the peers that are asked for an indirect ping) cannot confirm
    /// that with a refusal. Either a proxy accepts their connections, or they have no UDP and have not seen
    /// the FIN.
    UnconfirmableExit,
    /// The connection attempt has not reached the member's host.
    Unreachable,
    /// The dial shows nothing, for example because the process is only stalled.
    Inconclusive,
}

/// Applies the table in the module's documentation.
fn interpret(outcome: DialOutcome, route: Route, after_fin: bool) -> Finding {
    match outcome {
        DialOutcome::Answered => Finding::Alive,
        DialOutcome::HostUnreachable => Finding::Unreachable,
        DialOutcome::Unanswered => Finding::Inconclusive,

        DialOutcome::Refused if route.is_proxied => Finding::Unreachable,
        DialOutcome::Refused if route.has_udp => Finding::Refused,
        DialOutcome::Refused if after_fin => Finding::UnconfirmableExit,
        DialOutcome::Refused => Finding::Unreachable,

        DialOutcome::Closed if after_fin && route.has_udp => Finding::UnconfirmableExit,
        DialOutcome::Closed if after_fin || route.is_proxied => Finding::Unreachable,
        DialOutcome::Closed => Finding::Inconclusive,
    }
}

impl Detector {
    /// Handles the outcome of a ping that was sent over a stream.
    ///
    /// An ack ends the probe round immediately. If `count_refusals` is enabled, a refused connection shortens
    /// the round.
    ///
    /// This node may also have sent the ping on behalf of a peer. In that case, it reports a refused
    /// connection to that peer and suspects the target itself.
    ///
    /// # Errors
    /// Returns [`ProbeDropReason::UnknownSequence`] if no ping with this sequence number is pending.
    pub fn dial_ended(
        &mut self,
        seq: u32,
        outcome: DialOutcome,
        route: Route,
        view: &View,
        now: Instant,
    ) -> Result<Actions, ProbeDropReason> {
        let expected = *self.expected.get(&seq).ok_or(ProbeDropReason::UnknownSequence)?;
        let target = self.dial_target(seq, expected).ok_or(ProbeDropReason::UnknownSequence)?;

        let finding = self.evaluate_dial(target, outcome, route, now);
        // "Pending" means that the dial has not reached the host, so `Unreachable` leaves it pending. Every
        // other finding, even a refusal, counts as having reached the host.
        if finding != Finding::Unreachable {
            self.stream_connected(seq);
        }

        match expected {
            Expected::Direct(kind) => Ok(self.on_round_dial_ended(kind, outcome, finding, now)),
            Expected::Relay => self.on_relay_dial_ended(seq, finding, view),
            Expected::Check => {
                let action = self.on_check_response(seq, finding);
                Ok(Actions::from_iter(action))
            }
            // `dial_target` has already rejected the other pings, which never dial.
            _ => Ok(Actions::new()),
        }
    }

    /// Returns the member that was dialled with the sequence number `seq`.
    fn dial_target(&self, seq: u32, expected: Expected) -> Option<&NodeId> {
        match expected {
            Expected::Direct(kind) => self.rounds[kind as usize].as_ref().map(|round| &round.target.id),
            Expected::Relay => self.relays.target(seq),
            Expected::Check => self.checks.target(seq),
            Expected::Helper(..) | Expected::Repeat(_) | Expected::ApplicationPing(_) => None,
        }
    }

    /// Interprets a dial in the light of the target's recent close, the configuration and recent packet loss.
    fn evaluate_dial(&self, target: &NodeId, outcome: DialOutcome, route: Route, now: Instant) -> Finding {
        let close = self.recent_close(target, now);
        let after_fin = close.is_some_and(|close| close.is_fin);
        // `route` describes only the connections that are still open. After a close, use the route that was
        // recorded for the closed connection.
        let route = close.map_or(route, |close| close.route);

        match interpret(outcome, route, after_fin) {
            Finding::Refused | Finding::UnconfirmableExit if !self.config.count_refusals => {
                Finding::Inconclusive
            }
            // Only the unanswered UDP pings distinguish a crash from a proxy that restarts, and on a lossy
            // network they prove nothing.
            Finding::UnconfirmableExit if outcome == DialOutcome::Closed && self.losses.is_lossy() => {
                Finding::Unreachable
            }
            finding => finding,
        }
    }

    /// Handles a dial that this node made as another node's helper.
    fn on_relay_dial_ended(
        &mut self,
        seq: u32,
        finding: Finding,
        view: &View,
    ) -> Result<Actions, ProbeDropReason> {
        // Only a refusal is reported before the nack is due. A node that has left does not suspect anyone.
        if finding != Finding::Refused || view.local().state == MemberState::Left {
            return Ok(Actions::new());
        }

        self.expected.remove(&seq);
        self.relays.on_refusal(seq, view.local()).ok_or(ProbeDropReason::UnknownSequence)
    }

    /// Handles a dial that belongs to one of this node's own probe rounds.
    fn on_round_dial_ended(
        &mut self,
        kind: ProbeKind,
        outcome: DialOutcome,
        finding: Finding,
        now: Instant,
    ) -> Actions {
        if finding == Finding::Alive {
            return self.on_stream_ack(kind);
        }
        let nack_delay = self.config.nack_delay();
        let ack_timeout = self.ack_timeout();
        let Some(round) = &mut self.rounds[kind as usize] else { return Actions::new() };

        // A process that exits may close its connections just before its listener, so try once more.
        if kind == ProbeKind::Closed && outcome == DialOutcome::Closed && !round.has_redialled {
            round.has_redialled = true;
            round.is_dial_pending = true;
            return SmallVec::from([Action::stream_ping(round.seq, &round.target, round.deadline)]);
        }

        match finding {
            // The helpers dial after a quarter of the nack delay and report a refusal immediately, so half of
            // the delay is enough for their reports.
            Finding::Refused => round.on_exit(finding, nack_delay / 2, now),
            // The helpers will see no refusal, so wait until their nacks have had time to arrive.
            Finding::UnconfirmableExit => round.on_exit(finding, nack_delay + ack_timeout, now),
            // The dial has ended without reaching the host, which the round records as pending.
            Finding::Unreachable => round.is_dial_pending = true,
            Finding::Alive | Finding::Inconclusive => {}
        }
        Actions::new()
    }

    /// Ends a round whose target has responded over a stream, and reports that the UDP ping was lost.
    fn on_stream_ack(&mut self, kind: ProbeKind) -> Actions {
        let Some(round) = self.end_successful_round(kind) else { return Actions::new() };
        // After a close, both pings are sent together, so either may be answered first.
        if kind == ProbeKind::Closed {
            return Actions::new();
        }

        let id = round.target.id.clone();
        self.member_stats.note_lost(&id);
        self.losses.note_lost();
        SmallVec::from([Action::UdpLost { id }])
    }
}

impl ProbeRound {
    /// Records that the target's process has exited, and gives the helpers at most `max_wait` to confirm that.
    fn on_exit(&mut self, finding: Finding, max_wait: Duration, now: Instant) {
        self.is_port_closed = true;
        self.needs_nacks_as_proof = finding == Finding::UnconfirmableExit;
        self.deadline = self.deadline.min(now + max_wait);

        // Stop waiting for the direct ack, so that the helpers are asked immediately.
        if matches!(self.phase, ProbePhase::Direct { .. }) {
            self.phase = ProbePhase::Direct { until: now };
        }
    }
}
