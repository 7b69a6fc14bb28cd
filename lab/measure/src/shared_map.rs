//! Benchmarks of shared maps: scaling with the number of entries, memory, and `flush`.

use std::time::Instant;

use actix_memberlist::{Cluster, MapOptions, SharedMap, Until};
use cpu_time::ProcessTime;
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::{Error, Options, TIMEOUT, millis, round, rss_kb};

pub(crate) mod flush;
mod memory;

pub(crate) const WORKLOADS: [&str; 4] = ["map", "map_memory", "map_ttl", "map_flush"];

const NAME: &str = "sessions";

type Map = SharedMap<String, String>;

fn unlimited() -> MapOptions {
    MapOptions::new().max_bytes(usize::MAX)
}

pub(crate) async fn run(options: &Options) -> Result<(bool, Value), Error> {
    match &*options.workload {
        "map_memory" => memory::at_full_budget(options).await,
        "map_ttl" => memory::with_short_lived_keys(options).await,
        "map_flush" => flush::run(options).await,
        _ => scaling(options).await,
    }
}

/// Starts a node on its own thread, as in an application.
async fn start_node(options: &Options, name: &str, seed: &str) -> Result<Cluster, Error> {
    let builder = Cluster::builder(name).config(options.config.clone()).bind_addr("127.0.0.1:0");
    Ok(options.access.apply_credentials(builder).seeds(seed.to_owned()).start().await?)
}

async fn start_next(options: &Options, nodes: &[Cluster]) -> Result<Cluster, Error> {
    let seed = nodes.first().map(|node| node.view().local().addr.to_string());
    start_node(options, &format!("node-{}", nodes.len()), &seed.unwrap_or_default()).await
}

async fn start_cluster(options: &Options) -> Result<Vec<Cluster>, Error> {
    let mut nodes = Vec::new();
    for _ in 0..options.nodes {
        nodes.push(start_next(options, &nodes).await?);
    }
    for node in &nodes {
        assert!(node.ready(Until::Members(options.nodes), TIMEOUT).await?.is_met());
    }
    Ok(nodes)
}

/// Waits until every map has exactly `entries` entries.
async fn until(maps: &[Map], entries: usize) -> Result<(), Error> {
    for map in maps {
        let mut watcher = map.watch();
        while map.len() != entries {
            timeout(TIMEOUT, watcher.changed()).await??;
        }
    }
    Ok(())
}

/// Measures filling a map, reading it, filling a joining node, and a single write.
async fn scaling(options: &Options) -> Result<(bool, Value), Error> {
    let (count, entries) = (options.nodes, options.entries.max(1));
    let (nodes, mut maps) = (start_cluster(options).await?, Vec::<Map>::new());
    for node in &nodes {
        maps.push(node.shared_map_with(NAME, unlimited()).await?);
    }
    let key = |i: usize| format!("session-{:08}", i * 7919 % entries);

    let (rss, began, cpu) = (rss_kb(), Instant::now(), ProcessTime::now());
    (0..entries).try_for_each(|i| maps[i % count].insert(key(i), format!("{i:032}")))?;
    until(&maps, entries).await?;
    let (everywhere, cpu) = (began.elapsed(), cpu.elapsed());
    let memory = rss_kb().saturating_sub(rss) * 1024 / (entries * count) as u64;

    let began = Instant::now();
    let ok = (0..entries).all(|i| maps[0].get(&key(i)).is_some());
    let get = round(began.elapsed().as_nanos() as f64 / entries as f64);

    let began = Instant::now();
    let joining = start_next(options, &nodes).await?;
    maps.push(joining.shared_map_with(NAME, unlimited()).await?);
    until(&maps, entries).await?;
    let newcomer = began.elapsed();

    // Wait for gossip to go idle, because a write that follows other writes is delayed until the next round.
    tokio::time::sleep(5 * options.config.gossip_interval).await;
    let began = Instant::now();
    maps[0].remove(&key(0))?;
    until(&maps, entries - 1).await?;
    Ok((
        ok,
        json!({
            "entries": entries, "everywhere_ms": millis(everywhere), "everywhere_cpu_ms": millis(cpu), "get_ns": get,
            "newcomer_ms": millis(newcomer), "one_write_ms": millis(began.elapsed()), "memory_per_entry": memory,
        }),
    ))
}
