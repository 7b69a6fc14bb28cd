//! The `jobs` command.

use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::data::{items, keep_named, with_gaps};
use super::escaped;
use crate::client::Client;
use crate::output::{Failure, print_object, short_duration, table, text};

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

pub(super) async fn run(node: &Client, Jobs { name, action }: Jobs, json: bool) -> Result<(), Failure> {
    let post = async |name: &str, action: &str, body| {
        node.post(&format!("/v1/jobs/{}/{action}", escaped(name)), &body).await
    };
    match (name, action) {
        (Some(_), Some(_)) => Err(Failure::usage("name the job last, as in `memberlist jobs run NAME`")),
        (name, None) => {
            let mut answer = node.get("/v1/jobs").await?;
            name.map_or(Ok(()), |name| keep_named(&mut answer, "jobs", &name))?;
            print_object(&answer, json, list)
        }
        (None, Some(Action::Run { name, wait })) => {
            let answer = post(&name, "run", json!({})).await?;
            if wait {
                return wait_for_result(node, &answer["job"], json).await;
            }
            print_object(&answer, json, |answer| {
                format!("started on {}; `memberlist jobs` shows the result", text(&answer["job"]["owner"]))
            })
        }
        (None, Some(Action::Pause { name, duration })) => {
            let answer =
                post(&name, "pause", json!({ "seconds": duration.map(|time| time.as_secs()) })).await?;
            print_object(&answer, json, |answer| {
                let is_running = answer["job"]["runs"][0]["outcome"] == "running";
                summary(&answer["job"]) + if is_running { "\nthe run in progress continues" } else { "" }
            })
        }
        (None, Some(Action::Resume { name })) => {
            print_object(&post(&name, "resume", json!({})).await?, json, |answer| summary(&answer["job"]))
        }
    }
}

async fn wait_for_result(node: &Client, started: &Value, json: bool) -> Result<(), Failure> {
    let is_same = |run: &&Value| ["node", "started"].iter().all(|key| run[key] == started["runs"][0][key]);
    let mut last_owned = Instant::now();
    loop {
        sleep(POLL_INTERVAL).await;
        let answer = node.get("/v1/jobs").await?;
        let job = items(&answer, "jobs").find(|job| job["name"] == started["name"]);
        let run = job.and_then(|job| items(job, "runs").find(is_same));
        // Only the owner's list is certain to be current.
        if job.is_some_and(|job| job["owner"].is_string()) {
            last_owned = Instant::now();
            run.ok_or_else(|| {
                Failure::refused("the run is no longer among the last ten runs; read the log for its result")
            })?;
        } else if last_owned.elapsed() > OWNER_TIMEOUT {
            return Err(Failure::refused("the result is unknown, because the job has no owner that answers"));
        }
        let Some(run) = run.filter(|run| run["outcome"] != "running") else { continue };
        let result = json!({ "time": answer["time"], "node": answer["node"], "run": run });
        print_object(&result, json, |_| runs([run].into_iter()))?;
        return if run["outcome"] == "completed" { Ok(()) } else { Err(Failure::Unhealthy) };
    }
}

fn list(answer: &Value) -> String {
    let describe = |job: &Value| match items(job, "runs").next() {
        Some(_) => format!("{}\n{}", summary(job), runs(items(job, "runs"))),
        None => format!("{}\nno recorded run", summary(job)),
    };
    let jobs: Vec<_> = items(answer, "jobs").map(describe).collect();
    with_gaps(if jobs.is_empty() { "no scheduled jobs".to_owned() } else { jobs.join("\n\n") }, answer)
}

fn summary(job: &Value) -> String {
    let given = |field: &str| Some(&job[field]).filter(|value| value.is_string());
    let end = || given("paused_until").map_or_else(|| "it is resumed".to_owned(), time);
    let is_overdue = job["overdue_seconds"].as_f64().is_some_and(|seconds| seconds > 0.0);
    let parts = [
        (job["paused"] == true).then(|| format!("paused until {}", end())),
        is_overdue.then(|| format!("overdue by {}", short_duration(&job["overdue_seconds"]))),
        Some(
            given("owner")
                .map_or_else(|| "no known owner".to_owned(), |owner| format!("owned by {}", text(owner))),
        ),
        given("next_run").map(|next| format!("next run at {}", time(next))),
    ];
    let parts: Vec<_> = parts.into_iter().flatten().collect();
    format!("{} ({}): {}", text(&job["name"]), text(&job["schedule"]), parts.join(", "))
}

fn runs<'a>(runs: impl Iterator<Item = &'a Value>) -> String {
    let mut rows = vec![["STARTED", "REPLICA", "TRIGGER", "TOOK", "OUTCOME"].map(str::to_owned).to_vec()];
    rows.extend(runs.map(|run| {
        let took = match run["seconds"].as_f64().unwrap_or_default() {
            _ if run["outcome"] == "running" || run["outcome"] == "lost" => "-".to_owned(),
            seconds @ ..60.0 => format!("{seconds:.2}s"),
            _ => short_duration(&run["seconds"]),
        };
        let trigger = if run["scheduled_for"].is_null() { "manual" } else { "schedule" };
        vec![
            time(&run["started"]),
            text(&run["node"]),
            trigger.to_owned(),
            took,
            text(&run["outcome"]),
            text(&run["error"]),
        ]
    }));
    table(&rows)
}

/// Formats a time without its fraction of a second.
fn time(time: &Value) -> String {
    let time = text(time);
    time.split_once('.').map_or(time.clone(), |(seconds, _)| format!("{seconds}Z"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_is_listed_with_its_pause_and_its_errors_as_text() {
        let answer = json!({ "missing": ["web-3"], "jobs": [{
            "name": "billing", "schedule": "@every 1h", "owner": "web-1", "paused": true, "overdue_seconds": 0.0,
            "runs": [
                { "node": "web-1", "started": "2027-01-01T01:00:07.5Z", "outcome": "running" },
                { "node": "web-2", "started": "2027-01-01T01:00:00Z", "scheduled_for": "2027-01-01T01:00:00Z",
                  "outcome": "failed", "seconds": 1.5, "error": "no\u{1b}[2J\ndatabase" },
            ],
        }] });
        assert_eq!(
            list(&answer),
            "billing (@every 1h): paused until it is resumed, owned by web-1\n\
             STARTED               REPLICA  TRIGGER   TOOK   OUTCOME\n\
             2027-01-01T01:00:07Z  web-1    manual    -      running\n\
             2027-01-01T01:00:00Z  web-2    schedule  1.50s  failed   no\\u{1b}[2J\\ndatabase\n\
             not included, because they did not answer: web-3"
        );
    }
}
