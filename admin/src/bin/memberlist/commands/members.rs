//! The filter and the text output of the `members` and `why` commands.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::output::{
    entries, format_names, format_table, header_row, items, optional_text, or_dash, sanitize, short_duration,
    text,
};

/// Selects members by the options `--state` and `--tag`.
pub(super) struct MemberFilter {
    pub(super) state: Option<String>,
    /// The names and values of the tags that a member must have.
    pub(super) tags: Vec<(String, String)>,
}

impl MemberFilter {
    pub(super) fn accepts(&self, member: &Value) -> bool {
        if let Some(state) = &self.state {
            // An unreachable member also matches "suspect".
            let state = state.to_lowercase();
            let has_state = member["state"] == state.as_str() || displayed_state(member) == state;
            if !has_state {
                return false;
            }
        }
        self.tags.iter().all(|(name, value)| member["tags"][name] == value.as_str())
    }
}

/// Returns the membership state to display for a member. The node's JSON represents an unreachable member as
/// a suspect with an `unreachable` flag, so this function checks that flag first.
pub(super) fn displayed_state(member: &Value) -> String {
    if member["unreachable"] == true { "unreachable".to_owned() } else { text(&member["state"]) }
}

/// Returns the output of `members`: a table, followed by a summary.
pub(super) fn describe_members(response: &Value) -> String {
    let members = items(&response["members"]);
    let is_tls_used = members.iter().filter_map(tls_mode).any(|mode| mode != "off");
    let summary = format!("{}; {}", describe_state_counts(members), describe_agreement(&response["views"]));
    let mut lines = vec![member_table(members, is_tls_used), summary];

    // A member that has not reported its release is known only by its wire version.
    let releases = Tally::new(members, release);
    let wire_versions = Tally::new(members, wire_version);
    if releases.has_several_values() {
        lines.push(format!("versions differ: {}", releases.describe()));
    } else if wire_versions.has_several_values() {
        lines.push(format!("wire versions differ: {}", wire_versions.describe()));
    }

    let tls_modes = Tally::new(members, tls_mode);
    if is_tls_used && tls_modes.has_several_values() {
        lines.push(format!("TLS modes differ: {}", tls_modes.describe()));
    }
    lines.join("\n")
}

fn member_table(members: &[Value], has_tls_column: bool) -> String {
    let mut titles = vec!["NAME", "ADDRESS", "STATE", "FOR", "RTT", "VERSION"];
    if has_tls_column {
        titles.push("TLS");
    }
    titles.push("TAGS");

    let mut members: Vec<_> = members.iter().collect();
    members.sort_by_cached_key(|member| (member["state"] == "left", natural_order(&text(&member["name"]))));

    let mut rows = vec![header_row(&titles)];
    for member in members {
        let mut row = vec![
            text(&member["name"]),
            text(&member["addr"]),
            displayed_state(member),
            short_duration(&member["seconds_in_state"]),
            format_rtt(member),
            or_dash(release(member)),
        ];
        if has_tls_column {
            row.push(or_dash(tls_mode(member)));
        }
        row.push(tags_and_notes(member));
        rows.push(row);
    }
    format_table(&rows)
}

/// Returns a sort key with which `web-4` precedes `web-10`.
fn natural_order(name: &str) -> (String, usize) {
    let stem = name.trim_end_matches(|character: char| character.is_ascii_digit());
    (stem.to_owned(), name[stem.len()..].parse().unwrap_or_default())
}

/// Returns the last cell of a member's row: its tags, why it gets no work, and why it is suspected or dead. A note
/// about flapping replaces all of these.
fn tags_and_notes(member: &Value) -> String {
    if let Some(note) = optional_text(&member["flapping"]) {
        return note;
    }

    let mut cell = format_tags(&member["tags"]);
    if let Some(reason) = optional_text(&member["no_work"]) {
        cell = format!("{cell}  gets no work: {reason}").trim().to_owned();
    }
    if let Some(suspicion) = member["why"].as_object() {
        let mut detectors = text(&suspicion["by"]);
        let confirmers = format_names(&suspicion["confirmed_by"]);
        if !confirmers.is_empty() {
            detectors = format!("{detectors}, {confirmers}");
        }
        let evidence = text(&suspicion["evidence"]["text"]);
        cell = format!("{cell}  {evidence}; detected by {detectors}").trim().to_owned();
    }
    cell
}

/// Counts the members in each state, as in `3 alive, 1 dead`.
fn describe_state_counts(members: &[Value]) -> String {
    let mut counts = Vec::new();
    for state in ["alive", "suspect", "unreachable", "dead", "left"] {
        let count = members.iter().filter(|member| displayed_state(member) == state).count();
        if count > 0 {
            counts.push(format!("{count} {state}"));
        }
    }
    counts.join(", ")
}

