//! The application of the deploy tests: carts that exist only in memory and have a timer, and one job.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use actix::prelude::*;
use actix_memberlist::testing::TestCluster;
use actix_memberlist::{AskError, Cause, Cluster, NodeId, NotSent, PeerMessage, SendError};
use actix_memberlist_services::{
    ActorKey, Keyed, KeyedBuilder, KeyedError, MemoryLeaseStore, NotHandled, Services,
};
use futures_util::FutureExt;
use futures_util::future::join_all;
use memberlist_tests::campaign::spawn;
use memberlist_tests::{ms, secs};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use super::ledger::{CartRecord, Ledger, UnknownOutcome};

/// The timer of each cart is due this long after the cart was created, at the latest.
pub const LATEST_ALARM: Duration = secs(15);

/// How a cart handles an [`Add`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum Work {
    Quick,
    /// The handler waits asynchronously.
    Slow(Duration),
    /// The handler blocks its thread. All replicas share that thread, so the whole test stalls.
    Blocking(Duration),
}

/// Adds an item, and returns the number of the cart.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "u64")]
#[peer_message(kind = "shop.Add/1")]
pub struct Add(u64, Work);

/// Returns the number of the cart and its items.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "(u64, Vec<u64>)")]
pub struct Look;

/// Stops the cart for good, and returns its number.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "u64")]
struct Close;

/// The first state type. `alarm` is in milliseconds since 1970, and 0 after the timer has fired.
#[derive(Clone, Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "services.state/1", json)]
struct Saved {
    number: u64,
    alarm: u64,
    items: Vec<u64>,
}

/// The state type of [`Release::WithNote`] and [`Release::Migrating`].
#[derive(Serialize, Deserialize)]
struct WithNote {
    #[serde(default)]
    note: Option<String>,
    #[serde(flatten)]
    saved: Saved,
}

/// The state type and the options of a release.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Release {
    /// Sets no option.
    Plain,
    /// Adds an optional field.
    WithNote,
    /// Has another `KIND`, which the other releases cannot read.
    Migrating,
    WithOptions,
}

impl Release {
    fn configure(self, carts: KeyedBuilder<Cart>) -> KeyedBuilder<Cart> {
        match self {
            Self::Plain => carts.keep_state_with(Cart::save, Cart::restore),
            Self::WithNote => carts.keep_state_with(
                |cart| WithNote { note: Some("gift".into()), saved: cart.save() },
                |cart, WithNote { saved, .. }| cart.restore(saved),
            ),
            Self::Migrating => Self::WithNote
                .configure(carts)
                .state_kind("shop.cart/2")
                .migrate_from(|saved: Saved| WithNote { note: None, saved }),
            Self::WithOptions => {
                Self::Plain.configure(carts).idle(secs(7200)).stop_within(secs(20)).resume_after_move()
            }
        }
    }
}

/// The settings that all replicas of a run share, and their ledger.
#[derive(Default)]
pub struct Shop {
    /// The lease store for fenced placement, or `None` for best-effort placement.
    pub lease_store: Option<MemoryLeaseStore>,
    /// The time between a replica's readiness and the start of its hosting.
    pub hosting_delay: Cell<Duration>,
    /// The number of upcoming job runs that will panic.
    pub job_panics: Cell<u32>,
    /// Whether the replicas run no job. Without a lease store, an outage can make a job run twice.
    pub has_no_job: Cell<bool>,
    pub ledger: RefCell<Ledger>,
    /// The number of the next request. An added item has the number of its request.
    next_request: Cell<u64>,
}

impl Shop {
    pub fn new(is_fenced: bool) -> Rc<Self> {
        Rc::new(Self { lease_store: is_fenced.then(MemoryLeaseStore::default), ..Self::default() })
    }

