//! A record of all runs of one scheduled job, which is kept outside the replicas.

use std::cell::{Ref, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::{Duration, SystemTime};

use actix_memberlist::{Cluster, NodeId};
use tokio::time::Instant;

/// How a run ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    Completed,
    /// The job returned an error.
    Failed,
    Panicked,
    /// The job was dropped, or gave up because a stop was requested.
    Interrupted,
}

/// One call of the job.
#[derive(Clone)]
pub struct RunRecord {
    pub occurrence: SystemTime,
    pub replica: NodeId,
    /// The fencing token, if the job has a lease store.
    pub token: Option<u64>,
    /// The replica's wall clock at the start.
    pub clock: SystemTime,
    pub start: Instant,
    pub end: Option<(Instant, Ending)>,
}

impl RunRecord {
    pub fn ending(&self) -> Option<Ending> {
        self.end.map(|(_, ending)| ending)
    }

    pub fn is_complete(&self) -> bool {
        self.ending() == Some(Ending::Completed)
    }
}

impl fmt::Debug for RunRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let occurrence = unix_seconds(self.occurrence);
        let ago = self.start.elapsed();
        write!(f, "run for {occurrence} on {}, token {:?}, started {ago:?} ago", self.replica, self.token)?;
        if let Some((end, ending)) = self.end {
            write!(f, ", {ending:?} after {:?}", end - self.start)?;
        }
        Ok(())
    }
}

/// Returns a time in whole seconds since 1970.
pub fn unix_seconds(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or(Duration::ZERO).as_secs()
}

/// The runs of a job on all replicas, in the order of their starts.
#[derive(Default)]
pub struct RunLedger(RefCell<Vec<RunRecord>>);

impl RunLedger {
    /// Records the start of a run. The run counts as interrupted if the result is dropped before its `end`.
    pub fn start(&self, node: &Cluster, occurrence: SystemTime, token: Option<u64>) -> ActiveRun<'_> {
        let replica = node.view().local().id.clone();
        let mut runs = self.0.borrow_mut();
        runs.push(RunRecord {
            occurrence,
            replica,
            token,
            clock: node.now(),
            start: Instant::now(),
            end: None,
        });
        ActiveRun { ledger: self, position: runs.len() - 1, ending: Ending::Interrupted }
    }

    pub fn runs(&self) -> Ref<'_, [RunRecord]> {
        Ref::map(self.0.borrow(), Vec::as_slice)
    }

    /// Returns the latest run that has not ended.
    pub fn active(&self) -> Option<RunRecord> {
        self.runs().iter().rev().find(|run| run.end.is_none()).cloned()
    }

    /// Returns the occurrences that have a complete run.
    pub fn completed(&self) -> BTreeSet<SystemTime> {
        self.runs().iter().filter(|run| run.is_complete()).map(|run| run.occurrence).collect()
    }

    pub fn count(&self, ending: Ending) -> u64 {
        self.runs().iter().filter(|run| run.ending() == Some(ending)).count() as u64
    }

    /// Returns pairs of a complete run and a later run of the same occurrence.
    pub fn repeats(&self) -> Vec<(RunRecord, RunRecord)> {
        let runs = self.runs();
        let mut complete_runs = BTreeMap::<_, Vec<&RunRecord>>::new();
        let mut repeats = Vec::new();
        for run in runs.iter() {
            let earlier_runs = complete_runs.entry(run.occurrence).or_default();
            for &earlier in earlier_runs.iter() {
                repeats.push((earlier.clone(), run.clone()));
            }
            if run.is_complete() {
                earlier_runs.push(run);
            }
        }
        repeats
    }

    /// Returns pairs of a run and a later run that started before the first had ended.
    pub fn overlaps(&self) -> Vec<(RunRecord, RunRecord)> {
        let runs = self.runs();
        let mut active = Vec::<&RunRecord>::new();
        let mut overlaps = Vec::new();
        for run in runs.iter() {
            active.retain(|earlier| earlier.end.is_none_or(|(end, _)| end > run.start));
            overlaps.extend(active.iter().map(|earlier| ((*earlier).clone(), run.clone())));
            active.push(run);
        }
        overlaps
    }

    /// Checks the invariants that must hold under any fault.
    ///
    /// # Panics
    ///
    /// Panics if a run started early by its replica's clock, or with a lower fencing token than its
    /// predecessor. Also panics if the job moved to another replica without a higher token.
    pub fn assert_never_early_and_tokens_increase(&self) {
        let runs = self.runs();
        for run in runs.iter() {
            assert!(run.clock >= run.occurrence, "early, at {:?}: {run:?}", run.clock);
        }

        let consecutive_runs = runs.iter().zip(runs.iter().skip(1));
        for (before, run) in consecutive_runs.filter(|(_, run)| run.token.is_some()) {
            let is_same_turn = run.token == before.token && run.replica == before.replica;
            assert!(
                is_same_turn || run.token > before.token,
                "the token has not increased: {:#?}",
                [before, run]
            );
        }
    }
}

/// A run that has not ended.
pub struct ActiveRun<'a> {
    ledger: &'a RunLedger,
    position: usize,
    ending: Ending,
}

impl ActiveRun<'_> {
    pub fn end(mut self, ending: Ending) {
        self.ending = ending;
    }
}

impl Drop for ActiveRun<'_> {
    fn drop(&mut self) {
        self.ledger.0.borrow_mut()[self.position].end = Some((Instant::now(), self.ending));
    }
}
