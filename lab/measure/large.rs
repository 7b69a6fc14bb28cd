//! The workload `large`: one real node, in a process of its own, among tens of thousands that this process plays.
//! With `--real` the others are real nodes too, which shows how true the play is.
//!
//! | figure | |
//! |---|---|
//! | `join_ms` | from its start until it knows all members |
//! | `cpu_percent`, `kbit_s` | of one core; payload in and out together. Both over `--seconds`, with `--churn` members that join or leave in a minute |
//! | `exchanges` | of full states, which it has begun in that time. Without one the two figures are too low: with 50,000 members that takes 360 s |
//! | `rss_mb` | the most memory that its process has had by then |
//! | `broadcast_ms` | from a member's call until its program has the bytes |
//! | `wrong_after_restart_s` | from the restart of a tenth of the members until it knows each new instance; `null` after two minutes |
//! | `held_for_dead`, `queued`, `dropped` | in that time: the most dead members, the most updates that wait for gossip, and what it has dropped |
//! | `leave_ms` | the length of its `leave` |

use std::time::{Duration, Instant};

use actix::clock::sleep;
use serde_json::{Value, json};

use crate::{Error, Options, PATIENCE};

mod cast;
mod real;
mod stage;
pub(crate) mod subject;

use subject::Subject;

/// The name of the workload.
pub(crate) const WORKLOAD: &str = "large";

/// The members around the node that is measured.
trait Others {
    /// The address of one of them.
    fn seed(&self) -> String;

    /// Lets a new member join, or the latest of those leave, in turns.
    async fn churn(&self) -> Result<(), Error>;

    /// Ends that many members without a word, and starts them again at once.
    async fn restart(&self, count: usize) -> Result<(), Error>;

    /// The time that a broadcast takes to the subject.
    async fn broadcast(&self, subject: &Subject) -> Result<Duration, Error>;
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
    let (subject, join_ms) = Subject::start(options, &others.seed()).await?;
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
        let (after, seconds) = (subject.report().await?, start.elapsed().as_secs_f64());
        let broadcast = others.broadcast(&subject).await?;

        let (count, start) = (options.members / 10, Instant::now());
        let (mut held_for_dead, mut queued) = (0, 0);
        let watch = async {
            loop {
                let report = subject.report().await?;
                (held_for_dead, queued) = (held_for_dead.max(report.dead), queued.max(report.queued));
                let is_right = report.restarted >= count && report.dead == 0;
                if is_right || start.elapsed() > PATIENCE {
                    return Ok::<_, Error>((is_right.then(|| start.elapsed()), report.dropped));
                }
                sleep(Duration::from_millis(100)).await;
            }
        };
        let ((), (wrong, mut dropped)) = tokio::try_join!(others.restart(count), watch)?;
        if let Some((why, count)) =
            dropped.iter().find(|(why, count)| why.starts_with("stream_") && **count > 0)
        {
            return Err(format!("the figures would be wrong: the node counts {count} of {why}").into());
        }
        dropped.retain(|why, count| {
            *count -= after.dropped.get(why).unwrap_or(&0);
            *count > 0
        });
        let round = |figure: f64| (figure * 1000.0).round() / 1000.0;
        let figures = json!({
            "join_ms": round(join_ms),
            "cpu_percent": round((after.cpu - before.cpu).as_secs_f64() / seconds * 100.0),
            "rss_mb": round(after.peak_kb as f64 / 1000.0),
            "kbit_s": round((after.bytes - before.bytes) as f64 * 8.0 / 1000.0 / seconds),
            "exchanges": after.exchanges - before.exchanges,
            "broadcast_ms": round(broadcast.as_secs_f64() * 1000.0),
            "wrong_after_restart_s": wrong.map(|time| round(time.as_secs_f64())),
            "held_for_dead": held_for_dead,
            "queued": queued,
            "dropped": dropped,
            "leave_ms": round(subject.leave().await?),
        });
        Ok((wrong.is_some(), figures))
    };
    tokio::select! {
        failed = churn => failed,
        measured = phases => measured,
    }
}
