//! Applies the load of one step, and records what happens to each call.

use std::sync::Arc;
use std::time::Duration;

use actix_memberlist::{AskError, LeaveReport, SendError, Sent};
use futures_util::future::join_all;
use memberlist_tests::campaign::{Part, narrate, spawn};
use memberlist_tests::{ms, secs};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::Level;

use super::handlers::{Job, ListStarted, Work, Worker};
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
    pub began: Instant,
    /// For each sender, the jobs that the actor had started when that sender's final request reached it.
    pub barriers: Vec<Result<Vec<usize>, AskError>>,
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
    let targets: Vec<_> = site.targets().await.into_iter().map(Arc::new).collect();
    let is_barrier = matches!(step.load, Load::Barrier { .. });
    let (lists, _serving_lists) = if is_barrier { site.list_targets().await } else { Default::default() };
    let own_address = step.forwards.then(|| targets[0].clone());
    *site.worker.work() = Work { step: *step, own_address, ..Work::default() };
    let began = Instant::now();

    let uploader = (!site.world.nodes.is_empty()).then(|| site.world.peer(1, 0));
    let uploads = join_all(
        uploader
            .iter()
            .cycle()
            .take(step.uploads)
            .enumerate()
            .map(|(number, peer)| upload(peer, number, step)),
    );
    let calls = call(site.plan, *step, &targets, &lists);
    let event = async {
        sleep(step.event_at).await;
        let start = Instant::now();
        let leave = site.apply(step.event).await;
        (leave, start.elapsed(), site.worker.work().clone())
    };
    let (uploads, (calls, barriers), (leave, event_duration, mut work)) = tokio::join!(uploads, calls, event);

    if leave.is_none() {
        wait_until_idle(&site.worker).await;
        work = site.worker.work().clone();
    }
    // The address must not keep the handler running.
    work.own_address = None;

    let warnings = site.log.lines().into_iter().filter(|line| line.level <= Level::WARN);
    let warnings = warnings.map(|line| line.text).collect();
    let dropped = |reason| site.world.nodes.iter().map(|node| node.metrics().dropped[reason]).sum();
    let handler_gone = dropped("handler_gone");
    let undecodable = dropped("undecodable");
    Record {
        calls,
        began,
        barriers,
        work,
        uploads,
        leave,
        event_duration,
        warnings,
        handler_gone,
        undecodable,
    }
}

/// Returns the calls and the barriers of a [`Record`].
async fn call(
    plan: Plan,
    step: Step,
    targets: &[Arc<Target>],
    lists: &[Target<ListStarted>],
) -> (Vec<Call>, Vec<Result<Vec<usize>, AskError>>) {
    let mut barriers = Vec::new();
    let calls = match step.load {
        Load::OpenLoop { percent } => ask_at(open_loop(plan, &step, percent), step, targets).await,
        // The uploads have taken their connections by then.
        Load::Burst { count, .. } => ask_at(vec![ms(50); count], step, targets).await,
        Load::Backfill { count } | Load::Feed { count } | Load::Barrier { count, .. } => {
            let senders = targets.iter().enumerate().map(|(sender, target)| {
                let numbers = (sender..count).step_by(targets.len());
                backfill(numbers, &step, target, lists.get(sender))
            });
            let (by_sender, responses): (Vec<_>, Vec<_>) = join_all(senders).await.into_iter().unzip();
            barriers.extend(responses.into_iter().flatten());
            interleave(count, &by_sender)
        }
    };
    (calls, barriers)
}

fn open_loop(plan: Plan, step: &Step, percent: u32) -> Vec<Duration> {
    let mut times = Vec::new();
    let mut at = Duration::ZERO;
    while at < step.timeout * (LOAD_TIMEOUTS + RECOVERY_TIMEOUTS) {
        times.push(at);
        let percent = if at < step.timeout * LOAD_TIMEOUTS { percent } else { percent.min(50) };
        at += step.service_time * 100 / percent / plan.handler.nominal_concurrency() as u32;
    }
    times
}

async fn ask_at(times: Vec<Duration>, step: Step, targets: &[Arc<Target>]) -> Vec<Call> {
    let start = Instant::now();
    let mut tasks = Vec::new();
    for (number, at) in times.into_iter().enumerate() {
        if start.elapsed() < at {
            sleep_until(start + at).await;
        }
        let target = targets[number % targets.len()].clone();
        let job = Job::new(number, &step);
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

/// Sends the jobs of one sender, and then its request to `list`. Returns the result of each.
async fn backfill(
    numbers: impl Iterator<Item = usize>,
    step: &Step,
    target: &Target,
    list: Option<&Target<ListStarted>>,
) -> (Vec<Result<(), AskError>>, Option<Result<Vec<usize>, AskError>>) {
    let is_feed = matches!(step.load, Load::Feed { .. });
    let mut queued = Vec::new();
    for number in numbers {
        let result = target.send_wait(Job::new(number, step)).await;
        let must_stop = is_feed && result.is_err();
        queued.push(if is_feed { result.map(|_sent| None) } else { result });
        if must_stop {
            break;
        }
    }

    let barrier = async {
        let list = list?;
        Some(list.ask(ListStarted, step.timeout).await)
    };
    if matches!(step.load, Load::Barrier { awaits_sent: true, .. }) {
        (await_all(queued).await, barrier.await)
    } else {
        tokio::join!(await_all(queued), barrier)
    }
}

async fn await_all(queued: Vec<Result<Option<Sent>, SendError>>) -> Vec<Result<(), AskError>> {
    let mut results = Vec::new();
    for result in queued {
        results.push(match result {
            Ok(Some(sent)) => sent.await.map_err(AskError::NotSent),
            Ok(None) => Ok(()),
            Err(error) => Err(AskError::Send(error)),
        });
    }
    results
}

/// Orders the results of all senders by their jobs. The jobs that a sender has not reached repeat its last error.
fn interleave(count: usize, by_sender: &[Vec<Result<(), AskError>>]) -> Vec<Call> {
    let call = |number: usize| {
        let results = &by_sender[number % by_sender.len()];
        let index = (number / by_sender.len()).min(results.len() - 1);
        Call { at: Duration::ZERO, latency: Duration::ZERO, result: results[index].clone() }
    };
    (0..count).map(call).collect()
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
