//! Leader election: one member leads, and another one takes over when it is gone.
//!
//! ```text
//! cargo run --example leader --features services -- --name a --bind 127.0.0.1:7001
//! cargo run --example leader --features services -- --name b --bind 127.0.0.1:7002 --join 127.0.0.1:7001
//! cargo run --example leader --features services -- --name c --bind 127.0.0.1:7003 --join 127.0.0.1:7001
//! ```
//!
//! Then kill the one that leads.
//!
//! `Services::while_claimed` runs the leader's job on the node that has the name, while the others
//! stand by. **What this does not promise:** there can be two leaders for a moment while news
//! travels, and during a partition one on each side. With `--majority` a side without more than
//! half of the members has no leader, once the partition is noticed. This is good enough if two
//! leaders at once only cost some work done twice: to sweep, to warm up, to report. If two at once
//! do harm, use a lock service with fencing (etcd, ZooKeeper, a row in the database), or check each
//! write.
//!
//! `--quorum N` has the leader work only while it sees so many members, and `--stable-after
//! SECONDS` begin so long after it has the name.

use std::process::ExitCode;
use std::time::Duration;

use actix::clock::sleep;
use actix::prelude::*;
use actix_memberlist::{Cluster, MemberState, NodeId};
use actix_memberlist_services::{RegisterError, ServiceEvent, Services};
use lexopt::prelude::*;

use common::options::Options;

type Error = Box<dyn std::error::Error>;

/// The name that the leader claims.
const LEADER: &str = "leader";

/// The time limit for the leave message.
const LEAVE: Duration = Duration::from_secs(5);

/// The time between two pieces of work.
const WORK: Duration = Duration::from_secs(1);

/// The conditions under which a node leads.
struct Conditions {
    majority: bool,
    quorum: usize,
    stable_after: Duration,
}

/// Prints who leads.
struct Screen(Cluster);

impl Actor for Screen {
    type Context = Context<Self>;
}

impl Handler<ServiceEvent> for Screen {
    type Result = ();
    fn handle(&mut self, event: ServiceEvent, _: &mut Context<Self>) {
        match event {
            ServiceEvent::Snapshot(all) => {
                all.iter().for_each(|leader| println!("{} leads", self.called(leader.node())));
            }
            ServiceEvent::Up(leader) => println!("{} leads", self.called(leader.node())),
            ServiceEvent::Down(leader, _) => println!("{} leads no more", self.called(leader.node())),
            _ => {}
        }
    }
}

impl Screen {
    fn called(&self, id: &NodeId) -> String {
        let own = *id == self.0.view().local().id;
        format!("{}{}", id.name(), if own { " (this node)" } else { "" })
    }
}

#[actix::main]
async fn main() -> ExitCode {
    common::logs("error");
    let mut conditions = Conditions { majority: false, quorum: 1, stable_after: Duration::ZERO };
    let usage = "leader [--majority] [--quorum N (default 1)] [--stable-after SECONDS (default 0)]";
    let options = Options::read(usage, |option, args| {
        match option {
            "majority" => conditions.majority = true,
            "quorum" => conditions.quorum = args.value()?.parse()?,
            "stable-after" => conditions.stable_after = Duration::from_secs(args.value()?.parse()?),
            _ => return Ok(false),
        }
        Ok(true)
    });
    common::exit_code(lead(options, conditions).await)
}

async fn lead(options: Options, conditions: Conditions) -> Result<(), Error> {
    let node = options.searching().start().await?;
    println!("{} listens on {}", options.name, node.view().local().addr);
    let services = Services::start(&node).await?;
    services.watch(LEADER, Screen(node.clone()).start())?.detach();
    let services = if conditions.majority { services.by_majority() } else { services };
    let job = async || {
        sleep(conditions.stable_after).await;
        loop {
            work(&node, conditions.quorum);
            sleep(WORK).await;
        }
    };
    let leading = async {
        match services.while_claimed(LEADER, job).await {
            // The node has stopped: the program ends a moment later.
            Err(RegisterError::Stopped(_)) => std::future::pending().await,
            ended => ended,
        }
    };
    tokio::select! {
        ended = leading => ended?,
        left = node.shutdown_on_signal(LEAVE, async || {}) => {
            left?;
        }
    }
    Ok(())
}

/// The work that one node does for all.
fn work(node: &Cluster, quorum: usize) {
    match node.view().count(MemberState::Alive) {
        alive if alive < quorum => println!("no work: {alive} of {quorum} members that are needed"),
        _ => println!("working"),
    }
}
