//! One replica of an application that uses shared values, keyed actors, jobs and Raft.
//!
//! ```text
//! replica --name NAME --bind ADDR --config FILE [--join SEED] [--state json] [--retention short]
//!     [--voters NAME,NAME,.. --raft-dir DIR]
//! ```
//!
//! The replica reads one JSON command per line, and prints one JSON reply for each.

use std::error::Error;
use std::io::BufRead;
use std::path::Path;
use std::time::Duration;

use actix_memberlist::Cluster;
use actix_memberlist_services::Services;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::mpsc;

mod accounts;
mod entries;
mod jobs;
mod journal;
mod load;
mod rows;
mod sessions;
mod shared_values;
mod warnings;

use accounts::Accounts;
use entries::Inbox;
use jobs::Jobs;
use journal::Groups;
use load::Load;
use sessions::Sessions;
use shared_values::SharedValues;

use crate::{option, settings};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// Timeout for each request to a peer, long enough for a failover on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(100);

/// The lease duration. Longer than the default, so that an election on a busy machine does not stop the
/// fenced actors.
const LEASE: Duration = Duration::from_secs(30);

#[derive(Deserialize)]
#[serde(tag = "command", rename_all = "snake_case")]
enum Command {
    /// Writes to each shared value, and removes the entries of the earlier write labelled `replaces`.
    WriteShared {
        label: String,
        replaces: Option<String>,
    },
    ReadShared,
    ClearCounter,
    /// Sends entries to the only peer.
    SendEntries,
    ReadInbox,
    /// Sends bursts to the only peer, and returns how many messages have arrived in order.
    SendRows,
    /// Broadcasts an entry, and exits without a reply as soon as that has succeeded.
    BroadcastAndExit,
    Sessions {
        action: sessions::Action,
    },
    /// Deposits 1 in each account.
    Deposit {
        accounts: usize,
    },
    /// Repeats `Deposit` until `StopLoad`.
    StartDeposits {
        accounts: usize,
    },
    /// Asks for accounts whose actors fail to start.
    AskBroken {
        accounts: usize,
    },
    /// Returns the number of slots of keyed actors that are open on this node.
    OpenSlots,
    AccountStats,
    /// Returns whether the job runs on this node, and its fencing token.
    Job,
    /// Appends the numbers `from..to` to the journal, one Raft entry each.
    Append {
        from: u64,
        to: u64,
    },
    /// Appends the numbers that begin with `from`, until `StopLoad`.
    StartAppends {
        from: u64,
    },
    /// Returns what the deposits or the appends have written.
    StopLoad,
    ReadJournal,
    /// Returns the status of both Raft groups: first the journal, then the register.
    RaftStatus,
    /// Returns the counters of dropped messages.
    Dropped,
    /// Leaves the cluster and returns the warnings that the replica has logged.
    Leave,
}

struct Replica {
    node: Cluster,
    shared: SharedValues,
    inbox: Inbox,
    sessions: Sessions,
    accounts: Accounts,
    jobs: Jobs,
    load: Load,
    groups: Option<Groups>,
}

impl Replica {
    fn groups(&self) -> Result<&Groups> {
        Ok(self.groups.as_ref().ok_or("this command requires --voters")?)
    }

