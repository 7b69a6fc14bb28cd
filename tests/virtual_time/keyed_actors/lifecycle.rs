//! The lifecycle of a single keyed actor, and the errors that its callers receive.

use std::cell::RefCell;
use std::error::Error;
use std::panic::resume_unwind;
use std::rc::Rc;
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::testing::memory::Link;
use actix_memberlist::{AskError, Cause, Config, NotSent, PeerMessage};
use actix_memberlist_services::{
    ActorKey, Keyed, KeyedBuilder, KeyedError, LeaseStore, LeaseStoreError, MAX_KEY, MemoryLeaseStore,
    NotHandled, Services, ServicesError, StopReason,
};
use futures_util::future::join_all;
use memberlist_tests::log::Log;
use memberlist_tests::{World, ms, paused, secs};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

/// A command for a [`Counter`], which replies with the number of messages it has received.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "u32")]
#[peer_message(kind = "order/1")]
enum Order {
    Count,
    /// Replies after this delay, and handles no other message meanwhile.
    Take(Duration),
    Stop,
    Panic,
}

/// The keys of the stopped actors, with the reasons.
type Stopped = Rc<RefCell<Vec<(String, Option<StopReason>)>>>;

struct Counter {
    key: ActorKey,
    count: u32,
    is_started: bool,
    stopped: Stopped,
}

impl Actor for Counter {
    type Context = Context<Self>;

    fn started(&mut self, _: &mut Context<Self>) {
        assert!(!std::mem::replace(&mut self.is_started, true), "the actor was started twice");
    }
}

impl Drop for Counter {
    fn drop(&mut self) {
        self.stopped.borrow_mut().push((self.key.to_string(), self.key.stop_reason()));
    }
}

impl Handler<Order> for Counter {
    type Result = AtomicResponse<Self, u32>;

    fn handle(&mut self, order: Order, _: &mut Context<Self>) -> Self::Result {
        self.count += 1;
        let time = if let Order::Take(time) = order { time } else { Duration::ZERO };
        AtomicResponse::new(Box::pin(sleep(time).into_actor(self).map(move |(), counter, ctx| {
            match order {
                Order::Stop => ctx.stop(),
                Order::Panic => resume_unwind(Box::new("injected panic")),
                Order::Count | Order::Take(_) => {}
            }
            counter.count
        })))
    }
}

/// Loops forever in a future that is not part of the actor's context. Each iteration appends to the
/// [`Stopped`] list.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Toil;

impl Handler<Toil> for Counter {
    type Result = ResponseFuture<()>;

    fn handle(&mut self, _: Toil, _: &mut Context<Self>) -> Self::Result {
        let steps = self.stopped.clone();
        Box::pin(async move {
            loop {
                steps.borrow_mut().push(("step".into(), None));
                sleep(ms(100)).await;
            }
        })
    }
}

async fn start(key: ActorKey, stopped: Stopped) -> Result<Counter, Box<dyn Error>> {
    match &*key {
        "fails" => return Err("no such row".into()),
        "panics" => resume_unwind(Box::new("a broken row")),
        "hangs" => std::future::pending().await,
        _ => {}
    }
    Ok(Counter { key, count: 0, is_started: false, stopped })
}

struct Pair {
    world: World,
    services: Vec<Services>,
    /// The handle on the first node, which hosts the actors. `counters` is the handle on the second node,
    /// which only sends requests.
    host: Keyed,
    counters: Keyed,
    stopped: Stopped,
}

async fn pair(describe: impl FnOnce(KeyedBuilder<Counter>) -> KeyedBuilder<Counter>) -> Pair {
    let world = World::cluster(1, Config::lan(), 2).await;
    let services = vec![
        Services::start(&world.nodes[0]).await.unwrap(),
        Services::start(&world.nodes[1]).await.unwrap(),
    ];
    let stopped = Stopped::default();
    let own = stopped.clone();
    let builder = services[0].keyed("counter", async move |key| start(key, own.clone()).await);
    let host = describe(builder.handles::<Order>()).start().unwrap();
    sleep(secs(1)).await;
    Pair { world, counters: services[1].keys("counter"), services, host, stopped }
}

fn never<T>(why: NotHandled) -> Result<T, KeyedError> {
    Err(KeyedError::Never(why))
}

