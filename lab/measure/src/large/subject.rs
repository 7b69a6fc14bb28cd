//! The measured node's process, and a handle to that process. The process answers each input line with a line
//! of JSON.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::process::Stdio;
use std::rc::Rc;
use std::time::{Duration, Instant, SystemTime};

use actix::prelude::*;
use actix_memberlist::delegate_hooks::UserBytes;
use actix_memberlist::{Cluster, MemberState, Until};
use bytes::Bytes;
use cpu_time::ProcessTime;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::sync::Mutex;

use crate::{Error, Options, TIMEOUT};

/// The name of the workload that the node's process runs.
pub(crate) const WORKLOAD: &str = "subject";

/// The name of the node.
pub(super) const NAME: &str = "subject";

/// The node's statistics since startup.
#[derive(Serialize, Deserialize)]
pub(super) struct Report {
    pub(super) cpu: Duration,
    pub(super) peak_kb: u64,
    /// Payload bytes sent and received.
    pub(super) bytes: u64,
    /// The number of push/pulls that the node has started.
    pub(super) exchanges: u64,
    pub(super) queued: u64,
    pub(super) dropped: BTreeMap<String, u64>,
    /// The number of dead members, excluding members that joined after this node.
    pub(super) dead: usize,
    /// The number of members that the node knows to have restarted.
    pub(super) restarted: usize,
    /// The latency of the latest broadcast, if a broadcast has arrived since the previous report.
    heard: Option<Duration>,
}

/// Returns a 100-byte broadcast payload that starts with the current time.
pub(super) fn payload() -> Bytes {
    let mut bytes = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos().to_le_bytes().to_vec();
    bytes.resize(100, 0);
    bytes.into()
}

struct Listener(Rc<Cell<Option<Duration>>>);

impl Actor for Listener {
    type Context = Context<Self>;
}

impl Handler<UserBytes> for Listener {
    type Result = ();

    fn handle(&mut self, heard: UserBytes, _: &mut Context<Self>) {
        let sent =
            heard.bytes.first_chunk().map(|time| Duration::from_nanos(u128::from_le_bytes(*time) as u64));
        self.0.set(sent.and_then(|sent| (SystemTime::UNIX_EPOCH + sent).elapsed().ok()));
    }
}

/// Runs the measured node. The first line of standard input is the seed.
pub(crate) async fn run(options: &Options) -> Result<(), Error> {
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    let (seed, start, heard) = (lines.next_line().await?.ok_or("no seed")?, Instant::now(), Rc::default());
    let builder = Cluster::builder(NAME).config(options.config.clone()).bind_addr("127.0.0.1:0");
    let builder = options.access.apply_credentials(builder);
    let node = builder.serve_bytes(Listener(Rc::clone(&heard)).start().recipient()).start().await?;
    node.join(&[&seed]).await?;
    if !node.ready(Until::Members(options.members), TIMEOUT).await?.is_met() {
        return Err(format!("the node knows only {} members", node.view().alive_count()).into());
    }
    println!("{}", start.elapsed().as_secs_f64() * 1000.0);
    let guests = super::cast::name(options.members - 1);
    while lines.next_line().await?.is_some_and(|line| line == "report") {
        let (cpu, metrics, view) = (ProcessTime::now().as_duration(), node.metrics(), node.view());
        let report = Report {
            cpu,
            peak_kb: crate::memory_kb("VmHWM:"),
            bytes: metrics.bytes_sent
                + metrics.bytes_received
                + metrics.stream_bytes_sent
                + metrics.stream_bytes_received,
            exchanges: metrics.states_dialled,
            queued: metrics.news_queued,
            dropped: metrics.dropped.into_iter().map(|(why, count)| (why.to_owned(), count)).collect(),
            dead: view
                .all()
                .filter(|member| member.state == MemberState::Dead && member.name() < &*guests)
                .count(),
            restarted: view.alive().filter(|member| member.incarnation > 1).count(),
            heard: heard.take(),
        };
        println!("{}", serde_json::to_string(&report)?);
    }
    let start = Instant::now();
    node.leave(TIMEOUT).await?;
    println!("{}", start.elapsed().as_secs_f64() * 1000.0);
    node.shutdown().await;
    Ok(())
}

/// A handle to the measured node's process, which is killed on drop.
pub(super) struct Subject {
    _process: Child,
    pipes: Mutex<(ChildStdin, Lines<BufReader<ChildStdout>>)>,
}

impl Subject {
    /// Starts the process, and returns it with its join time in milliseconds.
    pub(super) async fn start(seed: &str) -> Result<(Self, f64), Error> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(std::env::args_os().skip(1)).args(["--workload", WORKLOAD]);
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
        let (input, output) = process.stdin.take().zip(process.stdout.take()).ok_or("no pipes")?;
        let subject = Self { _process: process, pipes: Mutex::new((input, BufReader::new(output).lines())) };
        let join_ms = subject.ask(seed).await?;
        Ok((subject, join_ms))
    }

    async fn ask<T: DeserializeOwned>(&self, line: &str) -> Result<T, Error> {
        let (input, output) = &mut *self.pipes.lock().await;
        input.write_all(format!("{line}\n").as_bytes()).await?;
        Ok(serde_json::from_str(&output.next_line().await?.ok_or("the node's process exited unexpectedly")?)?)
    }

    pub(super) async fn report(&self) -> Result<Report, Error> {
        self.ask("report").await
    }

    /// Waits for the broadcast that was just sent, and returns its latency.
    pub(super) async fn heard(&self) -> Result<Duration, Error> {
        let start = Instant::now();
        while start.elapsed() < TIMEOUT {
            // Poll sparingly, because a report iterates over all members and would delay the broadcast.
            actix::clock::sleep(Duration::from_millis(200)).await;
            if let Some(time) = self.report().await?.heard {
                return Ok(time);
            }
        }
        Err("timed out waiting for a broadcast".into())
    }

    /// Makes the node leave, and returns the duration in milliseconds.
    pub(super) async fn leave(&self) -> Result<f64, Error> {
        self.ask("leave").await
    }
}
