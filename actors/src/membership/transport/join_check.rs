//! The join check, which helps a starting node to decide whether it has found its cluster.
//!
//! After each join, a node that is still searching for its cluster asks the peer whether that peer was ever ready, and
//! whether it can dial the node. The check continues the stream of the join, so its only new connection is that dial.
//!
//! ```text
//! joiner -> peer:  an empty frame
//! peer -> joiner:  its status (1 byte)
//! joiner -> peer:  the time limit for a dial, in milliseconds (4 bytes, big-endian)
//! peer -> joiner:  the result of a ping over a new connection (1 byte)
//! ```
//!
//! The joiner closes the stream when it has no further request.
//!
//! Only a reported failure counts against the joiner, because HashiCorp peers cannot be asked to
//! dial. One successful dial outweighs any number of failures, but the reports of ready peers take precedence. The
//! check is not repeated after the node has found its cluster.

use std::net::SocketAddr;
use std::time::Duration;

use memberlist_protocol::detector::probe::DialOutcome;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::WireError;
use rand::RngExt;
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::{Instant, timeout};

use crate::context::streams::limits::{StreamPermit, StreamUse};
use crate::context::streams::{self, FramedStream, StreamError};
use crate::joining::attempts::peer_reports::DueReport;
use crate::joining::decision::{Dial, PeerReport, PeerStatus};
use crate::membership::transport::TransportContext;

/// Maximum size of a frame, in bytes. Later versions may append fields.
const MAX_FRAME: usize = 256;

/// The share of `tcp_timeout` that a dial may take on a fast network. By default, it allows for a lost SYN packet.
const DIAL_SHARE: f64 = 0.3;

/// The largest share of `tcp_timeout` for a dial, so that its result arrives before the stream times out.
const MAX_DIAL_SHARE: f64 = 0.9;

/// The round trips of a dial: the TCP, TLS and stream handshakes, and the ping.
const DIAL_ROUND_TRIPS: u32 = 4;

/// Lets only one peer dial this node at a time, because one successful dial usually makes the others unnecessary.
/// Peers that were ever ready take turns separately from other peers.
#[derive(Default)]
pub(crate) struct CheckTurns {
    ready_peers: Mutex<()>,
    other_peers: Mutex<()>,
}

/// The stream of a successful join, on which the peer is still to report.
pub(super) struct JoinCheck<'a> {
    node: &'a TransportContext,
    stream: FramedStream<'a>,
    peer: NodeId,
    /// Receives the result of the check.
    due_report: DueReport<'a>,
    _permit: StreamPermit,
}

impl<'a> JoinCheck<'a> {
    /// Returns the check to run, or `None` if the peer at `addr` need not be asked. If the peer does not support
    /// checks, records a default report for it, and also returns `None`.
    pub(super) fn begin(
        node: &'a TransportContext,
        stream: FramedStream<'a>,
        permit: StreamPermit,
        peer: &NodeId,
        addr: SocketAddr,
    ) -> Option<Self> {
        // A peer that has not become a member reports nothing. HashiCorp's memberlist does not send its name, so such a
        // peer cannot be looked up.
        let can_be_asked = node.core.config.wire.has_join_checks();
        if can_be_asked && node.core.view.borrow().get(peer.name()).is_none() {
            return None;
        }

        let due_report = DueReport::new(&node.joining, addr)?;
        let check = Self { node, stream, peer: peer.clone(), due_report, _permit: permit };
        if can_be_asked {
            return Some(check);
        }

        // A peer that cannot be asked counts as the running cluster.
        check.finish(PeerReport { status: PeerStatus::WasReady, dial: Dial::Unknown });
        None
    }

    /// Asks the peer, and records its report. If that fails, the next search repeats the check.
    pub(super) async fn run(mut self) {
        let start = Instant::now();
        if let Ok(code) = self.ask(&[]).await {
            self.ask_for_dial(decode_status(code), start.elapsed()).await;
        }
    }

