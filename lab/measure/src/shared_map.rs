//! The cost of a shared map: of filling it, of reading it, of a single write, and of a newcomer.

use std::time::Instant;

use actix_memberlist::{Cluster, Config, SharedMap, Until};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::{Error, Options, PATIENCE, millis, round, rss_kb};

pub(crate) const WORKLOAD: &str = "map";

/// The bytes that count for an entry.
const ENTRY: usize = 66;

type Map = SharedMap<String, String>;

/// Starts a node with a thread of its own, as a program has it, and opens the map.
async fn start(options: &Options, others: &[(Cluster, Map)]) -> Result<(Cluster, Map), Error> {
    let max_shared_state = options.config.max_shared_state.max((options.entries + 1) * ENTRY);
    let config = Config { max_shared_state, ..options.config.clone() };
    let builder = Cluster::builder(format!("node-{}", others.len())).config(config).bind_addr("127.0.0.1:0");
    let seed = others.first().map(|(node, _)| node.view().local().addr.to_string());
    let node = options.access.grant(builder).seeds(seed.unwrap_or_default()).start().await?;
    let map = node.shared_map("sessions").await?;
    Ok((node, map))
}

/// Waits until all maps have so many entries.
async fn until(nodes: &[(Cluster, Map)], entries: usize) -> Result<(), Error> {
    for (_, map) in nodes {
        let mut watcher = map.watch();
        while map.len() != entries {
            timeout(PATIENCE, watcher.changed()).await??;
        }
    }
    Ok(())
}

pub(crate) async fn run(options: &Options) -> Result<(bool, Value), Error> {
    let (count, entries, mut nodes) = (options.nodes, options.entries.max(1), Vec::new());
    for _ in 0..count {
        nodes.push(start(options, &nodes).await?);
    }
    for (node, _) in &nodes {
        node.ready(Until::Members(count), PATIENCE).await?;
    }
    let key = |i: usize| format!("session-{:08}", i * 7919 % entries);

    let (rss, began) = (rss_kb(), Instant::now());
    (0..entries).try_for_each(|i| nodes[i % count].1.insert(key(i), format!("{i:032}")))?;
    until(&nodes, entries).await?;
    let everywhere = began.elapsed();
    let memory = rss_kb().saturating_sub(rss) * 1024 / (entries * count) as u64;

    let began = Instant::now();
    let ok = (0..entries).all(|i| nodes[0].1.get(&key(i)).is_some());
    let get = round(began.elapsed().as_nanos() as f64 / entries as f64);

    let began = Instant::now();
    nodes.push(start(options, &nodes).await?);
    until(&nodes, entries).await?;
    let newcomer = began.elapsed();

    // A write that follows others waits for the next round.
    tokio::time::sleep(5 * options.config.gossip_interval).await;
    let began = Instant::now();
    nodes[0].1.remove(&key(0))?;
    until(&nodes, entries - 1).await?;
    Ok((
        ok,
        json!({
            "entries": entries, "everywhere_ms": millis(everywhere), "get_ns": get,
            "newcomer_ms": millis(newcomer), "one_write_ms": millis(began.elapsed()), "memory_per_entry": memory,
        }),
    ))
}
