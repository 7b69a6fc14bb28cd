//! Detects that peers cannot reach this node.
//!
//! A node that loses its incoming packets can still send. Its peers declare it dead. The node learns of this
//! and refutes it, and the cycle soon repeats.
//!
//! ```text
//!             suspected by a peer                           two rounds without a probe
//!  reachable ──────────────────────────────► in doubt ───────────────────────────────────────────► unreachable
//!     ▲                                           │                                                     │
//!     └────────────────── probe received ─────────┴─────────────────────────────────────────────────────┘
//! ```
//!
//! A node is considered unreachable only if a peer has declared it dead. Peers also declare a node dead after
//! a partition or a process pause. In those cases, however, the refutation succeeds and probes resume
//! immediately.

use std::time::{Duration, Instant};

use crate::config::Config;
use crate::membership::Name;

/// Length of one observation round, in probe intervals. During an observation round, this node waits for an
/// incoming probe to find out whether peers can reach it.
///
/// The round is long enough that a reachable node is almost certain to be probed. On average, a node is
/// probed once per interval. If every node has the worst health score, that drops to once in eight intervals.
const INTERVALS_PER_ROUND: u32 = 20;

/// Number of observation rounds without an incoming probe after which this node considers itself unreachable.
/// A round starts when a peer suspects this node or declares it dead.
const UNREACHABLE_AFTER_ROUNDS: u32 = 2;

/// Maximum length of the list of peers that have declared this node dead.
const MAX_WITNESSES: usize = 32;

/// This node's estimate of whether its peers can reach it.
#[derive(Debug)]
pub struct Reachability {
    /// The probe interval, or one second if probing is disabled.
    interval: Duration,
    /// The end of the current observation round, when this node stops waiting for an incoming probe. If the
    /// node is already considered unreachable, this is the time of the next reachability check instead.
    due: Option<Instant>,
    /// Number of consecutive observation rounds in which no peer probed this node.
    unprobed_rounds: u32,
    /// The peers that have declared this node dead since the last incoming probe.
    witnesses: Vec<Name>,
}

impl Reachability {
    /// Creates the initial state, in which the node is assumed to be reachable.
    pub fn new(config: &Config) -> Self {
        Self { interval: config.suspicion_base(), due: None, unprobed_rounds: 0, witnesses: Vec::new() }
    }

    /// Records that a peer suspects this node.
    pub fn suspected(&mut self, now: Instant) {
        self.due.get_or_insert(now + self.interval * INTERVALS_PER_ROUND);
    }

    /// Records that `peer` has declared this node dead.
    pub fn denied(&mut self, peer: &Name, now: Instant) {
        self.suspected(now);
        if self.witnesses.len() < MAX_WITNESSES && !self.witnesses.contains(peer) {
            self.witnesses.push(peer.clone());
        }
    }

    /// Records that a peer's probe reached this node at its advertised address. Returns `true` if this node
    /// was considered unreachable until now.
    pub fn probed(&mut self) -> bool {
        let was_unreachable = self.is_unreachable();
        self.due = None;
        self.unprobed_rounds = 0;
        self.witnesses.clear();
        was_unreachable
    }

    /// Returns `true` if no peer has suspected this node or declared it dead since the last incoming probe.
    pub fn is_calm(&self) -> bool {
        self.due.is_none() && self.unprobed_rounds == 0 && self.witnesses.is_empty()
    }

    /// Returns `true` if peers appear to be unable to reach this node.
    pub fn is_unreachable(&self) -> bool {
        self.unprobed_rounds >= UNREACHABLE_AFTER_ROUNDS
    }

    /// Returns the peers that have declared this node dead since the last incoming probe. The peers are
    /// listed in the order in which their messages arrived.
    pub fn witnesses(&self) -> &[Name] {
        &self.witnesses
    }

    /// Returns the time at which [`Reachability::on_time`] should next be called.
    pub fn due(&self) -> Option<Instant> {
        self.due
    }