    /// Asks the peer to dial this node, unless the result could not change this node's decision.
    async fn ask_for_dial(mut self, status: PeerStatus, round_trip: Duration) {
        let node = self.node;
        let _turn = take_turn(node, status, round_trip).await;
        if !node.joining.attempts.needs_dial(status) {
            // Another peer has already dialled this node, or the search has ended.
            self.finish(PeerReport { status, dial: Dial::Succeeded });
            return;
        }

        let tcp_timeout = node.core.config.tcp_timeout;
        let limit = tcp_timeout.mul_f64(DIAL_SHARE) + round_trip * DIAL_ROUND_TRIPS;
        let max_limit = tcp_timeout.mul_f64(MAX_DIAL_SHARE);
        let millis = limit.min(max_limit).as_millis() as u32;
        if let Ok(code) = self.ask(&millis.to_be_bytes()).await {
            self.finish(PeerReport { status, dial: decode_dial(code) });
        }
    }

    /// Sends one frame, and returns the first byte of the response.
    async fn ask(&mut self, request: &[u8]) -> Result<u8, StreamError> {
        self.stream.write(&[request]).await?;
        let response = self.stream.read_response(MAX_FRAME).await?;
        let code = response.first().ok_or(WireError::Truncated)?;
        Ok(*code)
    }

    fn finish(self, report: PeerReport) {
        let port = self.node.local.endpoint.local_addr().port();
        self.due_report.receive(self.peer, report, || self.node.joining.unreachable_address(port));
    }
}

/// Waits for the peer's [turn](CheckTurns), but not for long, because a slow or broken peer must not delay the start.
/// Returns `None` after a timeout, in which case the caller proceeds out of turn.
async fn take_turn(
    node: &TransportContext,
    status: PeerStatus,
    round_trip: Duration,
) -> Option<MutexGuard<'_, ()>> {
    let turns = &node.check_turns;
    let turn = if status == PeerStatus::WasReady { &turns.ready_peers } else { &turns.other_peers };
    let max_wait = node.core.config.probe_timeout + round_trip * DIAL_ROUND_TRIPS;
    timeout(max_wait, turn.lock()).await.ok()
}

/// Responds to the check of a node that has just joined with the advertised address `addr`. An error usually means
/// that the node has no further request.
pub(super) async fn serve(
    node: &TransportContext,
    permit: &StreamPermit,
    stream: &mut FramedStream<'_>,
    joiner: NodeId,
    addr: SocketAddr,
) -> Result<(), StreamError> {
    // The first request is an empty frame, which asks for this node's status.
    stream.read_frame(MAX_FRAME).await?;
    let status_code = node.joining.attempts.own_status() as u8;
    stream.write(&[&[status_code]]).await?;

    // The second request asks this node to dial the joiner.
    let request = stream.read_frame(MAX_FRAME).await?;
    let millis_bytes = request.first_chunk().ok_or(WireError::Truncated)?;
    let requested_limit = Duration::from_millis(u32::from_be_bytes(*millis_bytes).into());
    let deadline = Instant::now() + requested_limit.min(node.core.config.tcp_timeout);

    let seq = node.local.rng.borrow_mut().random();
    let dial = match permit.limits.permit(StreamUse::Own, None) {
        Some(dial_permit) => {
            let outcome = streams::ping(&node.local, &dial_permit, seq, joiner, addr, deadline).await;
            if outcome == DialOutcome::Answered { Dial::Succeeded } else { Dial::Failed }
        }
        None => Dial::Unknown,
    };

    if dial == Dial::Failed {
        node.joining.attempts.note_undialable_caller(addr);
    }
    stream.write(&[&[dial as u8]]).await
}

fn decode_status(code: u8) -> PeerStatus {
    let statuses = [PeerStatus::Refused, PeerStatus::WasReady];
    statuses.into_iter().find(|status| *status as u8 == code).unwrap_or(PeerStatus::Searching)
}

fn decode_dial(code: u8) -> Dial {
    [Dial::Failed, Dial::Succeeded].into_iter().find(|dial| *dial as u8 == code).unwrap_or(Dial::Unknown)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_stable_and_unknown_codes_prove_nothing() {
        use PeerStatus::{Refused, Searching, WasReady};
        assert_eq!([0, 1, 2, 3].map(decode_status), [Searching, Refused, WasReady, Searching]);
        assert_eq!(
            [0, 1, 2, 3].map(decode_dial),
            [Dial::Unknown, Dial::Failed, Dial::Succeeded, Dial::Unknown]
        );
    }
}
