//! The `large` workload: one real node in its own process, among tens of thousands of peers that this process
//! simulates.
//!
//! With `--real`, the peers are real nodes too, which shows how accurate the simulation is. `--gone` adds
//! members that have left, as days of churn would. The node first gossips those departures, which takes up to
//! 20 minutes.
//!
//! | Result | Meaning |
//! |---|---|
//! | `join_ms` | Time from startup until the node knows all members. |
//! | `cpu_percent`, `kbit_s` | Percentage of one core, and payload sent plus received. Both are measured over `--seconds`, with `--churn` joins or departures per minute. Half of the departures are crashes. |
//! | `exchanges` | Push/pulls that the node started in that period. If there were none, `cpu_percent` and `kbit_s` are too low. With 50,000 members, a push/pull occurs every 360 s. |
//! | `rss_mb` | Peak memory of the node's process at the end of that period. |
//! | `broadcast_ms` | Median time from a peer's broadcast call until the node's application receives the bytes. One broadcast is sent per 40 s of `--seconds`. |
//! | `wrong_after_restart_s` | Time from restarting `--restarts` members (default: a tenth) until the node knows every new instance. `null` if this takes over two minutes. |
//! | `held_for_dead`, `queued`, `dropped` | The peak number of dead members, the peak number of updates queued for gossip, and the drop counters during the restart. |
//! | `restart_cpu_percent`, `restart_kbit_s` | The node's load during the restart. |
//! | `busy_cpu_percent`, `busy_kbit_s`, `busy_broadcast_ms` | The node's load in the following 30 s, while gossip retransmits the restarts, and the broadcast latency afterwards. |
//! | `joins_s`, `seed_rss_mb` | Joins served per second when one member in 50 restarts with the node as its seed, and the node's peak memory afterwards. |
//! | `leave_ms` | Duration of the node's `leave` call. |

use std::time::{Duration, Instant};

use actix::clock::sleep;
use serde_json::{Value, json};

use crate::{Error, Options, TIMEOUT};

mod cast;
mod frames;
mod real;
mod stage;
pub(crate) mod subject;

use subject::{Report, Subject};

/// The name of the workload.
pub(crate) const WORKLOAD: &str = "large";

/// The peers of the measured node, either simulated or real.
trait Peers {
    /// Returns the address of a peer to use as the seed.
    fn seed(&self) -> String;

    /// Makes every peer send the node an encrypted packet, as would happen over several hours. This affects
    /// memory, because the node keeps a replay window per sender.
    async fn greet(&self) -> Result<(), Error> {
        Ok(())
    }

    /// Alternately adds a new member and makes that member leave or crash.
    async fn churn(&self) -> Result<(), Error>;

    /// Crashes `count` members and restarts them immediately.
    async fn restart(&self, count: usize) -> Result<(), Error>;

    /// Returns the time that a broadcast takes to reach the measured node.
    async fn broadcast(&self, subject: &Subject) -> Result<Duration, Error>;

    /// Makes `count` members restart and join through the measured node, and returns the elapsed time.
    /// Returns `None` for real peers, which would compete with the node for CPU.
    async fn join(&self, _count: usize) -> Result<Option<Duration>, Error> {
        Ok(None)
    }
}

/// Returns the median latency of `count` broadcasts, in milliseconds.
async fn broadcast_ms(others: &impl Peers, subject: &Subject, count: usize) -> Result<f64, Error> {
    let mut times = Vec::new();
    for _ in 0..count {
        times.push(others.broadcast(subject).await?);
    }
    times.sort();
    Ok(times[count / 2].as_secs_f64() * 1000.0)
}

/// Returns the CPU usage (percent of one core) and the traffic (kbit/s) between two reports.
fn load(before: &Report, after: &Report, time: Duration) -> (f64, f64) {
    let kbit = (after.bytes - before.bytes) as f64 * 8.0 / 1000.0;
    ((after.cpu - before.cpu).div_duration_f64(time) * 100.0, kbit / time.as_secs_f64())
}

pub(crate) async fn run(options: &Options) -> Result<(bool, Value), Error> {
    if options.is_real {
        return measure(options, &real::Nodes::start(options).await?).await;
    }
    let stage = stage::Simulator::new(options)?;
    tokio::select! {
        failed = stage.play() => failed.map(|never| match never {}),
        measured = measure(options, &stage) => measured,
    }
}

