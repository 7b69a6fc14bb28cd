//! Keyed actors whose balances exist only in memory.

use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::PeerMessage;
use actix_memberlist::peer_messages::Lane;
use actix_memberlist_services::{
    ActorKey, Fenced, FencingToken, Keyed, KeyedBuilder, KeyedError, NotHandled, Services,
};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::load::Stop;
use super::{Result, TIMEOUT, option};

/// A handler delay that makes requests pile up at a host, which then returns some results in separate
/// messages.
const HANDLER_DURATION: Duration = Duration::from_millis(200);

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Receipt")]
#[peer_message(version = 2, lane = Bulk)]
struct Deposit {
    amount: u64,
}

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Balance(u64);

// These assertions check the derived code of both versions. The mixed-version tests check the KIND,
// because a node rejects a message with an unknown KIND.
const _: () = assert!(matches!(Deposit::LANE, Lane::Bulk) && matches!(Balance::LANE, Lane::Ordered));

#[derive(Serialize, Deserialize)]
pub struct Receipt {
    balance: u64,
    host: String,
    term: Option<u64>,
}

struct Account {
    balance: u64,
    host: String,
    term: Option<FencingToken>,
}

impl Account {
    fn open(key: &ActorKey, host: &str, term: Option<FencingToken>) -> Result<Self> {
        if key.starts_with("broken") {
            return Err(host.into());
        }
        Ok(Self { balance: 0, host: host.to_owned(), term })
    }
}

impl Actor for Account {
    type Context = Context<Self>;
}

impl Handler<Deposit> for Account {
    type Result = ResponseFuture<Receipt>;

    fn handle(&mut self, deposit: Deposit, _: &mut Context<Self>) -> Self::Result {
        self.balance += deposit.amount;
        let receipt =
            Receipt { balance: self.balance, host: self.host.clone(), term: self.term.map(u64::from) };
        Box::pin(async {
            sleep(HANDLER_DURATION).await;
            receipt
        })
    }
}

/// Applies the option `--state`.
fn with_state(accounts: KeyedBuilder<Account>) -> KeyedBuilder<Account> {
    match option("--state").as_deref() {
        #[cfg(feature = "released")]
        Some("hand-over") => {
            accounts.hand_over(|account| Balance(account.balance), |account, saved| account.balance = saved.0)
        }
        Some("none") => accounts,
        Some("resume") => accounts.resume_after_move(),
        _ => accounts
            .keep_state_with(|account| account.balance, |account, saved| account.balance = saved)
            .migrate_from(|Balance(handed_over)| handed_over),
    }
}

#[derive(Clone)]
pub struct Accounts(Keyed);

impl Accounts {
    pub fn host(services: &Services, fenced: Option<&Fenced>, host: String) -> Result<Self> {
        let builder = match fenced {
            Some(fenced) => {
                fenced.keyed("account", async move |key, term| Account::open(&key, &host, Some(term)))
            }
            None => services.keyed("account", async move |key| Account::open(&key, &host, None)),
        };
        Ok(Self(with_state(builder.handles::<Deposit>()).start()?))
    }

    async fn ask_all(&self, prefix: &str, count: usize) -> Vec<std::result::Result<Receipt, KeyedError>> {
        let ask = |number| self.0.at(&format!("{prefix}-{number}")).ask(&Deposit { amount: 1 }, TIMEOUT);
        join_all((0..count).map(ask)).await
    }

    pub async fn deposit(&self, accounts: usize) -> Result<Vec<Receipt>> {
        self.ask_all("account", accounts).await.into_iter().map(|receipt| Ok(receipt?)).collect()
    }

    /// Deposits into all accounts repeatedly. Returns the number of rounds.
    pub async fn deposit_until(self, accounts: usize, stop: Stop) -> Result<Value> {
        let mut rounds = 0;
        while !stop.get() {
            self.deposit(accounts).await?;
            rounds += 1;
        }
        Ok(json!(rounds))
    }

    /// Asks accounts that fail to start. Returns each error message, which is the name of the account's host.
    pub async fn ask_broken(&self, accounts: usize) -> Result<Vec<String>> {
        let host = |result| match result {
            Err(KeyedError::Never(NotHandled::Start(host))) => Ok(host),
            Err(other) => Err(other.into()),
            Ok(_) => Err("a broken account has started".into()),
        };
        self.ask_all("broken", accounts).await.into_iter().map(host).collect()
    }

    pub fn stats(&self) -> Value {
        let stats = self.0.stats().unwrap_or_default();
        json!({ "keys": stats.keys, "is_ready": stats.is_ready, "cannot_read_states": stats.cannot_read_states })
    }

    pub fn open_slots(&self) -> usize {
        self.0.stats().map_or(0, |stats| stats.open_slots)
    }
}
