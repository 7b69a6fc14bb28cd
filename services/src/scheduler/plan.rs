//! Decides the next step of a scheduled job, based on the job's progress record and the current time.

use std::time::Duration;

use super::record::{Crashes, Gap, Jump, MAX_CLOCK_SKEW, Occurrence, Record, State};
use super::schedule::Schedule;
use super::time::{HOUR, MINUTE, Millis, SECOND, millis};

use actix_memberlist::internal::Backoff;

/// The longest delay that a handoff between replicas is assumed to cause. If a due occurrence is delayed for
/// longer, the delay is treated as downtime, unless the job is running.
const MAX_HAND_OVER: Millis = MINUTE;

/// The time that a new replica has to schedule a job, measured from the start of the job's handoff. A quick
/// redeploy stays within this time, so its gap is not treated as downtime.
const START_SLACK: Millis = 5 * SECOND;

/// The backlog limit of a job. A job is considered unable to keep up if it has this many pending occurrences
/// and is also more than a minute behind.
const MAX_BACKLOG: u64 = 10;

const FIRST_BACKOFF: Millis = SECOND;
const MAX_BACKOFF: Millis = 5 * MINUTE;

/// How long the job waits after a crash for a second replica to be ready. Otherwise a job that causes crashes
/// would kill the last replica, and with it all state.
const SPARE_TIMEOUT: Millis = MINUTE;

/// The pause after crashes in two consecutive occurrences, and its maximum. Each further occurrence doubles it.
const CRASH_PAUSE: (Millis, Millis) = (2 * MINUTE, HOUR);

#[derive(Clone, Copy, Debug)]
pub(super) struct Policy {
    pub(super) retries: u32,
    pub(super) crash_retries: u32,
    pub(super) catch_up: u32,
    /// The age beyond which a missed occurrence is skipped.
    pub(super) catch_up_within: Millis,
}

/// The timestamps that the scheduler needs to plan the next step, all read from this replica's clock.
#[derive(Clone, Copy, Debug)]
pub(super) struct Times {
    pub(super) now: Millis,
    /// When the application scheduled the job on this replica.
    pub(super) scheduled: Millis,
    /// When this replica became the job's owner.
    pub(super) took_over: Millis,
}

impl Times {
    /// Returns whether the delay since `since` should be treated as downtime rather than as a handoff between
    /// replicas.
    fn is_downtime(self, since: Millis) -> bool {
        self.now.saturating_sub(since) > MAX_HAND_OVER || self.scheduled.saturating_sub(since) > START_SLACK
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SkipReason {
    Downtime,
    Overrun,
    Failures,
    Crashes,
    Paused,
}

impl SkipReason {
    pub(super) const ALL: [Self; 5] =
        [Self::Downtime, Self::Overrun, Self::Failures, Self::Crashes, Self::Paused];

    pub(super) fn label(self) -> &'static str {
        match self {
            Self::Downtime => "downtime",
            Self::Overrun => "overrun",
            Self::Failures => "failures",
            Self::Crashes => "crashes",
            Self::Paused => "paused",
        }
    }
}

/// A range of a job's occurrences that are skipped and will never be completed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Skip {
    pub(super) reason: SkipReason,
    pub(super) count: u64,
    pub(super) first: Millis,
    pub(super) last: Millis,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Attempt {
    pub(super) occurrence: Millis,
    /// The time at which this execution is cancelled, so that it does not delay the next occurrence. Set only
    /// for a retry after a failure.
    pub(super) deadline: Option<Millis>,
    pub(super) spans_downtime: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    WaitUntil(Millis),
    Run(Attempt),
    Skip(Skip),
    /// Clear the gap in the job's record, which is a period that no replica has handled. Report any
    /// occurrences in that period as skipped.
    CloseGap(Option<Skip>),
    /// Record a failure, because the job is marked as running although its execution ended without a result.
    RecordLostRun,
    /// Restore the job's record after a replica with a slow clock has wrongly rewound it.
    Undo(Jump),
    /// Switch to this replica's schedule for occurrences after the given time. The previous schedule has no
    /// due occurrences left.
    ChangeSchedule(Millis),
}

/// The schedule stored in the job's record, plus a flag that is set if this replica is configured with a
/// different schedule.
#[derive(Clone, Copy)]
pub(super) struct InForce<'s> {
    pub(super) schedule: &'s Schedule,
    pub(super) is_replaced: bool,
}

