//! Decides the next step of a scheduled job, based on the job's progress record and the current time.
//!
//! What happens to late occurrences depends on the cause:
//!
//! - After a *handoff*, which is the short delay while the job moves to another replica, they all run.
//! - After *downtime*, in which no replica could run the job, only the latest ones run, as the [`Policy`] allows.
//! - The same limit applies after an *overrun*, in which the job cannot keep up with its schedule.

use std::time::Duration;

use actix_memberlist::internal::Backoff;

use super::record::{Crashes, Gap, Jump, MAX_CLOCK_SKEW, Occurrence, Record, State};
use super::schedule::Schedule;
use super::time::{HOUR, MINUTE, Millis, SECOND, millis};

/// The longest delay that a handoff between replicas is assumed to cause. If a due occurrence is delayed for
/// longer, the delay is treated as downtime, unless the job is running.
const MAX_HANDOFF: Millis = MINUTE;

/// The time that a new replica has to schedule a job, measured from the start of the job's handoff. A quick
/// redeploy stays within this time, so its gap is not treated as downtime.
const START_SLACK: Millis = 5 * SECOND;

/// The backlog limit of a job. A job is considered unable to keep up if it has this many pending occurrences
/// and is also more than a minute behind.
const MAX_BACKLOG: u64 = 10;

/// The initial and maximum delay before a failed run is retried.
const FIRST_BACKOFF: Millis = SECOND;
const MAX_BACKOFF: Millis = 5 * MINUTE;

/// How long the job waits after a crash for a second replica to be ready. Otherwise a job that causes crashes
/// would kill the last replica, and with it all state.
const SPARE_TIMEOUT: Millis = MINUTE;

/// How often the job checks whether a second replica has become ready.
const SPARE_CHECK_INTERVAL: Millis = SECOND;

/// The number of consecutive occurrences with a crash after which [`CRASH_BACKOFF`] applies.
const CRASH_BACKOFF_THRESHOLD: u32 = 2;

/// The delay after repeated crashes. Each further occurrence with a crash doubles it.
const CRASH_BACKOFF: Backoff = Backoff::new(Duration::from_millis(2 * MINUTE), Duration::from_millis(HOUR));

/// The limits on retries and on catching up. The setters of `ScheduleBuilder` describe them.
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
        let is_too_long = self.now.saturating_sub(since) > MAX_HANDOFF;
        let was_scheduled_late = self.scheduled.saturating_sub(since) > START_SLACK;
        is_too_long || was_scheduled_late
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

impl Skip {
    fn single(occurrence: Millis, reason: SkipReason) -> Self {
        Self { reason, count: 1, first: occurrence, last: occurrence }
    }

