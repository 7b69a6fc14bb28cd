//! The `rate-limits` command, which lists the rate limiters, and shows or resets the allowance of a key.

use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};

use super::data::{format_listing, retain_named};
use super::percent_encode;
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

pub(super) async fn run(node: &Client, options: RateLimits, is_json: bool) -> Result<(), Failure> {
    match (options.name, options.key) {
        (Some(name), Some(key)) if options.reset => reset(node, &name, &key, is_json).await,
        (Some(name), Some(key)) => show_allowance(node, &name, &key, is_json).await,
        (name, _) => list(node, name, is_json).await,
    }
}

async fn reset(node: &Client, name: &str, key: &str, is_json: bool) -> Result<(), Failure> {
    let path = format!("/v1/rate-limits/{}/reset", percent_encode(name));
    let response = node.post(&path, &json!({ "key": key })).await?;
    print_object(&response, is_json, |_| "the key has its whole burst again".to_owned())
}

async fn show_allowance(node: &Client, name: &str, key: &str, is_json: bool) -> Result<(), Failure> {
    let path = format!("/v1/rate-limits/{}?key={}", percent_encode(name), percent_encode(key));
    let response = node.get(&path).await?;
    print_object(&response, is_json, describe_allowance)
}

async fn list(node: &Client, name: Option<String>, is_json: bool) -> Result<(), Failure> {
    let mut response = node.get("/v1/rate-limits").await?;
    if let Some(name) = name {
        retain_named(&mut response, "limiters", &name)?;
    }

    print_object(&response, is_json, |response| {
        format_listing(response, "limiters", ["NAME", "EXPOSED"], limiter_row, "no rate limiter")
    })
}

fn limiter_row(limiter: &Value) -> [String; 2] {
    let exposed = if limiter["exposed"] == true { "yes" } else { "no" };
    [text(&limiter["name"]), exposed.to_owned()]
}

fn describe_allowance(status: &Value) -> String {
    let wait = Duration::from_secs(status["retry_after_seconds"].as_u64().unwrap_or_default());
    match status["remaining"].as_u64().unwrap_or_default() {
        0 => format!("limited: the next request is allowed in {}", humantime::format_duration(wait)),
        1 => "1 request remains".to_owned(),
        count => format!("{count} requests remain"),
    }
}