    /// Ends the current period of waiting for an incoming probe, if that period has expired. Returns `true`
    /// if this call changed the node's status to unreachable.
    pub fn on_time(&mut self, now: Instant) -> bool {
        let Some(due) = self.due else { return false };
        let Some(lateness) = now.checked_duration_since(due) else { return false };
        // Only an incoming probe ends this state, so there are no more rounds to count.
        if self.is_unreachable() {
            self.due = Some(now + self.interval);
            return false;
        }

        // If this node was stalled, probes may still be unread, so repeat the round.
        if lateness > self.interval {
            self.due = Some(now + self.interval * INTERVALS_PER_ROUND);
            return false;
        }

        // The last round counts only if a peer has declared this node dead.
        let is_declared_dead = !self.witnesses.is_empty();
        let max_rounds =
            if is_declared_dead { UNREACHABLE_AFTER_ROUNDS } else { UNREACHABLE_AFTER_ROUNDS - 1 };
        self.unprobed_rounds = (self.unprobed_rounds + 1).min(max_rounds);

        // A further round starts only with the next suspicion, so the timer stops while the node is
        // reachable.
        let is_unreachable = self.is_unreachable();
        self.due = is_unreachable.then(|| now + self.interval);
        is_unreachable
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Fixture {
        reach: Reachability,
        start: Instant,
    }

    impl Fixture {
        fn new() -> Self {
            Self { reach: Reachability::new(&Config::lan()), start: Instant::now() }
        }

        /// Declares the node dead and probes it at the given seconds. Returns the second at which the node
        /// becomes unreachable, if that happens within ten minutes.
        fn unreachable_at(&mut self, deaths: &[u64], probes: &[u64]) -> Option<u64> {
            for second in 0..600 {
                let now = self.start + Duration::from_secs(second);
                if deaths.contains(&second) {
                    self.reach.denied(&"a".into(), now);
                }
                if probes.contains(&second) {
                    self.reach.probed();
                }
                if self.reach.on_time(now) {
                    return Some(second);
                }
            }
            None
        }
    }

    #[test]
    fn node_declared_dead_repeatedly_and_never_probed_is_unreachable() {
        assert_eq!(Fixture::new().unreachable_at(&[30, 60, 90], &[]), Some(80));
        assert_eq!(
            Fixture::new().unreachable_at(&[30, 300], &[]),
            Some(320),
            "in a large cluster, the second dead message arrives late"
        );
    }

    #[test]
    fn suspicion_alone_never_makes_a_node_unreachable() {
        let Fixture { mut reach, start } = Fixture::new();
        let at = |second| start + Duration::from_secs(second);
        for second in [3, 30, 60] {
            reach.suspected(at(second));
            assert!(!reach.on_time(at(second + 20)) && !reach.is_calm());
        }
        reach.denied(&"a".into(), at(90));
        assert!(reach.on_time(at(110)));
        assert!(reach.probed() && reach.is_calm());
    }

    #[test]
    fn node_declared_dead_once_or_still_probed_is_reachable() {
        assert_eq!(
            Fixture::new().unreachable_at(&[30, 31, 32, 49], &[]),
            None,
            "all deaths result from a single partition"
        );
        assert_eq!(Fixture::new().unreachable_at(&[30, 60, 90, 120], &[45, 79, 100, 130]), None);
    }

    #[test]
    fn stalled_node_waits_for_unread_probes() {
        let Fixture { mut reach, start } = Fixture::new();
        let at = |second| start + Duration::from_secs(second);
        reach.denied(&"a".into(), at(0));
        assert!(!reach.on_time(at(20)));
        reach.denied(&"a".into(), at(30));
        assert!(!reach.on_time(at(500)), "probes from during the stall may be unread");
        assert!(!reach.on_time(at(519)));
        assert!(reach.on_time(at(520)));
    }

    #[test]
    fn probe_makes_a_node_reachable_and_clears_its_witnesses() {
        let mut fixture = Fixture::new();
        assert!(fixture.unreachable_at(&[1, 30], &[]).is_some() && fixture.reach.due().is_some());
        for i in 0..100 {
            fixture.reach.denied(&format!("n{i}").as_str().into(), fixture.start);
        }
        assert_eq!((fixture.reach.witnesses().len(), &*fixture.reach.witnesses()[0]), (MAX_WITNESSES, "a"));
        assert!(fixture.reach.probed() && !fixture.reach.is_unreachable() && fixture.reach.due().is_none());
        assert!(!fixture.reach.probed() && fixture.reach.witnesses().is_empty());
    }
}
