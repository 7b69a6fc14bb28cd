//! The last runs of a scheduled job, as its record stores them.

use serde::{Deserialize, Serialize};

use super::status::{JobOutcome, JobRun};
use super::time::{Millis, duration, system_time};

const MAX_RUNS: usize = 10;

/// The stored length of an error message, in characters. The log has the whole message.
const MAX_ERROR_LEN: usize = 300;

/// The first three fields identify a run. Of two entries for one run, the greater has the later outcome.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Entry {
    /// Orders the runs independently of the clocks.
    number: u64,
    started: Millis,
    node: String,
    outcome: JobOutcome,
    duration: Millis,
    /// `None` for a manual run.
    occurrence: Option<Millis>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

/// The runs, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct History(Vec<Entry>);

impl History {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn start(&mut self, node: &str, occurrence: Option<Millis>, started: Millis) {
        let number = self.0.last().map_or(1, |last| last.number.saturating_add(1));
        let (node, outcome) = (node.to_owned(), JobOutcome::Running);
        self.0.push(Entry { number, started, node, outcome, duration: 0, occurrence, error: None });
        self.keep_latest();
    }

    /// Records the end of the run that was started last.
    pub(super) fn end(&mut self, outcome: JobOutcome, duration: Millis, error: Option<&str>) {
        if let Some(last) = self.0.last_mut() {
            (last.outcome, last.duration) = (outcome, duration);
            last.error = error.map(|error| error.chars().take(MAX_ERROR_LEN).collect());
        }
    }

    /// Marks the runs without a result as lost, and returns them.
    pub(super) fn mark_lost(&mut self) -> Vec<JobRun> {
        let running = self.0.iter_mut().filter(|entry| entry.outcome == JobOutcome::Running);
        let mark = |entry: &mut Entry| {
            entry.outcome = JobOutcome::Lost;
            entry.to_run()
        };
        running.map(mark).collect()
    }

    pub(super) fn merge(mut self, other: Self) -> Self {
        self.0.extend(other.0);
        self.0.sort_by(|one, other| other.cmp(one));
        self.0.dedup_by(|a, b| (a.number, a.started, &a.node) == (b.number, b.started, &b.node));
        self.0.reverse();
        self.keep_latest();
        self
    }

    fn keep_latest(&mut self) {
        self.0.drain(..self.0.len().saturating_sub(MAX_RUNS));
    }

    /// Returns when the latest run ended, if it was a manual run.
    pub(super) fn manual_run_ended(&self) -> Option<Millis> {
        let last = self.0.last().filter(|last| last.occurrence.is_none())?;
        Some(last.started.saturating_add(last.duration))
    }

    /// Returns when the latest successful manual run started.
    pub(super) fn manual_success(&self) -> Option<Millis> {
        let is_it = |entry: &&Entry| entry.occurrence.is_none() && entry.outcome == JobOutcome::Completed;
        self.0.iter().rfind(is_it).map(|entry| entry.started)
    }

    /// Returns the runs, newest first.
    pub(super) fn to_runs(&self) -> Vec<JobRun> {
        self.0.iter().rev().map(Entry::to_run).collect()
    }
}

impl Entry {
    fn to_run(&self) -> JobRun {
        JobRun {
            node: self.node.clone(),
            started: system_time(self.started),
            scheduled_for: self.occurrence.map(system_time),
            outcome: self.outcome,
            duration: duration(self.duration),
            error: self.error.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merge_keeps_the_last_ten_runs_with_their_final_outcomes() {
        let mut started = History::default();
        // The clock runs backwards, which must not affect the order.
        (0..12).for_each(|run| started.start("a", Some(run), 100 - run));
        let (mut lost, mut failed) = (started.clone(), started.clone());
        assert_eq!(lost.mark_lost().len(), 10);
        failed.end(JobOutcome::Failed, 5, Some(&"é".repeat(1000)));
        lost.start("b", None, 0);

        let merged = lost.clone().merge(failed.clone());
        assert_eq!(merged, failed.merge(lost));
        assert_eq!(merged.clone().merge(started), merged);
        let runs = merged.to_runs();
        let outcomes: Vec<_> = runs.iter().map(|run| run.outcome).collect();
        assert_eq!(outcomes[..3], [JobOutcome::Running, JobOutcome::Failed, JobOutcome::Lost]);
        assert_eq!((runs.len(), runs[1].error.as_ref().unwrap().chars().count()), (10, MAX_ERROR_LEN));
    }
}
