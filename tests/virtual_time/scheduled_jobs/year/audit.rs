//! The rules of the simulated year, and the faults that excuse a repeated or an overlapping run.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use actix_memberlist::NodeId;
use actix_memberlist::testing::TestCluster;
use memberlist_tests::ms;
use memberlist_tests::run_ledger::{Ending, RunRecord};
use tokio::time::Instant;

use super::billing::{Billing, NAME, Storage};
use super::calendar::{NIGHTS, occurrence};

/// The time in which a replica records a completion. A fault within that time interrupts the run.
const RECORDING_TIME: Duration = ms(10);

/// A period in which one address was partitioned from the replicas that were running when it began.
pub struct Partition {
    pub start: Instant,
    /// When all replicas were one cluster again.
    pub end: Option<Instant>,
    /// The replicas that stayed connected to each other.
    pub majority: Vec<NodeId>,
    pub cuts_lease_store: bool,
}

impl Partition {
    /// Returns whether a replica may have been separated from another one at some time between the two instants.
    fn separates(&self, replicas: [&NodeId; 2], from: Instant, to: Instant) -> bool {
        let overlaps_period = self.start <= to && self.end.is_none_or(|end| from <= end);
        let are_both_in_majority = replicas.iter().all(|replica| self.majority.contains(replica));
        overlaps_period && !are_both_in_majority
    }
}

/// Counter values by their label.
type Counts = BTreeMap<&'static str, u64>;

#[derive(Default)]
pub struct Audit {
    pub crashes: Vec<(NodeId, Instant)>,
    pub partitions: Vec<Partition>,
    /// The nights that the plan leaves without a complete run, with the reason that the library must count.
    pub expected_skips: BTreeMap<usize, &'static str>,
    /// The counters of the first `ended_replicas` replicas. Reading hundreds of nodes each night would be slow.
    ended_counts: Counts,
    ended_replicas: usize,
}

impl Audit {
    /// Checks all nights up to this one, whose occurrence must be complete.
    pub fn check(&mut self, cluster: &TestCluster, billing: &Billing, night: usize) {
        let ledger = &billing.ledger;
        ledger.assert_never_early_and_tokens_increase();
        let occurrences: BTreeSet<_> = (0..NIGHTS).map(occurrence).collect();
        for run in ledger.runs().iter() {
            assert!(occurrences.contains(&run.occurrence), "not an occurrence: {run:?}");
        }

        self.check_overlaps(billing);
        self.check_repeats(billing);
        self.check_missed_nights(billing, night);
        self.check_counters(cluster, billing);
    }

    fn check_overlaps(&self, billing: &Billing) {
        for (first, second) in billing.ledger.overlaps() {
            assert!(self.are_on_two_sides(billing, &first, &second), "runs overlap: {:#?}", [first, second]);
        }

        // Each night has at most one manual run, and the earlier ones were checked in their nights.
        let manual_runs = billing.manual_runs.runs();
        let Some(manual) = manual_runs.last() else { return };
        for run in billing.ledger.runs().iter() {
            let (first, second) = if run.start <= manual.start { (run, manual) } else { (manual, run) };
            let overlaps = first.end.is_none_or(|(end, _)| end > second.start);
            if overlaps {
                assert!(self.are_on_two_sides(billing, first, second), "runs overlap: {:#?}", [run, manual]);
            }
        }
    }

    fn check_repeats(&self, billing: &Billing) {
        for (first, second) in billing.ledger.repeats() {
            let is_excused =
                self.was_not_recorded(billing, &first) || self.are_on_two_sides(billing, &first, &second);
            assert!(is_excused, "a complete run was repeated: {:#?}", [first, second]);
        }
    }

    fn check_missed_nights(&self, billing: &Billing, last_night: usize) {
        let completed = billing.ledger.completed();
        let missed: Vec<_> =
            (0..=last_night).filter(|night| !completed.contains(&occurrence(*night))).collect();
        let expected: Vec<_> = self.expected_skips.keys().copied().collect();
        assert_eq!(missed, expected, "nights without a complete run");
    }

    fn check_counters(&mut self, cluster: &TestCluster, billing: &Billing) {
        let counts = self.counts(cluster);
        let counted = |label| counts.get(label).copied().unwrap_or(0);
        for reason in ["downtime", "overrun", "failures", "crashes", "paused"] {
            let expected = self.expected_skips.values().filter(|other| **other == reason).count() as u64;
            assert_eq!(counted(reason), expected, "the skips for the reason {reason:?}: {counts:?}");
        }
        assert_eq!(counted("panic"), billing.ledger.count(Ending::Panicked), "the panics: {counts:?}");
    }

    /// Returns whether the library has counted each night whose runs all fail.
    pub fn has_counted_failures(&mut self, cluster: &TestCluster) -> bool {
        let expected = self.expected_skips.values().filter(|reason| **reason == "failures").count() as u64;
        self.counts(cluster).get("failures").is_some_and(|counted| *counted >= expected)
    }

    /// Returns whether two runs may have started on different sides of a partition, without a lease store.
    fn are_on_two_sides(&self, billing: &Billing, first: &RunRecord, second: &RunRecord) -> bool {
        if billing.storage == Storage::LeaseStore || first.replica == second.replica {
            return false;
        }

        let replicas = [&first.replica, &second.replica];
        self.partitions.iter().any(|partition| partition.separates(replicas, first.start, second.start))
    }

    /// Returns whether a crash or an unreachable lease store kept a replica from recording its complete run.
    fn was_not_recorded(&self, billing: &Billing, run: &RunRecord) -> bool {
        let Some((end, _)) = run.end else { return false };
        let deadline = end + RECORDING_TIME;
        let has_crashed =
            self.crashes.iter().any(|(victim, time)| *victim == run.replica && *time <= deadline);

        let cuts_off_runner = |partition: &Partition| {
            partition.cuts_lease_store && partition.separates([&run.replica; 2], end, deadline)
        };
        let was_cut_off =
            billing.storage == Storage::LeaseStore && self.partitions.iter().any(cuts_off_runner);
        has_crashed || was_cut_off
    }

    /// Returns the sums of the skip and failure counters of all replicas, including those that have ended.
    pub fn counts(&mut self, cluster: &TestCluster) -> Counts {
        let mut counts = self.ended_counts.clone();
        for (number, replica) in cluster.all_replicas().iter().enumerate().skip(self.ended_replicas) {
            if let Some(job) = replica.node().metrics().schedules.remove(NAME) {
                for (label, count) in job.skipped.into_iter().chain(job.failures) {
                    *counts.entry(label).or_default() += count;
                }
            }
            if number == self.ended_replicas && !replica.node().is_running() {
                self.ended_counts = counts.clone();
                self.ended_replicas += 1;
            }
        }
        counts
    }
}