pub(super) fn next_step(record: &Record, in_force: InForce<'_>, policy: Policy, times: Times) -> Step {
    if let Some(gap) = record.gap {
        return Step::CloseGap(occurrences_in(gap, in_force.schedule, SkipReason::Downtime));
    }
    let next = in_force.schedule.after(record.handled_until()).unwrap_or(Millis::MAX);
    if let Some(jump) = record.jump
        && record.handled_until() < jump.from
        && jump.from.saturating_sub(times.now) <= MAX_CLOCK_SKEW
        && times.now.saturating_sub(next) > MAX_CLOCK_SKEW
    {
        return Step::Undo(jump);
    }
    match record.latest {
        Some(Occurrence { state: State::Running, .. }) => Step::RecordLostRun,
        Some(Occurrence { state: State::Unfinished, time, .. })
            if times.now < record.pause_end(times.now) =>
        {
            Step::Skip(Skip { reason: SkipReason::Paused, count: 1, first: time, last: time })
        }
        Some(latest @ Occurrence { state: State::Unfinished, .. }) => {
            let crashes = record.crashes.filter(|crashes| crashes.occurrence == latest.time);
            repeat(latest, crashes, next, policy, times)
        }
        // Compare with the fixed takeover time, not the current time. Otherwise a job that is always due
        // would keep its old schedule.
        _ if in_force.is_replaced && next > times.took_over => {
            let hand_over_began = times.scheduled.max(times.took_over.saturating_sub(MAX_HAND_OVER));
            Step::ChangeSchedule(hand_over_began.max(record.handled_until()))
        }
        _ if next > times.now => Step::WaitUntil(next),
        _ => skip_paused(record, in_force.schedule, next, times.now)
            .unwrap_or_else(|| run_or_skip(record, in_force.schedule, next, policy, times)),
    }
}

/// Returns the time at which to plan again if no run may start now because of recent crashes. `has_spare` is
/// true if another replica is ready to run the job.
pub(super) fn postponed(crashes: Crashes, has_spare: bool, now: Millis) -> Option<Millis> {
    // The clock that recorded the crash may be ahead, which must not postpone the job for long.
    if crashes.noticed > now.saturating_add(MAX_BACKOFF) {
        return None;
    }
    let pauses = Backoff::new(Duration::from_millis(CRASH_PAUSE.0), Duration::from_millis(CRASH_PAUSE.1));
    let pause = crashes.occurrences.checked_sub(2).map(|earlier| millis(pauses.delay_after(earlier)));
    let pause_end = pause.map(|pause| crashes.noticed.saturating_add(pause)).filter(|end| now < *end);
    let awaits_spare = !has_spare && now < crashes.noticed.saturating_add(SPARE_TIMEOUT);
    pause_end.or_else(|| awaits_spare.then(|| now + SECOND))
}

fn skip_paused(record: &Record, schedule: &Schedule, next: Millis, now: Millis) -> Option<Step> {
    let paused = Gap { after: record.handled_until(), until: record.pause_end(now).min(now) };
    (next <= paused.until).then(|| occurrences_in(paused, schedule, SkipReason::Paused))?.map(Step::Skip)
}

fn occurrences_in(Gap { after, until }: Gap, schedule: &Schedule, reason: SkipReason) -> Option<Skip> {
    let (first, last) = (schedule.after(after)?, schedule.nth_latest(after, until, 1)?);
    Some(Skip { reason, count: schedule.count(after, until), first, last })
}

