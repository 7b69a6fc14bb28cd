//! The workload `large`: one real node, in a process of its own, among tens of thousands that this process plays.
//! With `--real` the others are real nodes too, which shows how true the play is. `--gone` adds members that
//! have left, as days of churn do; the node gossips that first, for up to a quarter of an hour.
//!
//! | figure | |
//! |---|---|
//! | `join_ms` | from its start until it knows all members |
//! | `cpu_percent`, `kbit_s` | of one core; payload in and out together. Both over `--seconds`, with `--churn` members that join or go in a minute. Of those that go, half crash |
//! | `exchanges` | the push/pulls that it has begun in that time. Without one the two figures are too low: with 50,000 members that takes 360 s |
//! | `rss_mb` | the most memory that its process has had by then |
//! | `broadcast_ms` | from a member's call until its program has the bytes; the median of one for each 40 of `--seconds` |
//! | `wrong_after_restart_s` | from the restart of `--restarts` members, by default a tenth, until it knows each new instance; `null` after two minutes |
//! | `held_for_dead`, `queued`, `dropped` | in that time: the most dead members, the most updates that wait for gossip, and what it has dropped |
//! | `restart_cpu_percent`, `restart_kbit_s` | its load in that time |
//! | `busy_cpu_percent`, `busy_kbit_s`, `busy_broadcast_ms` | its load in the next half minute, while gossip repeats the restarts, and a broadcast then |
//! | `joins_s`, `seed_rss_mb` | the joins that it answers in a second when one member in 50 restarts with it as the seed, and its most memory by then |
//! | `leave_ms` | the length of its `leave` |

use std::time::{Duration, Instant};

use actix::clock::sleep;
use serde_json::{Value, json};

use crate::{Error, Options, PATIENCE};

mod cast;
mod frames;
mod real;
mod stage;
pub(crate) mod subject;

use subject::{Report, Subject};

/// The name of the workload.
pub(crate) const WORKLOAD: &str = "large";

/// The members around the node that is measured.
trait Others {
    /// The address of one of them.
    fn seed(&self) -> String;

    /// Lets each send the subject an encrypted packet, as in some hours: it keeps a replay window for each sender.
    async fn greet(&self) -> Result<(), Error> {
        Ok(())
    }

    /// Lets a new member join, or the latest of those leave or crash, in turns.
    async fn churn(&self) -> Result<(), Error>;

    /// Ends that many members without a word, and starts them again at once.
    async fn restart(&self, count: usize) -> Result<(), Error>;

    /// The time that a broadcast takes to the subject.
    async fn broadcast(&self, subject: &Subject) -> Result<Duration, Error>;

    /// Lets that many members restart and join through the subject, and returns the time of that. Real nodes would
    /// take the processor from it.
    async fn join(&self, _count: usize) -> Result<Option<Duration>, Error> {
        Ok(None)
    }
}

/// The median milliseconds of some broadcasts.
async fn broadcast_ms(others: &impl Others, subject: &Subject, count: usize) -> Result<f64, Error> {
    let mut times = Vec::new();
    for _ in 0..count {
        times.push(others.broadcast(subject).await?);
    }
    times.sort();
    Ok(times[count / 2].as_secs_f64() * 1000.0)
}

/// The percent of a core and the kbit/s between two reports.
fn load(before: &Report, after: &Report, time: Duration) -> (f64, f64) {
    let kbit = (after.bytes - before.bytes) as f64 * 8.0 / 1000.0;
    ((after.cpu - before.cpu).div_duration_f64(time) * 100.0, kbit / time.as_secs_f64())
}

pub(crate) async fn run(options: &Options) -> Result<(bool, Value), Error> {
    if options.is_real {
        return measure(options, &real::Nodes::start(options).await?).await;
    }
    let stage = stage::Stage::new(options)?;
    tokio::select! {
        failed = stage.play() => failed.map(|never| match never {}),
        measured = measure(options, &stage) => measured,
    }
}

async fn measure(options: &Options, others: &impl Others) -> Result<(bool, Value), Error> {
    let (subject, join_ms) = Subject::start(&others.seed()).await?;
    others.greet().await?;
    // It gossips who has left.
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
        // Push/pulls follow a join for some seconds.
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
                if is_right || start.elapsed() > PATIENCE {
                    return Ok::<_, Error>((is_right.then(|| start.elapsed()), report));
                }
                // A report walks all members.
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
            return Err(format!("the figures would be wrong: the node counts {count} of {why}").into());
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
        let figures = json!({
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
        Ok((wrong.is_some(), figures))
    };
    tokio::select! {
        failed = churn => failed,
        measured = phases => measured,
    }
}
