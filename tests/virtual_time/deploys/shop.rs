//! The application of the deploy tests: carts that exist only in memory and have a timer, and one job.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use actix::prelude::*;
use actix_memberlist::testing::TestCluster;
use actix_memberlist::{AskError, Cause, Cluster, Json, NodeId, NotSent, PeerMessage, SendError};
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
pub struct Add(u64, Work);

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
#[peer_message(kind = "shop.cart/1")]
struct Saved {
    number: u64,
    alarm: u64,
    items: Vec<u64>,
}

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "shop.cart/1")]
struct Swapped {
    alarm: u64,
    number: u64,
    items: Vec<u64>,
}

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "shop.cart/1")]
struct WithNote {
    #[serde(default)]
    note: Option<String>,
    #[serde(flatten)]
    saved: Saved,
}

/// The state type and the limits of a release.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Release {
    Plain,
    /// Two fields are swapped.
    Swapped,
    Json,
    /// Adds an optional field. This release also migrates the states of `Plain`.
    JsonWithNote,
    OtherLimits,
    /// Uses `keep_state`, with the state of `Json`.
    Kept,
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
    next_item: Cell<u64>,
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
            let (carts, delay) = (shop.carts(&services, &node, release), shop.hosting_delay.get());
            if !shop.has_no_job.get() {
                spawn(shop.clone().run_job(services.clone()));
            }
            if delay.is_zero() {
                return carts.start().unwrap();
            }
            // The replica may have left by then.
            spawn(sleep(delay).map(|()| carts.start()));
            services.keys("cart")
        }
    }

    fn carts(self: &Rc<Self>, services: &Services, node: &Cluster, release: Release) -> KeyedBuilder<Cart> {
        let (shop, node) = (self.clone(), node.clone());
        let new_cart = move |key| Ok(Cart { key, node: node.clone(), shop: shop.clone(), saved: None });
        let carts = match &self.lease_store {
            None => services.keyed("cart", async move |key| new_cart(key)),
            Some(lease_store) => {
                services.fenced(lease_store.clone()).keyed("cart", async move |key, _| new_cart(key))
            }
        };
        let carts = carts
            .handles::<Add>()
            .handles::<Look>()
            .handles::<Close>()
            .idle(secs(86_400))
            .resume_after_move();
        match release {
            Release::Plain => carts.hand_over(Cart::save, Cart::restore),
            Release::Kept => carts
                .keep_state_with(
                    |cart| cart.saved.clone(),
                    |cart, saved| saved.into_iter().for_each(|saved| cart.restore(saved)),
                )
                .state_kind(Saved::KIND),
            Release::OtherLimits => {
                carts.hand_over(Cart::save, Cart::restore).idle(secs(7200)).stop_within(secs(20))
            }
            Release::Swapped => carts.hand_over(
                |cart| {
                    let Saved { number, alarm, items } = cart.save();
                    Swapped { alarm, number, items }
                },
                |cart, Swapped { alarm, number, items }| cart.restore(Saved { number, alarm, items }),
            ),
            Release::Json => {
                carts.hand_over(|cart| Json(cart.save()), |cart, Json(saved)| cart.restore(saved))
            }
            Release::JsonWithNote => carts
                .hand_over(
                    |cart| Json(WithNote { note: Some("gift".into()), saved: cart.save() }),
                    |cart, Json(WithNote { saved, .. })| cart.restore(saved),
                )
                .migrate_from(|saved: Saved| Json(WithNote { note: None, saved })),
        }
    }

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
        let item = self.next_item.replace(self.next_item.get() + 1);
        self.ask(carts, key, Add(item, work), move |ledger, number| ledger.saw(item, number, [item]))
    }

    /// Reads a cart. What it shows must never be lost.
    pub fn look(self: &Rc<Self>, carts: &Keyed, key: usize) -> impl Future<Output = ()> + use<> {
        let request = self.next_item.replace(self.next_item.get() + 1);
        self.ask(carts, key, Look, move |ledger, (number, items)| ledger.saw(request, number, items))
    }

    pub fn close(self: &Rc<Self>, carts: &Keyed, key: usize) -> impl Future<Output = ()> + use<> {
        let (shop, request) = (self.clone(), self.next_item.replace(self.next_item.get() + 1));
        self.ask(carts, key, Close, move |ledger, number| {
            ledger.saw(request, number, []);
            ledger.carts[number as usize].closed = Some(shop.next_item.get());
        })
    }

    fn ask<M: PeerMessage + Sync, R: FnOnce(&mut Ledger, M::Result)>(
        self: &Rc<Self>,
        carts: &Keyed,
        key: usize,
        request: M,
        record: R,
    ) -> impl Future<Output = ()> + use<M, R> {
        let (shop, key) = (self.clone(), format!("user-{key}"));
        let cart = carts.at(&key);
        let response = cart.ask(&request, secs(30));
        async move {
            let (mut response, mut hosts) = (pin!(response), Vec::<NodeId>::new());
            let result = loop {
                hosts.extend(
                    cart.node().into_iter().chain(shop.ledger.borrow().busy_hosts.get(&key).cloned()),
                );
                hosts.dedup();
                if let Ok(result) = timeout(ms(50), &mut response).await {
                    break result;
                }
            };
            hosts.extend(cart.node());
            let ledger = &mut *shop.ledger.borrow_mut();
            match result {
                Ok(result) => record(ledger, result),
                // The caller's own replica is shutting down. A real service finishes its requests before it
                // leaves.
                Err(
                    KeyedError::Unknown(AskError::NotSent(NotSent::Unknown(Cause::Stopped)))
                    | KeyedError::Never(NotHandled::Link(
                        AskError::Send(SendError::Leaving | SendError::Stopped)
                        | AskError::NotSent(NotSent::Never(Cause::Stopped)),
                    )),
                ) => {}
                Err(error) if ledger.has_backups && error.is_outcome_unknown() => {
                    let is_host_dead =
                        error == KeyedError::Unknown(AskError::NotSent(NotSent::Unknown(Cause::PeerDead)));
                    ledger.unknown_outcomes.push(UnknownOutcome {
                        text: format!("{key}: {error}"),
                        hosts,
                        is_host_dead,
                        failed_at: Instant::now(),
                    });
                }
                Err(error) => ledger.failed_requests.push(format!("{key}: {error}")),
            }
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
        // A cart that starts only now has a timer that is overdue, and has not fired.
        let (carts, now) = (cluster.app::<Keyed>(0), cluster.now() - ms(100));
        let alarms: Vec<_> = self.ledger.borrow().carts.iter().map(|cart| cart.alarms).collect();
        let looks =
            join_all((0..keys).map(|key| carts.at(&format!("user-{key}")).ask(&Look, secs(30)))).await;
        let survivors: BTreeMap<_, _> = looks.into_iter().map(Result::unwrap).collect();
        let mut ledger = self.ledger.borrow_mut();
        ledger.carts.iter_mut().zip(alarms).for_each(|(cart, before)| cart.alarms = before);
        let lost = ledger.compare(&survivors, now);
        assert!(ledger.violations.is_empty(), "{:#?}", &ledger.violations[..ledger.violations.len().min(3)]);
        lost
    }
}

