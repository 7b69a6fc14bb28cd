//! The output of the example, as text or as JSON.

use std::fmt::Display;
use std::io::Write;
use std::time::Duration;

use actix_memberlist::prelude::*;
use memberlist_protocol::membership::Accusation;
use serde_json::{Value, json};

use crate::observations::Times;
use crate::{SMALL_CLUSTER, name};

/// One step of the scenario, such as the crash.
pub(crate) struct Step {
    pub(crate) name: &'static str,
    pub(crate) description: String,
    pub(crate) limit: Duration,
    pub(crate) times: Times,
}

/// One node's record of the death of a member. The times count from the start of the step.
pub(crate) struct Death {
    /// The index of the node that has this record.
    pub(crate) node: usize,
    /// The suspicion that led to the death.
    pub(crate) accusation: Accusation,
    pub(crate) accused_after: Duration,
    pub(crate) dead_after: Duration,
}

#[derive(Clone, Copy)]
pub(crate) struct Output {
    pub(crate) is_json: bool,
}

impl Output {
    /// Prints a line of text, unless the output is JSON.
    pub(crate) fn text(self, line: impl Display) {
        if !self.is_json {
            print(line);
        }
    }

    /// Prints a JSON line if the output is JSON.
    pub(crate) fn json(self, object: Value) {
        if self.is_json {
            print(object);
        }
    }

    /// Prints a line of text with a timestamp.
    pub(crate) fn timed(self, time: Duration, line: impl Display) {
        self.text(format_args!("{:>9.1} ms  {line}", millis(time)));
    }

    pub(crate) fn table_of_deaths(self, member: &str, deaths: &[Death]) {
        self.text(format_args!("\n   {:<6} {:>11} {:>11}   why", "node", "heard", "dead"));
        for (index, death) in deaths.iter().enumerate() {
            let node = name(death.node);
            let accused_ms = millis(death.accused_after);
            let dead_ms = millis(death.dead_after);
            let accusation = &death.accusation;
            let confirmed_by: Vec<&str> = accusation.confirmed_by.iter().map(|name| &**name).collect();

            let row = format!("   {node:<6} {accused_ms:>8.1} ms {dead_ms:>8.1} ms   {accusation}");
            self.row(index, deaths.len(), &row);
            self.json(json!({
                "event": "why",
                "node": node,
                "member": member,
                "heard_ms": accused_ms,
                "dead_ms": dead_ms,
                "by": &*accusation.by,
                "confirmed_by": confirmed_by,
                "evidence": accusation.evidence.to_string(),
            }));
        }
    }

    pub(crate) fn table_of_steps(self, steps: &[Step]) {
        self.text(format_args!(
            "\n{:<48} {:>12} {:>12} {:>12}",
            "step", "first seen", "seen by all", "limit"
        ));
        for step in steps {
            let first = time_cell(step.times.first);
            let all = time_cell(step.times.all);
            let limit = time_cell(Some(step.limit));

            self.text(format_args!("{:<48} {first:>12} {all:>12} {limit:>12}", step.description));
            self.json(json!({
                "event": "done",
                "step": step.name,
                "first_ms": step.times.first.map(millis),
                "all_ms": step.times.all.map(millis),
                "limit_ms": millis(step.limit),
            }));
        }
    }

    pub(crate) fn table_of_nodes(self, nodes: &[Cluster]) {
        self.text(format_args!(
            "\n{:<6} {:<21} {:<9} {:>6} {:>8} {:>8} {:>8}",
            "node", "address", "n0's view", "health", "sent", "received", "restarts"
        ));

        let first_view = nodes[0].view();
        for (index, node) in nodes.iter().enumerate() {
            let name = name(index);
            let addr = node.view().local().addr.to_string();
            let state = first_view.get(&name).map_or("unknown".into(), |member| member.state.to_string());
            let health = node.health();
            let metrics = node.metrics();
            let sent = metrics.packets_sent;
            let received = metrics.packets_received;
            let restarts: u64 = metrics.restarts.values().sum();

            let row =
                format!("{name:<6} {addr:<21} {state:<9} {health:>6} {sent:>8} {received:>8} {restarts:>8}");
            self.row(index, nodes.len(), &row);
            self.json(json!({
                "event": "node",
                "node": name,
                "addr": addr,
                "state": state,
                "health": health,
                "packets_sent": sent,
                "packets_received": received,
                "restarts": restarts,
            }));
        }
    }

    /// Prints row `index` of a table that has `rows` rows. A long table shows only `SMALL_CLUSTER` rows, half from
    /// its start and half from its end.
    fn row(self, index: usize, rows: usize, text: &str) {
        let first_omitted = SMALL_CLUSTER / 2;
        let omitted = rows.saturating_sub(SMALL_CLUSTER);
        if !(first_omitted..first_omitted + omitted).contains(&index) {
            self.text(text);
        } else if index == first_omitted {
            self.text(format_args!("   ({omitted} more)"));
        }
    }
}

/// Prints a line to standard output, and exits if standard output is closed.
fn print(line: impl Display) {
    if writeln!(std::io::stdout(), "{line}").is_err() {
        std::process::exit(1);
    }
}

fn time_cell(time: Option<Duration>) -> String {
    match time {
        Some(time) => format!("{:.1} ms", millis(time)),
        None => "never".into(),
    }
}

/// Converts a duration to milliseconds, rounded to one decimal place.
pub(crate) fn millis(time: Duration) -> f64 {
    (time.as_secs_f64() * 10_000.0).round() / 10.0
}
