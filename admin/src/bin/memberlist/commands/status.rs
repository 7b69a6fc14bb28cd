//! The `status` command, which prints a one-line health summary, and the `wait` command.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tokio::time::sleep;

use super::agreement;
use super::doctor::{out_of_service, summary};
use crate::client::Client;
use crate::output::{Failure, print, print_object, short_duration};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Prints a one-line health summary. If `doctor` finds any problems, the line is the most severe problem, and
/// the command fails. A replica or a job that is out of service is named, but does not make the command fail.
pub(super) async fn status(node: &Client, json: bool) -> Result<(), Failure> {
    let (info, doctor) = (node.get("/v1/info").await?, node.get("/v1/doctor").await?);
    let worst = worst_finding(&doctor);
    let hints = out_of_service(&doctor);
    let tcp_only = info["tcp_only"] == true;
    let line = if json {
        let summary = json!({
            "ok": worst.is_none(), "members": info["members"], "wrong": worst, "tcp_only": tcp_only,
            "out_of_service": hints,
        });
        summary.to_string()
    } else {
        let mode = if tcp_only { " (TCP only)" } else { "" };
        worst.clone().unwrap_or_else(|| without_findings(&info["members"], &hints) + mode)
    };
    let printed = print(&line);
    // The exit status must show a problem even if standard output is closed.
    if worst.is_some() { Err(Failure::Unhealthy) } else { printed }
}

fn without_findings(members: &Value, hints: &[String]) -> String {
    match hints {
        [] => format!("all is well: {}", alive(members)),
        [first, rest @ ..] => format!("{}; {first}{}", alive(members), and_more(rest.len())),
    }
}

fn and_more(count: usize) -> String {
    if count == 0 { String::new() } else { format!(" (and {count} more; run `memberlist doctor`)") }
}

fn alive(members: &Value) -> String {
    if *members == 1 { "1 member is alive".to_owned() } else { format!("{members} members are alive") }
}

fn worst_finding(doctor: &Value) -> Option<String> {
    let found = doctor["findings"].as_array()?;
    let worst = found.first()?;
    let more = and_more(found.len() - 1);
    let age = match &worst["seconds"] {
        Value::Null => String::new(),
        seconds => format!("; began {} ago", short_duration(seconds)),
    };
    Some(format!("{}{age}{more}", summary(worst)))
}

/// Waits until exactly `wanted` members are alive and, if `agree` is set, all nodes have the same view.
pub(super) async fn wait(
    node: &Client,
    json: bool,
    wanted: Option<usize>,
    agree: bool,
    begin: Instant,
    timeout: Duration,
) -> Result<(), Failure> {
    let path = format!("/v1/members?compare={}", if agree { "always" } else { "never" });
    loop {
        // Retry after errors, because the contacted node may be restarting.
        let answer = node.get(&path).await;
        let missing = match &answer {
            Ok(members) => missing(members, wanted, agree),
            Err(Failure::Usage(_)) => return answer.map(drop),
            Err(failure) => Some(failure.why().to_owned()),
        };
        match (missing, answer) {
            (None, Ok(members)) => {
                return print_object(&members, json, |members| alive(&count(members).into()));
            }
            (Some(missing), _) if begin.elapsed() >= timeout => {
                let waited = humantime::format_duration(timeout);
                return Err(Failure::refused(format!("timed out after {waited}: {missing}")));
            }
            _ => sleep(POLL_INTERVAL.min(timeout.saturating_sub(begin.elapsed()))).await,
        }
    }
}

/// Describes what the `wait` command is still waiting for. Returns `None` if all conditions are met.
fn missing(members: &Value, wanted: Option<usize>, agree: bool) -> Option<String> {
    let count = count(members);
    if wanted.is_some_and(|wanted| wanted != count) {
        return Some(format!("{}, expected {}", alive(&count.into()), wanted.unwrap_or_default()));
    }
    let views = &members["views"];
    let all_agree = ["differ", "unknown"].iter().all(|key| views[key].as_array().is_none_or(Vec::is_empty));
    (agree && !all_agree).then(|| agreement(views))
}

fn count(members: &Value) -> usize {
    members["members"].as_array().into_iter().flatten().filter(|member| member["state"] == "alive").count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_is_the_worst_finding_or_that_all_is_well() {
        assert_eq!(worst_finding(&json!({ "findings": [] })), None);
        let dead = json!({ "about": "dead", "at": "n1", "text": "n3 at 10.0.0.3:7946, dead for 12s" });
        let one = json!({ "findings": [dead] });
        assert_eq!(worst_finding(&one).as_deref(), Some("n3 at 10.0.0.3:7946, dead for 12s"));
        let lossy = json!({ "findings": [{ "about": "loss", "at": "n5", "text": "loses 19 % of pings" }] });
        assert_eq!(worst_finding(&lossy).as_deref(), Some("n5: loses 19 % of pings"));
        let typed = json!({ "findings": [{ "about": "dead", "summary": "n3 is dead", "seconds": 12 }] });
        assert_eq!(worst_finding(&typed).as_deref(), Some("n3 is dead; began 12s ago"));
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
        assert_eq!(missing(&all, Some(2), false), None);
        assert_eq!(missing(&all, Some(3), false).as_deref(), Some("2 members are alive, expected 3"));
        assert_eq!(missing(&all, None, true).as_deref(), Some("views differ on: n2"));
        assert_eq!(missing(&members(&[("n1", "alive")], &[]), Some(1), true), None);
    }
}