    /// Returns the occurrences in `period`, or `None` if it has none.
    fn all_in(period: Gap, schedule: &Schedule, reason: SkipReason) -> Option<Self> {
        let first = schedule.after(period.after)?;
        let last = schedule.nth_latest(period.after, period.until, 1)?;
        let count = schedule.count(period.after, period.until);
        Some(Self { reason, count, first, last })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Attempt {
    pub(super) occurrence: Millis,
    /// The time at which this execution is cancelled, so that it does not delay the next occurrence. Set only
    /// for a retry after a failure.
    pub(super) deadline: Option<Millis>,
    /// Whether there was downtime between two attempts to run this occurrence.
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

/// The schedule that is stored in the job's record.
#[derive(Clone, Copy)]
pub(super) struct ScheduleInForce<'s> {
    pub(super) schedule: &'s Schedule,
    /// Whether this replica is configured with a different schedule.
    pub(super) is_outdated: bool,
}

/// Returns the next step. Repairs of the record come first, then an unfinished occurrence, then a change of the
/// schedule, and finally the next occurrence.
pub(super) fn next_step(
    record: &Record,
    in_force: ScheduleInForce<'_>,
    policy: Policy,
    times: Times,
) -> Step {
    let schedule = in_force.schedule;
    if let Some(gap) = record.gap {
        return Step::CloseGap(Skip::all_in(gap, schedule, SkipReason::Downtime));
    }

    // This is the oldest unhandled occurrence. If the schedule has none, the job waits forever.
    let next = schedule.after(record.handled_until()).unwrap_or(Millis::MAX);
    if let Some(jump) = mistaken_rewind(record, next, times.now) {
        return Step::Undo(jump);
    }

    if let Some(latest) = record.latest {
        match latest.state {
            State::Running => return Step::RecordLostRun,
            State::Unfinished => return retry_or_skip(record, latest, next, policy, times),
            State::Skipped | State::Completed => {}
        }
    }

    // The old schedule ends once the occurrences that were due at the takeover are handled. With the current time
    // in place of the takeover, a job that is always due would keep its old schedule.
    if in_force.is_outdated && next > times.took_over {
        // The new schedule also covers the handoff, but nothing that the old schedule has handled.
        let earliest_handoff = times.took_over.saturating_sub(MAX_HANDOFF);
        let handoff_began = times.scheduled.max(earliest_handoff);
        return Step::ChangeSchedule(handoff_began.max(record.handled_until()));
    }
    if next > times.now {
        return Step::WaitUntil(next);
    }

    if let Some(skip) = paused_occurrences(record, schedule, next, times.now) {
        return Step::Skip(skip);
    }
    if let Some(skip) = missed_occurrences(record, schedule, next, policy, times) {
        return Step::Skip(skip);
    }
    Step::Run(Attempt { occurrence: next, deadline: None, spans_downtime: false })
}

/// Returns the time at which to plan again if no run may start now because of recent crashes. `has_spare` is
/// true if another replica is ready to run the job.
pub(super) fn postponed_until(crashes: Crashes, has_spare: bool, now: Millis) -> Option<Millis> {
    // The clock that recorded the crash may be ahead, which must not postpone the job for long.
    if crashes.noticed > now.saturating_add(MAX_BACKOFF) {
        return None;
    }

    if let Some(doublings) = crashes.occurrences.checked_sub(CRASH_BACKOFF_THRESHOLD) {
        let delay = millis(CRASH_BACKOFF.delay_after(doublings));
        let backoff_end = crashes.noticed.saturating_add(delay);
        if now < backoff_end {
            return Some(backoff_end);
        }
    }

    let is_awaiting_spare = !has_spare && now < crashes.noticed.saturating_add(SPARE_TIMEOUT);
    is_awaiting_spare.then(|| now + SPARE_CHECK_INTERVAL)
}

/// Returns the record's time jump if it went backwards, and the local clock shows that this was a mistake. `next`
/// is the oldest unhandled occurrence.
fn mistaken_rewind(record: &Record, next: Millis, now: Millis) -> Option<Jump> {
    let jump = record.jump?;
    let is_rewound = record.handled_until() < jump.from;
    let is_original_time_plausible = jump.from.saturating_sub(now) <= MAX_CLOCK_SKEW;
    let is_record_far_behind = now.saturating_sub(next) > MAX_CLOCK_SKEW;
    (is_rewound && is_original_time_plausible && is_record_far_behind).then_some(jump)
}

/// Plans the next step for the occurrence `latest`, whose last run failed or was interrupted: wait, retry, or skip
/// the occurrence. `next` is the occurrence after it.
fn retry_or_skip(record: &Record, latest: Occurrence, next: Millis, policy: Policy, times: Times) -> Step {
    let occurrence = latest.time;
    let now = times.now;
    if now < record.pause_end(now) {
        return Step::Skip(Skip::single(occurrence, SkipReason::Paused));
    }

    // The limits apply only after a failure. A deploy must not lose an occurrence, even if that delays the next one.
    let has_failed = latest.failures > 0;
    let retry_at = if has_failed { backoff_end(latest, next, now) } else { occurrence };
    let retries_end = retries_end(record, latest, next, times);
    let crashes = record.crashes.filter(|crashes| crashes.occurrence == occurrence);
    if has_failed {
        if crashes.is_some_and(|crashes| crashes.runs > policy.crash_retries) {
            return Step::Skip(Skip::single(occurrence, SkipReason::Crashes));
        }
        let is_out_of_time = retries_end <= retry_at.max(now);
        if latest.failures > policy.retries || is_out_of_time {
            return Step::Skip(Skip::single(occurrence, SkipReason::Failures));
        }
    }

    let has_crashed = crashes.is_some();
    if is_too_old_after_downtime(latest, retry_at, has_crashed, policy, times) {
        return Step::Skip(Skip::single(occurrence, SkipReason::Downtime));
    }

    if now < retry_at {
        return Step::WaitUntil(retry_at);
    }

    // Unlike in `is_too_old_after_downtime`, the backoff counts towards the downtime here.
    let spans_downtime = latest.spans_downtime || times.is_downtime(latest.ended);
    Step::Run(Attempt { occurrence, deadline: has_failed.then_some(retries_end), spans_downtime })
}

/// Returns the time at which the retries of the occurrence `latest` end. That is `next`, the occurrence after it. For a
/// catch-up run, which has missed a part of that period, the period begins with the first attempt.
fn retries_end(record: &Record, latest: Occurrence, next: Millis, times: Times) -> Millis {
    let Some(began) = record.runs.first_attempt(latest.time) else { return next };
    let period = next - latest.time;

    let times_at_first_attempt = Times { now: began, scheduled: times.scheduled.min(began), ..times };
    let is_catch_up = began >= next || times_at_first_attempt.is_downtime(latest.time);
    if is_catch_up { began.saturating_add(period) } else { next }
}

/// Returns whether downtime has delayed the unfinished occurrence `latest`, which is now too old to be caught up.
/// The backoff until `retry_at` is not downtime.
fn is_too_old_after_downtime(
    latest: Occurrence,
    retry_at: Millis,
    has_crashed: bool,
    policy: Policy,
    times: Times,
) -> bool {
    let is_too_old_at = |time: Millis| time.saturating_sub(latest.time) > policy.catch_up_within;

    // A lost run ends only when its successor notices the loss, which may be long after the downtime began.
    let is_scheduled_long_after_crash = has_crashed && is_too_old_at(times.scheduled);
    let had_downtime = times.is_downtime(latest.ended.max(retry_at)) || is_scheduled_long_after_crash;
    had_downtime && is_too_old_at(times.now)
}

/// Returns the time at which the failed occurrence `latest` may be retried. `next` is the occurrence after it.
fn backoff_end(latest: Occurrence, next: Millis, now: Millis) -> Millis {
    // The clock that recorded the failure may be ahead, which must not postpone the retry for long. Such a failure
    // counts as long past.
    let failed_at = if latest.ended > now.saturating_add(MAX_BACKOFF) { 0 } else { latest.ended };
    let delay = backoff(latest.failures, next - latest.time);
    failed_at.saturating_add(delay).max(latest.time)
}

/// Returns the delay before a failed run is retried. The first delay is at most a tenth of the schedule's
/// period, so that even a frequent job is retried before its next occurrence.
fn backoff(failures: u32, period: Millis) -> Millis {
    let first_delay = Duration::from_millis(FIRST_BACKOFF.min(period / 10));
    let backoff = Backoff::new(first_delay, Duration::from_millis(MAX_BACKOFF));
    millis(backoff.delay_after(failures - 1))
}

/// Returns the due occurrences that fall into a pause. `next` is the oldest due occurrence.
fn paused_occurrences(record: &Record, schedule: &Schedule, next: Millis, now: Millis) -> Option<Skip> {
    let paused = Gap { after: record.handled_until(), until: record.pause_end(now).min(now) };
    if next > paused.until {
        return None;
    }
    Skip::all_in(paused, schedule, SkipReason::Paused)
}

/// Returns the due occurrences that were missed, and that the policy does not catch up. `next` is the oldest due
/// occurrence.
fn missed_occurrences(
    record: &Record,
    schedule: &Schedule,
    next: Millis,
    policy: Policy,
    times: Times,
) -> Option<Skip> {
    let reason = reason_for_miss(record, schedule, next, times)?;

    // Each limit of the policy yields the last occurrence that it excludes, if any. The stricter limit applies.
    let handled_until = record.handled_until();
    let last_too_old = match times.now.checked_sub(policy.catch_up_within) {
        Some(cutoff) if next <= cutoff => schedule.nth_latest(handled_until, cutoff, 1),
        _ => None,
    };
    let last_surplus = schedule.nth_latest(handled_until, times.now, policy.catch_up + 1);
    let last = [last_surplus, last_too_old].into_iter().flatten().max()?;

    Some(Skip { reason, count: schedule.count(handled_until, last), first: next, last })
}

/// Returns why the due occurrence `next` counts as missed, or `None` if it is merely delayed.
fn reason_for_miss(record: &Record, schedule: &Schedule, next: Millis, times: Times) -> Option<SkipReason> {
    let now = times.now;

    // The last run has taken longer than the schedule's period.
    if let Some(latest) = record.latest {
        let has_exceeded_period = latest.duration >= next - latest.time;
        let has_ended_recently = now.saturating_sub(latest.ended) <= MAX_HANDOFF;
        if has_exceeded_period && has_ended_recently {
            return Some(SkipReason::Overrun);
        }
    }

    // The time during which an earlier occurrence or a manual run was in progress or being handed off is not downtime.
    // An occurrence that has failed or was delayed by downtime is an exception, and leaves `busy_until` at zero.
    let busy_until = match record.latest {
        Some(latest) if latest.failures == 0 && !latest.spans_downtime => latest.ended,
        _ => 0,
    };
    let manual_run_ended = record.runs.manual_run_ended().unwrap_or(0);
    let waiting_since = next.max(busy_until).max(manual_run_ended);
    if times.is_downtime(waiting_since) {
        return Some(SkipReason::Downtime);
    }

    // Even without a long run or downtime, the backlog must not grow without limit.
    let is_far_behind = now - next > MAX_HANDOFF && schedule.count(next, now) >= MAX_BACKLOG;
    is_far_behind.then_some(SkipReason::Overrun)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rand::rngs::Xoshiro256PlusPlus;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::scheduler::record::RunOutcome;

    /// Plans a job that is due every ten seconds, on a replica that has just taken it over.
    fn step(record: &Record, scheduled: Millis, now: Millis) -> Step {
        let schedule = &Schedule::every(Duration::from_secs(10));
        let in_force = ScheduleInForce { schedule, is_outdated: false };
        let policy = Policy { retries: 3, crash_retries: 1, catch_up: 1, catch_up_within: Millis::MAX };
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
    fn retry_of_a_catch_up_run_gets_a_whole_period_and_any_other_retry_ends_at_the_next_occurrence() {
        let deadline = |scheduled, began| {
            let mut record = Record::new(String::new(), 0);
            record.start(10_000, false);
            record.runs.start("a", Some(10_000), began);
            record.end(RunOutcome::Failed, began, 0);
            match step(&record, scheduled, began + SECOND) {
                Step::Run(attempt) => attempt.deadline,
                _ => None,
            }
        };
        assert_eq!(deadline(0, 10_000), Some(20_000));
        assert_eq!(
            [15_000, 15_001].map(|scheduled| deadline(scheduled, 16_000)),
            [Some(20_000), Some(26_000)]
        );
        assert_eq!([19_999, 20_000].map(|began| deadline(0, began)), [None, Some(30_000)]);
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
        let minutes =
            [1, 2, 3, 7, u32::MAX].map(|n| postponed_until(crashes(n), true, 0).map(|end| end / MINUTE));
        assert_eq!(minutes, [None, Some(2), Some(4), Some(60), Some(60)]);
        assert_eq!([0, MINUTE].map(|now| postponed_until(crashes(1), false, now)), [Some(SECOND), None]);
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
