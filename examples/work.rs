//! A worker pool across several processes. When a process is killed, another worker takes over its jobs.
//!
//! ```text
//! cargo run --example work --features services -- --name a --bind 127.0.0.1:7001
//! cargo run --example work --features services -- --name b --bind 127.0.0.1:7002 --join 127.0.0.1:7001
//! cargo run --example work --features services -- --name c --bind 127.0.0.1:7003 --join 127.0.0.1:7001 --jobs 100
//! ```
//!
//! Each process runs a worker. One of the processes started with `--jobs` acts as the dispatcher: it sends
//! jobs to the least loaded workers, eight at a time, prints the results and exits. When the dispatcher exits
//! or is killed, the next such process takes over. If a worker does not respond, its job is retried on
//! another worker, so every job runs at least once.

use std::process::ExitCode;
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::prelude::*;
use actix_memberlist_services::prelude::*;
use futures_util::{StreamExt, stream};
use lexopt::prelude::*;
use serde::{Deserialize, Serialize};

use common::options::Options;

type Error = Box<dyn std::error::Error>;

/// Timeout for one job.
const JOB_TIMEOUT: Duration = Duration::from_secs(2);

// This message keeps the binary encoding, so that earlier builds of this example can read it. Give a
// new type `#[peer_message(json)]`, which lets a later release add fields.

/// A request for the sum of the digits of the factorial of a number.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "(String, u64)")]
#[peer_message(kind = "work.job/1")]
struct Job(u64);

/// An actor that runs jobs one at a time.
struct Worker(String);

impl Actor for Worker {
    type Context = Context<Self>;
}

impl Handler<Job> for Worker {
    type Result = AtomicResponse<Self, (String, u64)>;
    fn handle(&mut self, job: Job, _: &mut Context<Self>) -> Self::Result {
        let result = (self.0.clone(), digits_of_factorial(job.0));
        // This simulates a longer job.
        let done = async move {
            actix::clock::sleep(Duration::from_millis(50)).await;
            result
        };
        AtomicResponse::new(Box::pin(done.into_actor(self)))
    }
}

fn digits_of_factorial(n: u64) -> u64 {
    let mut digits = vec![1];
    for factor in 2..=n {
        let mut carry = 0;
        for digit in &mut digits {
            carry += *digit * factor;
            *digit = carry % 10;
            carry /= 10;
        }
        while carry > 0 {
            digits.push(carry % 10);
            carry /= 10;
        }
    }
    digits.iter().sum()
}

/// Runs a job on the least loaded worker, retrying until a worker responds.
async fn run_job(services: &Services, job: Job) -> (u64, String, u64) {
    loop {
        if let Ok(worker) = services.find_by::<Job>("worker", Choice::LeastLoaded) {
            match worker.ask(&job, JOB_TIMEOUT).await {
                Ok((by, sum)) => return (job.0, by, sum),
                Err(error) => println!("* retrying job {}: {error}", job.0),
            }
        }
        // This node may not know yet that the worker is gone.
        actix::clock::sleep(Duration::from_millis(100)).await;
    }
}

#[actix::main]
async fn main() -> ExitCode {
    common::logs("error");
    let mut jobs = 0;
    let options = Options::read("work [--jobs N]", |option, args| {
        if option == "jobs" {
            jobs = args.value()?.parse()?;
        }
        Ok(option == "jobs")
    });
    common::exit_code(work(options, jobs).await)
}

async fn work(options: Options, jobs: u64) -> Result<(), Error> {
    let node = options.builder().start().await?;
    println!("{} listens on {}", options.name, node.view().local().addr);
    options.join(&node).await?;
    let services = Services::start(&node).await?;
    let worker = services.register::<Job>("worker", Worker(options.name.clone()).start())?;
    if jobs == 0 {
        // A worker has no HTTP server to drain, so it needs no `GracefulShutdown`.
        node.shutdown_on_signal(Duration::from_secs(5), || async {}).await?;
        return Ok(());
    }
    let dispatch = async || {
        let mut results = stream::iter(1..=jobs).map(|n| run_job(&services, Job(n))).buffer_unordered(8);
        while let Some((n, by, sum)) = results.next().await {
            println!("{n}! has the digit sum {sum}, says {by}");
        }
    };
    services.while_claimed("foreman", dispatch).await?;
    drop(worker);
    node.leave(Duration::from_secs(5)).await?;
    node.shutdown().await;
    Ok(())
}
