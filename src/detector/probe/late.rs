//! Tracks pings that timed out, so that late acks still contribute round-trip samples. If most members
//! respond late, the cause is CPU or network overload rather than a member failure.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Instant;

use crate::membership::NodeId;

/// Maximum number of timed-out pings that are remembered in case their acks arrive late.
const MAX_LATE_PINGS: usize = 16;

/// A ping that had received no direct ack when its probe round ended. The ack may still arrive.
#[derive(Clone, Copy, Debug)]
pub(super) struct LatePing {
    pub(super) seq: u32,
    pub(super) to: SocketAddr,
    /// The ID of the node instance that was pinged.
    pub(super) run: u64,
    pub(super) sent: Instant,
}

/// The most recent pings that were still unacknowledged when their probe rounds ended.
#[derive(Debug, Default)]
pub(super) struct LatePings(VecDeque<LatePing>);

impl LatePings {
    pub(super) fn add(&mut self, ping: LatePing) {
        let Self(pings) = self;
        if pings.len() == MAX_LATE_PINGS {
            pings.pop_front();
        }
        pings.push_back(ping);
    }

    pub(super) fn get(&self, seq: u32) -> Option<&LatePing> {
        let Self(pings) = self;
        pings.iter().find(|ping| ping.seq == seq)
    }

    /// Returns the time at which this node last sent the member `id` a ping that is still unacknowledged.
    pub(super) fn last_sent_to(&self, id: &NodeId) -> Option<Instant> {
        let Self(pings) = self;
        let last = pings.iter().rfind(|ping| ping.run == id.run())?;
        Some(last.sent)
    }

    pub(super) fn contains(&self, id: &NodeId, sent: Instant) -> bool {
        let Self(pings) = self;
        pings.iter().any(|ping| ping.run == id.run() && ping.sent == sent)
    }

    /// Removes and returns the ping with the sequence number `seq`. Called when its ack arrives.
    pub(super) fn remove(&mut self, seq: u32) -> Option<LatePing> {
        let Self(pings) = self;
        let index = pings.iter().position(|ping| ping.seq == seq)?;
        pings.remove(index)
    }
}