#[test]
fn actor_is_started_by_its_first_message_stopped_when_idle_and_started_again() {
    paused(async {
        let Pair { host, counters, stopped, world: _world, .. } =
            pair(|builder| builder.idle(secs(10))).await;
        for count in 1..=3 {
            assert_eq!(counters.at("a").ask(&Order::Count, secs(1)).await, Ok(count));
            sleep(secs(9)).await;
        }
        assert_eq!(
            host.at("").ask(&Order::Take(secs(30)), secs(40)).await,
            Ok(1),
            "a busy actor should not count as idle"
        );
        assert_eq!(*stopped.borrow(), [("a".into(), Some(StopReason::Idle))]);
        assert_eq!(counters.at("a").ask(&Order::Count, Duration::MAX).await, Ok(1));
        sleep(secs(11)).await;
        let stats = host.stats().unwrap();
        assert_eq!((stats.started, stats.keys, stats.requests, counters.stats()), (3, 0, 0, None));
    });
}

#[test]
fn pending_requests_go_to_the_next_actor_after_a_stop_or_panic() {
    paused(async {
        let pair = pair(|builder| builder).await;
        let orders = [Order::Take(secs(1)), Order::Stop, Order::Count, Order::Panic, Order::Count];
        let results = join_all(orders.iter().map(|order| pair.counters.at("a").ask(order, secs(5)))).await;
        assert_eq!(results, [Ok(1), Ok(2), Ok(1), Err(KeyedError::Unknown(AskError::HandlerGone)), Ok(1)]);
        assert_eq!(*pair.stopped.borrow(), [("a".into(), None), ("a".into(), None)]);
    });
}

#[test]
fn start_that_fails_panics_or_hangs_is_reported_to_callers_and_logged_once() {
    Log::of(|log| async move {
        let pair = pair(|builder| builder).await;
        let ask = |key: &str, within| pair.counters.at(key).ask(&Order::Count, within);
        let failed = |why: &str| never(NotHandled::Start(why.into()));
        for _ in 0..3 {
            let results = join_all((0..100).map(|_| ask("panics", secs(5)))).await;
            assert!(results.iter().all(|result| *result == failed("panicked: a broken row")), "{results:?}");
        }
        assert_eq!(ask("fails", secs(5)).await, failed("no such row"));
        assert_eq!(ask("hangs", secs(5)).await, never(NotHandled::Starting));
        assert_eq!(ask("hangs", secs(60)).await, failed("the start timed out after 30s"));
        assert_eq!(ask("a", secs(1)).await, Ok(1));
        sleep(secs(1)).await;
        assert_eq!(pair.host.stats().unwrap().failed_starts, 5);
        assert_eq!(log.with("could not be started").len(), 1);
    });
}

#[test]
fn slow_actors_delay_no_other_key_and_skip_expired_requests() {
    Log::of(async |log| {
        let pair = pair(|builder| builder).await;
        let slow = |i: usize| pair.counters.at(&format!("slow-{i}")).ask(&Order::Take(secs(10)), secs(20));
        let others = async {
            sleep(secs(1)).await;
            let begin = Instant::now();
            assert_eq!(pair.counters.at("a").ask(&Order::Count, secs(5)).await, Ok(1));
            assert!(begin.elapsed() < ms(20), "{:?}", begin.elapsed());
            assert_eq!(pair.counters.at("slow-0").ask(&Order::Count, secs(1)).await, never(NotHandled::Busy));
            assert_eq!(log.with("a keyed actor is too slow").len(), 1);
            let late = pair.counters.at("b").ask(&Order::Take(secs(2)), secs(1)).await;
            assert_eq!(late, Err(KeyedError::Unknown(AskError::Timeout)));
        };
        let (results, ()) = tokio::join!(join_all((0..500).map(slow)), others);
        assert!(results.iter().all(|result| *result == Ok(1)));
        assert_eq!(pair.counters.at("slow-0").ask(&Order::Count, secs(1)).await, Ok(2));
    });
}

#[test]
fn requests_beyond_the_per_key_limit_wait_at_the_caller_and_are_handled_once() {
    paused(async {
        let pair = pair(|builder| builder).await;
        let actor = pair.counters.at("a");
        let orders = std::iter::once(Order::Take(secs(1))).chain((1..4500).map(|_| Order::Count));
        let results = join_all(orders.map(|order| actor.ask(&order, secs(60)))).await;
        let mut counts: Vec<_> = results.into_iter().map(Result::unwrap).collect();
        counts.sort_unstable();
        assert!(counts.into_iter().eq(1..=4500));
        assert!(pair.host.stats().unwrap().refused > 0);
    });
}