    /// Returns the application of a release. Its result is the handle of the carts.
    pub fn app(self: &Rc<Self>, release: Release) -> impl AsyncFn(Cluster) -> Keyed + use<> {
        let shop = self.clone();
        async move |node| {
            let services = Services::start(&node).await.unwrap();
            let carts = shop.carts(&services, &node, release);
            if !shop.has_no_job.get() {
                spawn(shop.clone().run_job(services.clone()));
            }

            let delay = shop.hosting_delay.get();
            if delay.is_zero() {
                return carts.start().unwrap();
            }
            // The result of this start is ignored, because the replica may have left by then.
            spawn(sleep(delay).map(|()| carts.start()));
            services.keys("cart")
        }
    }

    fn carts(self: &Rc<Self>, services: &Services, node: &Cluster, release: Release) -> KeyedBuilder<Cart> {
        let shop = self.clone();
        let node = node.clone();
        let new_cart = move |key| Ok(Cart { key, node: node.clone(), shop: shop.clone(), saved: None });
        let carts = match &self.lease_store {
            None => services.keyed("cart", async move |key| new_cart(key)),
            Some(lease_store) => {
                services.fenced(lease_store.clone()).keyed("cart", async move |key, _| new_cart(key))
            }
        };

        release.configure(carts.handles::<Add>().handles::<Look>().handles::<Close>())
    }

    /// Competes for the singleton job, which runs forever unless it panics.
    async fn run_job(self: Rc<Self>, services: Services) {
        let job = async || {
            let _run = JobRun::begin(&self);
            if self.job_panics.get() > 0 {
                self.job_panics.update(|count| count - 1);
                // Unlike `panic!`, this does not print each panic.
                std::panic::resume_unwind(Box::new("the database is down"));
            }
            std::future::pending::<()>().await;
        };

        let _stopped = match &self.lease_store {
            None => services.while_claimed("sweep", job).await,
            Some(lease_store) => {
                services.fenced(lease_store.clone()).while_claimed("sweep", async |_| job().await).await
            }
        };
    }

    /// Adds a new item to a cart, and records the outcome.
    pub fn add(self: &Rc<Self>, carts: &Keyed, key: usize, work: Work) -> impl Future<Output = ()> + use<> {
        let item = self.take_request_number();
        self.ask(carts, key, Add(item, work), move |ledger, number| ledger.saw(item, number, [item]))
    }

    /// Reads a cart. What it shows must never be lost.
    pub fn look(self: &Rc<Self>, carts: &Keyed, key: usize) -> impl Future<Output = ()> + use<> {
        let request = self.take_request_number();
        self.ask(carts, key, Look, move |ledger, (number, items)| ledger.saw(request, number, items))
    }

    /// Stops a cart for good. No later request may reach that cart.
    pub fn close(self: &Rc<Self>, carts: &Keyed, key: usize) -> impl Future<Output = ()> + use<> {
        let shop = self.clone();
        let request = self.take_request_number();
        self.ask(carts, key, Close, move |ledger, number| {
            ledger.saw(request, number, []);
            ledger.carts[number as usize].closed = Some(shop.next_request.get());
        })
    }

    fn take_request_number(&self) -> u64 {
        let number = self.next_request.get();
        self.next_request.set(number + 1);
        number
    }

    /// Sends a request to a cart. The future passes the response to `record`, or records the failure.
    fn ask<M: PeerMessage + Sync, R: FnOnce(&mut Ledger, M::Result)>(
        self: &Rc<Self>,
        carts: &Keyed,
        key: usize,
        request: M,
        record: R,
    ) -> impl Future<Output = ()> + use<M, R> {
        let shop = self.clone();
        let key = format!("user-{key}");
        let cart = carts.at(&key);
        let response = cart.ask(&request, secs(30));

        async move {
            // While the response is pending, collect the replicas at which the request may be in flight.
            let mut response = pin!(response);
            let mut hosts = Vec::new();
            let result = loop {
                hosts.extend(cart.node());
                hosts.extend(shop.ledger.borrow().busy_hosts.get(&key).cloned());
                hosts.dedup();
                if let Ok(result) = timeout(ms(50), &mut response).await {
                    break result;
                }
            };
            hosts.extend(cart.node());

            match result {
                Ok(response) => record(&mut shop.ledger.borrow_mut(), response),
                // A real service finishes its requests before it leaves.
                Err(error) if is_caller_stopping(&error) => {}
                Err(error) => shop.record_failure(&key, &error, hosts),
            }
        }
    }

