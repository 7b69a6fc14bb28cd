//! The commands that follow a stream from the node: `events`, `monitor` and `members --watch`.

use std::ops::Range;
use std::time::Duration;

use serde_json::Value;
use tokio::time::sleep;

use super::members::MemberFilter;
use super::percent_encode;
use crate::client::Client;
use crate::output::{Failure, print_object, sanitize, text};

const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);

/// The position of `hh:mm:ss` in an RFC 3339 time.
const TIME_OF_DAY: Range<usize> = 11..19;

/// Prints the node's membership events. The first event lists the current members.
pub(super) async fn events(node: &Client, should_reconnect: bool, is_json: bool) -> Result<(), Failure> {
    read_stream(node, "/v1/events", should_reconnect, |event| print_event(&event, is_json)).await
}

/// Prints the node's membership events, except the initial list of members and the events about members that
/// `filter` rejects.
pub(super) async fn watch_members(
    node: &Client,
    filter: &MemberFilter,
    is_json: bool,
) -> Result<(), Failure> {
    let mut is_first_event = true;
    let print_if_wanted = |event: Value| {
        if is_first_event {
            is_first_event = false;
            return Ok(());
        }
        let member = &event["member"];
        if member.is_object() && !filter.accepts(member) {
            return Ok(());
        }
        print_event(&event, is_json)
    };

    node.events("/v1/events", print_if_wanted).await
}

fn print_event(event: &Value, is_json: bool) -> Result<(), Failure> {
    print_object(event, is_json, |event| {
        let time = text(&event["time"]);
        let time_of_day = time.get(TIME_OF_DAY).unwrap_or(&time);
        format!("{time_of_day}  {}", text(&event["text"]))
    })
}

/// Prints the node's recent log lines, and then each new line.
pub(super) async fn monitor(
    node: &Client,
    level: &str,
    should_reconnect: bool,
    is_json: bool,
) -> Result<(), Failure> {
    // The node resends its recent lines after a reconnect. The timestamp at the start of each line
    // identifies duplicates.
    let mut last_timestamp = String::new();
    let print_if_new = |event: Value| {
        let line = text(&event["text"]);
        let timestamp = line.split(' ').next().unwrap_or_default().to_owned();
        if should_reconnect && timestamp <= last_timestamp {
            return Ok(());
        }
        last_timestamp = timestamp;
        print_object(&event, is_json, |_| line)
    };

    let path = format!("/v1/logs?level={}", percent_encode(level));
    read_stream(node, &path, should_reconnect, print_if_new).await
}

/// Reads an event stream from the node until the stream ends. If `should_reconnect` is set, reconnects whenever the
/// connection is lost.
async fn read_stream(
    node: &Client,
    path: &str,
    should_reconnect: bool,
    mut on_event: impl FnMut(Value) -> Result<(), Failure>,
) -> Result<(), Failure> {
    // Each outage is reported once. It ends with the next event.
    let mut is_outage_reported = false;
    loop {
        let stream = node.events(path, |event| {
            is_outage_reported = false;
            on_event(event)
        });
        let why = match stream.await {
            Err(Failure::NoNode(why)) if should_reconnect => why,
            result => return result,
        };

        if !is_outage_reported {
            eprintln!("{}; waiting to reconnect", sanitize(&why));
            is_outage_reported = true;
        }
        sleep(RECONNECT_INTERVAL).await;
    }
}