/// Returns the number of states that all replicas, including those that have ended, have counted as lost.
pub fn counted_losses(cluster: &TestCluster) -> u64 {
    let metrics =
        cluster.all_replicas().into_iter().flat_map(|replica| replica.node().metrics().keyed.into_values());
    metrics.flat_map(|keyed| keyed.lost_states.into_values()).sum()
}

struct JobRun<'a>(&'a Shop);

impl<'a> JobRun<'a> {
    fn begin(shop: &'a Shop) -> Self {
        let mut ledger = shop.ledger.borrow_mut();
        ledger.running_jobs += 1;
        ledger.job_starts += 1;
        if ledger.running_jobs > 1 {
            ledger.violations.push("the job runs on two replicas".into());
        }
        Self(shop)
    }
}

impl Drop for JobRun<'_> {
    fn drop(&mut self) {
        self.0.ledger.borrow_mut().running_jobs -= 1;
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

    fn save(&mut self) -> Saved {
        self.state().clone()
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
        if ledger.carts.get(saved.number as usize).is_some_and(|cart| cart.key == *self.key) {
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
        let saved = self.saved.get_or_insert_with(|| {
            let mut ledger = self.shop.ledger.borrow_mut();
            let number = ledger.carts.len() as u64;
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
        });
        if saved.alarm > 0 {
            let due = SystemTime::UNIX_EPOCH + ms(saved.alarm);
            ctx.run_later(due.duration_since(now).unwrap_or_default(), |cart, _| cart.fire_alarm());
        }
    }
}

impl Handler<Add> for Cart {
    type Result = ActorResponse<Self, u64>;

    fn handle(&mut self, Add(item, work): Add, _: &mut Context<Self>) -> Self::Result {
        let add = move |cart: &mut Self| {
            cart.state().items.push(item);
            cart.state().number
        };
        match work {
            Work::Quick => {}
            Work::Blocking(time) => block_thread(time),
            Work::Slow(time) => {
                let host = self.node.view().local().id.clone();
                self.shop.ledger.borrow_mut().busy_hosts.insert(self.key.to_string(), host);
                return ActorResponse::r#async(
                    sleep(time).into_actor(self).map(move |(), cart, _| add(cart)),
                );
            }
        }
        ActorResponse::reply(add(self))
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
