//! A chaos test of keyed actors. Each bank account is an actor, hosted by processes that are killed, paused
//! and partitioned. The test checks that no money is lost.
//!
//! ```text
//! cargo run -p memberlist-accounts -- --chaos --seconds 60
//! cargo run -p memberlist-accounts -- --chaos --seconds 60 --register raft
//! tests/support/scripts/postgres cargo run -p memberlist-accounts -- --chaos --seconds 60 --register postgres
//! tests/support/scripts/kubernetes cargo run -p memberlist-accounts -- --chaos --seconds 60 --register kubernetes
//! ```
//!
//! This file contains the code that a real service would have: the actor, its startup, and a deposit. An
//! actor keeps its balance in memory and writes the new total, so a write from a stale actor would lose
//! money. The fencing token check in `storage.rs` rejects such writes.
//!
//! The program starts its own child processes: the nodes, and a storage process that keeps the balances in
//! SQLite. At the end it prints a summary, whose fields are documented in `summary.rs`. The program fails if
//! a deposit was lost or counted twice, or if storage accepted a stale write. A run with PostgreSQL leaves
//! one row in the lease store's table, and a run with Kubernetes leaves one Lease.

use std::process::ExitCode;
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::PeerMessage;
use actix_memberlist_services::{ActorKey, FencingToken, Keyed, KeyedError, LeaseStore, Services};
use serde::{Deserialize, Serialize};

mod chaos;
mod cut;
mod harness;
mod node;
mod notes;
mod options;
mod process;
mod storage;
mod summary;
mod voters;

use process::Role;
use storage::{Row, Storage};

type Error = Box<dyn std::error::Error>;

/// Timeout for one deposit.
const DEPOSIT_TIMEOUT: Duration = Duration::from_secs(3);

/// A payment into an account.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Outcome")]
#[peer_message(kind = "accounts.deposit/1")]
struct Deposit {
    id: i64,
    cents: i64,
}

/// The outcome of a deposit.
#[derive(Clone, Copy, PartialEq, MessageResponse, Serialize, Deserialize)]
enum Outcome {
    /// The deposit is in storage.
    Stored,
    /// The deposit is not in storage and never will be, so a retry is safe.
    NotStored,
    /// The outcome is unknown. Only a lookup of the deposit's ID in storage can determine it.
    Unknown,
}

/// The actor of one account.
struct Account {
    balance: i64,
    /// The account's row in storage, with the fencing token that accompanies each write.
    row: Row,
}

impl Account {
    /// Raises the account's fencing token and reads its balance in one statement. Storage then rejects writes
    /// from all earlier actors. The token is `term`; if `term` is `None`, storage increments the stored
    /// token.
    async fn load(storage: &Storage, key: ActorKey, term: Option<FencingToken>) -> Result<Self, Error> {
        let (row, balance) = storage.load(&key, term.map(i64::from)).await?;
        Ok(Self { balance, row })
    }
}

impl Actor for Account {
    type Context = Context<Self>;
}

impl Handler<Deposit> for Account {
    // The next deposit waits until the current deposit has been written.
    type Result = AtomicResponse<Self, Outcome>;

    fn handle(&mut self, deposit: Deposit, _: &mut Context<Self>) -> Self::Result {
        self.balance += deposit.cents;
        let written = self.row.write(self.balance, deposit.id).into_actor(self).map(|taken, _, ctx| {
            let outcome = match taken {
                Ok(true) => return Outcome::Stored,
                Ok(false) => Outcome::NotStored,
                Err(_) => Outcome::Unknown,
            };
            // Either a newer actor owns the account, or the balance in memory may be wrong. Stop, so that the
            // next message reloads the account.
            ctx.stop();
            outcome
        });
        AtomicResponse::new(Box::pin(written))
    }
}

/// Hosts accounts on this node, with fenced placement if there is a lease store and best-effort placement
/// otherwise.
fn host(services: &Services, storage: Storage, lease_store: Option<impl LeaseStore>) -> Result<Keyed, Error> {
    let accounts = match lease_store {
        Some(lease_store) => services
            .fenced(lease_store)
            .keyed("account", async move |key: ActorKey, term: FencingToken| {
                Account::load(&storage, key, Some(term)).await
            })
            .handles::<Deposit>()
            .start()?,
        None => services
            .keyed("account", async move |key: ActorKey| Account::load(&storage, key, None).await)
            .handles::<Deposit>()
            .start()?,
    };
    Ok(accounts)
}

/// Pays one cent into an account, on whichever node its actor runs.
async fn deposit(accounts: &Keyed, account: &str, id: i64) -> Outcome {
    match accounts.at(account).ask(&Deposit { id, cents: 1 }, DEPOSIT_TIMEOUT).await {
        Ok(outcome) => outcome,
        Err(KeyedError::Never(_)) => Outcome::NotStored,
        Err(_) => Outcome::Unknown,
    }
}

#[actix::main]
async fn main() -> ExitCode {
    common::logs("error");
    common::exit_code(match Role::of_this_process() {
        Ok(None) => harness::run(options::Options::read()).await,
        Ok(Some(Role::Storage)) => storage::serve(),
        Ok(Some(Role::Node(settings))) => node::run(*settings).await,
        Err(error) => Err(error),
    })
}
