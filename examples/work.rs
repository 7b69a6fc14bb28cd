//! A worker pool across several processes. When a process is killed, another worker takes over its requests.
//!
//! ```text
//! cargo run --example work --features services -- --name a --bind 127.0.0.1:7001
//! cargo run --example work --features services -- --name b --bind 127.0.0.1:7002 --join 127.0.0.1:7001
//! cargo run --example work --features services -- --name c --bind 127.0.0.1:7003 --join 127.0.0.1:7001 --jobs 100
//! ```
//!
//! Each process runs a worker. One of the processes started with `--jobs` acts as the dispatcher: it sends
//! that many requests to the least loaded workers, eight at a time, prints the results and exits. When the
//! dispatcher exits or is killed, the next such process takes over. If a worker does not respond, its request
//! is retried on another worker, so every request is handled at least once.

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

/// Timeout for one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

// This message keeps the binary encoding, so that earlier builds of this example can read it. Give a
// new type `#[peer_message(json)]`, which lets a later release add fields.

/// A request for the sum of the digits of the factorial of a number.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "(String, u64)")]
#[peer_message(kind = "work.job/1")]
struct DigitSum(u64);

/// An actor that handles requests one at a time.
struct Worker {
    name: String,
}

impl Actor for Worker {
    type Context = Context<Self>;
}

impl Handler<DigitSum> for Worker {
    type Result = AtomicResponse<Self, (String, u64)>;
    fn handle(&mut self, DigitSum(number): DigitSum, _: &mut Context<Self>) -> Self::Result {
        let result = (self.name.clone(), digit_sum_of_factorial(number));
        // This simulates a longer computation.
        let done = async move {
            actix::clock::sleep(Duration::from_millis(50)).await;
            result
        };
        AtomicResponse::new(Box::pin(done.into_actor(self)))
    }
}

fn digit_sum_of_factorial(number: u64) -> u64 {
    // The decimal digits of the product, with the lowest first.
    let mut digits = vec![1];
    for factor in 2..=number {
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

/// Sends a request to the least loaded worker, retrying until a worker responds. Prints the result.
async fn compute(services: &Services, number: u64) {
    loop {
        if let Ok(worker) = services.find_by::<DigitSum>("worker", Choice::LeastLoaded) {
            match worker.ask(&DigitSum(number), REQUEST_TIMEOUT).await {
                Ok((worker_name, sum)) => {
                    println!("{number}! has the digit sum {sum}, says {worker_name}");
                    return;
                }
                Err(error) => println!("* retrying request {number}: {error}"),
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
    let options = Options::read_with("work [--jobs N]", |option, args| {
        let is_recognized = option == "jobs";
        if is_recognized {
            jobs = args.value()?.parse()?;
        }
        Ok(is_recognized)
    });
    common::exit_code(work(options, jobs).await)
}

/// Runs a worker. If `jobs` is not zero, also dispatches that many requests, and then exits.
async fn work(options: Options, jobs: u64) -> Result<(), Error> {
    let node = options.builder().start().await?;
    println!("{} listens on {}", options.name, node.view().local().addr);
    options.join(&node).await?;

    let services = Services::start(&node).await?;
    let worker = Worker { name: options.name.clone() }.start();
    let registration = services.register::<DigitSum>("worker", worker)?;
    if jobs == 0 {
        // There is no load balancer to wait for.
        let shutdown = GracefulShutdown::on_signal(&node)?.drain_delay(Duration::ZERO);
        let until_shutdown = async {
            shutdown.stop_serving().await;
            Ok(())
        };
        shutdown.run(until_shutdown).await?;
        return Ok(());
    }

    let dispatch = async || {
        stream::iter(1..=jobs).for_each_concurrent(8, |number| compute(&services, number)).await;
    };
    // Normally one process holds the name at a time, and the other dispatchers wait here for their turn.
    services.while_claimed("foreman", dispatch).await?;

    drop(registration);
    node.leave(Duration::from_secs(5)).await?;
    node.shutdown().await;
    Ok(())
}
