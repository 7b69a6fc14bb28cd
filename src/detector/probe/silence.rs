//! Detects unreachable ("silent") hosts.
//!
//! The kernel still accepts connections for a process that is paused, overloaded or hung, but a host that is
//! down accepts none. When a member misses a ping, the prober therefore also tries to connect to it. So do the
//! helpers, which are the peers that the prober asks for an indirect ping:
//!
//! | ping | connection | conclusion |
//! |---|---|---|
//! | no ack | refused | the process has exited |
//! | no ack | established | the process is stalled or datagrams are being lost; allow more time |
//! | no ack | no response, or an ICMP error | the host is unreachable, if all helpers agree |
//!
//! Helpers report only to the prober, which sends a single suspect message on behalf of all of them. This
//! avoids flooding a lossy network with suspect messages. `dial.rs` has the rules for proxies and for
//! networks without UDP.
//!
//! The reports arrive after about half of the probe interval, when a slow host still looks like a host that is
//! down. A member that has refuted a suspicion therefore gets the whole interval, until it responds promptly
//! again. Otherwise, every probe would suspect a slow member, and flap damping would declare it dead.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::round::{Helper, ProbePhase, ProbeRound};
use super::{Detector, Expected, ProbeDropReason, ProbeKind};
use crate::membership::{Evidence, NodeId};
use crate::wire::message::Suspect;

/// Minimum time that a connection attempt must remain unanswered before the host can be considered
/// unreachable.
const MIN_CONNECT_TIME: Duration = Duration::from_millis(100);

/// The time allowed for a connection attempt must be at least this multiple of the median round-trip time
/// before the host can be considered unreachable.
const MIN_CONNECT_RTT_FACTOR: u32 = 3;

/// The network counts as lossy if more than this percentage of the recent pings were lost.
const MAX_LOSS_PERCENT: u32 = 30;

/// The packet loss history of recent direct pings, with one bit per ping. A set bit means that a packet was
/// probably lost. The bit is set in two cases:
///
/// - The probe succeeded, but only after its direct ping had timed out.
/// - The probe failed, and a nack was missing.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RecentLosses(u16);

impl RecentLosses {
    pub(super) fn note_delivered(&mut self) {
        let Self(bits) = self;
        *bits <<= 1;
    }

    pub(super) fn note_lost(&mut self) {
        let Self(bits) = self;
        *bits = (*bits << 1) | 1;
    }

    pub(super) fn is_lossy(self) -> bool {
        let Self(bits) = self;
        100 * bits.count_ones() > MAX_LOSS_PERCENT * u16::BITS
    }
}

impl Detector {
    /// Returns `true` if this node may report a host as unreachable. All of the following must hold:
    ///
    /// - The `early_verdicts` setting is enabled.
    /// - The node is healthy.
    /// - Few of its recent pings were lost.
    /// - The time allowed for a connection attempt is at least `MIN_CONNECT_TIME`, and well above the
    ///   round-trip time.
    pub(super) fn can_report_unreachable(&self) -> bool {
        let connect_timeout = self.connect_timeout();
        self.config.early_verdicts
            && self.score() == 0
            && !self.losses.is_lossy()
            && connect_timeout >= MIN_CONNECT_TIME
            && connect_timeout >= MIN_CONNECT_RTT_FACTOR * self.usual_round_trip()
    }

    /// Returns how long a helper waits for an ack before it also connects to the target. This is the first
    /// quarter of the time until the helper's nack.
    pub(super) fn dial_delay(&self) -> Duration {
        self.config.nack_delay() / 4
    }

    /// Returns how long a helper waits for a connection before it reports the host as unreachable. This is the
    /// rest of the time until the helper's nack.
    pub(super) fn connect_timeout(&self) -> Duration {
        self.config.nack_delay() * 3 / 4
    }

    /// Records that the member `id` has refuted a suspicion. The member may be slow, so reports of an
    /// unreachable host do not end its probes early until it has acknowledged a ping promptly.
    pub fn refuted(&mut self, id: &NodeId) {
        self.member_stats.mark_slow(id);
    }

