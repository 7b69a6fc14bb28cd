//! The `jobs` command, which lists, runs, pauses and resumes scheduled jobs. The owner of a job is the replica that
//! runs it.

use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::data::{mention_omitted_members, retain_named};
use super::percent_encode;
use crate::client::Client;
use crate::output::{
    Failure, format_table, header_row, items, optional_text, print_object, short_duration, text,
};

/// The interval at which `run --wait` asks for the result.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long `run --wait` continues while the job has no owner.
const OWNER_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Args)]
#[command(
    override_usage = "memberlist jobs [OPTIONS] [NAME]\n       memberlist jobs [OPTIONS] <COMMAND> <NAME>"
)]
pub(crate) struct Jobs {
    /// Show only this job
    name: Option<String>,
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Subcommand)]
enum Action {
    /// Run a job now on the replica that owns it, without moving its schedule
    Run {
        /// Name of the job
        name: String,
        /// Wait for the result, and exit with status 1 unless the run succeeds
        #[arg(long)]
        wait: bool,
    },
    /// Skip the occurrences of a job until it is resumed; a run in progress continues
    Pause {
        /// Name of the job
        name: String,
        /// Resume automatically after this time, such as 2h
        #[arg(long = "for", value_name = "TIME", value_parser = humantime::parse_duration)]
        duration: Option<Duration>,
    },
    /// End the pause of a job
    Resume {
        /// Name of the job
        name: String,
    },
}

pub(super) async fn run(node: &Client, Jobs { name, action }: Jobs, is_json: bool) -> Result<(), Failure> {
    let Some(action) = action else { return list(node, name.as_deref(), is_json).await };
    if name.is_some() {
        return Err(Failure::usage("name the job last, as in `memberlist jobs run NAME`"));
    }

    match action {
        Action::Run { name, wait } => start(node, &name, wait, is_json).await,
        Action::Pause { name, duration } => pause(node, &name, duration, is_json).await,
        Action::Resume { name } => resume(node, &name, is_json).await,
    }
}

async fn list(node: &Client, name: Option<&str>, is_json: bool) -> Result<(), Failure> {
    let mut response = node.get("/v1/jobs").await?;
    if let Some(name) = name {
        retain_named(&mut response, "jobs", name)?;
    }
    print_object(&response, is_json, describe_jobs)
}

async fn start(node: &Client, name: &str, should_wait: bool, is_json: bool) -> Result<(), Failure> {
    let response = node.post(&action_path(name, "run"), &json!({})).await?;
    let job = &response["job"];
    if should_wait {
        return wait_for_result(node, job, is_json).await;
    }
    print_object(&response, is_json, |_| {
        format!("started on {}; `memberlist jobs` shows the result", text(&job["owner"]))
    })
}

async fn pause(node: &Client, name: &str, duration: Option<Duration>, is_json: bool) -> Result<(), Failure> {
    let seconds = duration.map(|duration| duration.as_secs());
    let response = node.post(&action_path(name, "pause"), &json!({ "seconds": seconds })).await?;
    print_object(&response, is_json, |response| {
        let job = &response["job"];
        let is_running = latest_run(job)["outcome"] == "running";
        let remark = if is_running { "\nthe run in progress continues" } else { "" };
        summarize_job(job) + remark
    })
}

async fn resume(node: &Client, name: &str, is_json: bool) -> Result<(), Failure> {
    let response = node.post(&action_path(name, "resume"), &json!({})).await?;
    print_object(&response, is_json, |response| summarize_job(&response["job"]))
}

fn action_path(job_name: &str, action: &str) -> String {
    format!("/v1/jobs/{}/{action}", percent_encode(job_name))
}

/// Polls until the latest run of `started_job` has ended, and prints that run. Fails unless the run succeeded.
async fn wait_for_result(node: &Client, started_job: &Value, is_json: bool) -> Result<(), Failure> {
    let started_run = latest_run(started_job);
    let mut owner_last_seen = Instant::now();
    loop {
        sleep(POLL_INTERVAL).await;
        let response = node.get("/v1/jobs").await?;
        let job = items(&response["jobs"]).iter().find(|job| job["name"] == started_job["name"]);
        let run = job.and_then(|job| find_run(job, started_run));

        // Only the owner's list of runs is certain to be current. Without an owner, a missing run may still reappear.
        let has_owner = job.is_some_and(|job| job["owner"].is_string());
        if has_owner {
            owner_last_seen = Instant::now();
            if run.is_none() {
                let why = "the run is no longer among the last ten runs; read the log for its result";
                return Err(Failure::refused(why));
            }
        } else if owner_last_seen.elapsed() > OWNER_TIMEOUT {
            return Err(Failure::refused("the result is unknown, because the job has no owner that answers"));
        }

        if let Some(run) = run
            && run["outcome"] != "running"
        {
            let result = json!({ "time": response["time"], "node": response["node"], "run": run });
            print_object(&result, is_json, |_| format_runs(std::slice::from_ref(run)))?;
            return if run["outcome"] == "completed" { Ok(()) } else { Err(Failure::Unhealthy) };
        }
    }
}

