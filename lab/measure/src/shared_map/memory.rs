//! The resident memory of shared maps: at a full budget, and under a stream of short-lived keys.

use std::time::{Duration, Instant};

use actix_memberlist::{Cluster, MapOptions, ShareError, SharedMap};
use bytes::Bytes;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{NAME, start_cluster};
use crate::{Error, Options, TIMEOUT, memory_kb, round, rss_kb};

const BUDGET: usize = 64 << 20;

const CASES: [&str; 6] = ["tiny", "typical", "large", "tombstones", "ttl", "churn"];

type Map = SharedMap<Bytes, Bytes>;

async fn open(nodes: &[Cluster], options: MapOptions) -> Result<Vec<Map>, Error> {
    let mut maps = Vec::new();
    for node in nodes {
        maps.push(node.shared_map_with(NAME, options.clone()).await?);
    }
    Ok(maps)
}

/// Returns a key of `len` bytes. Consecutive numbers produce scattered keys.
fn key(number: usize, len: usize) -> Bytes {
    let mut key = (number as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes().to_vec();
    key.resize(len, 0);
    key.into()
}

/// Returns whether a write fitted into the budget.
fn fits(written: Result<(), ShareError>) -> Result<bool, ShareError> {
    match written {
        Err(ShareError::Full { .. }) => Ok(false),
        written => written.map(|()| true),
    }
}

/// Writes from all nodes in turn until the budget is full. Reports the process's peak memory per node.
pub(super) async fn at_full_budget(options: &Options) -> Result<(bool, Value), Error> {
    const TTL: Duration = Duration::from_secs(4);
    let case = &*options.case;
    let (key_len, value_len) = match case {
        "tiny" => (8, 0),
        "large" => (36, 20_000),
        _ if CASES.contains(&case) => (36, 200),
        _ => return Err(format!("unknown case {case:?}; expected one of {CASES:?}").into()),
    };
    let nodes = start_cluster(options).await?;
    let budget = MapOptions::new().max_bytes(BUDGET);
    let maps = open(&nodes, if case == "ttl" { budget.ttl(TTL) } else { budget }).await?;
    let rng = &mut Xoshiro256PlusPlus::seed_from_u64(1);
    let random: Bytes = (0..2 * value_len).map(|_| rng.random::<u8>()).collect();
    let write = |number: usize, value_len: usize| {
        let (map, key) = (&maps[number % maps.len()], key(number, key_len));
        fits(if case == "tombstones" {
            map.insert(key.clone(), random.slice(..value_len)).and_then(|()| map.remove(&key))
        } else {
            map.insert(key, random.slice(..value_len))
        })
    };

    let (rss, began, mut keys) = (rss_kb(), Instant::now(), 0);
    while write(keys, value_len)? {
        keys += 1;
    }
    if case == "churn" {
        // Values of changing sizes fragment the heap.
        for _ in 0..10 * keys {
            write(rng.random_range(0..keys), rng.random_range(0..2 * value_len))?;
        }
    }
    while case == "ttl" && began.elapsed() < 5 * TTL {
        keys += 1;
        if !write(keys, value_len)? {
            sleep(Duration::from_millis(1)).await;
        }
    }
    for map in &maps {
        map.flush(TIMEOUT).await;
    }

    let of_budget = |bytes: u64| round(bytes as f64 / (nodes.len() * BUDGET) as f64);
    let peak = of_budget(memory_kb("VmHWM:").saturating_sub(rss) * 1024);
    let estimate = of_budget(nodes.iter().map(|node| node.metrics().maps[NAME].bytes).sum());
    let results = json!({
        "case": case, "entries": maps[0].len(), "estimate_of_budget": estimate, "peak_rss_of_budget": peak,
    });
    Ok((peak <= 1.5, results))
}

/// Inserts `--count` keys with a short TTL from one node, waiting whenever 1,000 keys are live. Reports the
/// process's memory after each tenth of the keys.
pub(super) async fn with_short_lived_keys(options: &Options) -> Result<(bool, Value), Error> {
    const ALIVE: usize = 1_000;
    let nodes = start_cluster(options).await?;
    let maps = open(&nodes, MapOptions::new().ttl(Duration::from_millis(10)).max_bytes(1 << 20)).await?;
    let (value, began) = (Bytes::from(vec![0; 200]), Instant::now());
    let (mut rss, mut samples, mut alive_at_peer) = (Vec::new(), 0_usize, 0);
    let tenth = usize::try_from(options.count.div_ceil(10))?;
    for part in 0..10 {
        for number in part * tenth..(part + 1) * tenth {
            while maps[0].len() >= ALIVE {
                sleep(Duration::from_millis(1)).await;
                samples += 1;
                alive_at_peer += maps[1].len();
            }
            maps[0].insert(key(number, 36), value.clone())?;
        }
        rss.push(rss_kb());
    }
    let is_constant = rss.iter().all(|kb| *kb <= rss[0] + rss[0] / 5);
    let results = json!({
        "keys": 10 * tenth, "seconds": round(began.elapsed().as_secs_f64()),
        "mean_alive_at_peer": alive_at_peer / samples.max(1), "rss_kb": rss,
    });
    Ok((is_constant, results))
}