    fn record_failure(&self, key: &str, error: &KeyedError, hosts: Vec<NodeId>) {
        let mut ledger = self.ledger.borrow_mut();
        let text = format!("{key}: {error}");
        if ledger.may_fail && error.is_outcome_unknown() {
            let is_host_dead =
                *error == KeyedError::Unknown(AskError::NotSent(NotSent::Unknown(Cause::PeerDead)));
            let outcome = UnknownOutcome { text, hosts, is_host_dead, failed_at: Instant::now() };
            ledger.unknown_outcomes.push(outcome);
        } else {
            ledger.failed_requests.push(text);
        }
    }

    /// Creates the first `keys` carts.
    pub async fn fill(self: &Rc<Self>, cluster: &TestCluster, keys: usize) {
        let carts = cluster.app(0);
        join_all((0..keys).map(|key| self.add(&carts, key, Work::Quick))).await;
        assert_eq!(self.ledger.borrow().failed_requests, [""; 0]);
    }

    /// Reads the first `keys` carts, and checks them against the ledger. Returns the number of lost carts.
    pub async fn audit(&self, cluster: &TestCluster, keys: usize) -> u64 {
        // A cart that starts only now has a timer that is overdue, and has not fired. The comparison therefore
        // uses the time and the timer counts from before the reads.
        let audit_time = cluster.now() - ms(100);
        let alarm_counts: Vec<_> = self.ledger.borrow().carts.iter().map(|cart| cart.alarms).collect();

        let carts = cluster.app::<Keyed>(0);
        let reads = (0..keys).map(|key| carts.at(&format!("user-{key}")).ask(&Look, secs(30)));
        let responses = join_all(reads).await;
        let survivors: BTreeMap<_, _> = responses.into_iter().map(Result::unwrap).collect();

        let mut ledger = self.ledger.borrow_mut();
        for (cart, alarm_count) in ledger.carts.iter_mut().zip(alarm_counts) {
            cart.alarms = alarm_count;
        }
        let lost = ledger.compare(&survivors, audit_time);

        let first_violations: Vec<_> = ledger.violations.iter().take(3).collect();
        assert!(first_violations.is_empty(), "{first_violations:#?}");
        lost
    }
}

/// Returns whether a request has failed because the caller's own replica is shutting down.
fn is_caller_stopping(error: &KeyedError) -> bool {
    match error {
        KeyedError::Unknown(error) => matches!(error, AskError::NotSent(NotSent::Unknown(Cause::Stopped))),
        KeyedError::Never(NotHandled::Link(error)) => matches!(
            error,
            AskError::Send(SendError::Leaving | SendError::Stopped)
                | AskError::NotSent(NotSent::Never(Cause::Stopped))
        ),
        _ => false,
    }
}

/// Returns the number of states that all replicas, including those that have ended, have counted as lost.
pub fn counted_losses(cluster: &TestCluster) -> u64 {
    let mut losses = 0;
    for replica in cluster.all_replicas() {
        for keyed in replica.node().metrics().keyed.values() {
            losses += keyed.lost_states.values().sum::<u64>();
        }
    }
    losses
}

/// A guard that counts a run of the singleton job in the ledger.
struct JobRun<'a> {
    shop: &'a Shop,
}

impl<'a> JobRun<'a> {
    fn begin(shop: &'a Shop) -> Self {
        let mut ledger = shop.ledger.borrow_mut();
        ledger.running_jobs += 1;
        ledger.job_starts += 1;
        if ledger.running_jobs > 1 {
            ledger.violations.push("the job runs on two replicas".into());
        }
        Self { shop }
    }
}

impl Drop for JobRun<'_> {
    fn drop(&mut self) {
        self.shop.ledger.borrow_mut().running_jobs -= 1;
    }
}