pub(super) fn format_rtt(member: &Value) -> String {
    let rtt = member["rtt_ms"].as_f64().map(|millis| format!("{millis:.1} ms"));
    or_dash(rtt)
}

pub(super) fn format_tags(tags: &Value) -> String {
    let pairs: Vec<_> =
        entries(tags).map(|(name, value)| format!("{}={}", sanitize(name), text(value))).collect();
    pairs.join(" ")
}

fn release(member: &Value) -> Option<String> {
    optional_text(&member["version"])
}

/// Returns the highest version of the wire format that the member supports.
fn wire_version(member: &Value) -> Option<String> {
    member["wire_version"].as_u64().map(|number| number.to_string())
}

fn tls_mode(member: &Value) -> Option<String> {
    optional_text(&member["tls"])
}

/// Returns a property of a member, or `None` if the property is unknown.
type Property = fn(&Value) -> Option<String>;

/// The number of live members that have each value of a property.
#[derive(Default)]
struct Tally {
    counts: BTreeMap<String, usize>,
    unknown_count: usize,
}

impl Tally {
    fn new(members: &[Value], property: Property) -> Self {
        let mut tally = Self::default();
        for member in members.iter().filter(|member| member["state"] == "alive") {
            match property(member) {
                Some(value) => *tally.counts.entry(value).or_default() += 1,
                None => tally.unknown_count += 1,
            }
        }
        tally
    }

    fn has_several_values(&self) -> bool {
        self.counts.len() > 1
    }

    /// Lists the counts, as in `0.2.0 on 2, 0.2.1 on 3`.
    fn describe(&self) -> String {
        let mut parts: Vec<_> =
            self.counts.iter().map(|(value, count)| format!("{value} on {count}")).collect();
        if self.unknown_count > 0 {
            parts.push(format!("unknown on {}", self.unknown_count));
        }
        parts.join(", ")
    }
}

/// Describes whether all nodes have the same view.
pub(super) fn describe_agreement(views: &Value) -> String {
    if views.is_null() {
        return "use --compare to compare views with the peers".to_owned();
    }

    let mut parts = Vec::new();
    let agreeing_count = items(&views["agree"]).len();
    if !items(&views["differ"]).is_empty() {
        parts.push(format!("views differ on: {}", format_names(&views["differ"])));
    } else if agreeing_count > 1 {
        parts.push(format!("{agreeing_count} nodes agree"));
    }

    if views["comparing"] == true {
        parts.push("views are still converging".to_owned());
    } else if !items(&views["unknown"]).is_empty() {
        parts.push(format!("views unknown for: {}", format_names(&views["unknown"])));
    }
    if parts.is_empty() { "no peers to compare with".to_owned() } else { parts.join("; ") }
}

/// Returns the output of `why`: the member's state, and then each suspicion with its outcome, oldest first.
pub(super) fn describe_suspicions(name: &str, response: &Value) -> String {
    let member = &response["member"];
    let mut details = Vec::new();
    if let Some(note) = optional_text(&member["flapping"]) {
        details.push(format!("the member is {note}"));
    }
    if let Some(disagreement) = describe_disagreement(&response["seen_as"]) {
        details.push(disagreement);
    }
    for suspicion in items(&response["accusations"]) {
        details.push(describe_suspicion(suspicion));
        details.push(describe_outcome(&suspicion["outcome"]));
    }

    // The history does not record that a member has returned, so the output would end with its death or its leave.
    let last_outcome =
        items(&response["accusations"]).last().and_then(|last| last["outcome"]["kind"].as_str());
    let was_gone = matches!(last_outcome, Some("dead" | "left"));
    if was_gone && member["state"] == "alive" {
        let age = short_duration(&member["seconds_in_state"]);
        details.push(format!("{age} ago  the member is alive again"));
    }
    if details.is_empty() {
        details.push("no suspicions recorded".to_owned());
    }

    format!("{}\n{}", describe_current_state(name, member), details.join("\n"))
}

fn describe_current_state(name: &str, member: &Value) -> String {
    if member.is_null() {
        return format!("{} is no longer a member", sanitize(name));
    }
    format!(
        "{} at {}: {} for {}",
        text(&member["name"]),
        text(&member["addr"]),
        displayed_state(member),
        short_duration(&member["seconds_in_state"])
    )
}

