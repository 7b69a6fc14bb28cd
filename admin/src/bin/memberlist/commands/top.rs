//! The `top` command, which shows a live table of members.

use std::io::IsTerminal;
use std::time::Duration;

use serde_json::Value;
use tokio::time::{MissedTickBehavior, interval};

use super::state_of;
use crate::client::Client;
use crate::output::{Failure, print, short_duration, table, text};

const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// A member is shown as flapping if it was suspected at least this many times in the last hour.
const FLAPPING_THRESHOLD: u64 = 3;

/// The escape sequence that clears the terminal and moves the cursor to the top.
const CLEAR: &str = "\u{1b}[H\u{1b}[2J";

pub(super) async fn run(node: &Client, json: bool) -> Result<(), Failure> {
    let clear = if std::io::stdout().is_terminal() && !json { CLEAR } else { "" };
    let (mut refresh, mut before) = (interval(REFRESH_INTERVAL), Value::Null);
    refresh.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        refresh.tick().await;
        let (info, members) = (node.get("/v1/info").await?, node.get("/v1/members").await?);
        if json {
            print(&members.to_string())?;
        } else {
            print(&format!("{clear}{}", render(&info, &before, &members)))?;
        }
        before = info["traffic"].clone();
    }
}

fn render(info: &Value, before: &Value, members: &Value) -> String {
    let traffic = &info["traffic"];
    let rate = |key: &str| {
        let more = traffic[key].as_u64().unwrap_or_default().saturating_sub(before[key].as_u64()?);
        Some(more as f64 / REFRESH_INTERVAL.as_secs_f64())
    };
    let rate = |key: &str| rate(key).map_or_else(|| "-".to_owned(), |rate| format!("{rate:.0}"));
    let head = format!(
        "{} at {}: {} members, health {}, {} packets/s out, {} in, {} broadcasts and {} messages \
            queued",
        text(&info["node"]),
        text(&info["addr"]),
        info["members"],
        info["health"],
        rate("packets_sent"),
        rate("packets_received"),
        traffic["broadcasts_queued"],
        traffic["messages_waiting"],
    );
    let mut all: Vec<_> = members["members"].as_array().into_iter().flatten().collect();
    // Unhealthy members come first.
    let trouble = |member: &Value| (member["state"] == "alive", u64::MAX - accusations(member));
    all.sort_by_key(|member| trouble(member));
    let mut rows =
        vec![["NAME", "STATE", "FOR", "RTT", "LOSS", "SUSPECTED/H", ""].map(str::to_owned).to_vec()];
    rows.extend(all.into_iter().map(|member| {
        let rtt = member["rtt_ms"].as_f64().map_or_else(|| "-".to_owned(), |ms| format!("{ms:.1} ms"));
        let flaps = if accusations(member) >= FLAPPING_THRESHOLD { "flapping" } else { "" };
        vec![
            text(&member["name"]),
            state_of(member),
            short_duration(&member["seconds_in_state"]),
            rtt,
            member["loss"].as_f64().map_or_else(|| "-".to_owned(), |loss| format!("{:.0} %", loss * 100.0)),
            accusations(member).to_string(),
            flaps.to_owned(),
        ]
    }));
    format!("{head}\n\n{}", table(&rows))
}

fn accusations(member: &Value) -> u64 {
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
