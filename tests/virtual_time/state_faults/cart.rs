//! The keyed actor: a cart whose items are the numbers of the requests that have added them.

use std::cell::Cell;
use std::collections::HashMap;
use std::hash::{BuildHasher, DefaultHasher, Hasher};
use std::panic::resume_unwind;
use std::rc::Rc;
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::{NodeId, PeerMessage};
use actix_memberlist_services::KeyedContext;
use memberlist_tests::campaign::narrate;
use memberlist_tests::ms;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::campaign::Campaign;

/// More bytes than fit into a slot.
const OVERSIZE: usize = 4_200_000;

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum Action {
    Read,
    Add,
    /// Adds in an async handler.
    AddAfter(Duration),
    /// Adds and calls `ctx.stop()`, which keeps the state with `keep_for`.
    AddAndStop,
    StopFromTimer,
    /// The handler deletes the state.
    Close,
    /// The caller deletes the state.
    Delete,
    Panic,
    /// Makes the state too large to be saved.
    Overgrow,
}

impl Action {
    pub fn adds(self) -> bool {
        matches!(self, Self::Add | Self::AddAfter(_) | Self::AddAndStop)
    }

    pub fn deletes(self) -> bool {
        matches!(self, Self::Close | Self::Delete)
    }

    pub fn ends_actor(self) -> bool {
        !matches!(self, Self::Read | Self::Add | Self::AddAfter(_))
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum StartFailure {
    /// The start function returns an error.
    Error,
    /// `started` calls `ctx.stop()`.
    Stop,
    /// `started` panics.
    Panic,
}

/// A request with its number, for the sync handler. Returns the items.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Vec<usize>")]
pub struct Perform(pub usize, pub Action);

/// A request with its number, for the async handler. Returns the items.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Vec<usize>")]
pub struct AddAfter(pub usize, pub Duration);

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Contents {
    pub items: Vec<usize>,
    prices: HashMap<char, u8, SeededState>,
    padding: String,
}

pub struct Cart {
    pub campaign: Rc<Campaign>,
    pub host: NodeId,
    pub key: usize,
    pub contents: Contents,
}

impl Cart {
    fn record(&self, number: usize) {
        narrate(|| format!("key {}: #{number} runs on {}", self.key, self.host));
        let mut ledger = self.campaign.ledger.borrow_mut();
        ledger.requests[number].executions.push((self.host.clone(), Instant::now()));
    }

    fn add(&mut self, item: usize) {
        let plan = &self.campaign.plan;
        self.contents.items.push(item);
        if plan.has_hash_maps {
            self.contents.prices.extend(('a'..='f').map(|article| (article, 1)));
        }
        if self.key % 64 == 7 && self.contents.padding.is_empty() {
            self.contents.padding = "x".repeat(plan.padding);
        }
    }
}

impl Actor for Cart {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        match self.campaign.start_failure.get() {
            Some(StartFailure::Stop) => ctx.stop(),
            Some(StartFailure::Panic) => panic_quietly(),
            Some(StartFailure::Error) | None => {}
        }
    }
}

impl Handler<Perform> for Cart {
    type Result = Vec<usize>;

    fn handle(&mut self, Perform(number, action): Perform, ctx: &mut Context<Self>) -> Vec<usize> {
        self.record(number);
        match action {
            Action::Read => {}
            Action::Add => self.add(number),
            Action::AddAndStop => {
                self.add(number);
                ctx.stop();
            }
            Action::StopFromTimer => _ = ctx.run_later(ms(1), |_, ctx| ctx.stop()),
            Action::Close if self.campaign.plan.has_keep_for => ctx.delete_and_stop(),
            Action::Close => ctx.stop(),
            Action::Panic => {
                // This half-done change must not be saved.
                self.contents.items.clear();
                panic_quietly();
            }
            Action::Overgrow => self.contents.padding = "x".repeat(OVERSIZE),
            Action::AddAfter(_) | Action::Delete => unreachable!("{action:?} has its own call"),
        }
        self.contents.items.clone()
    }
}

impl Handler<AddAfter> for Cart {
    type Result = ResponseActFuture<Self, Vec<usize>>;

    fn handle(&mut self, AddAfter(number, delay): AddAfter, _: &mut Context<Self>) -> Self::Result {
        self.campaign.ledger.borrow_mut().requests[number].hosts.push(self.host.clone());
        Box::pin(sleep(delay).into_actor(self).map(move |(), cart, _| {
            cart.record(number);
            cart.add(number);
            cart.contents.items.clone()
        }))
    }
}

fn panic_quietly() -> ! {
    resume_unwind(Box::new("a bug in the cart"))
}

thread_local! {
    static NEXT_HASH_KEY: Cell<u64> = const { Cell::new(0) };
}

/// Gives each hash map its own order, as `RandomState` does, but reproducibly.
#[derive(Clone)]
pub struct SeededState(u64);

impl SeededState {
    pub fn reset(seed: u64) {
        NEXT_HASH_KEY.set(seed);
    }
}

impl Default for SeededState {
    fn default() -> Self {
        Self(NEXT_HASH_KEY.replace(NEXT_HASH_KEY.get().wrapping_add(1)))
    }
}

impl BuildHasher for SeededState {
    type Hasher = DefaultHasher;

    fn build_hasher(&self) -> DefaultHasher {
        let mut hasher = DefaultHasher::new();
        hasher.write_u64(self.0);
        hasher
    }
}
