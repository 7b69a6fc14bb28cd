//! Messages from one node to another over loopback: how fast they leave, how many arrive, and how
//! long a call takes.
//!
//! The workloads differ in the calls ([`call`]). The threads ([`Placement`]), the clocks and the
//! output are the same for all.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use actix::prelude::*;
use actix_memberlist::{Peer, PeerMessage, SendError, Until};
use bytes::Bytes;
use cpu_time::ProcessTime;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::receiver::{Receiver, node};
use super::{Error, Options, PATIENCE, round};

/// The workloads of this kind.
pub(crate) const WORKLOADS: [&str; 3] = ["best_effort", "reliable", "ask"];

/// The most pipelined messages whose outcome is not known yet.
const WINDOW: usize = 1024;

/// One in so many calls is timed, since reading the clock takes as long as a call.
const TIMED: u64 = 16;

/// The threads on which the nodes, the caller and the handler run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Placement {
    /// Each node has an arbiter of its own, the caller another thread. The handler is on its node's.
    Apart,
    /// The caller is a task on the arbiter of the node that sends.
    CallerOnNode,
    /// Both nodes, caller and handler share one arbiter.
    OneArbiter,
    /// Each node is in a process of its own, on a thread of its own as is the default; the caller and the handler are on the
    /// main threads.
    Processes,
    /// Each node is in a process of its own, which has only one thread for node and caller, or node
    /// and handler.
    ProcessesOneThread,
}

impl Placement {
    pub(crate) const ALL: [(&str, Self); 5] = [
        ("apart", Self::Apart),
        ("caller-on-node", Self::CallerOnNode),
        ("one-arbiter", Self::OneArbiter),
        ("processes", Self::Processes),
        ("processes-one-thread", Self::ProcessesOneThread),
    ];

    pub(crate) fn of(name: &str) -> Option<Self> {
        Self::ALL.iter().find(|(known, _)| *known == name).map(|(_, placement)| *placement)
    }

    pub(crate) fn is_one_process(self) -> bool {
        !matches!(self, Self::Processes | Self::ProcessesOneThread)
    }

    pub(crate) fn name(self) -> &'static str {
        Self::ALL.iter().find(|(_, placement)| *placement == self).map_or("", |(name, _)| name)
    }

    /// The arbiters of the node that sends and of the one that receives.
    pub(crate) fn nodes(self, arbiters: &[Arbiter; 2]) -> [&Arbiter; 2] {
        [&arbiters[0], &arbiters[usize::from(self != Self::OneArbiter)]]
    }
}

/// A message without an answer.
#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "()")]
pub(crate) struct Load {
    bytes: Bytes,
}

impl PeerMessage for Load {
    const KIND: &'static str = "measure.load/1";
}

/// A request whose answer is as long.
#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "Bytes")]
pub(crate) struct Echo {
    pub(crate) bytes: Bytes,
}

impl PeerMessage for Echo {
    const KIND: &'static str = "measure.echo/1";
}

/// The kind of the calls, and whether each waits for the one before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// Datagrams.
    Casts,
    /// Messages, each of which is acknowledged before the next one is sent. The time until then is
    /// measured.
    Serial,
    /// Messages, many of which are under way at once. The time of the call is measured.
    Pipelined,
    /// Requests, one at a time. The time until the answer is measured.
    Asks,
}

impl Mode {
    /// The modes of a workload, in the order in which they are measured.
    pub(crate) fn of(workload: &str) -> &'static [Self] {
        match workload {
            "reliable" => &[Self::Serial, Self::Pipelined],
            "ask" => &[Self::Asks],
            _ => &[Self::Casts],
        }
    }

    fn name(self) -> Option<&'static str> {
        match self {
            Self::Casts => None,
            Self::Serial | Self::Asks => Some("serial"),
            Self::Pipelined => Some("pipelined"),
        }
    }

    /// The number of calls. It is limited in modes in which each takes a change of threads or two.
    pub(crate) fn count(self, count: u64) -> u64 {
        match self {
            Self::Casts | Self::Pipelined => count,
            Self::Serial | Self::Asks => count.min(20_000),
        }
    }
}

/// The results of the caller.
struct Called {
    /// The beginning of the first call, and the end of the last one.
    from: Instant,
    to: Instant,
    cpu: ProcessTime,
    /// Calls that failed, without those that found no room and were repeated.
    errors: u64,
    /// The durations of some calls, in nanoseconds.
    times: Vec<u32>,
}

/// A quantile of sorted times, in microseconds.
pub(crate) fn micros(nanos: &[u32], share: f64) -> f64 {
    let at = (nanos.len() as f64 * share) as usize;
    round(nanos.get(at).map_or(0.0, |ns| f64::from(*ns)) / 1000.0)
}

