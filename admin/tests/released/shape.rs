//! Describes JSON by its key paths and value types.
//!
//! A release is recorded in a single run, so the description omits whatever depends on timing.

use serde_json::Value;

use crate::fixtures::Facts;

/// The enumerated values that occur in every run. Other strings are described only by their type.
const WORDS: [&str; 15] = [
    "alive",
    "completed",
    "critical",
    "dead",
    "failed",
    "info",
    "job_paused",
    "joined",
    "leader",
    "left",
    "off",
    "required",
    "snapshot",
    "started",
    "updated",
];

/// The ends of the paths whose value can be null or empty, depending on probes and on how quickly peers answer.
const VARYING: [&str; 16] = [
    ".agree",
    ".confirmed",
    ".confirmed_by",
    ".differ",
    ".doctor.findings",
    ".flapping",
    ".loss",
    ".missing",
    ".missing_at",
    ".pending",
    ".problem",
    ".problems",
    ".rtt_ms",
    ".scheduled_for",
    ".seen_as",
    ".unknown",
];

/// The ends of the paths that exist only in some runs.
const OPTIONAL: [&str; 9] = [
    ".evidence.at",
    ".evidence.direct",
    ".evidence.healthy",
    ".evidence.helpers",
    ".evidence.here",
    ".evidence.nacks",
    ".evidence.port",
    ".no_work",
    ".unreachable",
];

/// Returns lines such as `.members[].name: string`.
pub(crate) fn describe(value: &Value) -> Facts {
    let mut facts = Facts::new();
    add("", value, &mut facts);
    facts
}

fn add(path: &str, value: &Value, facts: &mut Facts) {
    if OPTIONAL.iter().any(|end| path.ends_with(end)) {
        return;
    }
    let varies = VARYING.iter().any(|end| path.ends_with(end));

    let kind = match value {
        Value::Array(_) => "array",
        Value::Object(_) => "object",
        Value::Bool(_) if !varies => "boolean",
        Value::Number(_) if !varies => "number",
        Value::String(_) if !varies => "string",
        _ => "any",
    };
    if !path.is_empty() {
        facts.insert(format!("{path}: {kind}"));
    }

    match value {
        _ if varies => {}
        Value::Array(items) => items.iter().for_each(|item| add(&format!("{path}[]"), item, facts)),
        Value::Object(fields) => {
            for (key, field) in fields {
                add(&format!("{path}.{key}"), field, facts);
            }
        }
        Value::String(word) if WORDS.contains(&word.as_str()) => _ = facts.insert(format!("{path}: {value}")),
        _ => {}
    }
}
