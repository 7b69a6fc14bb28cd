//! A node that registers a worker by name, or that sends requests to such workers.
//!
//! ```text
//! worker --name NAME --bind ADDR --config FILE [--join SEED] [--role caller]
//! ```
//!
//! The node prints one JSON line for each event, and shuts down gracefully on SIGTERM. It reads these commands:
//!
//! | Command | Effect |
//! |---|---|
//! | `ask MILLISECONDS BYTES` | Sends one request of this duration and size. |
//! | `fetch BYTES` | Sends one request for a response of this size. |
//! | `upload MILLISECONDS` | Uploads a body that is quiet for this long in its middle. |
//! | `expose` | Prints the address of a new worker. |
//! | `resolve ADDRESS` | Sends one request to that address. |
//! | `hold` | Sends one request that stays pending until its worker reads `release`. |
//! | `release` | Lets this node's worker finish a held request. |
//! | `start_pings` | Keeps the links to all peers busy with small messages of another type. |
//! | `start_load`, `stop_load` | Starts and stops 100 requests a second, which are retried if they were not executed. |

#![allow(clippy::disallowed_methods, reason = "the tasks of a test program need no supervisor")]

use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, thread};

use actix::Message;
use actix_memberlist::peer_messages::Upload;
use actix_memberlist::{
    AskError, Cause, Cluster, GracefulShutdown, NotSent, PeerMessage, concurrent_handler_fn, handler_fn,
};
use actix_memberlist_services::Services;
use futures_util::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep};

use crate::{option, settings};

const WORKER: &str = "worker";
const MAX_CONCURRENT_REQUESTS: usize = 64;

const LOAD_INTERVAL: Duration = Duration::from_millis(10);
const PING_INTERVAL: Duration = Duration::from_millis(1);
const WORK_DURATION: Duration = Duration::from_millis(200);
const RETRY_BACKOFF: Duration = Duration::from_millis(10);

/// Long enough for a slow machine.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Accepted requests get at least half of this time.
const SHUTDOWN_DEADLINE: Duration = Duration::from_secs(120);

/// The response is the name of the worker's node, except for `Fetch`.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "String")]
enum Work {
    Timed { duration: Duration, payload: String },
    Held,
    Fetch(usize),
}

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Ping;

fn register_worker(services: &Services, name: String, release: Arc<Notify>) -> Result<(), Box<dyn Error>> {
    let worker = concurrent_handler_fn(MAX_CONCURRENT_REQUESTS, async move |work| {
        match work {
            Work::Timed { duration, .. } => sleep(duration).await,
            Work::Fetch(bytes) => return "x".repeat(bytes),
            Work::Held => {
                println!("{}", json!({ "event": "holding" }));
                release.notified().await;
            }
        }
        name.clone()
    });
    services.register::<Work>(WORKER, worker)?.detach();
    Ok(())
}

/// Waits until a worker is known, and sends one request.
async fn ask(services: &Services, work: &Work) -> Result<String, AskError> {
    loop {
        match services.find::<Work>(WORKER) {
            Ok(worker) => return worker.ask(work, REQUEST_TIMEOUT).await,
            Err(_) => sleep(RETRY_BACKOFF).await,
        }
    }
}

fn report(result: Result<String, AskError>) {
    let outcome = match &result {
        Ok(_) => "answered".to_owned(),
        Err(AskError::NotSent(NotSent::Never(Cause::Busy))) => "busy".to_owned(),
        Err(error) => error.to_string(),
    };
    println!("{}", json!({ "event": "result", "outcome": outcome, "member": result.ok() }));
}

async fn ask_once(services: Services, work: Work) {
    report(ask(&services, &work).await);
}

async fn fetch(services: Services, bytes: usize) {
    report(ask(&services, &Work::Fetch(bytes)).await.map(|response| response.len().to_string()));
}

async fn upload(node: Cluster, quiet_for: Duration) {
    let text = "a compressible text ".repeat(2000);
    let halves = [(Duration::ZERO, text.clone()), (quiet_for, "end".to_owned())];
    let body = stream::iter(halves).then(async |(delay, text)| {
        sleep(delay).await;
        Ok(text.into())
    });

    let echo = node.peers()[0].upload(&Work::Held, body).await;
    report(
        echo.and_then(
            |echo| if echo == text + "end" { Ok(String::new()) } else { Err(AskError::Body(echo)) },
        ),
    );
}

async fn expose(node: Cluster) {
    let name = node.view().local().name().to_owned();
    let worker = handler_fn(async move |_: Work| name.clone());
    let exposed = node.expose(worker).expect("the node should be running");
    println!("{}", json!({ "event": "exposed", "address": exposed.address() }));
    std::future::pending().await
}

