//! Compares this node's wall clock with the clock of another holder of a map.

use std::time::Instant;

use memberlist_protocol::membership::NodeId;

use super::replica::{MAX_CLOCK_SKEW, MIN_CLOCK_TOLERANCE, Replica};
use super::replication::Replication;
use super::wire::Profile;
use crate::runtime::{LogLine, log, logs, now};

/// The wall clock and the monotonic clock at the same moment.
#[derive(Clone, Copy)]
pub(super) struct ClockReading {
    wall: u64,
    monotonic: Instant,
}

impl ClockReading {
    pub(super) fn of(replica: &Replica) -> Self {
        Self { wall: replica.now(), monotonic: now() }
    }

    /// Returns by how many microseconds the wall clock was set forward since the `earlier` reading.
    fn step_since(self, earlier: Self) -> i128 {
        let elapsed = self.monotonic.saturating_duration_since(earlier.monotonic);
        i128::from(self.wall) - i128::from(earlier.wall) - elapsed.as_micros() as i128
    }
}

/// A difference between two clocks that exceeds the tolerance.
#[derive(Clone, Copy)]
pub(super) struct ClockSkew {
    pub(super) is_peer_ahead: bool,
    /// Whether the clocks would agree if this node's clock had not been set since it last agreed with a peer.
    pub(super) is_from_own_step: bool,
}

impl Replication {
    /// Compares the peer's clock with this node's clock, and logs a difference. `sent` is the local time at
    /// which this node sent its request to the peer.
    pub(super) fn compare_clocks(&self, from: &NodeId, peer: &Profile, sent: u64) -> Option<ClockSkew> {
        let own = ClockReading::of(&self.replica);
        let ahead =
            i128::from(peer.clock.saturating_sub(own.wall)) - i128::from(sent.saturating_sub(peer.clock));
        let ttl = self.replica.ttl().into_iter().chain(peer.ttl).min();
        let tolerance = i128::from(ttl.unwrap_or(u64::MAX).clamp(MIN_CLOCK_TOLERANCE, MAX_CLOCK_SKEW));
        if ahead.abs() <= tolerance {
            self.agreed_clock.set(own);
            return None;
        }
        let (name, peer_name, seconds_ahead) = (&*self.replica.name, logs::node(from), ahead / 1_000_000);
        let line = LogLine::MapClock.of(self.subject_with(from));
        log!(self.node, line, warn, name, peer = %peer_name, seconds_ahead, "a holder's clock differs from this node's");
        let ahead_without_step = ahead + own.step_since(self.agreed_clock.get());
        Some(ClockSkew {
            is_peer_ahead: ahead > 0,
            is_from_own_step: ahead_without_step.abs() <= tolerance / 2,
        })
    }
}
