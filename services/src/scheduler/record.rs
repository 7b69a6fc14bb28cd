//! The progress record of a scheduled job. It tells the next replica that takes over the job which occurrences have
//! been handled. A *run* is one attempt to execute the job.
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

/// How far a record must be ahead of the local clock to be reset, if its creation time is in the future too.
const RESET_LEAD_IF_CREATED_IN_FUTURE: Millis = DAY;

/// How far any other record must be ahead of the local clock to be reset.
const RESET_LEAD: Millis = 30 * DAY;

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
    /// The name and instance ID of the node that has started the run in progress. The records of versions up to
    /// 0.1.3 lack this field and the following fields.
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
    /// The occurrence of the latest such run.
    pub(super) occurrence: Millis,
    /// The number of such runs for that occurrence.
    pub(super) runs: u32,
    /// The number of occurrences that had such a run.
    pub(super) occurrences: u32,
    /// When the latest crash was noticed.
    pub(super) noticed: Millis,
}

/// The progress of one occurrence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Occurrence {
    pub(super) time: Millis,
    pub(super) state: State,
    /// How many times the job has been started for this occurrence.
    pub(super) attempts: u32,
    /// How many times the job has failed for this occurrence. An interruption by a graceful leave is not a
    /// failure.
    pub(super) failures: u32,
    /// When the last run for this occurrence ended.
    pub(super) ended: Millis,
    /// How long the last run for this occurrence took.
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

/// The period `(after, until]`.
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

/// The sort key of an occurrence. The fields are compared in order, and the greater value has progressed further.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Progress {
    time: Millis,
    is_completed: bool,
    is_skipped: bool,
    attempts: u32,
    has_last_attempt_ended: bool,
}

/// The sort key of a record. The fields are compared in order, and the greater value wins a merge.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    progress: Option<Progress>,
    revision: u32,
    /// Of otherwise equal records, the one whose schedule began earlier wins, because it leaves out no occurrence.
    since: Reverse<Millis>,
}

impl Crashes {
    /// Returns the `earlier` crashes plus one more, which happened during a run for `occurrence`.
    fn after(earlier: Option<Self>, occurrence: Millis, noticed: Millis) -> Self {
        match earlier {
            None => Self { occurrence, runs: 1, occurrences: 1, noticed },
            Some(earlier) if earlier.occurrence == occurrence => {
                Self { runs: earlier.runs.saturating_add(1), noticed, ..earlier }
            }
            Some(earlier) => {
                Self { occurrence, runs: 1, occurrences: earlier.occurrences.saturating_add(1), noticed }
            }
        }
    }
}

impl Occurrence {
    fn new(time: Millis, state: State) -> Self {
        Self { time, state, attempts: 0, failures: 0, ended: 0, duration: 0, spans_downtime: false }
    }