/// Starts the nodes and runs the workload. Returns whether all went well, and the figures.
pub(crate) async fn run(options: &Options, mode: Mode) -> Result<(bool, Value), Error> {
    let placement = options.placement;
    let arbiters = [Arbiter::new(), Arbiter::new()];
    let [sender, receiver] = placement.nodes(&arbiters);
    let to = Receiver::start(options, receiver).await?;
    let from = node("from", options, sender)?.start().await?;
    from.join(&[&to.addr().to_string()]).await?;
    from.ready(Until::Members(2), PATIENCE).await?;
    let peer = from.peers().into_iter().next().ok_or("the other node is not there")?;
    // The link comes up.
    peer.ask(&Echo { bytes: Bytes::new() }, PATIENCE).await?;
    let (before, _, cpu_before) = to.arrivals(&peer, 1).await?;

    let (size, count) = (options.size, mode.count(options.count));
    let (told, called) = tokio::sync::oneshot::channel();
    let calling = {
        let peer = peer.clone();
        async move {
            let _ = told.send(call(mode, &peer, size, count).await);
        }
    };
    match placement {
        Placement::Apart => {
            std::thread::spawn(|| System::new().block_on(calling));
        }
        Placement::Processes | Placement::ProcessesOneThread => drop(actix::spawn(calling)),
        _ => drop(sender.spawn(calling)),
    }
    // Another process is asked only when all calls are over, since that costs something.
    let (called, arrivals) = if placement.is_one_process() {
        let (called, arrivals) = tokio::join!(called, to.arrivals(&peer, before + count));
        (called?, arrivals?)
    } else {
        (called.await?, to.arrivals(&peer, before + count).await?)
    };
    let Called { from: start, to: end, cpu, errors, mut times } = called;
    let (arrived, last, other_cpu) = arrivals;
    let (delivered, last) = (arrived - before, last.saturating_duration_since(start));
    let cpu = cpu.elapsed() + other_cpu.saturating_sub(cpu_before);
    times.sort_unstable();
    let per_s = |count: u64, time: Duration| (count as f64 / time.as_secs_f64().max(1e-9)).round();
    let figures = json!({
        "sent_per_s": per_s(count - errors, end - start),
        "delivered": delivered,
        "delivered_per_s": per_s(delivered, last),
        "errors": errors,
        "p50_us": micros(&times, 0.5),
        "p99_us": micros(&times, 0.99),
        "cpu_us_per_msg": round(cpu.as_secs_f64() * 1e6 / count.max(1) as f64),
    });
    from.shutdown().await;
    to.end().await?;
    // One in a hundred datagrams may be lost.
    Ok((errors == 0 && delivered * 100 >= count * 99, figures))
}

/// The parameters, which are printed with the figures.
pub(crate) fn head(options: &Options, mode: Mode) -> Value {
    let mut head = json!({
        "workload": options.workload,
        "size": options.size,
        "count": mode.count(options.count),
        "placement": options.placement.name(),
    });
    if let (Some(mode), Some(head)) = (mode.name(), head.as_object_mut()) {
        head.insert("mode".into(), mode.into());
    }
    head
}

/// Makes the calls of a workload, one after the other. If there is no room, it waits for a
/// millisecond and tries again.
async fn call(mode: Mode, peer: &Peer, size: usize, count: u64) -> Called {
    let msg = Load { bytes: vec![7; size].into() };
    let (mut errors, mut times) = (0, Vec::with_capacity((count / TIMED) as usize + 1));
    let echo = Echo { bytes: vec![7; size].into() };
    let (mut first, mut under_way) = (true, VecDeque::with_capacity(WINDOW));
    let (from, cpu) = (Instant::now(), ProcessTime::now());
    let mut n = 0;
    while n < count || !under_way.is_empty() {
        if matches!(mode, Mode::Serial | Mode::Asks) {
            let start = Instant::now();
            let done = match mode {
                Mode::Asks => peer.ask(&echo, PATIENCE).await.map(drop).map_err(|error| error.to_string()),
                _ => match peer.send(&msg) {
                    Ok(sent) => sent.await.map_err(|error| error.to_string()),
                    Err(error) => Err(error.to_string()),
                },
            };
            times.push(u32::try_from(start.elapsed().as_nanos()).unwrap_or(u32::MAX));
            errors += failed(&mut first, done);
            n += 1;
            continue;
        }
        if under_way.len() == WINDOW || n == count {
            // Half of the window is left under way, so that the link has something to do meanwhile.
            for sent in under_way.drain(..under_way.len().div_ceil(2)) {
                errors += failed(&mut first, sent.await);
            }
            continue;
        }
        loop {
            let start = (n % TIMED == 0).then(Instant::now);
            let sent = match mode {
                Mode::Casts => peer.cast(&msg),
                _ => peer.send(&msg).map(|sent| under_way.push_back(sent)),
            };
            if let Some(start) = start {
                times.push(u32::try_from(start.elapsed().as_nanos()).unwrap_or(u32::MAX));
            }
            match sent {
                Ok(()) => break,
                Err(SendError::Full) => actix::clock::sleep(Duration::from_millis(1)).await,
                Err(error) => {
                    errors += failed(&mut first, Err::<(), _>(error));
                    break;
                }
            }
        }
        n += 1;
    }
    Called { from, to: Instant::now(), cpu, errors, times }
}

/// 1 if the call has failed, and else 0. The first error is printed.
fn failed<T, E: std::fmt::Display>(first: &mut bool, outcome: Result<T, E>) -> u64 {
    match outcome {
        Ok(_) => 0,
        Err(error) => {
            if std::mem::take(first) {
                eprintln!("{error}");
            }
            1
        }
    }
}
