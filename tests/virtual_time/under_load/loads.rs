//! Applies the load of one step, and records what happens to each call.

use std::rc::Rc;
use std::time::Duration;

use actix_memberlist::{AskError, LeaveReport};
use futures_util::future::join_all;
use memberlist_tests::campaign::{Part, narrate, spawn};
use memberlist_tests::{ms, secs};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::Level;

use super::handlers::{Job, Work, Worker};
use super::plan::{LOAD_TIMEOUTS, Load, Plan, Step};
use super::site::{Site, Target};
use super::uploads::upload;

/// The number of timeouts for which an open loop continues at a rate that lets the handler recover.
const RECOVERY_TIMEOUTS: u32 = 4;

#[derive(Debug)]
pub struct Call {
    /// The time since the step began.
    pub at: Duration,
    pub latency: Duration,
    pub result: Result<(), AskError>,
}

pub struct Record {
    /// The calls, by the numbers of their jobs.
    pub calls: Vec<Call>,
    /// The work until the handler was idle, or until its node had shut down.
    pub work: Work,
    pub uploads: Vec<Result<(), AskError>>,
    pub leave: Option<LeaveReport>,
    pub event_duration: Duration,
    /// The warnings of all nodes so far. The rate limit may suppress those of this step.
    pub warnings: Vec<String>,
    /// The number of accepted messages that the nodes have counted as lost with their handler.
    pub handler_gone: u64,
    /// The number of messages that the nodes could not decode.
    pub undecodable: u64,
}

pub async fn perform(site: &mut Site, step: &Step) -> Record {
    narrate(|| format!("{step:?}"));
    let targets: Vec<_> = site.targets().await.into_iter().map(Rc::new).collect();
    let Step { service_time, request_size, response_size, .. } = *step;
    *site.worker.work() = Work { service_time, request_size, response_size, ..Work::default() };

    let uploader = (!site.world.nodes.is_empty()).then(|| site.world.peer(1, 0));
    let uploads = join_all(
        uploader
            .iter()
            .cycle()
            .take(step.uploads)
            .enumerate()
            .map(|(number, peer)| upload(peer, number, step)),
    );
    let calls = call(site.plan, *step, &targets);
    let event = async {
        sleep(step.event_at).await;
        let start = Instant::now();
        let leave = site.apply(step.event).await;
        (leave, start.elapsed(), site.worker.work().clone())
    };
    let (uploads, calls, (leave, event_duration, mut work)) = tokio::join!(uploads, calls, event);

    if leave.is_none() {
        wait_until_idle(&site.worker).await;
        work = site.worker.work().clone();
    }
    let warnings = site.log.lines().into_iter().filter(|line| line.level <= Level::WARN);
    let warnings = warnings.map(|line| line.text).collect();
    let dropped = |reason| site.world.nodes.iter().map(|node| node.metrics().dropped[reason]).sum();
    let handler_gone = dropped("handler_gone");
    let undecodable = dropped("undecodable");
    Record { calls, work, uploads, leave, event_duration, warnings, handler_gone, undecodable }
}

async fn call(plan: Plan, step: Step, targets: &[Rc<Target>]) -> Vec<Call> {
    match step.load {
        Load::OpenLoop { percent } => ask_at(open_loop(plan, &step, percent), step, targets).await,
        // The uploads have taken their connections by then.
        Load::Burst { count, .. } => ask_at(vec![ms(50); count], step, targets).await,
        Load::Backfill { count } => backfill(count, &step, targets).await,
    }
}

fn open_loop(plan: Plan, step: &Step, percent: u32) -> Vec<Duration> {
    let mut times = Vec::new();
    let mut at = Duration::ZERO;
    while at < step.timeout * (LOAD_TIMEOUTS + RECOVERY_TIMEOUTS) {
        times.push(at);
        let percent = if at < step.timeout * LOAD_TIMEOUTS { percent } else { percent.min(50) };
        at += step.service_time * 100 / percent / plan.handler.concurrency() as u32;
    }
    times
}

async fn ask_at(times: Vec<Duration>, step: Step, targets: &[Rc<Target>]) -> Vec<Call> {
    let start = Instant::now();
    let mut tasks = Vec::new();
    for (number, at) in times.into_iter().enumerate() {
        if start.elapsed() < at {
            sleep_until(start + at).await;
        }
        let target = targets[number % targets.len()].clone();
        let job = Job::new(number, step.request_size);
        tasks.push(spawn(async move {
            let result = ask(&target, job, &step).await;
            Call { at, latency: start.elapsed() - at, result }
        }));
    }

    let mut calls = Vec::new();
    for task in tasks {
        calls.push(task.await.expect("no caller should panic"));
    }
    calls
}

async fn ask(target: &Target, job: Job, step: &Step) -> Result<(), AskError> {
    if matches!(step.load, Load::Burst { some_give_up: true, .. }) && job.number % 3 == 2 {
        let _ = timeout(ms(10), target.ask(job, step.timeout)).await;
        return Err(AskError::Timeout);
    }
    let number = job.number;
    let response = target.ask(job, step.timeout).await?;
    Part::Response.check(number, step.response_size, &response).map_err(AskError::Reply)
}

async fn backfill(count: usize, step: &Step, targets: &[Rc<Target>]) -> Vec<Call> {
    let senders = targets.iter().enumerate().map(async |(sender, target)| {
        let mut queued = Vec::new();
        for number in (sender..count).step_by(targets.len()) {
            queued.push(target.send_wait(Job::new(number, step.request_size)).await);
        }
        queued.into_iter()
    });
    let mut by_sender = join_all(senders).await;

    let mut calls = Vec::new();
    while let Some(queued) = by_sender[calls.len() % targets.len()].next() {
        let result = match queued {
            Ok(Some(sent)) => sent.await.map_err(AskError::NotSent),
            Ok(None) => Ok(()),
            Err(error) => Err(AskError::Send(error)),
        };
        calls.push(Call { at: Duration::ZERO, latency: Duration::ZERO, result });
    }
    calls
}

async fn wait_until_idle(worker: &Worker) {
    loop {
        let finished = worker.work().finished.len();
        sleep(secs(5)).await;
        if worker.work().started.len() == finished {
            return;
        }
    }
}
