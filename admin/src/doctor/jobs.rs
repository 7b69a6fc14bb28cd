//! Findings about a node's scheduled jobs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use actix_memberlist::member_info::Name;
use actix_memberlist::metrics::ScheduleMetrics;

use super::finding::{Finding, Kind, Located, OverdueJob, check_each, finding, first_few};

pub(super) fn findings(jobs: &BTreeMap<Name, ScheduleMetrics>, now: SystemTime) -> Vec<Finding> {
    let overdue_jobs = jobs.iter().filter_map(|(name, job)| overdue(name, job, now));

    let mut findings = check_each(Kind::JobCannotRun, jobs, obstacle);
    findings.extend(first_few(overdue_jobs));
    findings.extend(check_each(Kind::JobRecordAhead, jobs, record_ahead));
    findings.extend(check_each(Kind::JobCrashes, jobs, crashes));
    findings
}

/// Returns the hints about paused jobs. A pause is intended, so it must not make `memberlist status` fail.
pub(super) fn hints(jobs: &BTreeMap<Name, ScheduleMetrics>) -> Vec<Finding> {
    check_each(Kind::JobPaused, jobs, pause)
}

/// Filters the findings about overdue jobs. Every replica reports an overdue job. If the job has failed on
/// some replicas, this function keeps only the findings from those replicas. The operator then knows whose
/// log to read.
pub(super) fn prefer_failures(findings: &mut Vec<Located>) {
    let failing_jobs: BTreeSet<_> = findings
        .iter()
        .filter_map(|located| located.finding.job.as_ref())
        .filter(|job| job.has_failures)
        .map(|job| job.name.clone())
        .collect();

    findings.retain(|located| match &located.finding.job {
        Some(job) if failing_jobs.contains(&job.name) => job.has_failures,
        _ => true,
    });
}

fn overdue(name: &Name, job: &ScheduleMetrics, now: SystemTime) -> Option<Finding> {
    if job.overdue.is_zero() {
        return None;
    }

    let delay = format_whole_seconds(job.overdue);
    let last_success = describe_last_success(job, now);
    let failures = describe_failures(job);
    let text = format!("{name:?} is overdue by {delay} and {last_success}; {failures}");

    let has_failures = job.failures.values().any(|count| *count > 0);
    let mut finding = finding(Kind::JobOverdue, text).with_age(job.overdue);
    finding.job = Some(OverdueJob { name: name.to_string(), has_failures });
    if has_failures {
        finding = finding.with_advice("Read that node's log, which has the errors of the failed runs.");
    }
    Some(finding)
}

fn describe_last_success(job: &ScheduleMetrics, now: SystemTime) -> String {
    let Some(last_success) = job.last_success else { return "has no recorded success".to_owned() };
    match now.duration_since(last_success) {
        Ok(age) => format!("last succeeded {} ago", format_whole_seconds(age)),
        Err(_) => "its last success is dated in the future".to_owned(),
    }
}

fn describe_failures(job: &ScheduleMetrics) -> String {
    let failures: Vec<_> = job
        .failures
        .iter()
        .filter(|(_, count)| **count > 0)
        .map(|(reason, count)| format!("{count} {reason}"))
        .collect();
    if failures.is_empty() {
        "no run has failed on this node".to_owned()
    } else {
        format!("failed runs on this node: {}", failures.join(", "))
    }
}

fn pause(job: &ScheduleMetrics) -> Option<String> {
    if !job.is_paused {
        return None;
    }
    let end = match job.paused_until {
        Some(end) => humantime::format_rfc3339_seconds(end).to_string(),
        None => "it is resumed".to_owned(),
    };
    Some(format!("is paused until {end}"))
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

/// Formats a duration without the fraction of a second, and as at least one second.
fn format_whole_seconds(duration: Duration) -> humantime::FormattedDuration {
    let seconds = duration.as_secs().max(1);
    humantime::format_duration(Duration::from_secs(seconds))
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

    /// Returns the finding about a job that is overdue by `seconds`, and whose runs have failed `errors` times.
    fn late(name: &str, seconds: u64, errors: u64) -> Finding {
        let mut findings = found(name, |job| {
            job.overdue = Duration::from_secs(seconds);
            job.failures = [("error", errors)].into();
        });
        findings.remove(0)
    }

    #[test]
    fn overdue_job_is_reported_with_its_last_success_and_failures() {
        let found = found("billing", |job| {
            job.overdue = Duration::from_millis(90_500);
            job.last_success = Some(time(2_800));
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
            job.is_record_ahead = true;
            job.last_success = Some(time(20_000));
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
        let mut found = all.map(|(node, finding)| finding.located_at(node)).into();
        prefer_failures(&mut found);
        let found = merge(&found, time(10_000));
        let [sweep, billing] = &found[..] else { panic!("{found:?}") };
        assert!(sweep.summary.starts_with("n1, n2: \"sweep\""), "{sweep:?}");
        assert!(billing.summary.starts_with("n2: \"billing\""), "{billing:?}");
        assert!(billing.advice.contains("log") && billing.seconds == Some(61), "{billing:?}");
    }
}
