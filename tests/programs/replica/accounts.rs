//! Keyed actors whose balances exist only in memory, so a balance survives a move only through a handoff.

use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::{Lane, PeerMessage};
use actix_memberlist_services::{Key, Keyed, KeyedBuilder, KeyedError, NotHandled, Numbered, Services, Term};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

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

// cargo-semver-checks cannot inspect a procedural macro, so these assertions check the derived code. The
// mixed-version tests check the KIND, because a node rejects a message with an unknown KIND.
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
    term: Option<Term>,
}

impl Account {
    fn open(key: &Key, host: &str, term: Option<Term>) -> Result<Self> {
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

/// Saves the balances as JSON, in the best way that the version offers.
#[cfg(not(feature = "before_0_1_4"))]
fn with_json_state(accounts: KeyedBuilder<Account>) -> KeyedBuilder<Account> {
    let accounts = accounts
        .keep_state_with(|account| Balance(account.balance), |account, saved| account.balance = saved.0)
        .state_kind(Balance::KIND);
    #[cfg(not(feature = "before_0_1_5"))]
    let accounts = accounts.keep_for(Duration::from_secs(3600));
    accounts
}

#[cfg(all(feature = "before_0_1_4", not(feature = "before_0_1_3")))]
fn with_json_state(accounts: KeyedBuilder<Account>) -> KeyedBuilder<Account> {
    use actix_memberlist::Json;
    accounts
        .hand_over(|account| Json(Balance(account.balance)), |account, Json(saved)| account.balance = saved.0)
}

#[cfg(feature = "before_0_1_3")]
fn with_json_state(_: KeyedBuilder<Account>) -> KeyedBuilder<Account> {
    panic!("this version has no `Json`")
}

pub struct Accounts(Keyed);

impl Accounts {
    pub fn host(services: &Services, numbered: Option<&Numbered>, host: String) -> Result<Self> {
        let builder = match numbered {
            Some(numbered) => {
                numbered.keyed("account", async move |key, term| Account::open(&key, &host, Some(term)))
            }
            None => services.keyed("account", async move |key| Account::open(&key, &host, None)),
        };
        let idle_seconds = option("--idle").map_or(Ok(3600), |seconds| seconds.parse())?;
        let builder = builder.handles::<Deposit>().idle(Duration::from_secs(idle_seconds));
        let builder = match option("--state") {
            Some(_) => with_json_state(builder),
            None => builder
                .hand_over(|account| Balance(account.balance), |account, saved| account.balance = saved.0),
        };
        Ok(Self(builder.start()?))
    }

    async fn ask_all(
        &self,
        prefix: &str,
        count: usize,
        amount: u64,
    ) -> Vec<std::result::Result<Receipt, KeyedError>> {
        let ask = |number| self.0.at(&format!("{prefix}-{number}")).ask(&Deposit { amount }, TIMEOUT);
        join_all((0..count).map(ask)).await
    }

    pub async fn deposit(&self, accounts: usize) -> Result<Vec<Receipt>> {
        self.ask_all("account", accounts, 1).await.into_iter().map(|receipt| Ok(receipt?)).collect()
    }

    pub async fn balances(&self, accounts: usize) -> Result<Vec<u64>> {
        self.ask_all("account", accounts, 0).await.into_iter().map(|receipt| Ok(receipt?.balance)).collect()
    }

    /// Asks accounts that fail to start. Returns each error message, which is the name of the account's host.
    pub async fn ask_broken(&self, accounts: usize) -> Result<Vec<String>> {
        let host = |result| match result {
            Err(KeyedError::Never(NotHandled::Start(host))) => Ok(host),
            Err(other) => Err(other.into()),
            Ok(_) => Err("a broken account has started".into()),
        };
        self.ask_all("broken", accounts, 1).await.into_iter().map(host).collect()
    }

    pub fn keys(&self) -> usize {
        self.0.stats().map_or(0, |stats| stats.keys)
    }

    pub fn open_slots(&self) -> usize {
        self.0.stats().map_or(0, |stats| stats.open_slots)
    }
}
