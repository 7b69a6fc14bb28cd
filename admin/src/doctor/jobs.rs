//! Findings about a node's scheduled jobs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use actix_memberlist::Name;
use actix_memberlist::metrics::ScheduleMetrics;

use super::causes::Located;
use super::finding::{Finding, Kind, OverdueJob, finding, first_few, for_each_name};

pub(super) fn findings(jobs: &BTreeMap<Name, ScheduleMetrics>, now: SystemTime) -> Vec<Finding> {
    let mut found = for_each_name(Kind::JobCannotRun, jobs, obstacle);
    found.extend(first_few(jobs.iter().filter_map(|(name, job)| overdue(name, job, now))));
    found.extend(for_each_name(Kind::JobRecordAhead, jobs, record_ahead));
    found.extend(for_each_name(Kind::JobCrashes, jobs, crashes));
    found
}

/// Returns the hints about paused jobs. A pause is intended, so it must not make `memberlist status` fail.
pub(crate) fn hints(jobs: &BTreeMap<Name, ScheduleMetrics>) -> Vec<Finding> {
    for_each_name(Kind::JobPaused, jobs, |job| {
        let end = job.paused_until.map(|end| humantime::format_rfc3339_seconds(end).to_string());
        job.is_paused.then(|| format!("is paused until {}", end.as_deref().unwrap_or("it is resumed")))
    })
}

/// Filters the findings about overdue jobs. Every replica reports an overdue job. If the job has failed on
/// some replicas, this function keeps only the findings from those replicas. The operator then knows whose
/// log to read.
pub(super) fn prefer_failures(found: &mut Vec<Located>) {
    let jobs = found.iter().filter_map(|(_, finding)| finding.job.as_ref());
    let failing: BTreeSet<_> = jobs.filter(|job| job.has_failures).map(|job| job.name.clone()).collect();
    found.retain(|(_, finding)| {
        finding.job.as_ref().is_none_or(|job| job.has_failures || !failing.contains(&job.name))
    });
}

fn overdue(name: &Name, job: &ScheduleMetrics, now: SystemTime) -> Option<Finding> {
    if job.overdue.is_zero() {
        return None;
    }
    let last_success = match job.last_success.map(|time| now.duration_since(time)) {
        Some(Ok(age)) => format!("last succeeded {} ago", in_seconds(age)),
        Some(Err(_)) => "its last success is dated in the future".to_owned(),
        None => "has no recorded success".to_owned(),
    };
    let failures = job.failures.iter().filter(|(_, count)| **count > 0);
    let failures: Vec<_> = failures.map(|(reason, count)| format!("{count} {reason}")).collect();
    let details = OverdueJob { name: name.to_string(), has_failures: !failures.is_empty() };
    let (failures, advice) = if failures.is_empty() {
        ("no run has failed on this node".to_owned(), None)
    } else {
        let advice = "Read that node's log, which has the errors of the failed runs.".to_owned();
        (format!("failed runs on this node: {}", failures.join(", ")), Some(advice))
    };
    let text = format!("{name:?} is overdue by {} and {last_success}; {failures}", in_seconds(job.overdue));
    Some(Finding { job: Some(details), advice, ..finding(Kind::JobOverdue, text).with_age(job.overdue) })
}

fn obstacle(job: &ScheduleMetrics) -> Option<String> {
    job.obstacle.map(|obstacle| format!("cannot run, because {obstacle}"))
}

fn record_ahead(job: &ScheduleMetrics) -> Option<String> {
    let text = "has a record that is more than an hour ahead of this node's clock";
    job.is_record_ahead.then(|| text.to_owned())
}

fn crashes(job: &ScheduleMetrics) -> Option<String> {
    job.is_crashing.then(|| "has lost its last runs because their replicas crashed".to_owned())
}

fn in_seconds(duration: Duration) -> humantime::FormattedDuration {
    humantime::format_duration(Duration::from_secs(duration.as_secs().max(1)))
}

#[cfg(test)]
mod tests {
    use super::super::causes::merge;
    use super::*;

    fn time(seconds: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
    }

    /// Applies `change` to the metrics of a healthy job and returns the resulting findings. The current time
    /// is fixed at 10,000 seconds after the Unix epoch.
    fn found(name: &str, change: impl FnOnce(&mut ScheduleMetrics)) -> Vec<Finding> {
        let mut job = ScheduleMetrics::default();
        change(&mut job);
        findings(&[(name.into(), job)].into(), time(10_000))
    }

    fn late(name: &str, seconds: u64, errors: u64) -> Finding {
        let overdue = Duration::from_secs(seconds);
        found(name, |job| (job.overdue, job.failures) = (overdue, [("error", errors)].into())).remove(0)
    }

    #[test]
    fn overdue_job_is_reported_with_its_last_success_and_failures() {
        let found = found("billing", |job| {
            (job.overdue, job.last_success) = (Duration::from_millis(90_500), Some(time(2_800)));
            job.failures = [("error", 3), ("lost", 0), ("panic", 1)].into();
        });
        let expected = "\"billing\" is overdue by 1m 30s and last succeeded 2h ago; failed runs on this node: \
                        3 error, 1 panic";
        assert!(
            matches!(&found[..], [one] if one.about == Kind::JobOverdue && one.text.starts_with(expected)),
            "{found:?}"
        );
        assert!(late("billing", 1, 0).text.contains("has no recorded success; no run has failed"));
    }

    #[test]
    fn past_failures_of_a_job_that_is_on_time_are_not_reported() {
        assert_eq!(found("billing", |job| job.failures = [("error", 3)].into()), []);
    }

    #[test]
    fn record_in_the_future_points_to_the_clocks() {
        let found = found("billing", |job| {
            (job.is_record_ahead, job.last_success) = (true, Some(time(20_000)));
            job.overdue = Duration::from_millis(1);
        });
        let [overdue, ahead] = &found[..] else { panic!("{found:?}") };
        assert!(overdue.text.contains("by 1s and its last success is dated in the future"), "{overdue:?}");
        assert!(ahead.about == Kind::JobRecordAhead && ahead.text.contains("this node's clock"), "{ahead:?}");
    }

    #[test]
    fn job_that_crashes_its_replicas_is_reported() {
        let found = found("billing", |job| job.is_crashing = true);
        assert!(matches!(&found[..], [one] if one.about == Kind::JobCrashes), "{found:?}");
    }

    #[test]
    fn each_job_is_reported_once_and_at_the_replica_with_failures() {
        let all = [
            ("n1", late("billing", 59, 0)),
            ("n1", late("sweep", 59, 0)),
            ("n2", late("billing", 61, 2)),
            ("n2", late("sweep", 61, 0)),
        ];
        let mut found = all.map(|(node, finding)| (node.to_owned(), finding)).into();
        prefer_failures(&mut found);
        let found = merge(&found, time(10_000));
        let [sweep, billing] = &found[..] else { panic!("{found:?}") };
        assert!(sweep.summary.starts_with("n1, n2: \"sweep\""), "{sweep:?}");
        assert!(billing.summary.starts_with("n2: \"billing\""), "{billing:?}");
        assert!(billing.advice.contains("log") && billing.seconds == Some(61), "{billing:?}");
    }
}