fn latest_run(job: &Value) -> &Value {
    &job["runs"][0]
}

/// Returns the job's current record of a run. A run is identified by its replica and its start time.
fn find_run<'a>(job: &'a Value, wanted: &Value) -> Option<&'a Value> {
    items(&job["runs"])
        .iter()
        .find(|run| run["node"] == wanted["node"] && run["started"] == wanted["started"])
}

fn describe_jobs(response: &Value) -> String {
    let jobs: Vec<_> = items(&response["jobs"]).iter().map(describe_job).collect();
    let output = if jobs.is_empty() { "no scheduled jobs".to_owned() } else { jobs.join("\n\n") };
    mention_omitted_members(output, response)
}

fn describe_job(job: &Value) -> String {
    let summary = summarize_job(job);
    match items(&job["runs"]) {
        [] => format!("{summary}\nno recorded run"),
        runs => format!("{summary}\n{}", format_runs(runs)),
    }
}

/// Describes the schedule and the state of a job on one line.
fn summarize_job(job: &Value) -> String {
    let mut parts = Vec::new();
    if job["paused"] == true {
        let end = &job["paused_until"];
        let end = if end.is_string() { format_time(end) } else { "it is resumed".to_owned() };
        parts.push(format!("paused until {end}"));
    }
    if job["overdue_seconds"].as_f64().is_some_and(|seconds| seconds > 0.0) {
        parts.push(format!("overdue by {}", short_duration(&job["overdue_seconds"])));
    }
    match optional_text(&job["owner"]) {
        Some(owner) => parts.push(format!("owned by {owner}")),
        None => parts.push("no known owner".to_owned()),
    }
    if job["next_run"].is_string() {
        parts.push(format!("next run at {}", format_time(&job["next_run"])));
    }

    format!("{} ({}): {}", text(&job["name"]), text(&job["schedule"]), parts.join(", "))
}

fn format_runs(runs: &[Value]) -> String {
    let mut rows = vec![header_row(&["STARTED", "REPLICA", "TRIGGER", "TOOK", "OUTCOME"])];
    for run in runs {
        let trigger = if run["scheduled_for"].is_null() { "manual" } else { "schedule" };
        rows.push(vec![
            format_time(&run["started"]),
            text(&run["node"]),
            trigger.to_owned(),
            format_run_duration(run),
            text(&run["outcome"]),
            text(&run["error"]),
        ]);
    }
    format_table(&rows)
}

fn format_run_duration(run: &Value) -> String {
    if run["outcome"] == "running" || run["outcome"] == "lost" {
        return "-".to_owned();
    }
    let seconds = run["seconds"].as_f64().unwrap_or_default();
    if seconds < 60.0 { format!("{seconds:.2}s") } else { short_duration(&run["seconds"]) }
}

/// Formats an RFC 3339 time without its fraction of a second.
fn format_time(time: &Value) -> String {
    let time = text(time);
    match time.split_once('.') {
        Some((whole_seconds, _fraction)) => format!("{whole_seconds}Z"),
        None => time,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_is_listed_with_its_pause_and_its_errors_as_text() {
        let response = json!({ "missing": ["web-3"], "jobs": [{
            "name": "billing", "schedule": "@every 1h", "owner": "web-1", "paused": true, "overdue_seconds": 0.0,
            "runs": [
                { "node": "web-1", "started": "2027-01-01T01:00:07.5Z", "outcome": "running" },
                { "node": "web-2", "started": "2027-01-01T01:00:00Z", "scheduled_for": "2027-01-01T01:00:00Z",
                  "outcome": "failed", "seconds": 1.5, "error": "no\u{1b}[2J\ndatabase" },
            ],
        }] });
        assert_eq!(
            describe_jobs(&response),
            "billing (@every 1h): paused until it is resumed, owned by web-1\n\
             STARTED               REPLICA  TRIGGER   TOOK   OUTCOME\n\
             2027-01-01T01:00:07Z  web-1    manual    -      running\n\
             2027-01-01T01:00:00Z  web-2    schedule  1.50s  failed   no\\u{1b}[2J\\ndatabase\n\
             not included, because they did not answer: web-3"
        );
    }
}
