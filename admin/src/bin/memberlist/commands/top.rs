//! The `top` command, which shows a live table of members.

use std::cmp::Reverse;
use std::io::IsTerminal;
use std::time::Duration;

use serde_json::Value;
use tokio::time::{MissedTickBehavior, interval};

use super::members::{displayed_state, format_rtt};
use crate::client::Client;
use crate::output::{Failure, format_table, header_row, items, or_dash, print, short_duration, text};

const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// A member is shown as flapping if it was suspected at least this many times in the last hour.
const FLAPPING_THRESHOLD: u64 = 3;

/// The escape sequence that clears the terminal and moves the cursor to the top.
const CLEAR: &str = "\u{1b}[H\u{1b}[2J";

pub(super) async fn run(node: &Client, is_json: bool) -> Result<(), Failure> {
    let clear = if std::io::stdout().is_terminal() { CLEAR } else { "" };
    let mut refresh = interval(REFRESH_INTERVAL);
    refresh.set_missed_tick_behavior(MissedTickBehavior::Delay);

    let mut previous_traffic = Value::Null;
    loop {
        refresh.tick().await;
        let info = node.get("/v1/info").await?;
        let members = node.get("/v1/members").await?;

        if is_json {
            print(&members.to_string())?;
        } else {
            let screen = render(&info, &previous_traffic, &members);
            print(&format!("{clear}{screen}"))?;
        }
        previous_traffic = info["traffic"].clone();
    }
}

fn render(info: &Value, previous_traffic: &Value, members_response: &Value) -> String {
    let headline = describe_node(info, previous_traffic);

    // Unhealthy members come first.
    let mut members: Vec<_> = items(&members_response["members"]).iter().collect();
    members.sort_by_key(|member| {
        let is_alive = member["state"] == "alive";
        (is_alive, Reverse(recent_suspicions(member)))
    });

    let mut rows = vec![header_row(&["NAME", "STATE", "FOR", "RTT", "LOSS", "SUSPECTED/H", ""])];
    rows.extend(members.into_iter().map(member_row));
    format!("{headline}\n\n{}", format_table(&rows))
}

fn describe_node(info: &Value, previous_traffic: &Value) -> String {
    let traffic = &info["traffic"];
    format!(
        "{} at {}: {} members, health {}, {} packets/s out, {} in, {} broadcasts and {} messages \
            queued",
        text(&info["node"]),
        text(&info["addr"]),
        info["members"],
        info["health"],
        format_rate("packets_sent", previous_traffic, traffic),
        format_rate("packets_received", previous_traffic, traffic),
        traffic["broadcasts_queued"],
        traffic["messages_waiting"],
    )
}

/// Formats how much a counter has increased per second since the previous refresh, or a dash at the first refresh.
fn format_rate(counter: &str, previous_traffic: &Value, traffic: &Value) -> String {
    let Some(previous) = previous_traffic[counter].as_u64() else { return "-".to_owned() };
    let current = traffic[counter].as_u64().unwrap_or_default();
    let rate = current.saturating_sub(previous) as f64 / REFRESH_INTERVAL.as_secs_f64();
    format!("{rate:.0}")
}

fn member_row(member: &Value) -> Vec<String> {
    let loss = member["loss"].as_f64().map(|share| format!("{:.0} %", share * 100.0));
    let suspicions = recent_suspicions(member);
    let note = if suspicions >= FLAPPING_THRESHOLD { "flapping" } else { "" };
    vec![
        text(&member["name"]),
        displayed_state(member),
        short_duration(&member["seconds_in_state"]),
        format_rtt(member),
        or_dash(loss),
        suspicions.to_string(),
        note.to_owned(),
    ]
}

/// Returns how often a member was suspected in the last hour.
fn recent_suspicions(member: &Value) -> u64 {
    member["accusations_lately"].as_u64().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn top_lists_unhealthy_members_first_and_shows_rates() {
        let traffic = |packets: u64| json!({ "packets_sent": packets, "packets_received": 1, "broadcasts_queued": 0, "messages_waiting": 4 });
        let info = json!({ "node": "n1", "addr": "10.0.0.1:7946", "members": 2, "health": 0, "traffic": traffic(110) });
        let member = |name: &str, state: &str, accused: u64| json!({ "name": name, "state": state, "seconds_in_state": 5, "rtt_ms": 0.21, "loss": 0.125, "accusations_lately": accused });
        let members = json!({ "members": [member("n1", "alive", 0), member("n2", "alive", 4), member("n3", "dead", 1)] });
        let screen = render(&info, &traffic(10), &members);
        let lines: Vec<_> = screen.lines().collect();
        assert!(lines[0].contains("50 packets/s out, 0 in, 0 broadcasts and 4 messages queued"), "{screen}");
        assert_eq!(
            lines[2..],
            [
                "NAME  STATE  FOR  RTT     LOSS  SUSPECTED/H",
                "n3    dead   5s   0.2 ms  12 %  1",
                "n2    alive  5s   0.2 ms  12 %  4            flapping",
                "n1    alive  5s   0.2 ms  12 %  0"
            ]
        );
    }
}
