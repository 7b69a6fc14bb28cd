//! Benchmarks of messages between two nodes over loopback: send rate, delivery count and call latency.
//!
//! The workloads differ only in the calls that they make ([`call`]). They share the thread layouts
//! ([`Placement`]), the timing and the output format.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use actix::prelude::*;
use actix_memberlist::{Peer, PeerMessage, SendError, Until};
use bytes::Bytes;
use cpu_time::ProcessTime;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::receiver::{Receiver, node};
use super::{Error, Options, TIMEOUT, round};

/// The names of the message workloads.
pub(crate) const WORKLOADS: [&str; 3] = ["best_effort", "reliable", "ask"];

/// Maximum number of pipelined messages in flight.
const WINDOW: usize = 1024;

/// The sampling interval for timing calls. Reading the clock takes as long as a call, so not every call is
/// timed.
const SAMPLE_EVERY: u64 = 16;

/// The threads on which the nodes, the caller and the handler run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Placement {
    /// Each node has its own arbiter, and the caller has a separate thread. The handler runs on its node's
    /// arbiter.
    Apart,
    /// The caller is a task on the sending node's arbiter.
    CallerOnNode,
    /// Both nodes, caller and handler share one arbiter.
    OneArbiter,
    /// Each node runs in its own process, on a dedicated thread (the default). The caller and the handler run
    /// on the main threads.
    Processes,
    /// Each node runs in its own process, and shares one thread with the caller or the handler.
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

    /// Returns the arbiters of the sending node and the receiving node.
    pub(crate) fn nodes(self, arbiters: &[Arbiter; 2]) -> [&Arbiter; 2] {
        [&arbiters[0], &arbiters[usize::from(self != Self::OneArbiter)]]
    }
}

/// A message without a reply.
#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "()")]
pub(crate) struct Load {
    bytes: Bytes,
}

impl PeerMessage for Load {
    const KIND: &'static str = "measure.load/1";
}

/// A message without a reply, as the manual recommends it. The sample has 89 bytes of JSON.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(json)]
pub(crate) struct Order {
    id: u64,
    customer: String,
    quantity: u32,
    price: f64,
    is_gift: bool,
}

impl Order {
    fn sample() -> Self {
        Self {
            id: 4_815_162_342,
            customer: "user-0000012345".into(),
            quantity: 3,
            price: 19.99,
            is_gift: false,
        }
    }
}

/// A request whose reply has the same size.
#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "Bytes")]
pub(crate) struct Echo {
    pub(crate) bytes: Bytes,
}

impl PeerMessage for Echo {
    const KIND: &'static str = "measure.echo/1";
}

/// The type of call, and whether each call waits for the previous call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// Best-effort datagrams.
    Casts,
    /// Reliable messages, one at a time. Measures the time until the acknowledgement.
    Serial,
    /// Reliable messages, with many in flight. Measures the duration of the send call.
    Pipelined,
    /// Requests, one at a time. Measures the time until the reply.
    Asks,
}

impl Mode {
    /// Returns a workload's modes in the order in which they are measured.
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

    /// Returns the number of calls to make. Serial modes are capped, because each call requires thread
    /// switches.
    pub(crate) fn count(self, count: u64) -> u64 {
        match self {
            Self::Casts | Self::Pipelined => count,
            Self::Serial | Self::Asks => count.min(20_000),
        }
    }
}

/// The caller's measurements.
struct Called {
    /// The start of the first call and the end of the last call.
    from: Instant,
    to: Instant,
    cpu: ProcessTime,
    /// The number of failed calls, excluding calls that were retried because of backpressure.
    errors: u64,
    /// The durations of the sampled calls, in nanoseconds.
    times: Vec<u32>,
}

/// Returns a quantile of sorted nanosecond durations, in microseconds.
pub(crate) fn micros(nanos: &[u32], share: f64) -> f64 {
    let at = (nanos.len() as f64 * share) as usize;
    round(nanos.get(at).map_or(0.0, |ns| f64::from(*ns)) / 1000.0)
}

