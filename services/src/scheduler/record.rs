//! The progress record of a scheduled job. It tells the next replica that takes over the job which
//! occurrences have been handled.
//!
//! The record is stored as JSON in the lease store and in map files. Later releases may only add fields with
//! defaults.
//!
//! The record contains the job's creation time, its schedule, the highest completed occurrence, the number of
//! attempts for the latest occurrence, the recent crashes, the last ten runs, and the latest pause. The
//! record is written before and after each run. The runs and the pause are merged separately from the rest,
//! so neither is lost if another copy of the record wins.

use std::cmp::Reverse;
use std::mem::take;

use serde::{Deserialize, Serialize};

use super::history::History;
use super::pause::Pause;
use super::time::{DAY, HOUR, Millis};
use crate::keyed::FencingToken;

/// How far the timestamps in a job's record may be ahead of the local clock before a warning is logged.
pub(super) const MAX_CLOCK_SKEW: Millis = HOUR;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) created: Millis,
    /// The job's current schedule, in canonical string form.
    pub(super) schedule: String,
    /// The time from which the schedule applies. Only later occurrences are run.
    pub(super) since: Millis,
    /// A counter of record updates. Only updates that leave the `latest` field unchanged are counted. When
    /// records are merged, the counter shows which of these updates is newer.
    pub(super) revision: u32,
    /// The latest occurrence that was started or skipped.
    pub(super) latest: Option<Occurrence>,
    /// The latest occurrence that completed successfully.
    pub(super) last_success: Option<Success>,
    pub(super) jump: Option<Jump>,
    /// A period with unhandled occurrences: no replica has run them or reported them as skipped yet.
    pub(super) gap: Option<Gap>,
    /// The fencing token of the replica that last wrote this record. Set only if the record is stored in a
    /// lease store.
    #[serde(rename = "term")]
    pub(super) token: Option<FencingToken>,
    /// The name and instance ID of the node that has started the run in progress. Versions up to 0.1.3 drop
    /// this field and the following fields.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) runner: Option<(String, u64)>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) crashes: Option<Crashes>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) pause: Option<Pause>,
    #[serde(default, skip_serializing_if = "History::is_empty")]
    pub(super) runs: History,
}

