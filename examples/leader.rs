//! Best-effort leader election: one member is the leader, and a standby takes over when it fails.
//!
//! ```text
//! cargo run --example leader --features services -- --name a --bind 127.0.0.1:7001
//! cargo run --example leader --features services -- --name b --bind 127.0.0.1:7002 --join 127.0.0.1:7001
//! cargo run --example leader --features services -- --name c --bind 127.0.0.1:7003 --join 127.0.0.1:7001
//! ```
//!
//! Then kill the leader.
//!
//! `Services::while_claimed` runs the work as a cluster singleton on the node that holds the name, while the
//! other nodes stand by.
//!
//! **This does not guarantee a single leader.** Two leaders can exist briefly while updates propagate, and
//! each side of a partition can have its own leader. With `--majority`, a side without a majority of the
//! members has no leader once the partition is detected. This is sufficient if a second leader only
//! duplicates work, such as cleanup, cache warming or reporting. If two leaders would cause harm, use a lock
//! service with fencing (etcd, ZooKeeper, a database row), or validate each write.
//!
//! With `--quorum N`, the leader works only while at least N members are alive. With
//! `--stable-after SECONDS`, it waits that long after acquiring the name before it starts.

use std::process::ExitCode;
use std::time::Duration;

use actix::clock::sleep;
use actix::prelude::*;
use actix_memberlist::prelude::*;
use actix_memberlist_services::prelude::*;
use lexopt::prelude::*;

use common::options::Options;

type Error = Box<dyn std::error::Error>;

/// The name that the leader claims.
const LEADER: &str = "leader";

/// Interval between two runs of the work.
const WORK_INTERVAL: Duration = Duration::from_secs(1);

/// The conditions under which the leader works.
struct Conditions {
    majority: bool,
    quorum: usize,
    stable_after: Duration,
}

/// Prints leader changes.
struct Screen {
    node: Cluster,
}

impl Actor for Screen {
    type Context = Context<Self>;
}

impl Handler<ServiceEvent> for Screen {
    type Result = ();
    fn handle(&mut self, event: ServiceEvent, _: &mut Context<Self>) {
        match event {
            ServiceEvent::Snapshot(leaders) => {
                for leader in leaders.iter() {
                    println!("{} leads", self.display_name(leader.node()));
                }
            }
            ServiceEvent::Up(leader) => println!("{} leads", self.display_name(leader.node())),
            ServiceEvent::Down(leader, _) => println!("{} leads no more", self.display_name(leader.node())),
            _ => {}
        }
    }
}

impl Screen {
    fn display_name(&self, id: &NodeId) -> String {
        let is_local = *id == self.node.view().local().id;
        if is_local { format!("{} (this node)", id.name()) } else { id.name().to_owned() }
    }
}

#[actix::main]
async fn main() -> ExitCode {
    common::logs("error");

    let mut conditions = Conditions { majority: false, quorum: 1, stable_after: Duration::ZERO };
    let usage = "leader [--majority] [--quorum N (default 1)] [--stable-after SECONDS (default 0)]";
    let options = Options::read_with(usage, |option, args| {
        match option {
            "majority" => conditions.majority = true,
            "quorum" => conditions.quorum = args.value()?.parse()?,
            "stable-after" => conditions.stable_after = Duration::from_secs(args.value()?.parse()?),
            // The result says whether the option was recognized.
            _ => return Ok(false),
        }
        Ok(true)
    });

    common::exit_code(lead(options, conditions).await)
}

async fn lead(options: Options, conditions: Conditions) -> Result<(), Error> {
    let node = options.searching().start().await?;
    // There is no load balancer to wait for.
    let shutdown = GracefulShutdown::on_signal(&node)?.drain_delay(Duration::ZERO);
    println!("{} listens on {}", options.name, node.view().local().addr);

    let services = Services::start(&node).await?;
    let screen = Screen { node: node.clone() }.start();
    services.watch(LEADER, screen)?.detach();
    let services = if conditions.majority { services.by_majority() } else { services };

    let singleton = async || {
        sleep(conditions.stable_after).await;
        loop {
            work(&node, conditions.quorum);
            sleep(WORK_INTERVAL).await;
        }
    };
    let leading = async {
        match services.while_claimed(LEADER, singleton).await {
            // The node has stopped, so the other branch of the `select!` is about to finish.
            Err(ServicesError::Stopped(_)) => std::future::pending().await,
            result => result,
        }
    };

    let until_shutdown = async {
        shutdown.stop_serving().await;
        Ok(())
    };
    tokio::select! {
        result = leading => result?,
        result = shutdown.run(until_shutdown) => {
            result?;
        }
    }
    Ok(())
}

/// Performs the leader's work if enough members are alive.
fn work(node: &Cluster, quorum: usize) {
    let alive = node.view().count(MemberState::Alive);
    if alive < quorum {
        println!("no work: {alive} of {quorum} members that are needed");
    } else {
        println!("working");
    }
}