/// Lists which nodes see the member in which state. Returns `None` if they agree.
fn describe_disagreement(nodes_by_state: &Value) -> Option<String> {
    let opinions: Vec<_> = entries(nodes_by_state)
        .map(|(state, nodes)| format!("{state} according to {}", format_names(nodes)))
        .collect();
    (opinions.len() > 1).then(|| format!("the nodes disagree: {}", opinions.join("; ")))
}

fn describe_suspicion(suspicion: &Value) -> String {
    let age = short_duration(&suspicion["seconds_ago"]);
    let evidence = text(&suspicion["evidence"]["text"]);
    let mut line = format!("{age} ago  suspected by {}: {evidence}", text(&suspicion["by"]));

    let confirmers = format_names(&suspicion["confirmed_by"]);
    if !confirmers.is_empty() {
        line += &format!("; confirmed by {confirmers}");
    }
    line
}

fn describe_outcome(outcome: &Value) -> String {
    let event = match outcome["kind"].as_str() {
        Some("dead") => "declared dead",
        Some("refuted") => "the member refuted the suspicion",
        Some("left") => "the member has left",
        _ => return "the suspicion is still open".to_owned(),
    };
    format!("{} ago  {event}", short_duration(&outcome["seconds_ago"]))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn member_table_shows_evidence_for_dead_members() {
        let why = json!({ "by": "n3", "confirmed_by": ["n5"], "evidence": { "text": "no answer" } });
        let response = json!({
            "members": [
                { "name": "n1", "addr": "10.0.0.1:7946", "state": "alive", "seconds_in_state": 90_061.5, "rtt_ms": 0.31,
                  "tags": { "role": "web" }, "version": "0.2.0" },
                { "name": "n4", "addr": "10.0.0.4:7946", "state": "dead", "seconds_in_state": 130, "rtt_ms": null, "tags": {},
                  "why": why },
                { "name": "n5", "addr": "10.0.0.5:7946", "state": "suspect", "unreachable": true, "seconds_in_state": 1,
                  "rtt_ms": 0.2, "tags": {}, "wire_version": 6 },
            ],
            "views": { "agree": ["n1", "n2"], "differ": [], "unknown": [] },
        });
        assert_eq!(
            describe_members(&response),
            "NAME  ADDRESS        STATE        FOR     RTT     VERSION  TAGS\n\
             n1    10.0.0.1:7946  alive        1d 1h   0.3 ms  0.2.0    role=web\n\
             n4    10.0.0.4:7946  dead         2m 10s  -       -        no answer; detected by n3, n5\n\
             n5    10.0.0.5:7946  unreachable  1s      0.2 ms  -\n\
             1 alive, 1 unreachable, 1 dead; 2 nodes agree"
        );
    }

    #[test]
    fn summary_counts_the_releases_or_else_the_wire_versions() {
        let last_line = |versions: [Option<&str>; 3]| {
            let members = versions.into_iter().zip([6, 6, 7]).map(|(version, wire_version)| {
                json!({ "state": "alive", "version": version, "wire_version": wire_version })
            });
            let printed = describe_members(&json!({ "members": Vec::from_iter(members) }));
            printed.lines().last().unwrap().to_owned()
        };
        assert_eq!(
            last_line([Some("0.2.0"), None, Some("0.3.0")]),
            "versions differ: 0.2.0 on 1, 0.3.0 on 1, unknown on 1"
        );
        assert_eq!(last_line([Some("0.2.0"), None, None]), "wire versions differ: 6 on 2, 7 on 1");
    }

    #[test]
    fn members_are_sorted_by_their_numbers_and_departed_members_come_last() {
        let members = [("web-1", "left"), ("web-10", "alive"), ("web-4", "dead")];
        let members = members.map(|(name, state)| json!({ "name": name, "state": state }));
        let table = member_table(&members, false);
        let names: Vec<_> = table.lines().skip(1).filter_map(|row| row.split(' ').next()).collect();
        assert_eq!(names, ["web-4", "web-10", "web-1"]);
    }

    #[test]
    fn why_lists_the_suspicions_of_an_unreachable_member() {
        let evidence = json!({ "text": "host unresponsive" });
        let open = json!({ "by": "n2", "confirmed_by": [], "evidence": evidence, "seconds_ago": 1, "outcome": { "kind": "open" } });
        let member = json!({ "name": "n4", "addr": "10.0.0.4:7946", "state": "suspect", "unreachable": true, "seconds_in_state": 1 });
        assert_eq!(
            describe_suspicions("n4", &json!({ "member": member, "accusations": [open] })),
            "n4 at 10.0.0.4:7946: unreachable for 1s\n1s ago  suspected by n2: host \
                unresponsive\nthe suspicion is still open"
        );
    }
}