struct Cart {
    key: ActorKey,
    node: Cluster,
    shop: Rc<Shop>,
    /// `None` until the cart is restored or started.
    saved: Option<Saved>,
}

impl Cart {
    fn state(&mut self) -> &mut Saved {
        self.saved.as_mut().expect("the cart has started")
    }

    fn save(&self) -> Saved {
        self.saved.clone().expect("the cart has started")
    }

    /// Adds an item, and returns the number of the cart.
    fn add(&mut self, item: u64) -> u64 {
        let state = self.state();
        state.items.push(item);
        state.number
    }

    /// Enters a new cart in the ledger, and returns its first state.
    fn create_state(&self, now: SystemTime) -> Saved {
        let mut ledger = self.shop.ledger.borrow_mut();
        let number = ledger.carts.len() as u64;
        // The timers are spread over 16 delays.
        let alarm_due = now + LATEST_ALARM / 16 * (1 + number as u32 % 16);
        ledger.carts.push(CartRecord {
            key: self.key.to_string(),
            items: BTreeSet::new(),
            alarm_due,
            alarms: 0,
            is_seen: false,
            may_be_closed: false,
            closed: None,
            may_come_back: false,
        });

        let alarm = alarm_due.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_millis() as u64;
        Saved { number, alarm, items: Vec::new() }
    }

    fn fire_alarm(&mut self) {
        self.state().alarm = 0;

        let Saved { number, items, .. } = self.save();
        let ledger = &mut *self.shop.ledger.borrow_mut();
        let record = &mut ledger.carts[number as usize];
        record.alarms += 1;
        record.may_come_back |= ledger.may_diverge && items.is_empty();
    }

    fn restore(&mut self, saved: Saved) {
        let mut ledger = self.shop.ledger.borrow_mut();
        let is_own_state = ledger.carts.get(saved.number as usize).is_some_and(|cart| cart.key == *self.key);
        if is_own_state {
            self.saved = Some(saved);
        } else {
            ledger.violations.push(format!("{} is restored with the wrong value {}", self.key, saved.number));
        }
    }
}

impl Actor for Cart {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        let now = self.node.now();
        if self.saved.is_none() {
            self.saved = Some(self.create_state(now));
        }

        let alarm = self.state().alarm;
        if alarm > 0 {
            let due = SystemTime::UNIX_EPOCH + ms(alarm);
            let delay = due.duration_since(now).unwrap_or_default();
            ctx.run_later(delay, |cart, _| cart.fire_alarm());
        }
    }
}

impl Handler<Add> for Cart {
    type Result = ActorResponse<Self, u64>;

    fn handle(&mut self, Add(item, work): Add, _: &mut Context<Self>) -> Self::Result {
        match work {
            Work::Quick => ActorResponse::reply(self.add(item)),
            Work::Blocking(time) => {
                block_thread(time);
                ActorResponse::reply(self.add(item))
            }
            Work::Slow(time) => {
                let host = self.node.view().local().id.clone();
                self.shop.ledger.borrow_mut().busy_hosts.insert(self.key.to_string(), host);

                let response = sleep(time).into_actor(self).map(move |(), cart, _| cart.add(item));
                ActorResponse::r#async(response)
            }
        }
    }
}

impl Handler<Look> for Cart {
    type Result = MessageResult<Look>;

    fn handle(&mut self, _: Look, _: &mut Context<Self>) -> Self::Result {
        let Saved { number, items, .. } = self.save();
        MessageResult((number, items))
    }
}

impl Handler<Close> for Cart {
    type Result = u64;

    fn handle(&mut self, _: Close, ctx: &mut Context<Self>) -> u64 {
        let number = self.state().number;
        self.shop.ledger.borrow_mut().carts[number as usize].may_be_closed = true;
        ctx.stop();
        number
    }
}

/// The equivalent of `std::thread::sleep` in virtual time: the clock advances, and no other task runs meanwhile.
pub fn block_thread(time: Duration) {
    let _ = tokio::time::advance(time).now_or_never();
}
