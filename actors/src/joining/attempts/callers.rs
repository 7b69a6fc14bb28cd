//! Recognizes the peers that can dial this node, but that no node can dial.
//!
//! A *caller* is a peer that is still searching for its cluster, has joined this node, and has asked to be dialled
//! back. A caller is *stuck* if these dials keep failing. If a stuck caller is a seed, it counts as being on this
//! node's side, so that it does not prevent this node from creating the cluster.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use memberlist_protocol::internal::{SortedMap, SortedSet};

use crate::joining::discover::MAX_SEEDS;

/// A little more than the longest pause between two searches of a node with peers. A peer that still asks for dials
/// after this time has found no other node that can dial it. If it stops asking, this node is the one at fault.
const RETRY_PERIOD: Duration = Duration::from_secs(7);

#[derive(Default)]
pub(super) struct UndialableCallers {
    by_addr: SortedMap<SocketAddr, FailedDials>,
}

/// The times of the first and the last failed dial of a caller.
struct FailedDials {
    first: Instant,
    last: Instant,
}

impl UndialableCallers {
    /// Records that a dial of `addr` has failed.
    pub(super) fn note(&mut self, addr: SocketAddr, now: Instant) {
        if let Some(failures) = self.by_addr.get_mut(&addr) {
            failures.last = now;
        } else if self.by_addr.len() < MAX_SEEDS {
            self.by_addr.insert(addr, FailedDials { first: now, last: now });
        }
    }

    /// Forgets the callers that had stopped asking by `search_start`, and returns those that are stuck.
    pub(super) fn prune_and_list_stuck(&mut self, search_start: Instant) -> SortedSet<SocketAddr> {
        let is_still_asking = |failures: &FailedDials| search_start <= failures.last + RETRY_PERIOD;
        self.by_addr.retain(|_, failures| is_still_asking(failures));

        let is_stuck = |failures: &FailedDials| failures.first + RETRY_PERIOD <= failures.last;
        self.by_addr.iter().filter(|(_, failures)| is_stuck(failures)).map(|(addr, _)| *addr).collect()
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
        assert!(callers.prune_and_list_stuck(last).is_empty());

        callers.note(addr, last);
        assert!(callers.prune_and_list_stuck(last + RETRY_PERIOD).contains(&addr));
        assert!(callers.prune_and_list_stuck(last + RETRY_PERIOD + moment).is_empty());
    }
}
