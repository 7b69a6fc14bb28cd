//! Recognizes the searching peers that can dial this node, but that no node can dial. They belong to this node's group,
//! and must not keep it from founding the cluster.

use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use memberlist_protocol::internal::{SortedMap, SortedSet};

use crate::joining::discover::MAX_SEEDS;

/// A little more than the longest pause between two searches of a node with peers. A peer that still asks for dials
/// after this time has found no other node that can dial it. If it stops asking, this node is the one at fault.
const RETRY_PERIOD: Duration = Duration::from_secs(7);

/// The times of the first and the last failed dial of each address.
#[derive(Default)]
pub(super) struct UndialableCallers(SortedMap<SocketAddr, RangeInclusive<Instant>>);

impl UndialableCallers {
    pub(super) fn note(&mut self, addr: SocketAddr, now: Instant) {
        let first = self.0.get(&addr).map(|failures| *failures.start());
        if first.is_some() || self.0.len() < MAX_SEEDS {
            self.0.insert(addr, first.unwrap_or(now)..=now);
        }
    }

    /// Returns the callers that kept asking until the search that `began` then, and forgets those that have stopped.
    pub(super) fn stuck(&mut self, began: Instant) -> SortedSet<SocketAddr> {
        self.0.retain(|_, failures| began <= *failures.end() + RETRY_PERIOD);
        let stuck = self.0.iter().filter(|(_, failures)| *failures.start() + RETRY_PERIOD <= *failures.end());
        stuck.map(|(addr, _)| *addr).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn caller_is_stuck_from_one_retry_period_after_its_first_request_until_one_after_its_last() {
        let addr = SocketAddr::from(([10, 0, 0, 1], 7946));
        let moment = Duration::from_millis(1);
        let first = Instant::now();
        let last = first + RETRY_PERIOD;
        let mut callers = UndialableCallers::default();

        callers.note(addr, first);
        callers.note(addr, last - moment);
        assert!(callers.stuck(last).is_empty());

        callers.note(addr, last);
        assert!(callers.stuck(last + RETRY_PERIOD).contains(&addr));
        assert!(callers.stuck(last + RETRY_PERIOD + moment).is_empty());
    }
}