    async fn execute(&self, command: Command) -> Result<Value> {
        Ok(match command {
            Command::WriteShared { label, replaces } => json!(self.shared.write(label, replaces)?),
            Command::ReadShared => self.shared.read(),
            Command::ClearCounter => json!(self.shared.clear_counter()?),
            Command::SendEntries => json!(entries::send_all_ways(&self.node).await?),
            Command::BroadcastAndExit => {
                entries::broadcast(&self.node, 5).await?;
                self.node.shutdown().await;
                std::process::exit(0)
            }
            Command::SendRows => json!(rows::send(&self.node).await?),
            Command::ReadInbox => json!(self.inbox.sorted()),
            Command::Sessions { action } => self.sessions.execute(&self.node, action).await?,
            Command::Deposit { accounts } => json!(self.accounts.deposit(accounts).await?),
            Command::StartDeposits { accounts } => {
                json!(self.load.start(|stop| self.accounts.clone().deposit_until(accounts, stop)))
            }
            Command::AskBroken { accounts } => json!(self.accounts.ask_broken(accounts).await?),
            Command::AccountStats => self.accounts.stats(),
            Command::OpenSlots => json!(self.accounts.open_slots()),
            Command::Job => self.jobs.state(),
            Command::Append { from, to } => json!(self.groups()?.append(from..to).await?),
            Command::StartAppends { from } => {
                let groups = self.groups()?;
                json!(self.load.start(|stop| groups.append_until(from, stop)))
            }
            Command::StopLoad => self.load.stop().await?,
            Command::ReadJournal => json!(self.groups()?.read().await?),
            Command::RaftStatus => json!(self.groups()?.status().await),
            Command::Dropped => self
                .node
                .metrics()
                .dropped
                .into_iter()
                .map(|(reason, count)| (reason, json!(count)))
                .collect(),
            Command::Leave => {
                self.node.leave(TIMEOUT).await?;
                json!(warnings::collected())
            }
        })
    }
}

/// Reads standard input on its own thread, because reading blocks.
fn input_lines() -> mpsc::UnboundedReceiver<String> {
    let (sender, lines) = mpsc::unbounded_channel();
    std::thread::spawn(move || {
        for line in std::io::stdin().lock().lines().map_while(|line| line.ok()) {
            if sender.send(line).is_err() {
                return;
            }
        }
    });
    lines
}

#[actix::main]
pub async fn main() -> Result<()> {
    warnings::collect();
    let name = option("--name").ok_or("--name is missing")?;
    let mut config = settings()?;
    if option("--retention").is_some() {
        config.dead_retention = Duration::from_millis(100);
    }
    let node = Cluster::builder(&name)
        .config(config)
        .bind_addr(option("--bind").ok_or("--bind is missing")?)
        .seeds(option("--join").unwrap_or_default())
        .start()
        .await?;
    let groups = match option("--voters").zip(option("--raft-dir")) {
        Some((voters, dir)) => Some(Groups::start(&node, &voters, Path::new(&dir)).await?),
        None => None,
    };
    // With voters, the keyed actors and the job use fenced placement: the Raft register decides where they
    // run.
    let services = Services::start(&node).await?;
    let fenced = groups.as_ref().map(|groups| services.fenced(groups.register.clone()).lease(LEASE));
    rows::serve(&node)?;
    let replica = Replica {
        shared: SharedValues::open(&node, option("--raft-dir").as_deref().map(Path::new)).await?,
        inbox: Inbox::serve(&node)?,
        sessions: Sessions::default(),
        accounts: Accounts::host(&services, fenced.as_ref(), name)?,
        jobs: Jobs::default(),
        load: Load::default(),
        groups,
        node,
    };
    println!("{}", json!({ "event": "started", "addr": replica.node.view().local().addr }));

    let commands = async {
        let mut lines = input_lines();
        while let Some(line) = lines.recv().await {
            let command = serde_json::from_str(&line)?;
            let is_last = matches!(command, Command::Leave);
            match replica.execute(command).await {
                Ok(value) => println!("{}", json!({ "event": "reply", "value": value })),
                Err(error) => println!("{}", json!({ "event": "reply", "error": error.to_string() })),
            }
            if is_last {
                break;
            }
        }
        Ok(())
    };
    // The job ends with an error when the node leaves, which must not cut off the reply to `Leave`.
    let job = async {
        replica.jobs.run(&services, fenced.as_ref()).await;
        std::future::pending().await
    };
    tokio::select! {
        result = commands => result,
        never = job => never,
    }
}
