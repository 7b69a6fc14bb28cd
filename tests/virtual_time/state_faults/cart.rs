//! The keyed actor: a cart whose items are the numbers of the requests that have added them.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::hash::{BuildHasher, DefaultHasher, Hasher};
use std::panic::resume_unwind;
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use actix::prelude::*;
use actix_memberlist::{NodeId, PeerMessage};
use actix_memberlist_services::KeyedContext;
use memberlist_tests::campaign::narrate;
use memberlist_tests::ms;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::campaign::Campaign;

/// More bytes than fit into a slot.
const OVERSIZE: usize = 4_200_000;

/// How long the effect of a reminder takes.
const MAIL_TIME: Duration = ms(400);

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum Action {
    Read,
    Add,
    /// Adds in an async handler.
    AddAfter(Duration),
    /// Adds in a `ResponseFuture`, which shares the state with the actor.
    AddShared(Duration),
    /// Adds with a short timeout.
    Post,
    /// Reads after the next addition, or after this time.
    Poll(Duration),
    /// Adds, and sends a mail after this time.
    Remind(Duration),
    /// Adds, and cancels all reminders.
    Cancel,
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
        self == Self::AddAndStop || !(self.ends_actor() || matches!(self, Self::Read | Self::Poll(_)))
    }

    pub fn deletes(self) -> bool {
        matches!(self, Self::Close | Self::Delete)
    }

    pub fn ends_actor(self) -> bool {
        self.deletes()
            || matches!(self, Self::AddAndStop | Self::StopFromTimer | Self::Panic | Self::Overgrow)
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

/// A request with its number, for the handler with a `ResponseFuture`. Returns the items.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Vec<usize>")]
pub struct Share(pub usize, pub Action);

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Contents {
    pub items: Vec<usize>,
    prices: HashMap<char, u8, SeededState>,
    padding: String,
    /// The due time of each reminder, with the number of its request.
    reminders: Vec<(usize, SystemTime)>,
}

/// Clones share the contents.
#[derive(Clone)]
pub struct Cart {
    campaign: Rc<Campaign>,
    host: NodeId,
    key: usize,
    contents: Rc<RefCell<Contents>>,
    added: Rc<Notify>,
}

impl Cart {
    pub fn new(campaign: Rc<Campaign>, host: NodeId, key: usize) -> Self {
        Self { campaign, host, key, contents: Rc::default(), added: Rc::default() }
    }

    pub fn save(&self) -> Contents {
        self.contents.borrow().clone()
    }

    pub fn restore(&mut self, contents: Contents) {
        self.contents.replace(contents);
    }

    pub fn restore_items(&mut self, items: Vec<usize>) {
        self.contents.borrow_mut().items = items;
    }

    fn items(&self) -> Vec<usize> {
        self.contents.borrow().items.clone()
    }

    fn record(&self, number: usize) {
        narrate(|| format!("key {}: #{number} runs on {}", self.key, self.host));
        let mut ledger = self.campaign.ledger.borrow_mut();
        ledger.requests[number].executions.push((self.host.clone(), Instant::now()));
    }

    fn add(&self, item: usize) {
        let plan = &self.campaign.plan;
        let mut contents = self.contents.borrow_mut();
        contents.items.push(item);
        if plan.has_hash_maps {
            contents.prices.extend(('a'..='f').map(|article| (article, 1)));
        }
        if self.key % 64 == 7 && contents.padding.is_empty() {
            contents.padding = "x".repeat(plan.padding);
        }
        self.added.notify_waiters();
    }

    fn set_timer(&self, (number, due): (usize, SystemTime), ctx: &mut Context<Self>) {
        let delay = due.duration_since(self.campaign.cluster.now()).unwrap_or_default();
        ctx.run_later(delay, move |cart, ctx| {
            if cart.contents.borrow().reminders.contains(&(number, due)) {
                ctx.spawn(fut::wrap_future(cart.clone().send_mail(number)));
            }
        });
    }

    async fn send_mail(self, number: usize) {
        narrate(|| format!("key {}: the timer of #{number} fires on {}", self.key, self.host));
        self.campaign.ledger.borrow_mut().episode.firings.push((number, Instant::now()));
        sleep(MAIL_TIME).await;

        self.campaign.ledger.borrow_mut().requests[number].has_sent_mail = true;
        self.contents.borrow_mut().reminders.retain(|(reminder, _)| *reminder != number);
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
        for reminder in &self.contents.borrow().reminders {
            self.set_timer(*reminder, ctx);
        }
    }
}

impl Handler<Perform> for Cart {
    type Result = Vec<usize>;

    fn handle(&mut self, Perform(number, action): Perform, ctx: &mut Context<Self>) -> Vec<usize> {
        self.record(number);
        match action {
            Action::Read => {}
            Action::Add | Action::Post => self.add(number),
            Action::Remind(delay) => {
                self.add(number);
                let reminder = (number, self.campaign.cluster.now() + delay);
                self.contents.borrow_mut().reminders.push(reminder);
                self.set_timer(reminder, ctx);
            }
            Action::Cancel => {
                self.add(number);
                self.contents.borrow_mut().reminders.clear();
            }
            Action::AddAndStop => {
                self.add(number);
                ctx.stop();
            }
            Action::StopFromTimer => _ = ctx.run_later(ms(1), |_, ctx| ctx.stop()),
            Action::Close if self.campaign.plan.has_keep_for => ctx.delete_and_stop(),
            Action::Close => ctx.stop(),
            Action::Panic => {
                // This half-done change must not be saved.
                self.contents.borrow_mut().items.clear();
                panic_quietly();
            }
            Action::Overgrow => self.contents.borrow_mut().padding = "x".repeat(OVERSIZE),
            Action::AddAfter(_) | Action::AddShared(_) | Action::Poll(_) | Action::Delete => {
                unreachable!("{action:?} has its own call")
            }
        }
        self.items()
    }
}

impl Handler<AddAfter> for Cart {
    type Result = ResponseActFuture<Self, Vec<usize>>;

    fn handle(&mut self, AddAfter(number, delay): AddAfter, _: &mut Context<Self>) -> Self::Result {
        self.campaign.ledger.borrow_mut().requests[number].hosts.push(self.host.clone());
        Box::pin(sleep(delay).into_actor(self).map(move |(), cart, _| {
            cart.record(number);
            cart.add(number);
            cart.items()
        }))
    }
}

impl Handler<Share> for Cart {
    type Result = ResponseFuture<Vec<usize>>;

    fn handle(&mut self, Share(number, action): Share, _: &mut Context<Self>) -> Self::Result {
        self.campaign.ledger.borrow_mut().requests[number].hosts.push(self.host.clone());
        let cart = self.clone();
        Box::pin(async move {
            match action {
                Action::Poll(time) => _ = timeout(time, cart.added.notified()).await,
                Action::AddShared(delay) => {
                    sleep(delay).await;
                    cart.add(number);
                }
                _ => unreachable!("{action:?} has another call"),
            }
            cart.record(number);
            cart.items()
        })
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
