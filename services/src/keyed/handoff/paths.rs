//! Tracks the network paths between a new host and the hosts that own slots.
//!
//! A slot whose previous owner cannot be reached never opens, and a host that cannot reach the new owner cannot use its
//! keys. A new host therefore tests each path before it makes its offer, and keeps testing until it has its slots.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use actix_memberlist::NodeId;

/// The pause between two tests of a path.
const TEST_INTERVAL: Duration = Duration::from_millis(500);

/// A path is blocked if no test has passed for this long. The time is shorter than the default lease, after which a
/// fenced host would open its slots without their states.
const BLOCKED_AFTER: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum PathState {
    #[default]
    Untested,
    Open,
    Blocked,
}

#[derive(Default)]
struct Path {
    state: PathState,
    is_test_running: bool,
    next_test: Option<Instant>,
    /// The start of the first test since the last one that passed.
    unanswered_since: Option<Instant>,
    last_passed: Option<Instant>,
}

#[derive(Default)]
pub(crate) struct Paths {
    by_peer: BTreeMap<NodeId, Path>,
    /// Whether the host has taken over its first slots, after which no path is tested.
    is_finished: bool,
}

impl Paths {
    pub(crate) fn is_finished(&self) -> bool {
        self.is_finished
    }

    pub(crate) fn finish(&mut self) {
        self.by_peer.clear();
        self.is_finished = true;
    }

    pub(crate) fn are_all_open(&self) -> bool {
        self.by_peer.values().all(|path| path.state == PathState::Open)
    }

    pub(crate) fn is_open(&self, peer: &NodeId) -> bool {
        self.by_peer.get(peer).is_some_and(|path| path.state == PathState::Open)
    }

    pub(crate) fn has_passed_since(&self, peer: &NodeId, time: Instant) -> bool {
        self.by_peer.get(peer).is_some_and(|path| path.last_passed > Some(time))
    }

    /// Returns the peers whose paths are blocked.
    pub(crate) fn blocked(&self) -> impl Iterator<Item = &NodeId> {
        self.by_peer.iter().filter(|(_, path)| path.state == PathState::Blocked).map(|(peer, _)| peer)
    }

    pub(crate) fn has_blocked(&self) -> bool {
        self.blocked().next().is_some()
    }

    /// Tracks exactly the paths to `peers` from now on. Returns the peers whose tests must start now.
    pub(crate) fn follow(&mut self, peers: BTreeSet<NodeId>, now: Instant) -> Vec<NodeId> {
        self.by_peer.retain(|peer, _| peers.contains(peer));

        let mut due = Vec::new();
        for peer in peers {
            let path = self.by_peer.entry(peer.clone()).or_default();
            if path.unanswered_since.is_some_and(|since| since + BLOCKED_AFTER <= now) {
                path.state = PathState::Blocked;
            }

            if !path.is_test_running && path.next_test.is_none_or(|next_test| next_test <= now) {
                path.is_test_running = true;
                path.unanswered_since.get_or_insert(now);
                due.push(peer);
            }
        }
        due
    }

    /// Records the result of a test.
    pub(crate) fn record(&mut self, peer: &NodeId, has_passed: bool, now: Instant) {
        let Some(path) = self.by_peer.get_mut(peer) else { return };
        path.is_test_running = false;

        // A new node fails the first tests if its peer does not know it yet, so a failed test is repeated sooner.
        if has_passed {
            path.state = PathState::Open;
            path.unanswered_since = None;
            path.last_passed = Some(now);
            path.next_test = Some(now + TEST_INTERVAL);
        } else {
            path.next_test = Some(now + TEST_INTERVAL / 5);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_is_blocked_after_three_seconds_without_a_response_and_until_a_test_passes() {
        let peer = NodeId::new("a", 1);
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let follow = |paths: &mut Paths, millis| paths.follow([peer.clone()].into(), at(millis)).len();
        let mut paths = Paths::default();

        assert_eq!(follow(&mut paths, 0), 1);
        assert!(!paths.are_all_open());
        paths.record(&peer, true, at(0));
        assert_eq!([499, 500, 3499].map(|millis| follow(&mut paths, millis)), [0, 1, 0]);
        assert!(paths.are_all_open());

        follow(&mut paths, 3500);
        assert!(paths.has_blocked());
        paths.record(&peer, false, at(5500));
        assert_eq!(follow(&mut paths, 5600), 1);
        assert!(paths.has_blocked());
        paths.record(&peer, true, at(5601));
        assert!(paths.are_all_open());
    }
}
