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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_pings_are_remembered_until_their_acks_arrive() {
        let to = SocketAddr::from(([10, 0, 0, 1], 1));
        let mut pings = LatePings::default();
        for seq in 0..=MAX_LATE_PINGS as u32 {
            pings.add(LatePing { seq, to, run: 1, sent: Instant::now() });
        }
        assert_eq!(pings.remove(2).map(|ping| ping.seq), Some(2));

        let forgotten = (0..=MAX_LATE_PINGS as u32).filter(|seq| pings.get(*seq).is_none());
        assert_eq!(Vec::from_iter(forgotten), [0, 2]);
    }

    #[test]
    fn pings_are_found_by_their_target_and_time() {
        let to = SocketAddr::from(([10, 0, 0, 1], 1));
        let start = Instant::now();
        let at = |seconds: u32| start + std::time::Duration::from_secs(seconds.into());
        let mut pings = LatePings::default();
        for (seq, run) in [(1, 7), (2, 7), (3, 8)] {
            pings.add(LatePing { seq, to, run, sent: at(seq) });
        }

        let target = NodeId::new("a", 7);
        assert_eq!(pings.last_sent_to(&target), Some(at(2)));
        assert_eq!([1, 2, 3].map(|seconds| pings.contains(&target, at(seconds))), [true, true, false]);
    }
}