    fn progress(self) -> Progress {
        Progress {
            time: self.time,
            is_completed: self.state == State::Completed,
            is_skipped: self.state == State::Skipped,
            attempts: self.attempts,
            has_last_attempt_ended: self.state == State::Unfinished,
        }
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

    fn rank(&self) -> Rank {
        Rank {
            progress: self.latest.map(Occurrence::progress),
            revision: self.revision,
            since: Reverse(self.since),
        }
    }

    /// Merges the job records written by several replicas.
    ///
    /// A replica that cannot reach any existing copy of the record creates a new record. That new record may
    /// win the merge against an older record. Any period that neither record covers is then stored as a gap.
    pub(super) fn merge_all(records: Vec<Self>) -> Option<Self> {
        // A merge keeps only the earliest creation time, so the gap must be determined first. Of equal records, the
        // oldest counts as the winner, which leaves no gap between them.
        let winner = records.iter().max_by_key(|record| (record.rank(), Reverse(record.created)))?;
        let winner_created = winner.created;
        let older_records = records.iter().filter(|record| record.created < winner_created);
        let older_handled_until = older_records.map(Self::handled_until).max();

        let mut merged = records.into_iter().reduce(Self::merge)?;
        if let Some(handled_until) = older_handled_until
            && handled_until < winner_created
        {
            merged.gap = Some(Gap { after: handled_until, until: winner_created });
        }
        Some(merged)
    }

    /// Merges two job records. The record with the later occurrence wins. If both have the same occurrence,
    /// the record with the more advanced execution state wins. The times at which the records were written
    /// are ignored. The pause and the history are merged separately, so that the losing record keeps them.
    pub(super) fn merge(mut self, mut other: Self) -> Self {
        // For each optional field, `max` prefers any value to `None`, and a later value to an earlier value.
        let created = self.created.min(other.created);
        let last_success = self.last_success.max(other.last_success);
        let token = self.token.max(other.token);
        let pause = self.pause.max(other.pause);
        let runs = History::merge(take(&mut self.runs), take(&mut other.runs));

        let winner = if other.rank() > self.rank() { other } else { self };
        Self { created, last_success, token, pause, runs, ..winner }
    }

    /// Returns whether a later owner than the holder of `token` has written the record. Without a lease store,
    /// there are no tokens, and the result is always `false`.
    pub(super) fn has_later_token_than(&self, token: Option<FencingToken>) -> bool {
        self.token > token
    }

    /// Returns the time up to which all occurrences have been started or skipped.
    pub(super) fn handled_until(&self) -> Millis {
        self.latest.map_or(self.since, |latest| latest.time.max(self.since))
    }

    /// Returns the time of the latest occurrence, unless it is completed or skipped.
    pub(super) fn open_occurrence(&self) -> Option<Millis> {
        let latest = self.latest?;
        match latest.state {
            State::Running | State::Unfinished => Some(latest.time),
            State::Skipped | State::Completed => None,
        }
    }

    /// Returns the time up to which occurrences are skipped because of a pause, which may have ended.
    pub(super) fn pause_end(&self, now: Millis) -> Millis {
        self.pause.map_or(0, |pause| pause.end(now))
    }

    /// Records the start of a run for the occurrence at `time`.
    pub(super) fn start(&mut self, time: Millis, spans_downtime: bool) -> Occurrence {
        let occurrence = self.set_latest(time, State::Running);
        occurrence.attempts = occurrence.attempts.saturating_add(1);
        occurrence.spans_downtime = spans_downtime;
        *occurrence
    }

    /// Records the end of the run that was started last.
    pub(super) fn end(&mut self, outcome: RunOutcome, ended: Millis, duration: Millis) {
        let Some(latest) = &mut self.latest else { return };
        latest.state = if outcome == RunOutcome::Completed { State::Completed } else { State::Unfinished };
        latest.ended = ended;
        latest.duration = duration;
        self.runner = None;

        // A run that returns, even with an error, ends a series of crashes. An interrupted run proves nothing.
        match outcome {
            RunOutcome::Completed => {
                self.last_success = Some(Success { occurrence: latest.time, ended, duration });
                self.crashes = None;
            }
            RunOutcome::Failed => {
                latest.failures = latest.failures.saturating_add(1);
                self.crashes = None;
            }
            RunOutcome::Crashed => {
                latest.failures = latest.failures.saturating_add(1);
                self.crashes = Some(Crashes::after(self.crashes, latest.time, ended));
            }
            RunOutcome::Interrupted => {}
        }
    }

    /// Marks the occurrences up to `time` as skipped, so that they are not run or retried. A long skip is also
    /// recorded as a [`Jump`], because a wrong clock may have caused it.
    pub(super) fn skip_until(&mut self, time: Millis) {
        let is_jump = time.saturating_sub(self.handled_until()) > MAX_CLOCK_SKEW;
        if is_jump {
            self.jump = Some(self.jump_to(time));
        }
        self.set_latest(time, State::Skipped);
    }

    /// Makes the occurrence at `time` the latest. If it is the latest already, only its state changes.
    fn set_latest(&mut self, time: Millis, state: State) -> &mut Occurrence {
        let occurrence = match self.latest {
            Some(latest) if latest.time == time => Occurrence { state, ..latest },
            _ => Occurrence::new(time, state),
        };
        self.latest.insert(occurrence)
    }

    pub(super) fn set_since(&mut self, since: Millis) {
        self.since = since;
        self.revision = self.revision.saturating_add(1);
    }

    pub(super) fn clear_gap(&mut self) {
        self.gap = None;
        self.revision = self.revision.saturating_add(1);
    }

    /// Describes a jump from the record's current state to `time`, without changing the record.
    fn jump_to(&self, time: Millis) -> Jump {
        Jump { from: self.handled_until(), to: time, latest: self.latest, last_success: self.last_success }
    }

    /// Returns the record as it was before the given time jump.
    pub(super) fn undo(&self, jump: Jump) -> Self {
        let mut record =
            Self { latest: jump.latest, last_success: jump.last_success, jump: None, ..self.clone() };
        record.set_since(jump.from);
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
        // A forward jump over the current time came from a clock that was ahead.
        if let Some(jump) = self.jump
            && (jump.from..jump.to).contains(&now)
        {
            return Some(self.undo(jump));
        }

        // If `now` is after the record's creation, the job may really have run at this time, so a slow local
        // clock is the more likely cause.
        let max_lead = if now < self.created { RESET_LEAD_IF_CREATED_IN_FUTURE } else { RESET_LEAD };
        let lead = self.handled_until().saturating_sub(now);
        if lead <= max_lead {
            return None;
        }

        // The reset is itself recorded as a jump, so that it can be undone if the local clock was wrong after all.
        let mut record = Self {
            created: self.created.min(now),
            latest: None,
            last_success: None,
            jump: Some(self.jump_to(now)),
            ..self.clone()
        };
        record.set_since(now);
        Some(record)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a record with the given runs. Each has its occurrence, and its outcome if it has ended.
    fn record(created: Millis, runs: &[(Millis, Option<RunOutcome>)]) -> Record {
        let mut record = Record::new("@every 1s".into(), created);
        for (time, outcome) in runs {
            record.start(*time, false);
            if let Some(outcome) = outcome {
                record.end(*outcome, time + 5, 5);
            }
        }
        record
    }

    #[test]
    fn merge_prefers_the_record_that_has_progressed_further_in_either_order() {
        let failed = Some(RunOutcome::Failed);
        let completed = Some(RunOutcome::Completed);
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
        record.gap = Some(Gap { after: 1, until: 2 });
        record.token = FencingToken::try_from(7).ok();
        assert_eq!(serde_json::to_string(&record).unwrap(), stored);
        assert_eq!(serde_json::from_str::<Record>(&stored.replacen('{', r#"{"new":1,"#, 1)).unwrap(), record);
    }
}