    /// Records that the connection attempt for a stream ping has reached the member's host. Do not call this
    /// if a proxy may have accepted the connection.
    pub fn stream_connected(&mut self, seq: u32) {
        match self.expected.get(&seq) {
            Some(&Expected::Direct(kind)) => self.on_round_connected(kind),
            Some(Expected::Relay) => self.relays.on_connected(seq),
            _ => {}
        }
    }

    fn on_round_connected(&mut self, kind: ProbeKind) {
        let Some(round) = &mut self.rounds[kind as usize] else { return };
        round.is_dial_pending = false;

        // The neighbour's host is reachable, so wait for the ack until the deadline, without helpers.
        if kind == ProbeKind::Neighbour && matches!(round.phase, ProbePhase::Direct { .. }) {
            round.phase = ProbePhase::Direct { until: round.deadline };
        }
    }

    /// Returns `true` if this node is waiting for `report`. All of the following must hold:
    ///
    /// - The report states that a member's host is unreachable.
    /// - This node is currently probing that member.
    /// - This node asked the reporting peer to ping that member.
    pub fn expects_report(&self, report: &Suspect, from: SocketAddr) -> bool {
        // A helper's report has no helpers of its own, unlike the suspect message that a prober broadcasts.
        report.evidence == Evidence::Silent { helpers: 0 }
            && self.rounds.iter().flatten().any(|round| round.reporter_index(report, from).is_some())
    }

    /// Handles a peer's report that the host of a probed member is unreachable. This node asked several peers
    /// to ping that member. The probe round ends once all of them have sent such a report, unless the member
    /// [may be slow](Self::refuted).
    ///
    /// # Errors
    /// Returns [`ProbeDropReason::UnknownSequence`] if the report does not belong to a current round.
    pub fn report(
        &mut self,
        report: &Suspect,
        from: SocketAddr,
        now: Instant,
    ) -> Result<(), ProbeDropReason> {
        let can_report_unreachable = self.can_report_unreachable();
        for round in self.rounds.iter_mut().flatten() {
            let Some(helper_index) = round.reporter_index(report, from) else { continue };
            round.helpers[helper_index].found_host_unreachable = true;

            let is_unreachable = can_report_unreachable && round.is_host_unreachable();
            if is_unreachable && !self.member_stats.may_be_slow(&report.id) {
                // The next call of `on_time` ends the round, and suspects the target.
                round.deadline = now;
            }
            return Ok(());
        }
        Err(ProbeDropReason::UnknownSequence)
    }

    /// Returns evidence that the probed member's host is unreachable. This node must have failed to reach the
    /// host, and so must every peer that it asked for an indirect ping. Otherwise, returns `None`.
    pub(super) fn unreachable_evidence(&self, round: &ProbeRound) -> Option<Evidence> {
        let is_unreachable = self.can_report_unreachable() && round.is_host_unreachable();
        is_unreachable.then_some(Evidence::Silent { helpers: round.helpers.len() as u8 })
    }
}

impl ProbeRound {
    /// Finds the sender of `report` among the peers that were asked for an indirect ping, and returns its
    /// index. Returns `None` if the report is not about the target of this probe round.
    fn reporter_index(&self, report: &Suspect, from: SocketAddr) -> Option<usize> {
        if self.target.id != report.id {
            return None;
        }
        let is_reporter =
            |helper: &Helper| helper.member.addr == from && *helper.member.id.shared_name() == report.from;
        self.helpers.iter().position(is_reporter)
    }

    /// Returns `true` if neither this node nor any of its helpers has reached the target's host.
    fn is_host_unreachable(&self) -> bool {
        // The direct ping was sent, and the connection attempt has not reached the host.
        let has_own_evidence = self.was_ping_sent && self.is_dial_pending;
        let is_confirmed = !self.helpers.is_empty()
            && self.helpers.iter().all(|helper| helper.has_nacked && helper.found_host_unreachable);
        // A cluster of two has no helpers, so this node instead waits for as long as a helper would.
        has_own_evidence && (is_confirmed || self.has_waited_alone)
    }
}