/// The consecutive runs whose processes have died. The job may have caused those crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Crashes {
    /// The occurrence of the latest such run, and the number of such runs for that occurrence.
    pub(super) occurrence: Millis,
    pub(super) runs: u32,
    /// The number of occurrences that had such a run.
    pub(super) occurrences: u32,
    /// When the latest crash was noticed.
    pub(super) noticed: Millis,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Occurrence {
    pub(super) time: Millis,
    pub(super) state: State,
    /// How many times the job has been started for this occurrence.
    pub(super) attempts: u32,
    /// How many times the job has failed for this occurrence. An interruption by a graceful leave is not a
    /// failure.
    pub(super) failures: u32,
    /// When the last execution for this occurrence ended. `duration` is how long it took.
    pub(super) ended: Millis,
    pub(super) duration: Millis,
    /// Whether there was downtime between two attempts to run this occurrence.
    pub(super) spans_downtime: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum State {
    Running,
    /// The last run failed or was interrupted.
    Unfinished,
    Skipped,
    Completed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Success {
    pub(super) occurrence: Millis,
    pub(super) ended: Millis,
    pub(super) duration: Millis,
}

/// The most recent time jump in a job's record. A jump is a move forwards or backwards by more than
/// [`MAX_CLOCK_SKEW`].
///
/// A wrong clock can cause a jump. This struct therefore includes the record's previous state, so that a
/// replica with a correct clock can undo the jump.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Jump {
    pub(super) from: Millis,
    pub(super) to: Millis,
    latest: Option<Occurrence>,
    last_success: Option<Success>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Gap {
    pub(super) after: Millis,
    pub(super) until: Millis,
}

/// The outcome of one execution of a scheduled job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RunOutcome {
    Completed,
    Failed,
    /// The process died during the run.
    Crashed,
    Interrupted,
}

impl Occurrence {
    pub(super) fn new(time: Millis, state: State) -> Self {
        Self { time, state, attempts: 0, failures: 0, ended: 0, duration: 0, spans_downtime: false }
    }

    /// Returns a sort key that orders occurrences by time, and then by execution progress. A completed
    /// occurrence ranks highest, followed by a skipped one. Other occurrences are ordered by their number of
    /// attempts.
    fn progress(self) -> impl Ord {
        let Self { time, state, attempts, .. } = self;
        (time, state == State::Completed, state == State::Skipped, attempts, state == State::Unfinished)
    }
}

impl Record {
    pub(super) fn new(schedule: String, created: Millis) -> Self {
        Self {
            created,
            schedule,
            since: created,
            revision: 0,
            latest: None,
            last_success: None,
            jump: None,
            gap: None,
            token: None,
            runner: None,
            crashes: None,
            pause: None,
            runs: History::default(),
        }
    }

    fn rank(&self) -> impl Ord + use<> {
        (self.latest.map(Occurrence::progress), self.revision, Reverse(self.since))
    }

    /// Merges the job records written by several replicas.
    ///
    /// A replica that cannot reach any existing copy of the record creates a new record. That new record may
    /// win the merge against an older record. Any period that neither record covers is then stored as a gap.
    pub(super) fn merge_all(records: Vec<Self>) -> Option<Self> {
        let until = records.iter().max_by_key(|record| (record.rank(), Reverse(record.created)))?.created;
        let after = records.iter().filter(|record| record.created < until).map(Self::handled_until).max();
        let merged = records.into_iter().reduce(Self::merge)?;
        let gap = after.filter(|after| *after < until).map(|after| Gap { after, until });
        Some(Self { gap: gap.or(merged.gap), ..merged })
    }

    /// Merges two job records. The record with the later occurrence wins. If both have the same occurrence,
    /// the record with the more advanced execution state wins. The times at which the records were written
    /// are ignored. The pause and the history are merged separately, so that the losing record keeps them.
    pub(super) fn merge(mut self, mut other: Self) -> Self {
        let (pause, runs) = (self.pause.max(other.pause), take(&mut self.runs).merge(take(&mut other.runs)));
        let (created, last_success, token) = (
            self.created.min(other.created),
            self.last_success.max(other.last_success),
            self.token.max(other.token),
        );
        Self {
            created,
            last_success,
            token,
            pause,
            runs,
            ..if other.rank() > self.rank() { other } else { self }
        }
    }

    /// Returns the time up to which all occurrences have been started or skipped.
    pub(super) fn handled_until(&self) -> Millis {
        self.latest.map_or(self.since, |latest| latest.time.max(self.since))
    }

    /// Returns the time of the latest occurrence, unless it is completed or skipped.
    pub(super) fn open_occurrence(&self) -> Option<Millis> {
        let open = self.latest.filter(|latest| matches!(latest.state, State::Running | State::Unfinished));
        open.map(|open| open.time)
    }

    /// Returns the time up to which occurrences are skipped because of a pause, which may have ended.
    pub(super) fn pause_end(&self, now: Millis) -> Millis {
        self.pause.map_or(0, |pause| pause.end(now))
    }

    /// Records the start of a run.
    pub(super) fn start(&mut self, time: Millis, spans_downtime: bool) -> Occurrence {
        let earlier = self.latest.filter(|latest| latest.time == time);
        let earlier = earlier.unwrap_or(Occurrence::new(time, State::Running));
        *self.latest.insert(Occurrence {
            state: State::Running,
            attempts: earlier.attempts.saturating_add(1),
            spans_downtime,
            ..earlier
        })
    }

    /// Records the end of the run that was started last.
    pub(super) fn end(&mut self, outcome: RunOutcome, ended: Millis, duration: Millis) {
        let Some(latest) = &mut self.latest else { return };
        *latest = Occurrence { state: State::Unfinished, ended, duration, ..*latest };
        self.runner = None;
        if matches!(outcome, RunOutcome::Completed | RunOutcome::Failed) {
            self.crashes = None;
        }
        match outcome {
            RunOutcome::Completed => {
                latest.state = State::Completed;
                self.last_success = Some(Success { occurrence: latest.time, ended, duration });
            }
            RunOutcome::Failed | RunOutcome::Crashed => latest.failures = latest.failures.saturating_add(1),
            RunOutcome::Interrupted => {}
        }
        if outcome == RunOutcome::Crashed {
            let (runs, occurrences) = match self.crashes {
                Some(earlier) if earlier.occurrence == latest.time => {
                    (earlier.runs.saturating_add(1), earlier.occurrences)
                }
                earlier => (1, earlier.map_or(1, |earlier| earlier.occurrences.saturating_add(1))),
            };
            self.crashes = Some(Crashes { occurrence: latest.time, runs, occurrences, noticed: ended });
        }
    }

    /// Marks the occurrences up to `time` as skipped, so that they are not run or retried.
    pub(super) fn skip_until(&mut self, time: Millis) {
        if time.saturating_sub(self.handled_until()) > MAX_CLOCK_SKEW {
            self.jump = Some(self.jump_to(time));
        }
        let latest = self.latest.filter(|latest| latest.time == time);
        self.latest = Some(Occurrence {
            state: State::Skipped,
            ..latest.unwrap_or(Occurrence::new(time, State::Skipped))
        });
    }

    pub(super) fn set_since(&mut self, since: Millis) {
        (self.since, self.revision) = (since, self.revision.saturating_add(1));
    }

    pub(super) fn clear_gap(&mut self) {
        (self.gap, self.revision) = (None, self.revision.saturating_add(1));
    }

    fn jump_to(&self, to: Millis) -> Jump {
        Jump { from: self.handled_until(), to, latest: self.latest, last_success: self.last_success }
    }

    /// Returns the record as it was before the given time jump.
    pub(super) fn undo(&self, Jump { from, latest, last_success, .. }: Jump) -> Self {
        let mut record = Self { latest, last_success, jump: None, ..self.clone() };
        record.set_since(from);
        record
    }

    /// Returns whether the record is so far ahead of `now` that either the record or the clock must be wrong.
    pub(super) fn is_ahead(&self, now: Millis) -> bool {
        self.handled_until().saturating_sub(now) > MAX_CLOCK_SKEW
    }

    /// Returns a copy of this record with its timestamps rewound to `now`. Used when the timestamps are in
    /// the future.
    ///
    /// The local clock may be the real cause, and rewinding would then repeat occurrences. Returns `None` if
    /// that cause is more likely than a wrong record.
    pub(super) fn reset(&self, now: Millis) -> Option<Self> {
        if let Some(jump) = self.jump.filter(|jump| (jump.from..jump.to).contains(&now)) {
            return Some(self.undo(jump));
        }
        // If `now` is after the record's creation, the job may really have run at this time, so a slow local
        // clock is the more likely cause.
        let max_lateness = if now < self.created { DAY } else { 30 * DAY };
        (self.handled_until().saturating_sub(now) > max_lateness).then(|| {
            let (created, jump) = (self.created.min(now), Some(self.jump_to(now)));
            let mut record = Self { created, latest: None, last_success: None, jump, ..self.clone() };
            record.set_since(now);
            record
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(created: Millis, runs: &[(Millis, Option<RunOutcome>)]) -> Record {
        let mut record = Record::new("@every 1s".into(), created);
        for (time, outcome) in runs {
            record.start(*time, false);
            outcome.inspect(|outcome| record.end(*outcome, time + 5, 5));
        }
        record
    }

    #[test]
    fn merge_prefers_the_record_that_has_progressed_further_in_either_order() {
        let (failed, completed) = (Some(RunOutcome::Failed), Some(RunOutcome::Completed));
        let mut skipped = record(0, &[(1000, failed), (1000, failed)]);
        skipped.skip_until(1000);
        let ascending = [
            record(9000, &[]),
            record(0, &[]),
            record(0, &[(1000, None)]),
            record(0, &[(1000, failed)]),
            record(0, &[(1000, failed), (1000, None)]),
            skipped,
            record(0, &[(1000, completed)]),
            record(0, &[(1000, completed), (2000, None)]),
        ];
        for (index, higher) in ascending.iter().enumerate() {
            for lower in &ascending[..=index] {
                assert_eq!(lower.clone().merge(higher.clone()), *higher);
                assert_eq!(higher.clone().merge(lower.clone()), *higher);
            }
        }
    }

    #[test]
    fn merge_keeps_the_earliest_creation_and_the_highest_success() {
        let merged = record(0, &[(1000, Some(RunOutcome::Completed))]).merge(record(1500, &[(2000, None)]));
        assert_eq!((merged.created, merged.last_success.unwrap().occurrence), (0, 1000));
        assert_eq!(merged.handled_until(), 2000);
    }

    #[test]
    fn gap_before_a_newer_record_is_found_until_it_is_cleared() {
        let old = |last| record(0, &[(last, Some(RunOutcome::Completed))]);
        let newer = record(5500, &[(6000, Some(RunOutcome::Completed))]);
        let mut merged = Record::merge_all(vec![old(1000), newer.clone(), old(2000)]).unwrap();
        assert_eq!(merged.gap, Some(Gap { after: 2000, until: 5500 }));
        merged.clear_gap();
        assert_eq!(Record::merge_all(vec![old(2000), newer.clone(), merged]).unwrap().gap, None);
        assert_eq!(Record::merge_all(vec![old(7000), newer]).unwrap().gap, None);
    }

    #[test]
    fn stored_format_is_stable_and_ignores_unknown_fields() {
        let stored = r#"{"created":0,"schedule":"@every 1s","since":0,"revision":0,
            "latest":{"time":7200000,"state":"unfinished","attempts":1,"failures":1,"ended":7200005,"duration":5,
            "spans_downtime":false},"last_success":{"occurrence":1000,"ended":1005,"duration":5},
            "jump":{"from":1000,"to":7199000,"latest":{"time":1000,"state":"completed","attempts":1,"failures":0,
            "ended":1005,"duration":5,"spans_downtime":false},"last_success":{"occurrence":1000,"ended":1005,
            "duration":5}},"gap":{"after":1,"until":2},"term":7}"#
            .replace("\n            ", "");
        let mut record = record(0, &[(1000, Some(RunOutcome::Completed))]);
        record.skip_until(7_199_000);
        record.start(7_200_000, false);
        record.end(RunOutcome::Failed, 7_200_005, 5);
        (record.gap, record.token) = (Some(Gap { after: 1, until: 2 }), FencingToken::try_from(7).ok());
        assert_eq!(serde_json::to_string(&record).unwrap(), stored);
        assert_eq!(serde_json::from_str::<Record>(&stored.replacen('{', r#"{"new":1,"#, 1)).unwrap(), record);
    }
}
