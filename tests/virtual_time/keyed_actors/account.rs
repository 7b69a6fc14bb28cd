//! The keyed actor under test: an account that caches its balance and writes it to storage.

use std::cell::{Cell, RefCell};
use std::error::Error;
use std::rc::Rc;
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::PeerMessage;
use actix_memberlist_services::{ActorKey, KeyedBuilder};
use memberlist_tests::ms;
use serde::{Deserialize, Serialize};

use super::ledger::Ledger;
use super::storage::Storage;

/// Increments the balance and returns it, or returns `None` if the fence rejects the write.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Option<u64>")]
#[peer_message(kind = "account.Deposit/1")]
pub struct Deposit(pub u64);

/// Returns the balance. This loads the account but writes nothing.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "u64")]
#[peer_message(kind = "account.Balance/1")]
pub struct Balance;

/// The faults injected into the accounts on one node.
#[derive(Default)]
pub struct AccountFaults {
    /// The extra delay before a statement reaches storage.
    pub storage_delay: Cell<Duration>,
    pub never_stops: Cell<bool>,
    /// Keys that end in this character panic while loading.
    pub panics_for: Cell<Option<char>>,
}

/// The dependencies of the accounts on one node.
#[derive(Clone)]
pub struct Branch {
    pub node: usize,
    pub storage: Storage,
    pub ledger: Rc<RefCell<Ledger>>,
    pub faults: Rc<AccountFaults>,
}

impl Branch {
    fn delay(&self) -> Duration {
        ms(2) + self.faults.storage_delay.get()
    }
}

pub struct Account {
    key: ActorKey,
    /// The actor's index among the actors of its key.
    place: usize,
    branch: Branch,
    fence: u64,
    balance: u64,
}

impl Account {
    pub async fn load(branch: Branch, key: ActorKey, token: Option<u64>) -> Result<Self, Box<dyn Error>> {
        let place = branch.ledger.borrow_mut().start(&key, branch.node, token);
        let mut account = Self { key, place, branch, fence: 0, balance: 0 };
        let Self { key, branch, .. } = &account;
        let loaded = branch.storage.load(key, token, branch.delay()).await;
        branch.ledger.borrow_mut().work(key, place);
        if branch.faults.panics_for.get().is_some_and(|end| key.ends_with(end)) {
            // Unlike `panic!`, this does not print each panic.
            std::panic::resume_unwind(Box::new("a broken row"));
        }
        (account.fence, account.balance) = loaded.ok_or("a newer actor owns the account")?;
        Ok(account)
    }

    pub fn describe(builder: KeyedBuilder<Self>) -> KeyedBuilder<Self> {
        builder.handles::<Deposit>().handles::<Balance>()
    }
}

impl Actor for Account {
    type Context = Context<Self>;

    fn stopping(&mut self, ctx: &mut Context<Self>) -> Running {
        if !self.branch.faults.never_stops.get() || self.key.stop_reason().is_none() {
            return Running::Stop;
        }
        ctx.run_interval(ms(50), |account, _| {
            account.branch.ledger.borrow_mut().work(&account.key, account.place)
        });
        Running::Continue
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        self.branch.ledger.borrow_mut().of(&self.key, self.place).end = Some(self.key.stop_reason());
    }
}

impl Handler<Balance> for Account {
    type Result = u64;

    fn handle(&mut self, _: Balance, _: &mut Context<Self>) -> u64 {
        self.branch.ledger.borrow_mut().work(&self.key, self.place);
        self.balance
    }
}

impl Handler<Deposit> for Account {
    type Result = AtomicResponse<Self, Option<u64>>;

    fn handle(&mut self, Deposit(id): Deposit, _: &mut Context<Self>) -> Self::Result {
        self.branch.ledger.borrow_mut().begin(&self.key, self.place, id);

        let branch = self.branch.clone();
        let key = self.key.clone();
        let fence = self.fence;
        let balance = self.balance + 1;
        let write = async move { branch.storage.write(&key, fence, (id, balance), branch.delay()).await };

        let response = write.into_actor(self).map(move |is_written, account, ctx| {
            account.branch.ledger.borrow_mut().work(&account.key, account.place);
            account.balance = balance;
            if !is_written {
                ctx.stop();
            }
            is_written.then_some(balance)
        });
        AtomicResponse::new(Box::pin(response))
    }
}
