//! The `status` command, which prints a one-line health summary, and the `wait` command.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tokio::time::sleep;

use super::doctor::{out_of_service, summary};
use super::members::describe_agreement;
use crate::client::Client;
use crate::output::{Failure, items, print, print_object, short_duration};

/// The interval at which `wait` asks for the members.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Prints a one-line health summary. If `doctor` finds any problems, the line is the most severe problem, and
/// the command fails. A replica or a job that is out of service is named, but does not make the command fail.
pub(super) async fn status(node: &Client, is_json: bool) -> Result<(), Failure> {
    let info = node.get("/v1/info").await?;
    let diagnosis = node.get("/v1/doctor").await?;
    let problem = worst_finding(&diagnosis);
    let hints = out_of_service(&diagnosis);
    let is_tcp_only = info["tcp_only"] == true;

    let line = if is_json {
        let summary = json!({
            "ok": problem.is_none(), "members": info["members"], "wrong": problem, "tcp_only": is_tcp_only,
            "out_of_service": hints,
        });
        summary.to_string()
    } else if let Some(problem) = &problem {
        problem.clone()
    } else {
        let mode = if is_tcp_only { " (TCP only)" } else { "" };
        describe_healthy_cluster(&info["members"], &hints) + mode
    };

    let print_result = print(&line);
    // The exit status must show a problem even if standard output is closed.
    if problem.is_some() { Err(Failure::Unhealthy) } else { print_result }
}

/// Describes the most severe finding, which is the first. Returns `None` if there are no findings.
fn worst_finding(diagnosis: &Value) -> Option<String> {
    let (worst, others) = items(&diagnosis["findings"]).split_first()?;
    let age = match &worst["seconds"] {
        Value::Null => String::new(),
        seconds => format!("; began {} ago", short_duration(seconds)),
    };
    Some(format!("{}{age}{}", summary(worst), mention_more(others.len())))
}

fn describe_healthy_cluster(alive_count: &Value, hints: &[String]) -> String {
    let alive = describe_alive_count(alive_count);
    match hints {
        [] => format!("all is well: {alive}"),
        [first, others @ ..] => format!("{alive}; {first}{}", mention_more(others.len())),
    }
}

fn mention_more(count: usize) -> String {
    if count == 0 { String::new() } else { format!(" (and {count} more; run `memberlist doctor`)") }
}

fn describe_alive_count(count: &Value) -> String {
    if *count == 1 { "1 member is alive".to_owned() } else { format!("{count} members are alive") }
}

/// The condition that the `wait` command waits for.
pub(super) struct WaitCondition {
    /// The exact number of members that must be alive.
    pub(super) alive_count: Option<usize>,
    /// Whether all nodes must have the same view.
    pub(super) needs_agreement: bool,
}

impl WaitCondition {
    /// Describes what is still missing, according to a response from `/v1/members`. Returns `None` if the
    /// condition is met.
    fn describe_unmet(&self, response: &Value) -> Option<String> {
        let alive_count = count_alive(response);
        if let Some(expected) = self.alive_count
            && alive_count != expected
        {
            let alive = describe_alive_count(&json!(alive_count));
            return Some(format!("{alive}, expected {expected}"));
        }

        let views = &response["views"];
        let has_agreement = items(&views["differ"]).is_empty() && items(&views["unknown"]).is_empty();
        if self.needs_agreement && !has_agreement {
            return Some(describe_agreement(views));
        }
        None
    }
}

/// Waits until the condition is met, or fails once `timeout` has passed since `started_at`.
pub(super) async fn wait(
    node: &Client,
    condition: WaitCondition,
    started_at: Instant,
    timeout: Duration,
    is_json: bool,
) -> Result<(), Failure> {
    let compare = if condition.needs_agreement { "always" } else { "never" };
    let path = format!("/v1/members?compare={compare}");
    loop {
        let obstacle = match node.get(&path).await {
            Ok(response) => match condition.describe_unmet(&response) {
                Some(unmet) => unmet,
                None => return print_alive_count(&response, is_json),
            },
            Err(failure @ Failure::Usage(_)) => return Err(failure),
            // Retry after other errors, because the contacted node may be restarting.
            Err(failure) => failure.why().to_owned(),
        };

        if started_at.elapsed() >= timeout {
            let waited = humantime::format_duration(timeout);
            return Err(Failure::refused(format!("timed out after {waited}: {obstacle}")));
        }
        let remaining = timeout.saturating_sub(started_at.elapsed());
        sleep(POLL_INTERVAL.min(remaining)).await;
    }
}

fn print_alive_count(response: &Value, is_json: bool) -> Result<(), Failure> {
    let alive_count = json!(count_alive(response));
    print_object(response, is_json, |_| describe_alive_count(&alive_count))
}

fn count_alive(response: &Value) -> usize {
    items(&response["members"]).iter().filter(|member| member["state"] == "alive").count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_is_the_worst_finding_or_that_all_is_well() {
        assert_eq!(worst_finding(&json!({ "findings": [] })), None);
        let dead = json!({ "about": "dead", "summary": "n3 at 10.0.0.3:7946, dead for 12s" });
        let one = json!({ "findings": [dead] });
        assert_eq!(worst_finding(&one).as_deref(), Some("n3 at 10.0.0.3:7946, dead for 12s"));
        let aged = json!({ "findings": [{ "about": "dead", "summary": "n3 is dead", "seconds": 12 }] });
        assert_eq!(worst_finding(&aged).as_deref(), Some("n3 is dead; began 12s ago"));
        let several = json!({ "findings": [dead, dead, dead] });
        assert!(
            worst_finding(&several).unwrap().ends_with("dead for 12s (and 2 more; run `memberlist doctor`)")
        );
    }

    #[test]
    fn wait_names_what_is_missing() {
        let members = |states: &[(&str, &str)], differ: &[&str]| {
            let members: Vec<_> =
                states.iter().map(|(name, state)| json!({ "name": name, "state": state })).collect();
            json!({ "members": members, "views": { "agree": ["n1"], "differ": differ, "unknown": [] } })
        };
        let all = members(&[("n1", "alive"), ("n2", "alive"), ("n3", "dead")], &["n2"]);
        let alive = |count| WaitCondition { alive_count: Some(count), needs_agreement: false };
        assert_eq!(alive(2).describe_unmet(&all), None);
        assert_eq!(alive(3).describe_unmet(&all).as_deref(), Some("2 members are alive, expected 3"));

        let agreement = WaitCondition { alive_count: None, needs_agreement: true };
        assert_eq!(agreement.describe_unmet(&all).as_deref(), Some("views differ on: n2"));
        let both = WaitCondition { alive_count: Some(1), needs_agreement: true };
        assert_eq!(both.describe_unmet(&members(&[("n1", "alive")], &[])), None);
    }
}
