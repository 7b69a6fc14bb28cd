//! On-demand measurement of the round-trip time to a member.

use std::time::Duration;

use actix_memberlist::Cluster;
use serde_json::{Value, json};

/// Number of pings per measurement.
const PINGS: usize = 5;

/// Pings a member several times and reports the median round-trip time. Returns `None` if the member is
/// unknown.
pub(crate) async fn measure(node: &Cluster, name: &str) -> Option<Value> {
    let view = node.view();
    let member = view.get(name)?;

    let mut times = Vec::new();
    let mut last_error = None;
    for _ in 0..PINGS {
        match node.ping(member.name(), member.addr).await {
            Ok(time) => times.push(time),
            Err(error) => last_error = Some(error.to_string()),
        }
    }

    times.sort_unstable();
    let median = times.get(times.len() / 2).copied();
    Some(json!({
        "member": member.name(),
        "addr": member.addr,
        "sent": PINGS,
        "answered": times.len(),
        "rtt_ms": median.map(millis),
        "error": last_error,
    }))
}

/// Converts a duration to milliseconds, rounded to three decimal places.
pub(crate) fn millis(time: Duration) -> f64 {
    let micros = (time.as_secs_f64() * 1e6).round();
    micros / 1e3
}