#[test]
fn requests_to_a_crashed_host_fail_long_before_their_deadline() {
    paused(async {
        let pair = pair(|builder| builder).await;
        let slow = |i: usize| pair.counters.at(&i.to_string()).ask(&Order::Take(secs(100)), secs(200));
        let kill = async {
            sleep(secs(1)).await;
            pair.world.kill(0).await;
        };
        let begin = Instant::now();
        let (results, ()) = tokio::join!(join_all((0..100).map(slow)), kill);
        assert!(results.iter().all(|result| matches!(result, Err(KeyedError::Unknown(_)))), "{results:?}");
        assert!(begin.elapsed() < secs(10), "{:?}", begin.elapsed());
        assert!(pair.stopped.borrow().iter().all(|(_, reason)| *reason == Some(StopReason::Lost)));
        assert_eq!(pair.stopped.borrow().len(), 100);
    });
}

#[test]
fn actor_that_does_not_answer_in_time_is_dropped_when_its_host_stops() {
    paused(async {
        let pair = pair(|builder| builder.stop_within(secs(2))).await;
        let ask = |key: &str, time| pair.counters.at(key).ask(&Order::Take(time), secs(60));
        let stop = async {
            sleep(ms(100)).await;
            pair.host.stop_hosting().await;
        };
        let (quick, slow, ()) = tokio::join!(ask("quick", secs(1)), ask("slow", secs(50)), stop);
        assert_eq!((quick, slow), (Ok(1), Err(KeyedError::Unknown(AskError::HandlerGone))));
        assert_eq!(pair.host.stats().unwrap().stopped_late, 1);
        assert_eq!(pair.host.at("a").ask(&Order::Count, secs(1)).await, never(NotHandled::NoHost));
    });
}

#[test]
fn future_of_a_handler_ends_with_its_actor() {
    paused(async {
        let pair = pair(|builder| builder.handles::<Toil>()).await;
        let stop = async {
            sleep(ms(100)).await;
            pair.host.stop_hosting().await;
        };
        let (result, ()) = tokio::join!(pair.counters.at("a").ask(&Toil, secs(60)), stop);
        assert_eq!(result, Err(KeyedError::Unknown(AskError::HandlerGone)));
        let steps = pair.stopped.borrow().len();
        sleep(secs(1)).await;
        assert!(steps > 30 && pair.stopped.borrow().len() == steps, "{:?}", pair.stopped);
    });
}

#[test]
fn handoff_works_over_a_slow_network_within_the_message_size_limit() {
    // Each key takes over 1 kB, so the keys need several responses.
    const KEYS: usize = 1500;
    paused(async {
        let world = World::cluster(1, Config { max_message_size: 1 << 20, ..Config::lan() }, 2).await;
        let host = async |i: usize| {
            let services = Services::start(&world.nodes[i]).await.unwrap();
            let builder = services.keyed("counter", async |key| start(key, Stopped::default()).await);
            builder.handles::<Order>().resume_after_move().start().unwrap()
        };
        let old = host(0).await;
        let counts = (0..KEYS).map(|key| old.at(&format!("{key:1000}")).ask(&Order::Count, secs(5)));
        assert_eq!(join_all(counts).await, vec![Ok(1); KEYS]);

        // The new host has only just appeared, as in a deploy of a single replica.
        let new = host(1).await;
        world.network.set_default(Link { latency: ms(80)..ms(81), ..Link::default() });
        world.nodes[0].leave(secs(30)).await.unwrap();
        world.kill(0).await;
        sleep(secs(2)).await;
        assert_eq!((new.stats().unwrap().keys, old.stats().unwrap().dropped_states), (KEYS, 0));
    });
}

