//! Counts the unrelated requests that fail during a bulk transfer at full speed.

use std::time::{Duration, Instant};

use actix::{Arbiter, Message};
use actix_memberlist::{PeerMessage, handler_fn};
use bytes::Bytes;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::sleep;

use super::Bench;
use crate::{Error, Options, millis, print};

const REQUESTS: u32 = 300;

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Chunk(Bytes);

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Unrelated(Bytes);

pub(super) async fn run(options: &Options) -> Result<bool, Error> {
    let mut all_ok = true;
    for (is_slow, size) in [(false, 16), (false, 16 << 10), (true, 16), (true, 16 << 10)] {
        for call in ["send_wait", "ask_wait"] {
            let (failed, slowest) = transfer(options, is_slow, size, call == "ask_wait").await?;
            let head = json!({ "workload": "bulk", "call": call, "slow_handler": is_slow, "size": size });
            let results = json!({ "failed": failed, "of": REQUESTS, "slowest_ms": millis(slowest) });
            all_ok &= print(head, (failed == 0, results));
        }
    }
    Ok(all_ok)
}

/// Sends chunks to two peers, and a request of 20 kB to one of them every 10 ms. Returns the number of failed requests,
/// and the longest duration of a request.
async fn transfer(
    options: &Options,
    is_slow: bool,
    size: usize,
    asks: bool,
) -> Result<(usize, Duration), Error> {
    let (bench, producer) = (Bench::start(options, false).await?, Arbiter::new());
    for node in &bench.nodes {
        node.serve(handler_fn(async |_: Unrelated| ()))?.detach();
        let handler = handler_fn(async move |_: Chunk| {
            if is_slow {
                sleep(Duration::from_millis(5)).await;
            }
        });
        node.serve(handler)?.detach();
    }
    let peers = bench.nodes[0].peers();
    for peer in peers.clone() {
        let chunk = Chunk(vec![0; size].into());
        producer.spawn(async move {
            while asks && let Ok(response) = peer.ask_wait(&chunk, Duration::from_secs(60)).await {
                actix::spawn(response);
                tokio::task::coop::consume_budget().await;
            }
            while !asks && peer.send_wait(&chunk).await.is_ok() {
                tokio::task::coop::consume_budget().await;
            }
        });
    }
    sleep(Duration::from_secs(1)).await;
    let request = Unrelated(vec![0; 20_000].into());
    let results = join_all((0..REQUESTS).map(async |number| {
        sleep(Duration::from_millis(10) * number).await;
        let began = Instant::now();
        (peers[0].ask(&request, Duration::from_secs(1)).await, began.elapsed())
    }))
    .await;
    producer.stop();
    for node in &bench.nodes {
        node.shutdown().await;
    }
    let slowest = results.iter().map(|(_, duration)| *duration).max().unwrap_or_default();
    Ok((results.iter().filter(|(result, _)| result.is_err()).count(), slowest))
}