/// Plans the next step for an occurrence whose last run failed or was interrupted: wait, retry, or skip the
/// occurrence.
fn repeat(latest: Occurrence, crashes: Option<Crashes>, next: Millis, policy: Policy, times: Times) -> Step {
    let (occurrence, now) = (latest.time, times.now);
    let skip = |reason| Step::Skip(Skip { reason, count: 1, first: occurrence, last: occurrence });
    let (due, deadline) = match latest.failures {
        // A deploy must not lose an occurrence, even if that delays the next one.
        0 => (occurrence, None),
        failures => {
            // The clock that recorded the failure may be ahead, which must not postpone the retry for long.
            let failed_at = if latest.ended > now.saturating_add(MAX_BACKOFF) { 0 } else { latest.ended };
            let due = failed_at.saturating_add(backoff(failures, next - occurrence)).max(occurrence);
            if crashes.is_some_and(|crashes| crashes.runs > policy.crash_retries) {
                return skip(SkipReason::Crashes);
            }
            if failures > policy.retries || next <= due.max(now) {
                return skip(SkipReason::Failures);
            }
            (due, Some(next))
        }
    };
    let spans_downtime = latest.spans_downtime || times.is_downtime(latest.ended);
    // A lost run ends only when its successor notices the loss, which may be long after the downtime began.
    let was_down = times.is_downtime(latest.ended.max(due))
        || crashes.is_some() && times.scheduled.saturating_sub(occurrence) > policy.catch_up_within;
    if was_down && now.saturating_sub(occurrence) > policy.catch_up_within {
        return skip(SkipReason::Downtime);
    }
    if now < due { Step::WaitUntil(due) } else { Step::Run(Attempt { occurrence, deadline, spans_downtime }) }
}

/// Returns the delay before a failed run is retried. The first delay is at most a tenth of the schedule's
/// period, so that even a frequent job is retried before its next occurrence.
fn backoff(failures: u32, period: Millis) -> Millis {
    let first = Duration::from_millis(FIRST_BACKOFF.min(period / 10));
    millis(Backoff::new(first, Duration::from_millis(MAX_BACKOFF)).delay_after(failures - 1))
}

