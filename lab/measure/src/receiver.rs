//! The receiving node, which runs in this process or in a child process.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use actix::prelude::*;
use actix_memberlist::{Cluster, ClusterBuilder, Peer, PeerMessage, handler_fn};
use cpu_time::ProcessTime;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt;
use tokio::sync::oneshot;

use super::messages::{Echo, Load, Order, Placement};
use super::{Error, Options, TIMEOUT};

/// The workload name for the child process.
pub(crate) const WORKLOAD: &str = "receive";

/// The idle time after which no more messages are expected.
const IDLE_TIMEOUT: Duration = Duration::from_millis(500);

/// A request for the number of messages received and the receiver's CPU time in microseconds.
#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "(u64, u64)")]
struct Progress;

impl PeerMessage for Progress {
    const KIND: &'static str = "measure.progress/1";
}

/// An actor that counts the messages.
struct Counter {
    arrived: Arc<AtomicU64>,
    cpu: ProcessTime,
}

impl Actor for Counter {
    type Context = Context<Self>;
}

impl Handler<Load> for Counter {
    type Result = ();
    fn handle(&mut self, _: Load, _: &mut Context<Self>) {
        self.arrived.fetch_add(1, Relaxed);
    }
}

impl Handler<Order> for Counter {
    type Result = ();
    fn handle(&mut self, _: Order, _: &mut Context<Self>) {
        self.arrived.fetch_add(1, Relaxed);
    }
}

impl Handler<Echo> for Counter {
    type Result = MessageResult<Echo>;
    fn handle(&mut self, m: Echo, _: &mut Context<Self>) -> Self::Result {
        self.arrived.fetch_add(1, Relaxed);
        MessageResult(m.bytes)
    }
}

impl Handler<Progress> for Counter {
    type Result = MessageResult<Progress>;
    fn handle(&mut self, _: Progress, _: &mut Context<Self>) -> Self::Result {
        let cpu = u64::try_from(self.cpu.elapsed().as_micros()).unwrap_or(u64::MAX);
        MessageResult((self.arrived.load(Relaxed), cpu))
    }
}

/// Returns a builder for a node that runs on `arbiter`, unless the placement specifies another thread.
pub(crate) fn node(name: &str, options: &Options, arbiter: &Arbiter) -> Result<ClusterBuilder, Error> {
    let builder = Cluster::builder(name).config(options.config.clone()).bind_addr("127.0.0.1:0");
    let builder = options.access.apply_credentials(builder);
    Ok(match options.placement {
        Placement::Processes => builder,
        Placement::ProcessesOneThread => builder.arbiter(Arbiter::current()),
        _ => builder.arbiter(arbiter.handle()),
    })
}

/// Starts the handlers on the current thread, and returns a node that serves them.
fn serve(node: ClusterBuilder, arrived: Arc<AtomicU64>, is_function: bool) -> ClusterBuilder {
    let counter = Counter { arrived: arrived.clone(), cpu: ProcessTime::now() }.start();
    let node = node.serve::<Echo>(counter.clone().recipient()).serve::<Progress>(counter.clone().recipient());
    if is_function {
        node.serve::<Load>(counting_function(arrived.clone())).serve::<Order>(counting_function(arrived))
    } else {
        node.serve::<Load>(counter.clone().recipient()).serve::<Order>(counter.recipient())
    }
}

fn counting_function<M: PeerMessage<Result = ()>>(arrived: Arc<AtomicU64>) -> Recipient<M> {
    handler_fn(async move |_: M| {
        arrived.fetch_add(1, Relaxed);
    })
}

/// The node that receives the messages.
pub(crate) enum Receiver {
    Here {
        node: Cluster,
        arrived: Arc<AtomicU64>,
    },
    /// A child process that exits when its standard input is closed.
    There {
        process: Child,
        addr: SocketAddr,
    },
}

impl Receiver {
    pub(crate) async fn start(options: &Options, arbiter: &Arbiter) -> Result<Self, Error> {
        if options.placement.is_one_process() {
            let arrived = Arc::<AtomicU64>::default();
            let builder = node("to", options, arbiter)?;

            let (sender, serving) = oneshot::channel();
            let counted = arrived.clone();
            let is_function = options.is_function;
            arbiter.spawn_fn(move || drop(sender.send(serve(builder, counted, is_function))));

            let node = serving.await?.start().await?;
            return Ok(Self::Here { node, arrived });
        }
        let mut program = Command::new(std::env::current_exe()?);
        program.args(std::env::args_os().skip(1)).args(["--workload", WORKLOAD]);
        let mut process = program.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let output = process.stdout.take().ok_or("the receiver process has no standard output")?;
        let mut line = String::new();
        BufReader::new(output).read_line(&mut line)?;
        let addr = line.trim().parse().map_err(|_| "the receiver process failed to start")?;
        Ok(Self::There { process, addr })
    }

    pub(crate) fn addr(&self) -> SocketAddr {
        match self {
            Self::Here { node, .. } => node.view().local().addr,
            Self::There { addr, .. } => *addr,
        }
    }

    /// Waits until `count` messages have arrived or messages stop arriving. Returns the number of messages,
    /// the time of the last arrival, and the child process's CPU time.
    pub(crate) async fn arrivals(&self, peer: &Peer, count: u64) -> Result<(u64, Instant, Duration), Error> {
        let (mut seen, mut last) = (0, Instant::now());
        loop {
            let (now, cpu) = match self {
                Self::Here { arrived, .. } => (arrived.load(Relaxed), 0),
                Self::There { .. } => peer.ask(&Progress, TIMEOUT).await?,
            };
            if now > seen {
                (seen, last) = (now, Instant::now());
            }
            if seen >= count || seen > 0 && last.elapsed() > IDLE_TIMEOUT || last.elapsed() > TIMEOUT {
                return Ok((seen, last, Duration::from_micros(cpu)));
            }
            actix::clock::sleep(Duration::from_millis(1)).await;
        }
    }

    pub(crate) async fn end(self) -> Result<(), Error> {
        match self {
            Self::Here { node, .. } => node.shutdown().await,
            Self::There { mut process, .. } => {
                drop(process.stdin.take());
                process.wait()?;
            }
        }
        Ok(())
    }
}

/// Runs the receiving node in the child process until standard input is closed.
pub(crate) async fn run(options: &Options) -> Result<(), Error> {
    let builder = node("to", options, &Arbiter::new())?;
    let node = serve(builder, Arc::default(), options.is_function).start().await?;
    println!("{}", node.view().local().addr);
    let _ = tokio::io::stdin().read(&mut [0]).await;
    node.shutdown().await;
    Ok(())
}
