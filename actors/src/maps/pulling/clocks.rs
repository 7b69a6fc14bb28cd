//! Compares this node's wall clock with the clock of a holder.
//!
//! A new write overrides the writes that its node has seen, even if their timestamps are from a clock that is
//! ahead. A node never modifies the timestamps that it receives, because they are part of the map's checksum.
//! A default value has the earliest possible timestamp, so it loses to any other write.
//!
//! A write to an unknown key is deferred if it is dated more than an hour in the future. A future-dated write
//! to an existing key is accepted, so that a node whose own clock is behind still receives removals. A pull
//! also accepts future-dated writes if the clocks of both nodes agree, so the copies converge once a wrong clock is
//! corrected. The lifetime of such an entry or tombstone is extended by the amount of the skew.
//!
//! If a node's clock is set back by more than the TTL, the node lowers its expiry cutoff and pulls the
//! entries again.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Instant;

use memberlist_protocol::membership::NodeId;

use crate::maps::local_map::{LocalMap, MAX_CLOCK_SKEW, MIN_CLOCK_TOLERANCE};
use crate::maps::map_core::MapCore;
use crate::maps::wire::Profile;
use crate::runtime::{LogLine, log, logs, now};

const MICROS_PER_SECOND: i128 = 1_000_000;

/// The wall clock and the monotonic clock at the same moment.
#[derive(Clone, Copy)]
struct ClockReading {
    /// Microseconds since 1970.
    wall: u64,
    monotonic: Instant,
}

impl ClockReading {
    fn of(local_map: &LocalMap) -> Self {
        Self { wall: local_map.now(), monotonic: now() }
    }

    /// Returns by how many microseconds the wall clock was set forward since the `earlier` reading.
    fn step_since(self, earlier: Self) -> i128 {
        let wall_elapsed = i128::from(self.wall) - i128::from(earlier.wall);
        let real_elapsed = self.monotonic.saturating_duration_since(earlier.monotonic);
        wall_elapsed - real_elapsed.as_micros() as i128
    }
}

/// A difference between two clocks that exceeds the tolerance.
#[derive(Clone, Copy)]
pub(super) struct ClockSkew {
    /// By how much the peer's clock is ahead, in microseconds.
    pub(super) peer_offset: i128,
    pub(super) tolerance: i128,
    /// Whether the clocks would agree if this node's clock had not been set since it last agreed with a peer.
    /// It is `None` if this node's clock has never agreed with a peer.
    pub(super) is_from_local_step: Option<bool>,
}

impl ClockSkew {
    /// Returns whether a third clock is closer to the peer's clock than to this node's clock. Returns `None` if
    /// it agrees with neither.
    pub(super) fn sides_with_peer(self, local_clock: u64, third_clock: u64) -> Option<bool> {
        let third_offset = i128::from(third_clock) - i128::from(local_clock);
        let distance_to_local = third_offset.abs();
        let distance_to_peer = (third_offset - self.peer_offset).abs();
        if distance_to_local.min(distance_to_peer) > self.tolerance {
            return None;
        }
        Some(distance_to_peer < distance_to_local)
    }
}

pub(super) struct Clocks {
    map: Rc<MapCore>,
    /// This node's clock when it last agreed with the clock of a peer.
    agreed_clock: Cell<Option<ClockReading>>,
    clock_at_last_turn: Cell<ClockReading>,
}

impl Clocks {
    pub(super) fn new(map: Rc<MapCore>) -> Self {
        let clock_at_last_turn = Cell::new(ClockReading::of(&map.local));
        Self { map, agreed_clock: Cell::new(None), clock_at_last_turn }
    }

    /// Returns by how many microseconds this node's clock was set forward since the last turn, if it was set.
    pub(super) fn take_step(&self, now: Instant) -> Option<i128> {
        let clock = ClockReading { wall: self.map.local.now(), monotonic: now };
        let step = clock.step_since(self.clock_at_last_turn.replace(clock));
        (step.abs() > i128::from(MIN_CLOCK_TOLERANCE)).then_some(step)
    }

    /// Compares the peer's clock with this node's clock. Returns and logs a difference that exceeds the tolerance.
    /// `sent_at` is the local time at which this node sent its request to the peer.
    ///
    /// If the clocks agree closely, stores the local reading. That reading later shows whether this node's clock was
    /// set, which is called a *step*.
    pub(super) fn compare(&self, from: &NodeId, peer: &Profile, sent_at: u64) -> Option<ClockSkew> {
        let local = ClockReading::of(&self.map.local);
        // The peer read its clock between the request and the response, so any time in that range is no offset.
        let time_after_response = peer.clock.saturating_sub(local.wall);
        let time_before_request = sent_at.saturating_sub(peer.clock);
        let peer_offset = i128::from(time_after_response) - i128::from(time_before_request);

        let tolerance = self.clock_tolerance(peer);
        let strict_tolerance = tolerance / 2;
        // A clock that is already far off must not become the reference for later steps.
        if peer_offset.abs() <= strict_tolerance {
            self.agreed_clock.set(Some(local));
        }
        if peer_offset.abs() <= tolerance {
            return None;
        }

        self.log_skew(from, peer_offset);
        let is_from_local_step = self.agreed_clock.get().map(|agreed| {
            let offset_without_step = peer_offset + local.step_since(agreed);
            offset_without_step.abs() <= strict_tolerance
        });
        Some(ClockSkew { peer_offset, tolerance, is_from_local_step })
    }

    /// Returns by how many microseconds the clocks may differ: the shorter TTL of the two copies, within limits.
    fn clock_tolerance(&self, peer: &Profile) -> i128 {
        let local_ttl = self.map.local.ttl().unwrap_or(u64::MAX);
        let peer_ttl = peer.ttl.unwrap_or(u64::MAX);
        i128::from(local_ttl.min(peer_ttl).clamp(MIN_CLOCK_TOLERANCE, MAX_CLOCK_SKEW))
    }

    fn log_skew(&self, from: &NodeId, peer_offset: i128) {
        let name = &*self.map.local.name;
        let peer = logs::node(from);
        let seconds_ahead = peer_offset / MICROS_PER_SECOND;
        let line = LogLine::MapClock.of(self.map.subject_with(from));
        log!(
            self.map.node.core, line, warn, name, %peer, seconds_ahead,
            "a holder's clock differs from this node's"
        );
    }
}