#[test]
fn api_misuse_returns_errors_that_name_the_cause() {
    #[derive(Message, PeerMessage, Serialize, Deserialize)]
    #[rtype(result = "u32")]
    struct Unhandled;

    #[derive(Message, PeerMessage, Serialize, Deserialize)]
    #[rtype(result = "u32")]
    #[peer_message(kind = "order/1")]
    struct OtherOrder(u32);

    paused(async {
        let pair = pair(|builder| builder).await;
        let refused = |cause| never(NotHandled::Link(AskError::NotSent(NotSent::Never(cause))));
        let (actor, begin) = (pair.counters.at("a"), Instant::now());
        let node = pair.world.nodes[0].view().local().id.clone();
        assert_eq!(
            actor.ask(&Unhandled, secs(60)).await,
            never(NotHandled::NoHandler { kind: Unhandled::KIND, node })
        );
        assert_eq!(actor.ask(&OtherOrder(0), secs(60)).await, refused(Cause::Undecodable));
        assert_eq!(actor.ask(&Order::Count, Duration::ZERO).await, refused(Cause::Expired));
        let ask = |len| pair.counters.at(&"k".repeat(len)).ask(&Order::Count, secs(60));
        assert_eq!((ask(MAX_KEY).await, ask(MAX_KEY + 1).await), (Ok(1), never(NotHandled::LongKey(1025))));
        assert!(begin.elapsed() < secs(2), "{:?}", begin.elapsed());
        let misspelt = pair.services[1].keys("countre").at("a").ask(&Order::Count, secs(1)).await;
        assert_eq!(misspelt, never(NotHandled::NoHost));

        let again = pair.services[0].keyed("counter", async |key| start(key, Stopped::default()).await);
        assert!(matches!(again.start(), Err(ServicesError::Taken(_))));
        let fenced = pair.services[1].fenced(MemoryLeaseStore::default());
        let host = |name| fenced.keyed(name, async |key, _| start(key, Stopped::default()).await).start();
        assert!(matches!(host("counter"), Err(ServicesError::OtherPromise { .. })));
        assert!(matches!(host("counter/*"), Err(ServicesError::Text { .. })));
    });
}

#[test]
fn lease_store_that_has_lost_writes_stops_the_actors_until_its_number_is_raised() {
    #[derive(Clone, Default)]
    struct Row(Rc<RefCell<(u64, Vec<u8>)>>);

    impl LeaseStore for Row {
        async fn read(&self, _: &str) -> Result<(u64, Vec<u8>), LeaseStoreError> {
            Ok(self.0.borrow().clone())
        }

        async fn compare_and_swap(
            &self,
            _: &str,
            number: u64,
            value: Vec<u8>,
        ) -> Result<bool, LeaseStoreError> {
            let is_expected = self.0.borrow().0 == number;
            Ok(is_expected && self.0.replace((number + 1, value)).0 == number)
        }
    }

    paused(async {
        let (pair, row) = (pair(|builder| builder).await, Row::default());
        let fenced = pair.services[0].fenced(row.clone());
        let pages = fenced.keyed("page", async |key, _| start(key, Stopped::default()).await);
        let page = pages.handles::<Order>().start().unwrap().at("a");
        assert_eq!(page.ask(&Order::Count, secs(5)).await, Ok(1));
        row.0.take();
        sleep(secs(2)).await;
        let error = page.ask(&Order::Count, secs(30)).await.unwrap_err();
        let text = error.to_string();
        assert!(text.contains("the lease store has lost writes: its number went back from "), "{text}");
        assert!(text.contains(" to 0"), "{text}");
        row.0.replace((1_000_000_000, Vec::new()));
        assert_eq!(page.ask(&Order::Count, secs(5)).await, Ok(1));
    });
}

#[test]
fn foreign_value_in_the_lease_store_is_reported_and_left_unchanged() {
    paused(async {
        let (pair, lease_store) = (pair(|builder| builder).await, MemoryLeaseStore::default());
        lease_store.compare_and_swap("keyed/page", 0, b"{}".to_vec()).await.unwrap();
        let fenced = pair.services[0].fenced(lease_store.clone());
        let pages =
            fenced.keyed("page", async |key, _| start(key, Stopped::default()).await).handles::<Order>();
        let error = pages.start().unwrap().at("a").ask(&Order::Count, secs(30)).await.unwrap_err();
        assert!(
            error.to_string().contains(r#""keyed/page" cannot be used: unsupported format 123"#),
            "{error}"
        );
        assert_eq!(lease_store.read("keyed/page").await.unwrap(), (1, b"{}".to_vec()));
    });
}
