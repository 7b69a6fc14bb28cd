//! Benchmarks commit throughput and latency, alternating between cluster links and HTTP, and measures
//! failover time. The three voters are separate processes on loopback, and this process is their client.
//!
//! ```text
//! cargo bench -p actix-memberlist-raft -- --seconds 5 --turns 5 --failovers 10
//! ```
//!
//! Both transports use the same openraft version, settings, storage and encoding. The files are in the
//! temporary directory, so `TMPDIR=/dev/shm` removes the disk from the comparison.

use std::time::{Duration, Instant};

use actix_memberlist_raft::RowChange;
use bytes::Bytes;
use futures_util::future::try_join_all;
use lexopt::prelude::*;
use memberlist_tests::directory::Directory;
use serde_json::json;

mod http;
mod links;
mod process;

type Error = Box<dyn std::error::Error>;

/// The names of the voters.
const VOTERS: [&str; 3] = ["a", "b", "c"];

/// The numbers of concurrent writers to benchmark. Each writer has one write in flight.
const WRITERS: [usize; 3] = [1, 16, 256];

/// The value of each write.
const VALUE: Bytes = Bytes::from_static(&[7; 100]);

/// One writer's connection to the leader.
trait Writer {
    /// Commits a compare-and-swap.
    async fn swap(&mut self, command: RowChange) -> Result<Option<bool>, Error>;
}

/// Runs all writers for `time`, and prints the results.
async fn measure(network: &str, writers: Vec<impl Writer>, time: Duration) -> Result<(), Error> {
    let (count, start) = (writers.len(), Instant::now());
    let writes = writers.into_iter().enumerate().map(async |(key, mut writer)| {
        let mut latencies = Vec::new();
        while start.elapsed() < time {
            let begin = Instant::now();
            if writer.swap(RowChange::CompareAndSwap(key.to_string(), latencies.len() as u64, VALUE)).await?
                != Some(true)
            {
                return Err(Error::from("a write was lost or applied twice"));
            }
            latencies.push(begin.elapsed());
        }
        Ok(latencies)
    });
    let mut latencies = try_join_all(writes).await?.concat();
    let rate = (latencies.len() as f64 / start.elapsed().as_secs_f64()).round();
    latencies.sort();
    let ms = |share: usize| latencies[latencies.len() * share / 100].as_micros() as f64 / 1000.0;
    println!(
        "{}",
        json!({ "network": network, "writers": count, "commits_s": rate, "p50_ms": ms(50), "p99_ms": ms(99) })
    );
    Ok(())
}

#[actix::main]
async fn main() -> Result<(), Error> {
    let (mut seconds, mut turns, mut failovers) = (5, 3, 5);
    let mut args = lexopt::Parser::from_env();
    while let Some(arg) = args.next()? {
        match arg {
            Long("seconds") => seconds = args.value()?.parse::<std::num::NonZeroU64>()?.get(),
            Long("turns") => turns = args.value()?.parse()?,
            Long("failovers") => failovers = args.value()?.parse()?,
            Long("links-voter") => return links::voter(&args.value()?.string()?, args.value()?.into()).await,
            Long("http-voter") => return http::voter(&args.value()?.string()?, args.value()?.into()).await,
            // Cargo passes this flag.
            Long("bench") => {}
            _ => return Err(arg.unexpected().into()),
        }
    }
    let time = Duration::from_secs(seconds);
    for _ in 0..turns {
        for count in WRITERS {
            let directory = Directory::new();
            let group = links::Group::start(&directory).await?;
            measure("links", vec![group.register.clone(); count], time).await?;
            group.end().await;
            let directory = Directory::new();
            let group = http::Group::start(&directory).await?;
            measure("http", (0..count).map(|_| group.writer()).collect(), time).await?;
        }
    }
    #[cfg(unix)]
    for _ in 0..failovers {
        for signal in [nix::sys::signal::SIGKILL, nix::sys::signal::SIGSTOP] {
            let directory = Directory::new();
            let group = links::Group::start(&directory).await?;
            let gap = group.failover(signal).await?;
            println!("{}", json!({ "failover": signal.as_str(), "ms": gap.as_millis() }));
            group.end().await;
        }
    }
    Ok(())
}
