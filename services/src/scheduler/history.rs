//! The last runs of a scheduled job, as its record stores them.

use serde::{Deserialize, Serialize};

use super::status::{JobOutcome, JobRun};
use super::time::{Millis, duration, system_time};

const MAX_RUNS: usize = 10;

/// The stored length of an error message, in characters. The log has the whole message.
const MAX_ERROR_LEN: usize = 300;

/// One run of the job. The first three fields identify the run. Of two entries for the same run, the greater
/// entry has the later outcome.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Entry {
    /// Orders the runs independently of the clocks.
    number: u64,
    started: Millis,
    node: String,
    outcome: JobOutcome,
    duration: Millis,
    /// The time for which the run was scheduled, or `None` for a manual run.
    occurrence: Option<Millis>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

/// The runs, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct History(Vec<Entry>);

impl History {
    pub(super) fn is_empty(&self) -> bool {
        self.entries().is_empty()
    }

    /// Records the start of a run on `node`.
    pub(super) fn start(&mut self, node: &str, occurrence: Option<Millis>, started: Millis) {
        let Self(entries) = self;
        let number = entries.last().map_or(1, |last| last.number.saturating_add(1));
        entries.push(Entry {
            number,
            started,
            node: node.to_owned(),
            outcome: JobOutcome::Running,
            duration: 0,
            occurrence,
            error: None,
        });
        self.remove_excess();
    }

    /// Records the end of the run that was started last.
    pub(super) fn end(&mut self, outcome: JobOutcome, duration: Millis, error: Option<&str>) {
        let Self(entries) = self;
        let Some(last) = entries.last_mut() else { return };
        last.outcome = outcome;
        last.duration = duration;
        last.error = error.map(|error| error.chars().take(MAX_ERROR_LEN).collect());
    }

    /// Marks the runs without a result as lost, and returns them.
    pub(super) fn mark_lost(&mut self) -> Vec<JobRun> {
        let Self(entries) = self;
        let mut lost_runs = Vec::new();
        for entry in entries {
            if entry.outcome == JobOutcome::Running {
                entry.outcome = JobOutcome::Lost;
                lost_runs.push(entry.to_run());
            }
        }
        lost_runs
    }

    /// Returns the latest runs of both histories. If both have the same run, the later outcome wins.
    pub(super) fn merge(self, Self(other_entries): Self) -> Self {
        let Self(mut entries) = self;
        entries.extend(other_entries);

        // `dedup_by` keeps the first entry of each run, so the greatest entry must come first.
        entries.sort_by(|left, right| right.cmp(left));
        entries.dedup_by(|entry, previous| entry.is_same_run(previous));
        entries.reverse();

        let mut merged = Self(entries);
        merged.remove_excess();
        merged
    }

    /// Returns when the latest run ended, if it was a manual run.
    pub(super) fn manual_run_ended(&self) -> Option<Millis> {
        let last = self.entries().last().filter(|last| last.is_manual())?;
        Some(last.started.saturating_add(last.duration))
    }

    /// Returns when the first attempt for an occurrence started. This is known at least for the latest occurrence.
    pub(super) fn first_attempt(&self, occurrence: Millis) -> Option<Millis> {
        let first = self.entries().iter().find(|entry| entry.occurrence == Some(occurrence))?;
        Some(first.started)
    }

    /// Returns when the latest successful manual run started.
    pub(super) fn manual_success(&self) -> Option<Millis> {
        let mut entries = self.entries().iter();
        let success = entries.rfind(|entry| entry.is_manual() && entry.outcome == JobOutcome::Completed)?;
        Some(success.started)
    }

    /// Returns the last [`MAX_RUNS`] runs, newest first.
    pub(super) fn to_runs(&self) -> Vec<JobRun> {
        self.entries().iter().rev().take(MAX_RUNS).map(Entry::to_run).collect()
    }

    fn entries(&self) -> &[Entry] {
        let Self(entries) = self;
        entries
    }

    /// Removes the oldest runs, so that [`MAX_RUNS`] remain. The first attempt for the latest occurrence stays in
    /// addition, because its retries depend on it.
    fn remove_excess(&mut self) {
        let Self(entries) = self;
        let excess = entries.len().saturating_sub(MAX_RUNS);
        let latest = entries.iter().rev().find_map(|entry| entry.occurrence);

        let first_attempt =
            entries.drain(..excess).find(|entry| !entry.is_manual() && entry.occurrence == latest);
        if let Some(first_attempt) = first_attempt {
            entries.insert(0, first_attempt);
        }
    }
}

impl Entry {
    fn is_manual(&self) -> bool {
        self.occurrence.is_none()
    }

    fn is_same_run(&self, other: &Self) -> bool {
        self.number == other.number && self.started == other.started && self.node == other.node
    }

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
    fn first_attempt_outlasts_the_last_ten_runs_until_the_next_occurrence() {
        let mut history = History::default();
        for started in 0..30 {
            history.start("a", Some(0), started);
        }
        let mut history = history.clone().merge(history);
        assert_eq!((history.first_attempt(0), history.to_runs().len()), (Some(0), MAX_RUNS));

        history.start("a", Some(100), 100);
        assert_eq!(history.entries().len(), MAX_RUNS);
    }

    #[test]
    fn merge_keeps_the_last_ten_runs_with_their_final_outcomes() {
        let mut started = History::default();
        // The clock runs backwards, which must not affect the order.
        for run in 0..12 {
            started.start("a", Some(run), 100 - run);
        }
        let mut lost = started.clone();
        let mut failed = started.clone();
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