async fn ask_address(node: Cluster, address: String) {
    let address = serde_json::from_value(json!(address)).expect("any string is an address");
    report(node.resolve(&address).ask(&Work::Held, REQUEST_TIMEOUT).await);
}

async fn echo(upload: Upload<Work>) -> String {
    let chunks: Vec<_> = upload.body.try_collect().await.unwrap_or_default();
    String::from_utf8_lossy(&chunks.concat()).into_owned()
}

async fn ask_with_retries(services: Services) {
    let work = Work::Timed { duration: WORK_DURATION, payload: String::new() };
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    loop {
        match ask(&services, &work).await {
            Err(error) if !error.is_outcome_unknown() && Instant::now() < deadline => {
                sleep(RETRY_BACKOFF).await
            }
            result => return report(result),
        }
    }
}

async fn send_load(services: Services, stop: Arc<Notify>) {
    let mut ticks = interval(LOAD_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);

    let mut requests = JoinSet::new();
    loop {
        tokio::select! {
            () = stop.notified() => break,
            _ = ticks.tick() => drop(requests.spawn_local(ask_with_retries(services.clone()))),
        }
    }

    let finished = requests.join_all().await;
    println!("{}", json!({ "event": "load_stopped", "requests": finished.len() }));
}

async fn send_pings(node: Cluster) {
    loop {
        for peer in node.peers() {
            // Only the traffic matters, so a full queue is no failure.
            let _ = peer.send(&Ping);
        }
        sleep(PING_INTERVAL).await;
    }
}

async fn run_commands(node: Cluster, services: Services, release: Arc<Notify>) {
    // A pending read of tokio's standard input would keep the process from exiting.
    let (sender, mut lines) = mpsc::unbounded_channel();
    thread::spawn(move || {
        for line in io::stdin().lines().map_while(Result::ok) {
            if sender.send(line).is_err() {
                return;
            }
        }
    });

    let stop = Arc::new(Notify::new());
    while let Some(line) = lines.recv().await {
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["ask", millis, bytes] => {
                let duration =
                    Duration::from_millis(millis.parse().expect("the duration should be a number"));
                let payload = "x".repeat(bytes.parse().expect("the size should be a number"));
                actix::spawn(ask_once(services.clone(), Work::Timed { duration, payload }));
            }
            ["fetch", bytes] => {
                actix::spawn(fetch(services.clone(), bytes.parse().expect("the size should be a number")));
            }
            ["upload", millis] => {
                let quiet_for =
                    Duration::from_millis(millis.parse().expect("the duration should be a number"));
                actix::spawn(upload(node.clone(), quiet_for));
            }
            ["expose"] => drop(actix::spawn(expose(node.clone()))),
            ["resolve", address] => drop(actix::spawn(ask_address(node.clone(), address.to_owned()))),
            ["hold"] => drop(actix::spawn(ask_once(services.clone(), Work::Held))),
            ["release"] => release.notify_one(),
            ["start_pings"] => drop(actix::spawn(send_pings(node.clone()))),
            ["start_load"] => drop(actix::spawn(send_load(services.clone(), stop.clone()))),
            ["stop_load"] => stop.notify_one(),
            _ => panic!("unknown command: {line}"),
        }
    }
}

#[actix::main]
pub async fn main() -> Result<(), Box<dyn Error>> {
    let name = option("--name").ok_or("--name is missing")?;
    let node = Cluster::builder(&name)
        .config(settings()?)
        .bind_addr(option("--bind").ok_or("--bind is missing")?)
        .seeds(option("--join").unwrap_or_default())
        .serve(handler_fn(async |Ping| {}))
        .start()
        .await?;

    node.serve_upload(handler_fn(echo))?.detach();

    // Without a drain delay, the leave begins while requests are pending.
    let shutdown =
        GracefulShutdown::on_signal(&node)?.drain_delay(Duration::ZERO).deadline(SHUTDOWN_DEADLINE);

    let services = Services::start(&node).await?;
    let release = Arc::new(Notify::new());
    if option("--role").as_deref() != Some("caller") {
        register_worker(&services, name, release.clone())?;
    }
    actix::spawn(run_commands(node.clone(), services.clone(), release));
    println!("{}", json!({ "event": "started", "addr": node.view().local().addr }));

    let server = async {
        shutdown.stop_serving().await;
        Ok(())
    };
    shutdown.run(server).await?;
    Ok(())
}