async fn measure(options: &Options, others: &impl Peers) -> Result<(bool, Value), Error> {
    let (subject, join_ms) = Subject::start(&others.seed()).await?;
    others.greet().await?;
    // Wait until the node has finished gossiping the departed members.
    while subject.report().await?.queued > 0 && options.gone > 0 {
        sleep(Duration::from_secs(1)).await;
    }
    let churn = async {
        let Some(pause) = Duration::from_secs(60).checked_div(options.churn) else {
            return std::future::pending().await;
        };
        let mut turns = tokio::time::interval(pause);
        loop {
            turns.tick().await;
            others.churn().await?;
        }
    };
    let phases = async {
        // A join triggers extra push/pulls for a few seconds.
        sleep(25 * options.config.gossip_round()).await;
        let (before, start) = (subject.report().await?, Instant::now());
        sleep(Duration::from_secs(options.seconds)).await;
        let (after, seconds) = (subject.report().await?, start.elapsed());
        let broadcasts = options.seconds.div_ceil(40).max(1) as usize;
        let broadcast = broadcast_ms(others, &subject, broadcasts).await?;

        let calm = subject.report().await?;
        let (count, start) = (options.restarts, Instant::now());
        let (mut held_for_dead, mut queued) = (0, 0);
        let watch = async {
            loop {
                let report = subject.report().await?;
                (held_for_dead, queued) = (held_for_dead.max(report.dead), queued.max(report.queued));
                let is_right = report.restarted >= count && report.dead == 0;
                if is_right || start.elapsed() > TIMEOUT {
                    return Ok::<_, Error>((is_right.then(|| start.elapsed()), report));
                }
                // Poll sparingly, because a report iterates over all members.
                sleep(Duration::from_millis(100).max(start.elapsed() / 20)).await;
            }
        };
        let ((), (wrong, right)) = tokio::try_join!(others.restart(count), watch)?;
        let (restart, pause) =
            (load(&calm, &right, start.elapsed()), Duration::from_secs(options.seconds.min(30)));
        sleep(pause).await;
        let later = subject.report().await?;
        let (busy, mut dropped) = (load(&right, &later, pause), later.dropped);
        if let Some((why, count)) =
            dropped.iter().find(|(why, count)| why.starts_with("stream_") && **count > 0)
        {
            return Err(
                format!("the results would be invalid: the node's drop counter {why} is {count}").into()
            );
        }
        dropped.retain(|why, count| {
            *count -= after.dropped.get(why).unwrap_or(&0);
            *count > 0
        });
        let busy_broadcast = broadcast_ms(others, &subject, broadcasts.min(3)).await?;
        let joiners = options.members.div_ceil(50);
        let joins = others.join(joiners).await?;
        let (seed_kb, usual) = (subject.report().await?.peak_kb, load(&before, &after, seconds));
        let round = |figure: f64| (figure * 1000.0).round() / 1000.0;
        let results = json!({
            "join_ms": round(join_ms),
            "cpu_percent": round(usual.0),
            "rss_mb": round(after.peak_kb as f64 / 1000.0),
            "kbit_s": round(usual.1),
            "exchanges": after.exchanges - before.exchanges,
            "broadcast_ms": round(broadcast),
            "wrong_after_restart_s": wrong.map(|time| round(time.as_secs_f64())),
            "held_for_dead": held_for_dead,
            "queued": queued,
            "dropped": dropped,
            "restart_cpu_percent": round(restart.0),
            "restart_kbit_s": round(restart.1),
            "busy_cpu_percent": round(busy.0),
            "busy_kbit_s": round(busy.1),
            "busy_broadcast_ms": round(busy_broadcast),
            "joins_s": joins.map(|time| (joiners as f64 / time.as_secs_f64()).round()),
            "seed_rss_mb": joins.map(|_| round(seed_kb as f64 / 1000.0)),
            "leave_ms": round(subject.leave().await?),
        });
        Ok((wrong.is_some(), results))
    };
    tokio::select! {
        failed = churn => failed,
        measured = phases => measured,
    }
}
