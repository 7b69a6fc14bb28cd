//! Answered requests against offered load, and the recovery from a stall, for remote handlers and for plain actix.

use std::time::Duration;

use actix::{Arbiter, Recipient};
use actix_memberlist::{Cluster, Peer};
use bytes::Bytes;
use futures_util::future::try_join_all;
use serde_json::json;
use tokio::time::{Instant, sleep_until};

use self::handlers::{HandlerKind, Query};
use crate::{Error, Options, millis, print};

mod handlers;

pub(crate) const WORKLOAD: &str = "overload";

const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// The offered loads, in percent of a handler's capacity.
const LOADS: [u32; 6] = [50, 90, 120, 200, 300, 400];

/// The time in which the backlog of the lightest overload reaches the timeout. Its requests are not counted.
const WARM_UP: Duration = Duration::from_secs(6);

/// The stall, during a load of half the capacity.
const STALL_BEGIN: Duration = Duration::from_secs(1);
const STALL_END: Duration = Duration::from_secs(3);

/// The differences that timers and scheduling can cause, in percent of the capacity.
const TOLERANCE: usize = 3;

#[derive(Clone)]
enum Target {
    Local(Recipient<Query>),
    Remote(Peer),
}

impl Target {
    /// Returns whether the request was answered in time.
    async fn ask(self, query: Query) -> bool {
        let start = Instant::now();
        let is_answered = match self {
            Self::Local(actor) => actor.send(query).timeout(REQUEST_TIMEOUT).await.is_ok(),
            Self::Remote(peer) => peer.ask(&query, REQUEST_TIMEOUT).await.is_ok(),
        };
        // A caller that is polled late still gets a late response.
        is_answered && start.elapsed() <= REQUEST_TIMEOUT
    }
}

struct Call {
    at: Duration,
    is_answered: bool,
}

pub(crate) async fn run(options: &Options) -> Result<bool, Error> {
    if options.seconds == 0 {
        return Err("--seconds must be at least 1".into());
    }

    // The handlers only sleep, so they can all run concurrently.
    let mut results = Vec::new();
    for load in LOADS {
        results.extend(try_join_all(HandlerKind::ALL.map(|kind| measure_load(options, kind, load))).await?);
    }
    results.extend(try_join_all(HandlerKind::ALL.map(|kind| measure_recovery(options, kind))).await?);
    Ok(results.into_iter().all(|is_ok| is_ok))
}

async fn measure_load(options: &Options, kind: HandlerKind, load: u32) -> Result<bool, Error> {
    let capacity = kind.capacity() as usize * options.seconds as usize;
    let [local, remote] = compare(options, kind, load, false).await?.map(|calls| {
        100 * calls.iter().filter(|call| call.is_answered && call.at >= WARM_UP).count() / capacity
    });

    let is_ok = if kind.is_concurrent() && load > 100 { remote >= 80 } else { remote + TOLERANCE >= local };
    let head = json!({ "workload": WORKLOAD, "handler": format!("{kind:?}"), "offered_percent": load });
    Ok(print(head, (is_ok, json!({ "answered_percent": remote, "plain_actix_percent": local }))))
}

async fn measure_recovery(options: &Options, kind: HandlerKind) -> Result<bool, Error> {
    let [local, remote] = compare(options, kind, 50, true).await?.map(|calls| {
        let last_failure = calls.iter().rfind(|call| !call.is_answered);
        last_failure.map_or(Duration::ZERO, |call| (call.at + REQUEST_TIMEOUT).saturating_sub(STALL_END))
    });

    let head = json!({ "workload": WORKLOAD, "handler": format!("{kind:?}"), "stall_ms": millis(STALL_END - STALL_BEGIN) });
    let results = json!({ "recovery_ms": millis(remote), "plain_actix_ms": millis(local) });
    Ok(print(head, (remote <= local + REQUEST_TIMEOUT, results)))
}

/// Offers the same load to a local and to a remote handler, each on its own thread, and returns the calls of both.
async fn compare(
    options: &Options,
    kind: HandlerKind,
    load: u32,
    stalls: bool,
) -> Result<[Vec<Call>; 2], Error> {
    let server = start_node(options, "server").await?;
    let client = start_node(options, "client").await?;
    client.join(&[&server.view().local().addr.to_string()]).await?;
    let peer = client.peers().pop().ok_or("the server is not a member")?;

    let start = Instant::now();
    let stall = if stalls { start + STALL_BEGIN..start + STALL_END } else { start..start };
    let threads = [Arbiter::new(), Arbiter::new()];
    let local = kind.start(&threads[0], stall.clone()).await?;
    server.serve(kind.start(&threads[1], stall).await?)?.detach();

    let interval = Duration::from_secs(100) / (kind.capacity() * load);
    let calls = tokio::try_join!(
        offer(options, Target::Local(local), start, interval),
        offer(options, Target::Remote(peer), start, interval),
    )?;

    client.shutdown().await;
    server.shutdown().await;
    for thread in threads {
        thread.stop();
    }
    Ok(calls.into())
}

async fn start_node(options: &Options, name: &str) -> Result<Cluster, Error> {
    let builder = Cluster::builder(name).config(options.config.clone()).bind_addr("127.0.0.1:0");
    Ok(options.access.apply_credentials(builder).start().await?)
}

/// Sends requests at a fixed rate, without waiting for their responses.
async fn offer(
    options: &Options,
    target: Target,
    start: Instant,
    interval: Duration,
) -> Result<Vec<Call>, Error> {
    let end = WARM_UP + Duration::from_secs(options.seconds);
    let payload = Bytes::from(vec![0; options.size]);

    let mut tasks = Vec::new();
    for at in (0..).map(|number| interval * number).take_while(|at| *at < end) {
        sleep_until(start + at).await;
        let call = target.clone().ask(Query(payload.clone()));
        tasks.push(actix::spawn(async move { Call { at, is_answered: call.await } }));
    }

    let mut calls = Vec::new();
    for task in tasks {
        calls.push(task.await?);
    }
    Ok(calls)
}
