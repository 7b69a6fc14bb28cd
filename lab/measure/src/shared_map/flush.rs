//! Read-your-writes across three processes: the latency of `flush`, and lookups that miss after it.
//!
//! Lookups travel through pipes, because a request on the writer's link would queue behind the write.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use actix_memberlist::{Cluster, MapOptions, SharedMap, Until};
use serde_json::{Value, json};

use super::{NAME, start_node};
use crate::{Error, Options, TIMEOUT, millis};

/// The workload name for the two child processes.
pub(crate) const HOLDER_WORKLOAD: &str = "map_holder";

const PROCESSES: usize = 3;

async fn open(node: &Cluster) -> Result<SharedMap<u64, String>, Error> {
    assert!(node.ready(Until::Members(PROCESSES), TIMEOUT).await?.is_met());
    Ok(node.shared_map_with(NAME, MapOptions::new().ttl(Duration::from_secs(1800))).await?)
}

/// A child process that holds the map. The process exits when its standard input is closed.
struct Holder {
    process: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Holder {
    fn start(seed: &str) -> Result<Self, Error> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(std::env::args_os().skip(1)).args(["--workload", HOLDER_WORKLOAD]);
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let (mut input, output) = process.stdin.take().zip(process.stdout.take()).ok_or("no pipes")?;
        writeln!(input, "{seed}")?;
        Ok(Self { process, input, output: BufReader::new(output) })
    }

    fn has(&mut self, key: u64) -> Result<bool, Error> {
        self.input.write_all(format!("{key}\n").as_bytes())?;
        let mut line = String::new();
        self.output.read_line(&mut line)?;
        Ok(line.trim().parse().map_err(|_| "a holder process exited unexpectedly")?)
    }

    fn stop(mut self) -> Result<(), Error> {
        drop(self.input);
        self.process.wait()?;
        Ok(())
    }
}

/// Reads the seed from the first line of standard input, then looks up one key per line.
pub(crate) async fn hold(options: &Options) -> Result<(), Error> {
    let mut lines = std::io::stdin().lines();
    let seed = lines.next().ok_or("the seed is missing")??;
    let node = start_node(options, &format!("holder-{}", std::process::id()), &seed).await?;
    let map = open(&node).await?;
    for line in lines {
        println!("{}", map.contains_key(&line?.parse::<u64>()?));
    }
    node.shutdown().await;
    Ok(())
}

pub(super) async fn run(options: &Options) -> Result<(bool, Value), Error> {
    let node = start_node(options, "writer", "").await?;
    let seed = node.view().local().addr.to_string();
    let mut holders = [Holder::start(&seed)?, Holder::start(&seed)?];
    let map = open(&node).await?;
    // A holder answers once it has opened the map.
    holders.iter_mut().try_for_each(|holder| holder.has(0).map(drop))?;

    let tries = options.count.max(1);
    let (mut latencies, mut incomplete, mut misses, mut misses_without_flush) = (Vec::new(), 0, 0, 0);
    for key in 0..tries {
        map.insert(key, format!("{key:0200}"))?;
        let began = Instant::now();
        let report = map.flush(TIMEOUT).await;
        latencies.push(began.elapsed());
        incomplete += u64::from(!report.is_complete() || report.confirmed.len() != holders.len());
        misses += u64::from(!holders[key as usize % holders.len()].has(key)?);
    }
    for key in tries..2 * tries {
        map.insert(key, format!("{key:0200}"))?;
        misses_without_flush += u64::from(!holders[key as usize % holders.len()].has(key)?);
        map.flush(TIMEOUT).await;
    }
    holders.into_iter().try_for_each(Holder::stop)?;

    latencies.sort();
    let percentile = |percent: usize| millis(latencies[(latencies.len() - 1) * percent / 100]);
    let results = json!({
        "nodes": PROCESSES, "tries": tries, "misses": misses, "incomplete": incomplete,
        "p50_ms": percentile(50), "p99_ms": percentile(99), "max_ms": percentile(100),
        "misses_without_flush": misses_without_flush,
    });
    Ok((misses == 0 && incomplete == 0, results))
}
