//! The same application work on this library and on Redis, with and without encryption.
//!
//! In each round, the two systems run one after the other with new server processes, so that a change in the
//! machine's speed affects both. This process is the client.

use std::process::Stdio;
use std::time::Instant;

use futures_util::future::try_join_all;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::{Error, Options, TIMEOUT, print, round};

mod library;
mod redis;

pub(crate) use self::redis::start_plain_server as start_redis_server;

pub(crate) const WORKLOAD: &str = "redis";

/// The workload names for the child processes.
pub(crate) const CHILD_WORKLOADS: [&str; 2] = [library::SERVER_WORKLOAD, redis::SUBSCRIBER_WORKLOAD];

/// The maximum size of a value, in bytes, with which all keys fit into a shared map's default budget.
pub(crate) const MAX_SIZE: usize = 4096;

/// The number of calls that are awaited concurrently.
const CONCURRENT_CALLS: u64 = 64;

/// The number of calls from which a latency is calculated, unless `--count` is lower.
const SEQUENTIAL_CALLS: u64 = 5_000;

const KEYS: usize = 1_000;

/// The names of the values in [`Figures`].
const FIGURES: [&str; 4] = ["increments_per_s", "increment_p50_us", "events_per_s", "writes_per_s"];

/// The results of one system in one round.
type Figures = [f64; FIGURES.len()];

/// The operations that both systems provide.
trait System {
    /// Increments a counter in another process.
    async fn increment(&self, key: &str) -> Result<(), Error>;

    /// Publishes an event, and waits for the acknowledgement.
    async fn publish(&self, event: &str) -> Result<(), Error>;

    /// Waits until the subscriber in another process has received `count` events.
    async fn received(&self, count: u64) -> Result<(), Error>;

    /// Stores a value that other processes can read.
    async fn write(&self, key: &str, value: &str) -> Result<(), Error>;
}

pub(crate) async fn run(options: &Options) -> Result<(), Error> {
    match &*options.workload {
        library::SERVER_WORKLOAD => library::serve(options).await,
        redis::SUBSCRIBER_WORKLOAD => redis::subscribe().await,
        _ => run_rounds(options).await,
    }
}

/// Prints one line for each figure, first without encryption and then with it.
async fn run_rounds(options: &Options) -> Result<(), Error> {
    for is_encrypted in [false, true] {
        let (mut ours, mut theirs) = (Vec::new(), Vec::new());
        for _ in 0..options.rounds {
            let system = redis::Redis::start(is_encrypted).await?;
            theirs.push(measure(&system, options).await?);
            system.stop().await?;

            let system = library::Library::start(is_encrypted).await?;
            ours.push(measure(&system, options).await?);
            system.stop().await?;
        }
        for (index, figure) in FIGURES.iter().enumerate() {
            let head = json!({ "workload": WORKLOAD, "encrypted": is_encrypted, "figure": figure });
            print(head, (true, compare(&ours, &theirs, index)));
        }
    }
    Ok(())
}

/// Returns the medians of one figure, and the median and range of the ratios within a round.
pub(crate) fn compare<const N: usize>(ours: &[[f64; N]], theirs: &[[f64; N]], index: usize) -> Value {
    let median_of =
        |rounds: &[[f64; N]]| median(&mut rounds.iter().map(|all| all[index]).collect::<Vec<_>>());
    let mut ratios: Vec<_> =
        ours.iter().zip(theirs).map(|(ours, theirs)| ours[index] / theirs[index]).collect();
    let ratio = median(&mut ratios);
    json!({
        "ours": round(median_of(ours)), "redis": round(median_of(theirs)), "ratio": round(ratio),
        "min_ratio": ratios.first().copied().map(round), "max_ratio": ratios.last().copied().map(round),
    })
}

/// Sorts `values`, which must not be empty, and returns their median.
pub(crate) fn median(values: &mut [f64]) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

async fn measure(system: &impl System, options: &Options) -> Result<Figures, Error> {
    let keys: Vec<_> = (0..KEYS).map(|number| format!("user-{number:010}")).collect();
    let key = |call: u64| &keys[call as usize % KEYS];
    let (count, value) = (options.count, "x".repeat(options.size));
    let increment = async |call| system.increment(key(call)).await;

    // The first calls create the counters.
    median_latency(count.min(SEQUENTIAL_CALLS), increment).await?;
    let latency = median_latency(count.min(SEQUENTIAL_CALLS), increment).await?;
    let increments = rate(count, concurrently(count, increment)).await?;
    let events = rate(count, async {
        concurrently(count, async |_| system.publish(&value).await).await?;
        timeout(TIMEOUT, system.received(count)).await.map_err(|_| "the subscriber has missed events")?
    })
    .await?;
    let writes = rate(count, concurrently(count, async |call| system.write(key(call), &value).await)).await?;
    Ok([increments, latency, events, writes])
}

/// Makes one call at a time, and returns the median duration in microseconds.
pub(crate) async fn median_latency(
    count: u64,
    call: impl AsyncFn(u64) -> Result<(), Error>,
) -> Result<f64, Error> {
    let mut durations = Vec::new();
    for number in 0..count {
        let start = Instant::now();
        call(number).await?;
        durations.push(start.elapsed().as_secs_f64() * 1e6);
    }
    Ok(median(&mut durations))
}

pub(crate) async fn concurrently(
    count: u64,
    call: impl AsyncFn(u64) -> Result<(), Error>,
) -> Result<(), Error> {
    let caller = async |first| {
        for number in (first..count).step_by(CONCURRENT_CALLS as usize) {
            call(number).await?;
        }
        Ok(())
    };
    try_join_all((0..CONCURRENT_CALLS).map(&caller)).await.map(drop)
}

/// Returns the calls per second of `work`, which makes `count` calls.
pub(crate) async fn rate(count: u64, work: impl Future<Output = Result<(), Error>>) -> Result<f64, Error> {
    let start = Instant::now();
    work.await?;
    Ok(count as f64 / start.elapsed().as_secs_f64())
}

/// Starts this program with another workload, and returns the process and the first line that it prints. The
/// process exits when its standard input is closed.
pub(crate) async fn start_child(
    workload: &str,
    configure: impl FnOnce(&mut Command),
) -> Result<(Child, String), Error> {
    let mut command = Command::new(std::env::current_exe()?);
    configure(command.args(["--workload", workload]));
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
    let output = child.stdout.take().ok_or("the child process has no standard output")?;
    let line = timeout(TIMEOUT, BufReader::new(output).lines().next_line()).await??;
    Ok((child, line.ok_or_else(|| format!("the process for {workload} failed to start"))?))
}
