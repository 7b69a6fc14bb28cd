//! The command `rate-limits`.

use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};

use super::data::{keep_named, rows};
use super::escaped;
use crate::client::Client;
use crate::output::{Failure, print_object, text};

#[derive(Args)]
pub(crate) struct RateLimits {
    /// Show only the rate limiter with this name
    name: Option<String>,
    /// Show what this key has left. Put -- before a key that starts with a hyphen
    key: Option<String>,
    /// Give the key its whole burst again, on all replicas
    #[arg(long, requires = "key")]
    reset: bool,
}

pub(super) async fn run(node: &Client, options: RateLimits, json: bool) -> Result<(), Failure> {
    let Some((name, key)) = options.name.as_ref().zip(options.key) else {
        return list(node, options.name, json).await;
    };

    let path = format!("/v1/rate-limits/{}", escaped(name));
    if options.reset {
        let answer = node.post(&format!("{path}/reset"), &json!({ "key": key })).await?;
        return print_object(&answer, json, |_| "the key has its whole burst again".to_owned());
    }
    let answer = node.get(&format!("{path}?key={}", escaped(&key))).await?;
    print_object(&answer, json, describe)
}

async fn list(node: &Client, name: Option<String>, json: bool) -> Result<(), Failure> {
    let mut answer = node.get("/v1/rate-limits").await?;
    if let Some(name) = name {
        keep_named(&mut answer, "limiters", &name)?;
    }

    print_object(&answer, json, |answer| {
        rows((answer, "limiters"), ["NAME", "EXPOSED"], "no rate limiter", |limiter| {
            let exposed = if limiter["exposed"] == true { "yes" } else { "no" };
            [text(&limiter["name"]), exposed.to_owned()]
        })
    })
}

fn describe(status: &Value) -> String {
    let wait = Duration::from_secs(status["retry_after_seconds"].as_u64().unwrap_or_default());
    match status["remaining"].as_u64().unwrap_or_default() {
        0 => format!("limited: the next request is allowed in {}", humantime::format_duration(wait)),
        1 => "1 request remains".to_owned(),
        count => format!("{count} requests remain"),
    }
}