/// Starts the nodes and runs the workload. Returns the success flag and the results.
pub(crate) async fn run(options: &Options, mode: Mode) -> Result<(bool, Value), Error> {
    let placement = options.placement;
    let arbiters = [Arbiter::new(), Arbiter::new()];
    let [sender, receiver] = placement.nodes(&arbiters);
    let to = Receiver::start(options, receiver).await?;
    let from = node("from", options, sender)?.start().await?;
    from.join(&[&to.addr().to_string()]).await?;
    assert!(from.ready(Until::Members(2), TIMEOUT).await?.is_met());
    let peer = from.peers().into_iter().next().ok_or("the receiver is not a member")?;
    // Establish the link before measuring.
    peer.ask(&Echo { bytes: Bytes::new() }, TIMEOUT).await?;
    let (before, _, cpu_before) = to.arrivals(&peer, 1).await?;

    let (size, count) = (options.size, mode.count(options.count));
    let is_json = options.is_json;
    let (told, called) = tokio::sync::oneshot::channel();
    let calling = {
        let peer = peer.clone();
        async move {
            let called = if is_json {
                call(mode, &peer, Order::sample(), size, count).await
            } else {
                call(mode, &peer, Load { bytes: vec![7; size].into() }, size, count).await
            };
            let _ = told.send(called);
        }
    };
    match placement {
        Placement::Apart => {
            std::thread::spawn(|| System::new().block_on(calling));
        }
        Placement::Processes | Placement::ProcessesOneThread => drop(actix::spawn(calling)),
        _ => drop(sender.spawn(calling)),
    }
    // Query a receiver in another process only after all calls have finished, because the queries would
    // distort the measurement.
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
    let results = json!({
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
    // Up to 1 % of the datagrams may be lost.
    Ok((errors == 0 && delivered * 100 >= count * 99, results))
}

/// Returns the parameters that are printed with the results.
pub(crate) fn head(options: &Options, mode: Mode) -> Value {
    let mut head = json!({
        "workload": options.workload,
        "size": (!options.is_json).then_some(options.size),
        "json": options.is_json,
        "function": options.is_function,
        "count": mode.count(options.count),
        "placement": options.placement.name(),
    });
    if let (Some(mode), Some(head)) = (mode.name(), head.as_object_mut()) {
        head.insert("mode".into(), mode.into());
    }
    head
}

/// Makes a workload's calls in sequence. If the send queue is full, waits one millisecond and retries.
async fn call(mode: Mode, peer: &Peer, msg: impl PeerMessage, size: usize, count: u64) -> Called {
    let (mut errors, mut times) = (0, Vec::with_capacity((count / SAMPLE_EVERY) as usize + 1));
    let echo = Echo { bytes: vec![7; size].into() };
    let (mut first, mut in_flight) = (true, VecDeque::with_capacity(WINDOW));
    let (from, cpu) = (Instant::now(), ProcessTime::now());
    let mut n = 0;
    while n < count || !in_flight.is_empty() {
        if matches!(mode, Mode::Serial | Mode::Asks) {
            let start = Instant::now();
            let done = match mode {
                Mode::Asks => peer.ask(&echo, TIMEOUT).await.map(drop).map_err(|error| error.to_string()),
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
        if in_flight.len() == WINDOW || n == count {
            // Leave half of the window in flight, so that the link stays busy.
            for sent in in_flight.drain(..in_flight.len().div_ceil(2)) {
                errors += failed(&mut first, sent.await);
            }
            continue;
        }
        loop {
            let start = (n % SAMPLE_EVERY == 0).then(Instant::now);
            let sent = match mode {
                Mode::Casts => peer.cast(&msg),
                _ => peer.send(&msg).map(|sent| in_flight.push_back(sent)),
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

/// Returns 1 if the call failed and 0 otherwise. Prints the first error.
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
