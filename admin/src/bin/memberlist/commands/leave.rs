//! The `leave` command, which makes a node leave the cluster, and warns about the data that was lost.

use serde_json::{Value, json};

use crate::client::Client;
use crate::output::{Failure, format_names, print_object};

pub(super) async fn leave(node: &Client, is_json: bool) -> Result<(), Failure> {
    let response = node.post("/v1/leave", &json!({})).await?;
    print_object(&response, is_json, describe)
}

fn describe(response: &Value) -> String {
    let outcome = if response["pending"] == true {
        "the application is shutting down; the node will leave after its server has stopped"
    } else if response["announced"] == true {
        "left"
    } else {
        "left, but no peer received the leave message; peers will declare the node dead"
    };

    let mut lines = vec![outcome.to_owned()];
    if response["requests_abandoned"] == true {
        lines.push("warning: the server's open requests did not finish in time".to_owned());
    }
    if let Some(count @ 1..) = response["failed_handoffs"].as_u64() {
        lines.push(format!("warning: actors that have failed to hand off their work: {count}"));
    }
    if let Some(count @ 1..) = response["lost_states"].as_u64() {
        lines.push(format!("warning: keyed states that no replica has taken over: {count}"));
    }
    let maps = format_names(&response["lost_maps"]);
    if !maps.is_empty() {
        lines.push(format!("warning: maps that no replica has taken over: {maps}"));
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_loss_gets_a_warning() {
        let response = json!({
            "announced": true, "requests_abandoned": true, "failed_handoffs": 2, "lost_states": 1, "lost_maps": ["flags"]
        });
        let expected = [
            "left",
            "warning: the server's open requests did not finish in time",
            "warning: actors that have failed to hand off their work: 2",
            "warning: keyed states that no replica has taken over: 1",
            "warning: maps that no replica has taken over: flags",
        ];
        assert_eq!(describe(&response), expected.join("\n"));
        assert_eq!(describe(&json!({ "announced": true })), "left");
    }
}
