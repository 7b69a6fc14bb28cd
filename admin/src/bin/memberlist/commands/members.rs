//! The text output of the `members` and `why` commands.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::output::{names, sanitize, short_duration, table, text};

/// Returns the membership state to display for a member. The node's JSON represents an unreachable member as
/// a suspect with an `unreachable` flag, so this function checks that flag first.
pub(super) fn state_of(member: &Value) -> String {
    if member["unreachable"] == true { "unreachable".to_owned() } else { text(&member["state"]) }
}

pub(super) fn members(answer: &Value) -> String {
    let members: Vec<_> = answer["members"].as_array().into_iter().flatten().collect();
    let shows_tls = members.iter().filter_map(|member| tls_mode(member)).any(|mode| mode != "off");
    let tls_cell = |cell: String| shows_tls.then_some(cell);
    let header = ["NAME", "ADDRESS", "STATE", "FOR", "RTT", "VERSION"].map(str::to_owned).into_iter();
    let mut rows = vec![header.chain(tls_cell("TLS".to_owned())).chain(["TAGS".to_owned()]).collect()];
    rows.extend(members.iter().map(|member| {
        let rtt = member["rtt_ms"].as_f64().map_or_else(|| "-".to_owned(), |ms| format!("{ms:.1} ms"));
        let mut notes = tags(&member["tags"]);
        if member["no_work"].is_string() {
            notes = format!("{notes}  gets no work: {}", text(&member["no_work"])).trim().to_owned();
        }
        if let Some(why) = member["why"].as_object() {
            let others = names(&why["confirmed_by"]);
            let by =
                if others.is_empty() { text(&why["by"]) } else { format!("{}, {others}", text(&why["by"])) };
            notes =
                format!("{notes}  {}; detected by {by}", text(&why["evidence"]["text"])).trim().to_owned();
        }
        let notes = flapping(member).unwrap_or(notes);
        let or_dash = |cell: Option<String>| cell.unwrap_or_else(|| "-".to_owned());
        let cells = [
            text(&member["name"]),
            text(&member["addr"]),
            state_of(member),
            short_duration(&member["seconds_in_state"]),
            rtt,
            or_dash(version(member)),
        ];
        cells.into_iter().chain(tls_cell(or_dash(tls_mode(member)))).chain([notes]).collect()
    }));
    let count = |state: &str| members.iter().filter(|member| state_of(member) == state).count();
    let counts = ["alive", "suspect", "unreachable", "dead", "left"].map(|state| (count(state), state));
    let counts: Vec<_> =
        counts.iter().filter(|(n, _)| *n > 0).map(|(n, state)| format!("{n} {state}")).collect();
    let mut lines = vec![table(&rows), format!("{}; {}", counts.join(", "), agreement(&answer["views"]))];
    // A member that is known only by its wire version may run the same release as the members that reported one.
    let wire_version = |member: &Value| Some(member["wire_version"].as_u64()?.to_string());
    let release = |member: &Value| member["version"].as_str().map(str::to_owned);
    if tally(&members, wire_version).or_else(|| tally(&members, release)).is_some() {
        lines.extend(tally(&members, version).map(|tally| format!("versions differ: {tally}")));
    }
    if shows_tls {
        lines.extend(tally(&members, tls_mode).map(|tally| format!("TLS modes differ: {tally}")));
    }
    lines.join("\n")
}

/// Returns the member's release, or else the highest wire version that the member supports.
fn version(member: &Value) -> Option<String> {
    let release = member["version"].is_string().then(|| text(&member["version"]));
    release.or_else(|| Some(format!("wire {}", member["wire_version"].as_u64()?)))
}

/// Describes a flapping member. Versions up to 0.1.2 report only members on probation.
fn flapping(member: &Value) -> Option<String> {
    [&member["flapping"], &member["probation"]].into_iter().find(|note| note.is_string()).map(text)
}

fn tls_mode(member: &Value) -> Option<String> {
    member["tls"].is_string().then(|| text(&member["tls"]))
}

/// Counts the live members by `property`, as in `0.1.1 on 2, 0.1.2 on 3`. Returns `None` unless at least two
/// different values are known.
fn tally(members: &[&Value], property: fn(&Value) -> Option<String>) -> Option<String> {
    let (mut known, mut unknown) = (BTreeMap::<String, usize>::new(), 0);
    for member in members.iter().filter(|member| member["state"] == "alive") {
        match property(member) {
            Some(value) => *known.entry(value).or_default() += 1,
            None => unknown += 1,
        }
    }
    let mut counts: Vec<_> = known.iter().map(|(value, count)| format!("{value} on {count}")).collect();
    counts.extend((unknown > 0).then(|| format!("unknown on {unknown}")));
    (known.len() > 1).then(|| counts.join(", "))
}

