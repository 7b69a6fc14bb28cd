//! The `doctor` command, which prints the findings for the whole cluster.
//!
//! A finding is a problem, and makes the command fail. A hint has the same form, but is only information.

use serde_json::Value;

use crate::client::Client;
use crate::output::{Failure, format_names, format_table, items, print_object, short_duration, text};

/// Maximum number of reporters that are printed by name.
const MAX_REPORTERS: u64 = 5;

/// Maximum number of symptoms that are printed below a finding.
const MAX_SYMPTOMS: usize = 3;

pub(super) async fn run(node: &Client, is_json: bool) -> Result<(), Failure> {
    let diagnosis = node.get("/v1/doctor").await?;
    print_object(&diagnosis, is_json, describe)?;
    match items(&diagnosis["findings"]).len() {
        0 => Ok(()),
        1 => Err(Failure::refused("1 finding")),
        count => Err(Failure::refused(format!("{count} findings"))),
    }
}

fn describe(diagnosis: &Value) -> String {
    let findings = items(&diagnosis["findings"]);
    let mut output = if !findings.is_empty() {
        findings_table(findings)
    } else if out_of_service(diagnosis).is_empty() {
        "nothing is wrong".to_owned()
    } else {
        "no findings, but not everything is in service".to_owned()
    };

    for hint in items(&diagnosis["hints"]) {
        output += &format!("\nhint: {}. {}", summary(hint), text(&hint["advice"]));
    }
    output
}

/// Formats each finding as its category and its summary, with the details indented below the summary.
fn findings_table(findings: &[Value]) -> String {
    let mut rows = Vec::new();
    for finding in findings {
        rows.push(vec![text(&finding["about"]), summary(finding)]);
        let details = [describe_origin(finding), text(&finding["advice"])];
        for detail in details.into_iter().chain(describe_symptoms(finding)) {
            if !detail.is_empty() {
                rows.push(vec![String::new(), detail]);
            }
        }
    }
    format_table(&rows)
}

fn describe_symptoms(finding: &Value) -> Vec<String> {
    let symptoms = items(&finding["symptoms"]);
    let mut lines: Vec<_> = symptoms.iter().map(|symptom| format!("- {}", summary(symptom))).collect();
    if lines.len() > MAX_SYMPTOMS {
        lines.truncate(MAX_SYMPTOMS);
        lines.push("- further symptoms are in the output of --json".to_owned());
    }
    lines
}

/// Returns the hints about replicas and jobs that do no work. A proxy and a lack of backups affect neither.
pub(super) fn out_of_service(diagnosis: &Value) -> Vec<String> {
    items(&diagnosis["hints"])
        .iter()
        .filter(|hint| hint["about"] != "proxy" && hint["about"] != "unprotected_states")
        .map(summary)
        .collect()
}

/// Returns the description of a finding, which starts with the members at fault.
pub(super) fn summary(finding: &Value) -> String {
    text(&finding["summary"])
}

/// Returns when a finding began and which members reported it. The result is empty if the node sends neither.
fn describe_origin(finding: &Value) -> String {
    let Some(reporter_count) = finding["reporter_count"].as_u64() else { return String::new() };
    let reporters = if reporter_count <= MAX_REPORTERS {
        format_names(&finding["reporters"])
    } else {
        format!("{reporter_count} members")
    };
    if finding["since"].is_null() {
        return format!("Reported by {reporters}.");
    }

    let age = short_duration(&finding["seconds"]);
    let start_time = text(&finding["since"]);
    format!("Began {age} ago, at {start_time}. Reported by {reporters}.")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn finding_shows_its_culprit_start_reporters_and_advice() {
        let dead = json!({
            "about": "dead", "summary": "n3 is dead", "advice": "Restart it.", "seconds": 61,
            "since": "2026-01-01T00:00:00Z", "reporters": ["n1", "n2"], "reporter_count": 2,
        });
        let silent = json!({ "about": "silent", "summary": "n4 did not respond", "reporter_count": 6 });
        assert_eq!(
            describe(&json!({ "findings": [dead, silent] })),
            "dead    n3 is dead\n        Began 1m 1s ago, at 2026-01-01T00:00:00Z. Reported by n1, n2.\n        \
             Restart it.\nsilent  n4 did not respond\n        Reported by 6 members."
        );
    }

    #[test]
    fn first_three_symptoms_follow_their_cause() {
        let printed = |count| {
            let symptoms = vec![json!({ "about": "log", "summary": "n1: slow" }); count];
            describe(
                &json!({ "findings": [{ "about": "clock", "summary": "n3 is ahead", "symptoms": symptoms }] }),
            )
        };
        assert_eq!(printed(3), format!("clock  n3 is ahead{}", "\n       - n1: slow".repeat(3)));
        assert_eq!(printed(4), printed(3) + "\n       - further symptoms are in the output of --json");
    }
}