/// Decides whether to run or skip `next`, the oldest occurrence that is due.
fn run_or_skip(record: &Record, schedule: &Schedule, next: Millis, policy: Policy, times: Times) -> Step {
    let (now, run) =
        (times.now, Step::Run(Attempt { occurrence: next, deadline: None, spans_downtime: false }));
    let has_overrun = record.latest.is_some_and(|latest| {
        latest.duration >= next - latest.time && now.saturating_sub(latest.ended) <= MAX_HAND_OVER
    });
    // The time during which an earlier occurrence or a manual run was in progress or being handed off is not downtime.
    let busy_until = record.latest.filter(|latest| latest.failures == 0 && !latest.spans_downtime);
    let waiting_since = busy_until.map_or(next, |latest| latest.ended.max(next));
    let waiting_since = waiting_since.max(record.runs.manual_run_ended().unwrap_or(0));
    let is_far_behind = || now - next > MAX_HAND_OVER && schedule.count(next, now) >= MAX_BACKLOG;
    let reason = if times.is_downtime(waiting_since) && !has_overrun {
        SkipReason::Downtime
    } else if has_overrun || is_far_behind() {
        SkipReason::Overrun
    } else {
        return run;
    };
    let handled_until = record.handled_until();
    let too_old = now.checked_sub(policy.catch_up_within).filter(|oldest| next <= *oldest);
    let too_old = too_old.and_then(|oldest| schedule.nth_latest(handled_until, oldest, 1));
    let Some(last) = schedule.nth_latest(handled_until, now, policy.catch_up + 1).max(too_old) else {
        return run;
    };
    Step::Skip(Skip { reason, count: schedule.count(handled_until, last), first: next, last })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rand::rngs::Xoshiro256PlusPlus;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::scheduler::record::RunOutcome;

    fn step(record: &Record, scheduled: Millis, now: Millis) -> Step {
        let schedule = &Schedule::every(Duration::from_secs(10));
        let (in_force, policy) = (
            InForce { schedule, is_replaced: false },
            Policy { retries: 3, crash_retries: 1, catch_up: 1, catch_up_within: Millis::MAX },
        );
        next_step(record, in_force, policy, Times { now, scheduled, took_over: now })
    }

    fn run(occurrence: Millis) -> Step {
        Step::Run(Attempt { occurrence, deadline: None, spans_downtime: false })
    }

    #[test]
    fn backlog_behind_a_repeated_run_is_kept_unless_it_is_long_or_follows_downtime() {
        let after_repeat = |ended, spans_downtime| {
            let mut record = Record::new(String::new(), 0);
            record.start(10_000, spans_downtime);
            record.end(RunOutcome::Completed, ended, 8_000);
            step(&record, 0, ended)
        };
        let skip = |reason, count, last| Step::Skip(Skip { reason, count, first: 20_000, last });
        assert_eq!(after_repeat(119_999, false), run(20_000));
        assert_eq!(after_repeat(120_000, false), skip(SkipReason::Overrun, 10, 110_000));
        assert_eq!(after_repeat(90_000, true), skip(SkipReason::Downtime, 7, 80_000));
    }

    #[test]
    fn hand_over_postpones_occurrences_and_downtime_skips_them() {
        let record = Record::new(String::new(), 0);
        let skip =
            |count, last| Step::Skip(Skip { reason: SkipReason::Downtime, count, first: 10_000, last });
        assert_eq!(step(&record, 0, 9_999), Step::WaitUntil(10_000));
        assert_eq!(step(&record, 15_000, 70_000), run(10_000));
        assert_eq!(step(&record, 15_001, 35_000), skip(2, 20_000));
        assert_eq!(step(&record, 0, 70_001), skip(6, 60_000));
    }

    #[test]
    fn backoff_doubles_from_a_tenth_of_the_period_up_to_five_minutes() {
        assert_eq!(
            [1, 2, 9, 10, u32::MAX].map(|n| backoff(n, MINUTE)),
            [1000, 2000, 256_000, 300_000, 300_000]
        );
        assert_eq!([1, 2].map(|n| backoff(n, SECOND)), [100, 200]);
    }

    #[test]
    fn pause_after_crashes_doubles_from_the_second_occurrence_up_to_an_hour() {
        let crashes = |occurrences| Crashes { occurrence: 0, runs: 1, occurrences, noticed: 0 };
        let minutes = [1, 2, 3, 7, u32::MAX].map(|n| postponed(crashes(n), true, 0).map(|end| end / MINUTE));
        assert_eq!(minutes, [None, Some(2), Some(4), Some(60), Some(60)]);
        assert_eq!([0, MINUTE].map(|now| postponed(crashes(1), false, now)), [Some(SECOND), None]);
    }

    /// Checks that planning copes with arbitrary records, because operators can edit a job's row in the
    /// lease store.
    #[test]
    fn no_record_causes_a_panic_or_an_early_run() {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
        let mut draw = || [0, 1, 10_000, 65_000, 1 << 40, 1 << 50, Millis::MAX][rng.random_range(0..7)];
        for _ in 0..20_000 {
            let mut record = Record::new(String::new(), draw());
            record.skip_until(draw());
            record.gap = (draw() == 0).then(|| Gap { after: draw(), until: draw() });
            record.start(draw(), false);
            let outcome =
                [RunOutcome::Completed, RunOutcome::Failed, RunOutcome::Interrupted][(draw() % 3) as usize];
            record.end(outcome, draw(), draw());
            let now = draw().min(1 << 50);
            let record = record.reset(now).filter(|_| record.is_ahead(now)).unwrap_or(record);
            match step(&record, draw(), now) {
                Step::Run(Attempt { occurrence, .. }) => assert!(occurrence <= now, "{record:?} at {now}"),
                Step::WaitUntil(time) => assert!(time > now, "{record:?} at {now}"),
                _ => {}
            }
        }
    }
}