/// Describes whether all nodes have the same view.
pub(super) fn agreement(views: &Value) -> String {
    if views.is_null() {
        return "use --compare to compare views with the peers".to_owned();
    }
    let number = |key: &str| views[key].as_array().map_or(0, Vec::len);
    let mut parts = Vec::new();
    match (number("agree"), number("differ")) {
        (0 | 1, 0) => {}
        (agree, 0) => parts.push(format!("{agree} nodes agree")),
        (_, _) => parts.push(format!("views differ on: {}", names(&views["differ"]))),
    }
    if views["comparing"] == true {
        parts.push("views are still converging".to_owned());
    } else if number("unknown") > 0 {
        parts.push(format!("views unknown for: {}", names(&views["unknown"])));
    }
    if parts.is_empty() { "no peers to compare with".to_owned() } else { parts.join("; ") }
}

pub(super) fn tags(tags: &Value) -> String {
    let tags = tags.as_object().into_iter().flatten();
    tags.map(|(name, value)| format!("{}={}", sanitize(name), text(value))).collect::<Vec<_>>().join(" ")
}

pub(super) fn why(name: &str, answer: &Value) -> String {
    let member = &answer["member"];
    let mut lines = vec![match member.is_null() {
        true => format!("{} is no longer a member", sanitize(name)),
        false => format!(
            "{} at {}: {} for {}",
            text(&member["name"]),
            text(&member["addr"]),
            state_of(member),
            short_duration(&member["seconds_in_state"])
        ),
    }];
    lines.extend(flapping(member).map(|flapping| format!("the member is {flapping}")));
    let seen: Vec<_> = answer["seen_as"].as_object().into_iter().flatten().collect();
    if seen.len() > 1 {
        let seen: Vec<_> =
            seen.iter().map(|(state, by)| format!("{state} according to {}", names(by))).collect();
        lines.push(format!("the nodes disagree: {}", seen.join("; ")));
    }
    for accusation in answer["accusations"].as_array().into_iter().flatten() {
        let confirmed = names(&accusation["confirmed_by"]);
        let confirmed =
            if confirmed.is_empty() { String::new() } else { format!("; confirmed by {confirmed}") };
        lines.push(format!(
            "{} ago  suspected by {}: {}{confirmed}",
            short_duration(&accusation["seconds_ago"]),
            text(&accusation["by"]),
            text(&accusation["evidence"]["text"])
        ));
        let outcome = &accusation["outcome"];
        lines.push(match outcome["kind"].as_str() {
            Some("dead") => format!("{} ago  declared dead", short_duration(&outcome["seconds_ago"])),
            Some("refuted") => {
                format!("{} ago  the member refuted the suspicion", short_duration(&outcome["seconds_ago"]))
            }
            Some("left") => format!("{} ago  the member has left", short_duration(&outcome["seconds_ago"])),
            _ => "the suspicion is still open".to_owned(),
        });
    }
    if lines.len() == 1 {
        lines.push("no suspicions recorded".to_owned());
    } else if member["state"] == "alive"
        && lines.last().is_some_and(|last| last.contains("declared dead") || last.contains("has left"))
    {
        lines.push(format!("{} ago  the member is alive again", short_duration(&member["seconds_in_state"])));
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn member_table_shows_evidence_for_dead_members() {
        let why = json!({ "by": "n3", "confirmed_by": ["n5"], "evidence": { "text": "no answer" } });
        let answer = json!({
            "members": [
                { "name": "n1", "addr": "10.0.0.1:7946", "state": "alive", "seconds_in_state": 90_061.5, "rtt_ms": 0.31,
                  "tags": { "role": "web" }, "version": "0.1.2" },
                { "name": "n4", "addr": "10.0.0.4:7946", "state": "dead", "seconds_in_state": 130, "rtt_ms": null, "tags": {},
                  "why": why },
                { "name": "n5", "addr": "10.0.0.5:7946", "state": "suspect", "unreachable": true, "seconds_in_state": 1,
                  "rtt_ms": 0.2, "tags": {}, "wire_version": 4 },
            ],
            "views": { "agree": ["n1", "n2"], "differ": [], "unknown": [] },
        });
        assert_eq!(
            members(&answer),
            "NAME  ADDRESS        STATE        FOR     RTT     VERSION  TAGS\n\
             n1    10.0.0.1:7946  alive        1d 1h   0.3 ms  0.1.2    role=web\n\
             n4    10.0.0.4:7946  dead         2m 10s  -       -        no answer; detected by n3, n5\n\
             n5    10.0.0.5:7946  unreachable  1s      0.2 ms  wire 4\n\
             1 alive, 1 unreachable, 1 dead; 2 nodes agree"
        );
    }

    #[test]
    fn why_lists_the_suspicions_of_an_unreachable_member() {
        let evidence = json!({ "text": "host unresponsive" });
        let open = json!({ "by": "n2", "confirmed_by": [], "evidence": evidence, "seconds_ago": 1, "outcome": { "kind": "open" } });
        let member = json!({ "name": "n4", "addr": "10.0.0.4:7946", "state": "suspect", "unreachable": true, "seconds_in_state": 1 });
        assert_eq!(
            why("n4", &json!({ "member": member, "accusations": [open] })),
            "n4 at 10.0.0.4:7946: unreachable for 1s\n1s ago  suspected by n2: host \
                unresponsive\nthe suspicion is still open"
        );
    }
}
