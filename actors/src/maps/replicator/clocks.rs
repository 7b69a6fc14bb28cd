//! Compares this node's wall clock with the clock of another holder of a map.
//!
//! A new write overrides the writes that its node has seen, even if their timestamps are from a clock that is
//! ahead. A node never modifies the timestamps that it receives, because they are part of the map's checksum.
//! A default has the earliest possible timestamp, so it loses on nodes of every version.
//!
//! A write to an unknown key is deferred if it is dated more than an hour in the future. A future-dated write
//! to an existing key is accepted, so that a node whose own clock is behind still receives removals. A node
//! that has just opened the map also accepts future-dated writes from a synced holder. It does so only if its
//! own clock agrees with that holder's clock. The lifetime of such an entry or tombstone is extended by the
//! amount of the skew.
//!
//! If a node's clock is set back by more than the TTL, the node lowers its expiry cutoff and pulls the
//! entries again.

use memberlist_protocol::membership::NodeId;

use super::replica::{MAX_CLOCK_SKEW, MIN_CLOCK_TOLERANCE, Replica};
use super::replication::{ClockReading, Replication};
use super::wire::Profile;
use crate::runtime::{LogLine, log, logs, now};

impl ClockReading {
    fn of(replica: &Replica) -> Self {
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
    /// By how much the peer's clock is ahead, in microseconds.
    ahead: i128,
    tolerance: i128,
    /// Whether the clocks would agree if this node's clock had not been set since it last agreed with a peer.
    /// It is `None` if this node's clock has never agreed with a peer.
    pub(super) is_from_own_step: Option<bool>,
}

impl ClockSkew {
    /// Returns whether a third clock is closer to the peer's clock than to this node's clock. Returns `None` if
    /// it agrees with neither.
    pub(super) fn sides_with_peer(self, own: u64, third: u64) -> Option<bool> {
        let ahead = i128::from(third) - i128::from(own);
        let (from_own, from_peer) = (ahead.abs(), (ahead - self.ahead).abs());
        (from_own.min(from_peer) <= self.tolerance).then_some(from_peer < from_own)
    }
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
            // A clock that is already far off must not become the reference for later steps.
            if ahead.abs() <= tolerance / 2 {
                self.agreed_clock.set(Some(own));
            }
            return None;
        }
        let (name, peer_name, seconds_ahead) = (&*self.replica.name, logs::node(from), ahead / 1_000_000);
        let line = LogLine::MapClock.of(self.subject_with(from));
        log!(
            self.node.core, line, warn, name, peer = %peer_name, seconds_ahead,
            "a holder's clock differs from this node's"
        );
        let is_explained = |agreed| (ahead + own.step_since(agreed)).abs() <= tolerance / 2;
        Some(ClockSkew { ahead, tolerance, is_from_own_step: self.agreed_clock.get().map(is_explained) })
    }
}
